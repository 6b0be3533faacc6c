//! Pairings: two machines that a ticket connects, without a cluster.

mod addresses;
mod admission;
mod error;
mod message;
mod node;
mod sending;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use octopii_files::internal::has_ipv6;
use octopii_macros::compile_once;
use octopii_transfer::{ReceivePolicy, TreePolicy};
use octopii_transport::internal::join_with_ticket_over;
use octopii_transport::{ConnectError, Connection, NodeId, PeerRole, Ticket, TicketUse};
use octopii_vfs::{RealVfs, Vfs};
use tempfile::TempDir;

use self::admission::TicketAuthority;
pub use self::error::PairingError;
use self::message::PairingMessage;
use self::node::{own_key, start};
use crate::config::EndpointSettings;
use crate::data_dir::local_authority::state_dir;
use crate::node::inbox::INBOX;
use crate::{OctopiiNode, OctopiiRuntime, StartError};

/// One of two machines that a [`Ticket`] connects. No cluster and no identity files are necessary.
///
/// One machine *issues* the ticket and listens. The other machine *holds* it and connects. Files
/// can be sent in either direction, always over a connection that the holder has opened. Both sides
/// verify each other: the holder checks the issuer against the hash in the ticket, and the issuer
/// checks that the holder knows the ticket's secret.
///
/// After a lost connection, the holder connects again, and interrupted files resume. The same user
/// can also use the ticket again on the same machine, for example after a crash.
///
/// ```no_run
/// # async fn example(runtime: &octopii::OctopiiRuntime) -> Result<(), Box<dyn std::error::Error>> {
/// use octopii::ChunkSource;
/// use octopii::transfer::{InboxPolicy, Pairing, PairingOptions, Ticket, TicketUse, TreeInbox};
///
/// // Here
/// let pairing = Pairing::issue(runtime, TicketUse::Receive, PairingOptions::default()).await?;
/// println!("{}", pairing.ticket().expose());
/// let files = [ChunkSource::File("big.iso".into()), ChunkSource::File("readme.txt".into())];
/// let results = pairing.send(&files, async |peer, file| peer.send_chunk_verified(file).await).await?;
/// pairing.close().await;
///
/// // On the other machine
/// let ticket: Ticket = std::env::args().nth(1).unwrap_or_default().parse()?;
/// let pairing = Pairing::join(runtime, &ticket, PairingOptions::default()).await?;
/// pairing.accept(InboxPolicy::new("."), TreeInbox::new("."));
/// pairing.receive().await?;
/// pairing.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Pairing {
    node: OctopiiNode,
    ticket: Ticket,
    role: PairingRole,
    _dir: TempDir,
}

/// Options of a [`Pairing`].
#[derive(Debug, Clone)]
pub struct PairingOptions {
    /// UDP address on which the issuer listens. Default: port 4710 on all addresses, or any free
    /// port if that one is in use.
    pub bind: Option<SocketAddr>,
    /// Time for which a new machine can use the ticket. Without a connection for twice this time,
    /// the issuer gives up. Reusable tickets do not expire. Default: 1 h.
    pub lifetime: Duration,
    /// Whether several machines can use the ticket, one after the other or at once. Default: no.
    pub reusable: bool,
    /// Directory for the key of this user and the state of interrupted transfers. Default:
    /// [`state_dir`](crate::identity::state_dir). Without a directory, another process can neither
    /// use the same ticket again nor resume transfers.
    pub state_dir: Option<PathBuf>,
    /// Addresses of a port that is forwarded to the issuer. The ticket contains them, and the
    /// addresses of the issuer if it listens on the same port. Default: none.
    ///
    /// A ticket has one port: that of the first address, where 0 stands for the issuer's. Without
    /// [`bind`](Self::bind), the issuer fails if port 4710 is in use, because a random port would
    /// not be forwarded.
    pub advertised: Vec<SocketAddr>,
    /// Settings of the connections, such as `tcp` for the issuer and `transport` for the holder.
    pub endpoint: EndpointSettings,
}

impl Default for PairingOptions {
    fn default() -> Self {
        Self {
            bind: None,
            lifetime: Duration::from_secs(3600),
            reusable: false,
            state_dir: state_dir().ok(),
            advertised: Vec::new(),
            endpoint: EndpointSettings::default(),
        }
    }
}

/// What the command chooses for the node of a pairing.
#[derive(Debug, Clone)]
pub struct PairingSetup {
    /// The file system.
    pub vfs: Arc<dyn Vfs>,
    /// Whether the other side can send several items at the same time.
    pub takes_any_order: bool,
}

impl Default for PairingSetup {
    fn default() -> Self {
        Self { vfs: RealVfs::shared(), takes_any_order: false }
    }
}

#[derive(Debug)]
enum PairingRole {
    Issuer { patience: Duration, reusable: bool },
    Holder { issuer: SocketAddr },
}

/// A connection to the other side that is ready for transfers.
struct PairedConnection {
    addr: SocketAddr,
    node: NodeId,
    connection: Connection,
}

/// Default UDP port of issuers.
const PORT: u16 = 4710;

/// Time limit for the use of a ticket.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which the holder tries to connect again after a loss, and pause between its attempts.
const RECONNECT: Duration = Duration::from_secs(60);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

/// Time limit for short messages that the other side takes at once.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which the holder waits for an issuer that serves other holders, and the time after
/// which it tells its user.
const BUSY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const BUSY_NOTICE: Duration = Duration::from_secs(2);

/// Number of attempts to find the connection of a message.
const POOL_ATTEMPTS: u32 = 5;

/// Time limit for the sender to receive the acknowledgement of its end message.
const LAST_WORD: Duration = Duration::from_secs(3);

impl Pairing {
    /// Creates a ticket and listens for its holder. `permits` states whether the holder receives or
    /// sends files. Cancel-safe.
    pub async fn issue(
        runtime: &OctopiiRuntime,
        permits: TicketUse,
        options: PairingOptions,
    ) -> Result<Self, PairingError> {
        let lifetime = (!options.reusable).then_some(options.lifetime);
        Self::issue_for(lifetime, runtime, permits, options, PairingSetup::default()).await
    }

    /// Issues a ticket that expires after `lifetime`, even if it is reusable. For the command; no
    /// part of the API.
    #[doc(hidden)]
    #[compile_once]
    pub async fn issue_for(
        lifetime: Option<Duration>,
        runtime: &OctopiiRuntime,
        permits: TicketUse,
        options: PairingOptions,
        setup: PairingSetup,
    ) -> Result<Self, PairingError> {
        let key = own_key(runtime, &options).await?;
        let expires = lifetime.map(|lifetime| runtime.executor().deadline(lifetime));
        let own = |source| PairingError::Join(octopii_transport::JoinError::Identity(source));
        let authority = Arc::new(TicketAuthority::new(expires, options.reusable).map_err(own)?);
        let identity = authority.own_identity(key).map_err(own)?;
        let any: IpAddr =
            if has_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let start_at = |bind| {
            let authority = Some(Arc::clone(&authority));
            start(runtime, &identity, bind, &options, setup.clone(), authority)
        };
        let started = match options.bind {
            Some(bind) => start_at(bind).await,
            None => match start_at(SocketAddr::new(any, PORT)).await {
                Err(PairingError::Start(StartError::Bind(e)))
                    if e.is_in_use() && options.advertised.is_empty() =>
                {
                    start_at(SocketAddr::new(any, 0)).await
                }
                started => started,
            },
        };
        let (node, dir) = started?;
        let listens = node.local_addr();
        let (port, addresses) = addresses::for_ticket(listens, &options.advertised);
        let ticket = Ticket::generate(permits, authority.authority.hash(), port, &addresses)?;
        authority.ticket.get_or_init(|| ticket.verifier());
        // After the ticket has expired, refuses it for the same time again. A late machine then
        // gets the reason instead of no answer.
        let patience = lifetime.map_or(Duration::MAX, |lifetime| lifetime.saturating_mul(2));
        let role = PairingRole::Issuer { patience, reusable: options.reusable };
        Ok(Self { node, ticket, role, _dir: dir })
    }

    /// Connects to the issuer of a ticket. Tries all its addresses at once. If the future is
    /// dropped, the issuer may already count the ticket as used.
    pub async fn join(
        runtime: &OctopiiRuntime,
        ticket: &Ticket,
        options: PairingOptions,
    ) -> Result<Self, PairingError> {
        Self::join_on(runtime, ticket, options, PairingSetup::default()).await
    }

    /// Like [`join`](Self::join), with the setup of its node. For the command; no
    /// part of the API.
    #[doc(hidden)]
    #[compile_once]
    pub async fn join_on(
        runtime: &OctopiiRuntime,
        ticket: &Ticket,
        options: PairingOptions,
        setup: PairingSetup,
    ) -> Result<Self, PairingError> {
        let key = own_key(runtime, &options).await?;
        let transport = options.endpoint.transport;
        let joined =
            join_with_ticket_over(transport, runtime.executor(), ticket, key, JOIN_TIMEOUT).await;
        let (identity, issuer) = joined.map_err(|e| PairingError::of_join(e, ticket))?;
        let bind = octopii_files::internal::client_bind_address(&[issuer]);
        let (node, dir) = start(runtime, &identity, bind, &options, setup, None).await?;
        Ok(Self { node, ticket: ticket.clone(), role: PairingRole::Holder { issuer }, _dir: dir })
    }

    /// Returns the ticket.
    pub fn ticket(&self) -> &Ticket {
        &self.ticket
    }

    /// Returns the temporary node of this side, for transfers with options and for calls.
    pub fn node(&self) -> &OctopiiNode {
        &self.node
    }

    /// Sets the policies for received files and directories. Until then, this side refuses them.
    pub fn accept(&self, files: impl ReceivePolicy, directories: impl TreePolicy) {
        self.node.transfer_service().receive(INBOX, files);
        self.node.transfer_service().receive_trees(INBOX, directories);
    }

    /// Receives files and directories until the other side has sent everything. Returns the number
    /// of transfers that failed there.
    ///
    /// Call [`accept`](Self::accept) first. If several machines use the ticket, each call returns
    /// when one of them has sent everything.
    ///
    /// Not cancel-safe: a dropped future may already have consumed the signal that the other side
    /// has finished. The received files stay.
    #[compile_once]
    pub async fn receive(&self) -> Result<u32, PairingError> {
        match self.role {
            PairingRole::Issuer { patience, .. } => loop {
                let (addr, message) = self.hear(patience).await?;
                if let PairingMessage::End { failed } = message {
                    self.last_word(self.node.endpoint().cached_connection(&addr.into())).await;
                    return Ok(failed);
                }
            },
            PairingRole::Holder { .. } => {
                let mut connected = self.connect().await?;
                loop {
                    let message = tokio::select! {
                        message = self.node.messenger().recv() => PairingMessage::decode(&message.payload),
                        () = connected.connection.closed() => {
                            connected = self.reconnect(&connected).await?;
                            continue;
                        }
                    };
                    match message {
                        Some(PairingMessage::End { failed }) => {
                            self.last_word(Some(connected.connection)).await;
                            return Ok(failed);
                        }
                        Some(PairingMessage::Replaced) => return Err(PairingError::Replaced),
                        Some(PairingMessage::Ready) | None => {}
                    }
                }
            }
        }
    }

    /// Stops the temporary node and closes its connections, like [`OctopiiNode::shutdown`].
    pub async fn close(self) {
        self.node.shutdown().await;
    }

    #[compile_once]
    async fn reconnect(&self, lost: &PairedConnection) -> Result<PairedConnection, PairingError> {
        warn_of_loss(lost.addr);
        self.connect().await
    }

    /// Waits for the next connection of the holder, or connects to the issuer.
    #[compile_once]
    async fn connect(&self) -> Result<PairedConnection, PairingError> {
        match self.role {
            PairingRole::Issuer { patience, .. } => loop {
                let (addr, message) = self.hear(patience).await?;
                if message == PairingMessage::Ready
                    && let Some(connected) = self.connected(addr).await
                {
                    return Ok(connected);
                }
            },
            PairingRole::Holder { issuer } => {
                let executor = self.node.executor();
                let mut end = executor.deadline(RECONNECT);
                loop {
                    let reason = match self.node.endpoint().connect(issuer).await {
                        // Other holders of the ticket have certificates too, but only the issuer is
                        // a member.
                        Ok(connection) if connection.peer().role != PeerRole::Member => {
                            return Err(PairingError::Stranger(issuer.to_string()));
                        }
                        Ok(connection) => {
                            let asked = executor.now();
                            if self.until_served(&connection, issuer).await {
                                let node = connection.peer().node_id;
                                return Ok(PairedConnection { addr: issuer, node, connection });
                            }
                            if asked.elapsed() > RECONNECT {
                                // The connection was lost while the issuer served other machines.
                                end = executor.deadline(RECONNECT);
                            }
                            ConnectError::Unreachable(issuer)
                        }
                        Err(e @ ConnectError::NotTrusted { .. }) => {
                            tracing::debug!("{e}");
                            return Err(PairingError::Stranger(issuer.to_string()));
                        }
                        Err(ConnectError::EndpointClosed) => return Err(PairingError::ShutDown),
                        Err(e) => e,
                    };
                    if executor.now() >= end {
                        return Err(PairingError::Lost { addr: issuer, reason });
                    }
                    executor.sleep(RECONNECT_PAUSE).await;
                }
            }
        }
    }

    /// Tells the issuer that this side is ready. Returns whether it has begun to serve this side.
    async fn until_served(&self, connection: &Connection, issuer: SocketAddr) -> bool {
        let mut asking = pin!(self.say(issuer, PairingMessage::Ready, BUSY_TIMEOUT));
        let patience = BUSY_NOTICE + 4 * connection.stats().rtt;
        if let Some(is_served) = self.node.executor().timeout(patience, &mut asking).await {
            return is_served;
        }
        tracing::warn!(
            target: "octopii::advice",
            "waiting for the other machine, which is busy with other receivers"
        );
        asking.await
    }

    /// Returns the connection of a holder that has sent a message from `addr`.
    ///
    /// The connection enters the pool with the first bytes of another stream, which can arrive
    /// after the message. A dial to the holder fails until then.
    async fn connected(&self, addr: SocketAddr) -> Option<PairedConnection> {
        for _ in 0..POOL_ATTEMPTS {
            if let Ok(connection) = self.node.endpoint().connect(addr).await {
                return Some(PairedConnection {
                    addr,
                    node: connection.peer().node_id,
                    connection,
                });
            }
        }
        None
    }

    /// Receives the next message of a holder. Fails if none is connected for `patience`.
    async fn hear(&self, patience: Duration) -> Result<(SocketAddr, PairingMessage), PairingError> {
        loop {
            match self.node.executor().timeout(patience, self.node.next_message()).await {
                Some(received) => {
                    let (from, payload) = received.ok_or(PairingError::ShutDown)?;
                    if let Some(message) = PairingMessage::decode(&payload) {
                        return Ok((from.addr(), message));
                    }
                }
                None if self.node.connections().is_empty() => return Err(PairingError::Unused),
                None => {}
            }
        }
    }

    /// Sends a message. Returns whether the other side has taken it.
    #[compile_once]
    async fn say(&self, addr: SocketAddr, message: PairingMessage, limit: Duration) -> bool {
        match self.node.messenger().send(addr, message.encode(), limit).await {
            Ok(()) => true,
            Err(e) => {
                tracing::debug!(%addr, "cannot deliver a pairing message: {e}");
                false
            }
        }
    }

    /// Waits until the sender closes the connection. It does so when it has received the
    /// acknowledgement of the end.
    async fn last_word(&self, connection: Option<Connection>) {
        if let Some(connection) = connection {
            // If this side ends first, the sender waits for `LAST_RETURN`, and then succeeds.
            let _ = self.node.executor().timeout(LAST_WORD, connection.closed()).await;
        }
    }
}

fn warn_of_loss(addr: SocketAddr) {
    tracing::warn!(
        "lost the connection to {addr}; waiting to reconnect. If the command on the other machine \
         has exited, run it again there to resume"
    );
}
