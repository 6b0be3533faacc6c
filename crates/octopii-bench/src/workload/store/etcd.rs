//! Three processes of etcd with mutual TLS, and a minimal gRPC client for them.

mod leases;
mod watches;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_bench::Outcome;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::load::Store;
use crate::hosts::{Daemon, output};

/// A connection to the leader.
#[derive(Clone)]
pub(super) struct Etcd {
    requests: h2::client::SendRequest<Bytes>,
    leader: SocketAddr,
    plain: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
}

pub(super) async fn start(dir: &Path) -> Outcome<(Etcd, Vec<Daemon>)> {
    if output(Command::new("sh").args(["-c", "command -v etcd && command -v etcdctl"])).is_err() {
        eprintln!("installing the packages etcd-server and etcd-client");
        output(Command::new("apt-get").args(["install", "-y", "etcd-server", "etcd-client"]))?;
    }
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(dir.join("cert"), own.cert.pem())?;
    std::fs::write(dir.join("key"), own.signing_key.serialize_pem())?;
    let sockets =
        (0..9).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let free: Vec<SocketAddr> =
        sockets.into_iter().map(|socket| socket.local_addr()).collect::<Result<_, _>>()?;
    let members = [0, 1, 2].map(|n| format!("etcd{n}=https://{}", free[3 + n])).join(",");
    let start = |n: usize| {
        let (client, peer, plain) = (free[n], free[3 + n], free[6 + n]);
        let args = format!(
            "--name etcd{n} --initial-cluster {members} --quota-backend-bytes 8589934592 \
             --listen-client-urls https://{client},http://{plain} --advertise-client-urls https://{client} \
             --listen-peer-urls https://{peer} --initial-advertise-peer-urls https://{peer} \
             --client-cert-auth --trusted-ca-file cert --cert-file cert --key-file key \
             --peer-client-cert-auth --peer-trusted-ca-file cert --peer-cert-file cert --peer-key-file key"
        );
        Daemon::start(
            Command::new("etcd").args(args.split(' ')).current_dir(dir).stderr(Stdio::null()),
        )
    };
    let processes = (0..3).map(start).collect::<Outcome<_>>()?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let leads = |addr: &&SocketAddr| {
        let args = format!(
            "--cacert cert --cert cert --key key --endpoints https://{addr} endpoint status"
        );
        output(Command::new("etcdctl").args(args.split(' ')).current_dir(dir))
            .is_ok_and(|status| status.contains("true"))
    };
    let leader = *free[..3].iter().find(leads).ok_or("etcd has no leader")?;

    let plain = free[6 + free.iter().take_while(|addr| **addr != leader).count()];

    Ok((connect(leader, plain, client_config(dir)?).await?, processes))
}

/// Reads the files `cert` and `key`, which the members use too.
#[expect(deprecated, reason = "rustls prefers aws-lc, and we use ring")]
pub(super) fn client_config(dir: &Path) -> Outcome<Arc<rustls::ClientConfig>> {
    let (cert, mut roots) =
        (CertificateDer::from_pem_file(dir.join("cert"))?, rustls::RootCertStore::empty());
    roots.add(cert.clone())?;
    let key = PrivateKeyDer::from_pem_file(dir.join("key"))?;
    let mut tls = rustls::ClientConfig::builder()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![cert], key)?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(tls))
}

pub(super) async fn connect(
    leader: SocketAddr,
    plain: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
) -> Outcome<Etcd> {
    let stream = tokio::net::TcpStream::connect(leader).await?;
    stream.set_nodelay(true)?;
    let stream = tokio_rustls::TlsConnector::from(Arc::clone(&tls))
        .connect(leader.ip().into(), stream)
        .await?;
    let (requests, connection) = h2::client::Builder::new()
        .initial_connection_window_size(16 << 20)
        .handshake(stream)
        .await?;
    tokio::spawn(connection);
    Ok(Etcd { requests, leader, plain, tls })
}

impl Etcd {
    /// Opens another connection.
    pub(super) async fn connect_again(&self) -> Outcome<Self> {
        connect(self.leader, self.plain, Arc::clone(&self.tls)).await
    }

    /// Returns the address at which the leader serves clients without TLS.
    pub(super) fn plain_addr(&self) -> SocketAddr {
        self.plain
    }

    /// Calls a method with these bytes as the first fields of its request. Each has less than
    /// 16 KiB.
    async fn call(&self, uri: &'static str, fields: &[&[u8]]) -> Outcome<()> {
        let fields = fields.iter().zip(1..).map(|(field, number)| bytes_field(number, field));
        self.send(uri, &fields.collect::<Vec<_>>().concat()).await
    }

    async fn send(&self, uri: &'static str, message: &[u8]) -> Outcome<()> {
        let (response, mut stream) = self.open(uri).await?;
        stream.send_data(frame(message), true)?;
        Self::finish(response).await
    }

    async fn open(
        &self,
        uri: &'static str,
    ) -> Outcome<(h2::client::ResponseFuture, h2::SendStream<Bytes>)> {
        let request =
            http::Request::post(uri).header("content-type", "application/grpc").body(())?;
        Ok(self.requests.clone().ready().await?.send_request(request, false)?)
    }

    /// Discards the responses of a call, and checks its status.
    async fn finish(response: h2::client::ResponseFuture) -> Outcome<()> {
        let mut body = response.await?.into_body();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data?.len())?;
        }
        match body.trailers().await? {
            Some(trailers) if trailers.get("grpc-status").is_some_and(|status| status == "0") => {
                Ok(())
            }
            other => Err(format!("etcd has refused a request: {other:?}").into()),
        }
    }
}

fn bytes_field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, content.len() as u8 | 0x80, (content.len() >> 7) as u8], content].concat()
}

fn frame(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

impl Store for Etcd {
    async fn write(&self, key: &[u8], value: Vec<u8>) -> Outcome<()> {
        self.call("https://127.0.0.1/etcdserverpb.KV/Put", &[key, &value]).await
    }

    async fn read(&self, key: &[u8]) -> Outcome<()> {
        self.call("https://127.0.0.1/etcdserverpb.KV/Range", &[key]).await
    }
}
