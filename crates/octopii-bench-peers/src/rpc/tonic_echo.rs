//! tonic: HTTP/2 over mutual TLS, with raw bytes instead of protobuf messages and with the same
//! windows as Octopii.

use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use octopii_bench::Outcome;
use tokio::runtime::Handle;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{NamedService, UnaryService};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{
    Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig,
};
use tonic::{Request, Response, Status};

use crate::{Load, Sample, certificate};

const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 64 << 20;

pub(crate) async fn echo(load: Load, server: Handle) -> Outcome<Sample> {
    let ours = certificate::make()?;
    let pem = ours.certificate + &ours.key;
    let incoming = {
        let _entered = server.enter();
        TcpIncoming::bind(load.server_addr())?
    };
    let endpoint = endpoint(&pem, incoming.local_addr()?)?;
    let serving = server.spawn(serve(pem, incoming, Duration::ZERO, std::future::pending()));
    let body = load.body();
    let taken =
        load.drive(endpoint.connect().await?, move |channel| call(channel, body.clone())).await;
    serving.abort();
    taken
}

/// Answers each call after `delay`, until `stop`. `pem` has the certificate and its key.
pub(crate) async fn serve(
    pem: String,
    incoming: TcpIncoming,
    delay: Duration,
    stop: impl Future<Output = ()>,
) -> Outcome<()> {
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(&pem, &pem))
        .client_ca_root(Certificate::from_pem(&pem));
    let serving = Server::builder()
        .tls_config(tls)?
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .add_service(Echo(delay));
    Ok(serving.serve_with_incoming_shutdown(incoming.with_nodelay(Some(true)), stop).await?)
}

pub(crate) fn endpoint(pem: &str, addr: SocketAddr) -> Outcome<Endpoint> {
    let tls = ClientTlsConfig::new()
        .identity(Identity::from_pem(pem, pem))
        .ca_certificate(Certificate::from_pem(pem))
        .domain_name("localhost");
    Ok(Endpoint::from_shared(format!("https://{addr}"))?
        .tls_config(tls)?
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

pub(crate) async fn call(channel: Channel, body: Bytes) -> Outcome<()> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;
    let path = http::uri::PathAndQuery::from_static("/echo.Echo/Echo");
    grpc.unary(Request::new(body), path, Raw).await?;
    Ok(())
}

#[derive(Clone)]
struct Echo(Duration);

impl NamedService for Echo {
    const NAME: &'static str = "echo.Echo";
}

impl Service<http::Request<tonic::body::Body>> for Echo {
    type Response = http::Response<tonic::body::Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let delay = self.0;
        Box::pin(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            Ok(tonic::server::Grpc::new(Raw).unary(Echoing, request).await)
        })
    }
}

struct Echoing;

impl UnaryService<Bytes> for Echoing {
    type Response = Bytes;
    type Future = BoxFuture<Response<Bytes>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        Box::pin(async move { Ok(Response::new(request.into_inner())) })
    }
}

/// Codec that passes bytes through unchanged.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
