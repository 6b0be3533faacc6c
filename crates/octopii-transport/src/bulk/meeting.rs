//! Brings about a TCP connection between two peers. Each side listens if it may, and dials if the
//! other one listens.
//!
//! The dialling side first writes a *token*, a hash of the secret. It leads the connection to its
//! stream, and keeps strangers from costing a handshake. It proves nothing, because it is not
//! encrypted.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_sha256::internal::sha256;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::control::BulkPort;
use super::{BulkRoute, BulkSecret, BulkShared, FIRST_BYTE};
use crate::Connection;
use crate::socket::tunnels::DatagramPath;
use crate::socket::{canonical, tcp, with_port};

/// Connections at a temporary port that have not sent a token yet. A further one closes the oldest.
const MAX_SILENT: usize = 64;

/// Concurrent handshakes of one rendezvous. An honest peer causes two at most. Only somebody on the
/// path knows the token for more, and could as well drop the packets.
const MAX_HANDSHAKES: usize = 32;

type RendezvousToken = [u8; 16];

/// The rendezvous of an endpoint, by the token that each one waits for.
pub(super) type RendezvousTable = Mutex<BTreeMap<RendezvousToken, mpsc::Sender<TcpStream>>>;

#[derive(Debug, Clone, Copy)]
pub(super) enum BulkRole {
    Sender,
    Receiver,
}

/// One side of a rendezvous. Dropping it closes its port, and ends its dial.
#[derive(Debug)]
pub(super) struct Rendezvous {
    bulk: Arc<BulkShared>,
    local: SocketAddr,
    remote: SocketAddr,
    own_token: RendezvousToken,
    peer_token: RendezvousToken,
    port: BulkPort,
    arrived: mpsc::Sender<TcpStream>,
    arrivals: mpsc::Receiver<TcpStream>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl BulkShared {
    /// Reads the token of an accepted connection, and passes the connection to its rendezvous.
    pub(crate) async fn admit(&self, mut socket: TcpStream) -> io::Result<()> {
        let mut token = RendezvousToken::default();
        socket.read_exact(&mut token).await?;
        let rendezvous = self.expected.lock().get(&token).cloned();
        let rendezvous =
            rendezvous.ok_or_else(|| io::Error::other("no stream expects this bulk connection"))?;
        rendezvous.try_send(socket).map_err(io::Error::other)
    }
}

impl Rendezvous {
    /// Begins to listen, if the endpoint may.
    pub(super) fn open(
        bulk: &Arc<BulkShared>,
        connection: &Connection,
        secret: &BulkSecret,
        role: BulkRole,
    ) -> io::Result<Self> {
        let DatagramPath::Udp(remote) = bulk.path(connection) else {
            return Err(io::Error::other("the peer is not reached directly over UDP"));
        };

        let (arrived, arrivals) = mpsc::channel(MAX_HANDSHAKES);
        let other = match role {
            BulkRole::Sender => BulkRole::Receiver,
            BulkRole::Receiver => BulkRole::Sender,
        };
        let mut rendezvous = Self {
            bulk: Arc::clone(bulk),
            local: local_addr(bulk.bind, connection),
            remote,
            own_token: token(secret, role),
            peer_token: token(secret, other),
            port: BulkPort::None,
            arrived,
            arrivals,
            tasks: Vec::new(),
        };
        bulk.expected.lock().insert(rendezvous.peer_token, rendezvous.arrived.clone());
        if bulk.has_node_port.load(Relaxed) {
            rendezvous.port = BulkPort::Same;
        } else if matches!(bulk.route(connection), BulkRoute::Listen)
            && let Err(error) = rendezvous.listen()
        {
            tracing::debug!("cannot listen for a bulk connection: {error}");
        }
        Ok(rendezvous)
    }

    pub(super) fn port(&self) -> BulkPort {
        self.port
    }

    fn listen(&mut self) -> io::Result<()> {
        let listener = tcp::listen(with_port(self.local, 0))?;
        self.port = BulkPort::Temporary(listener.local_addr()?.port());
        self.spawn(accept(Arc::clone(&self.bulk), listener, self.remote.ip()));
        Ok(())
    }

    /// Begins to dial `port` at the IP address of the peer. Fails if neither side listens.
    pub(super) fn dial(&mut self, port: BulkPort) -> io::Result<()> {
        let to = match port {
            BulkPort::None if self.port == BulkPort::None => {
                return Err(io::Error::other("neither side listens on TCP"));
            }
            BulkPort::None => return Ok(()),
            BulkPort::Same => self.remote,
            BulkPort::Temporary(port) => with_port(self.remote, port),
        };
        let Self { local, own_token, .. } = *self;
        let arrived = self.arrived.clone();
        self.spawn(async move {
            let mut socket = tcp::connect(local, to).await?;
            socket.write_all(&own_token).await?;
            arrived.send(socket).await.map_err(io::Error::other)
        });
        Ok(())
    }

    /// Waits for the first connection that passes `verify`. The caller limits the time.
    pub(super) async fn first<T, F>(mut self, verify: impl Fn(TcpStream) -> F) -> T
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut handshakes = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(socket) = self.arrivals.recv(), if handshakes.len() < MAX_HANDSHAKES => {
                    handshakes.push(verify(socket));
                }
                Some(outcome) = handshakes.next() => match outcome {
                    Ok(verified) => return verified,
                    Err(error) => tracing::debug!(peer = %self.remote, "closed a bulk connection: {error}"),
                },
            }
        }
    }

    fn spawn(&mut self, direction: impl Future<Output = io::Result<()>> + Send + 'static) {
        let peer = self.remote;
        let task = self.bulk.executor.spawn(async move {
            if let Err(error) = direction.await {
                tracing::debug!(%peer, "no bulk connection in one direction: {error}");
            }
        });
        self.tasks.push(AbortOnDropHandle::new(task));
    }
}

impl Drop for Rendezvous {
    fn drop(&mut self) {
        self.bulk.expected.lock().remove(&self.peer_token);
    }
}

/// Accepts the connections from `peer` at a temporary port.
async fn accept(bulk: Arc<BulkShared>, listener: TcpListener, peer: IpAddr) -> io::Result<()> {
    let mut silent = VecDeque::new();
    loop {
        let (socket, from) = match listener.accept().await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            accepted => accepted?,
        };
        if canonical(from).ip() != peer {
            continue;
        }
        if silent.len() == MAX_SILENT {
            silent.pop_front();
        }
        let shared = Arc::clone(&bulk);
        silent.push_back(AbortOnDropHandle::new(
            bulk.executor.spawn(async move { shared.admit(socket).await }),
        ));
        // The new task reads its token before further connections can displace it.
        tokio::task::yield_now().await;
    }
}

/// Returns the address under which the peer knows this side, as far as it is known. A machine can
/// have several.
fn local_addr(bind: SocketAddr, connection: &Connection) -> SocketAddr {
    let Some(ip) = connection.quic().local_ip() else { return bind };
    // A link-local address needs the interface, which the address of the peer has too.
    let mut local = connection.remote_addr();
    local.set_ip(ip.to_canonical());
    local
}

/// Returns the token with which the side with this role dials.
fn token(secret: &BulkSecret, role: BulkRole) -> RendezvousToken {
    let hash = sha256(&[&secret[..], &[role as u8]].concat());
    let mut token: RendezvousToken = *hash.first_chunk().expect("16 of 32 bytes");
    token[0] = FIRST_BYTE;
    token
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;
    use crate::{Executor, Monitor};

    const PATIENCE: Duration = Duration::from_secs(60);
    const TOKEN: RendezvousToken = [FIRST_BYTE; 16];

    fn listen_for(peer: [u8; 4]) -> (SocketAddr, mpsc::Receiver<TcpStream>) {
        let executor = Executor::new(tokio::runtime::Handle::current());
        let bind = SocketAddr::from(([127, 0, 0, 1], 0));
        let bulk = BulkShared::new(executor.clone(), Arc::new(Monitor::new(1)), bind, None);
        let (arrived, arrivals) = mpsc::channel(1);
        bulk.expected.lock().insert(TOKEN, arrived);
        let listener = tcp::listen(bind).unwrap();
        let addr = listener.local_addr().unwrap();
        executor.spawn(accept(bulk, listener, peer.into()));
        (addr, arrivals)
    }

    #[tokio::test]
    async fn strangers_cannot_keep_the_peer_from_a_temporary_port() {
        let (addr, mut arrivals) = listen_for([127, 0, 0, 1]);
        let mut strangers = Vec::new();
        for _ in 0..MAX_SILENT + 5 {
            strangers.push(TcpStream::connect(addr).await.unwrap());
        }
        strangers[MAX_SILENT].write_all(&[1; 16]).await.unwrap();
        let mut peer = TcpStream::connect(addr).await.unwrap();
        peer.write_all(&TOKEN).await.unwrap();
        let arrived = timeout(PATIENCE, arrivals.recv()).await.unwrap().unwrap();
        assert_eq!(arrived.peer_addr().unwrap(), peer.local_addr().unwrap());
        for closed in [0, MAX_SILENT] {
            timeout(PATIENCE, strangers[closed].read_u8()).await.unwrap().unwrap_err();
        }
    }

    #[tokio::test]
    async fn temporary_port_closes_connections_from_another_address() {
        let (addr, _arrivals) = listen_for([127, 0, 0, 2]);
        let mut stranger = TcpStream::connect(addr).await.unwrap();
        timeout(PATIENCE, stranger.read_u8()).await.unwrap().unwrap_err();
    }
}
