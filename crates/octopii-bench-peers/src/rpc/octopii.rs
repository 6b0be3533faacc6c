//! Octopii with default options, on its own transport.

use std::time::Duration;

use bytes::Bytes;
use octopii_bench::Outcome;
use octopii_rpc::{Client, ClientOptions, Router, Server, ServerOptions, StreamKind};
use octopii_rpc::{Context, Servers, Status};
use octopii_transport::Transport;
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, Profile};
use serde_bytes::ByteBuf;
use tokio::runtime::Handle;

use crate::Peer;
use crate::{Load, Sample};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

octopii_rpc::service! {
    mod typed = "typed" {
        fn echo(body: Bytes) -> Bytes;
        fn echo_vec(body: Vec<u8>) -> Vec<u8>;
        fn echo_byte_buf(body: ByteBuf) -> ByteBuf;
    }
}

impl typed::Service for () {
    async fn echo(&self, _: Context, body: Bytes) -> Result<Bytes, Status> {
        Ok(body)
    }

    async fn echo_vec(&self, _: Context, body: Vec<u8>) -> Result<Vec<u8>, Status> {
        Ok(body)
    }

    async fn echo_byte_buf(&self, _: Context, body: ByteBuf) -> Result<ByteBuf, Status> {
        Ok(body)
    }
}

/// Returns the endpoints of a client on this runtime and of a server on the other one, and that
/// server.
pub(crate) fn start(load: Load, server: Handle) -> Outcome<(Endpoint, Endpoint, Server)> {
    let authority = ClusterAuthority::generate()?;
    let options = EndpointOptions {
        profile: load.ethernet.then_some(Profile::Lan),
        ..EndpointOptions::default()
    };
    let of_server = EndpointOptions { bind: load.server_addr(), ..options.clone() };
    let a = Endpoint::bind(&Executor::new(Handle::current()), &authority.issue(1)?, options)?;
    let b = Endpoint::bind(&Executor::new(server), &authority.issue(2)?, of_server)?;

    let mut router = Router::new();
    router.register_raw("echo", |_, body| async move { Ok(body) });
    typed::register(&mut router, ());
    router.with_reflection();
    let server = Server::spawn(&b, StreamKind::Rpc, router, ServerOptions::default())?;
    Ok((a, b, server))
}

pub(crate) async fn echo(load: Load, server: Handle, peer: Peer) -> Outcome<Sample> {
    let (a, b, _server) = start(load, server)?;
    let options =
        ClientOptions { lanes: !matches!(peer, Peer::OctopiiStreams), ..ClientOptions::default() };
    if matches!(peer, Peer::OctopiiTcp | Peer::OctopiiTypedTcp) {
        b.listen_on_tcp()?;
        a.set_transport(Transport::Tcp);
    }
    let to = match peer {
        Peer::OctopiiBalanced => Servers::new([b.local_addr()]),
        _ => b.local_addr().into(),
    };
    let body = load.body();
    let client = Client::with_options(&a, StreamKind::Rpc, options);
    let service = typed::Client::new(&client, to.clone(), TIMEOUT);
    load.drive((client, service), move |(client, service)| {
        let body = body.clone();
        let to = to.clone();
        async move {
            match peer {
                Peer::OctopiiTyped | Peer::OctopiiTypedTcp => drop(service.echo(body).await?),
                Peer::OctopiiVec => drop(service.echo_vec(body.to_vec()).await?),
                Peer::OctopiiByteBuf => drop(service.echo_byte_buf(body.to_vec().into()).await?),
                _ => drop(client.call_raw(to, "echo", body, TIMEOUT).await?),
            }
            Ok(())
        }
    })
    .await
}
