//! The handshake of a bulk connection: TLS 1.3, with the certificates and the roles of its QUIC
//! connection.
//!
//! The roles do not depend on who has dialled TCP, because the certificate of a client need not be
//! valid for a server.
//!
//! The certificates are verified for the time of the QUIC handshake. They can have expired since:
//! that connection then stays open only because they were renewed, and the secret proves it.

#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConnection, ExtractedSecrets, ServerConnection};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::BulkSecret;
use super::link::{BulkReader, BulkWriter};
use super::records::{HEADER, RecordCipher, body_len};
use crate::identity::{cluster_name, tls};
use crate::{CertificateHash, Connection, Identity};

const ALPN: &[u8] = b"octopii/bulk/1";

/// One side of a handshake.
#[derive(Debug)]
pub(super) struct BulkHandshake {
    own: Arc<Identity>,
    peer: CertificateHash,
    is_client: bool,
    time: Arc<FixedTime>,
}

#[derive(Debug)]
struct FixedTime(UnixTime);

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.0)
    }
}

impl BulkHandshake {
    pub(super) fn beside(connection: &Connection) -> Self {
        let state = connection.state();
        Self {
            own: Arc::clone(&state.own),
            peer: state.certificate,
            is_client: state.dialled,
            time: Arc::new(FixedTime(state.verified_at)),
        }
    }

    /// Verifies the receiver. Of several connections, the sender then selects one by writing the
    /// secret to it.
    pub(super) async fn as_sender(&self, mut socket: TcpStream) -> io::Result<BulkWriter> {
        let (sequence, secrets) = self.run(&mut socket).await?.tx;
        Ok(BulkWriter::tcp(socket, RecordCipher::new(sequence, secrets)?))
    }

    /// Verifies the sender, and waits for the secret.
    pub(super) async fn as_receiver(
        &self,
        mut socket: TcpStream,
        secret: &BulkSecret,
    ) -> io::Result<BulkReader> {
        let (sequence, secrets) = self.run(&mut socket).await?.rx;
        let mut reader = BulkReader::tcp(socket, RecordCipher::new(sequence, secrets)?);
        if reader.read().await?.as_deref() != Some(secret) {
            return Err(io::Error::other(
                "the other side of the TCP connection does not know the secret that was exchanged \
                 over QUIC",
            ));
        }
        Ok(reader)
    }

    async fn run(&self, socket: &mut TcpStream) -> io::Result<ExtractedSecrets> {
        socket.set_nodelay(true)?;
        // After a stream has returned to QUIC, the kernel must not go on sending its bytes.
        SockRef::from(&*socket).set_linger(Some(Duration::ZERO))?;
        let mut tls = self.begin()?;
        exchange(&mut tls, socket).await?;
        let shown =
            tls.peer_certificates().and_then(<[_]>::first).map(|first| CertificateHash::of(first));
        if shown != Some(self.peer) {
            return Err(io::Error::other(
                "the peer has a different certificate on the TCP connection than on the QUIC \
                 connection",
            ));
        }
        tls.dangerous_extract_secrets().map_err(io::Error::other)
    }

    fn begin(&self) -> io::Result<rustls::Connection> {
        if self.is_client {
            let mut config = tls::client_config(&self.own, ALPN).map_err(io::Error::other)?;
            config.enable_secret_extraction = true;
            config.time_provider = self.time.clone();
            let name =
                ServerName::try_from(cluster_name(self.own.cluster())).map_err(io::Error::other)?;
            Ok(ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?.into())
        } else {
            let mut config = tls::server_config(&self.own, ALPN).map_err(io::Error::other)?;
            config.enable_secret_extraction = true;
            config.time_provider = self.time.clone();
            Ok(ServerConnection::new(Arc::new(config)).map_err(io::Error::other)?.into())
        }
    }
}

/// Completes the handshake. Reads one record at a time, so that no later record stays behind in
/// rustls.
async fn exchange(tls: &mut rustls::Connection, socket: &mut TcpStream) -> io::Result<()> {
    loop {
        let mut flight = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut flight)?;
        }
        socket.write_all(&flight).await?;
        if !tls.is_handshaking() {
            return Ok(());
        }
        let record = read_record(socket).await?;
        let mut rest = &record[..];
        while !rest.is_empty() {
            if tls.read_tls(&mut rest)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

async fn read_record(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = [0; HEADER];
    socket.read_exact(&mut header).await?;
    let mut record = header.to_vec();
    record.resize(HEADER + body_len(header)?, 0);
    socket.read_exact(&mut record[HEADER..]).await?;
    Ok(record)
}
