//! Errors of binding an endpoint and of connecting to a peer.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;

use crate::{Address, IdentityError, NodeId, NotAnAddress};

/// Error of [`Endpoint::bind`](crate::Endpoint::bind).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// Another socket uses the address.
    #[error(
        "{0} is already in use: stop the process that uses it, or bind another port (port 0 selects a free one)"
    )]
    AddressInUse(SocketAddr),
    /// This machine does not have the address.
    #[error("this machine does not have the address {ip}: use one of its own addresses, or \
             0.0.0.0 to listen on all of them", ip = .0.ip())]
    ForeignAddress(SocketAddr),
    /// The socket cannot be opened or bound.
    #[error("cannot bind {addr}: {source}")]
    Socket {
        /// Requested address.
        addr: SocketAddr,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The port for TCP cannot be opened.
    #[error(
        "cannot listen on TCP at {addr}: {source}; if the node's HTTP server or another program \
         uses this port, move that server or program to another port"
    )]
    Tcp {
        /// Address of the endpoint.
        addr: SocketAddr,
        /// Error of the operating system.
        source: io::Error,
    },
    /// Connections cannot work with an option. The text names the option and its valid values.
    #[error("invalid setting {0}")]
    InvalidOption(String),
    /// The stored revocations are damaged.
    #[error(
        "the stored revocations are damaged: restore them from a backup, or delete them and \
         repeat each revocation"
    )]
    Revocations,
    /// The identity is not valid for TLS.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl BindError {
    /// Returns whether another socket has the port, for UDP or for TCP.
    #[doc(hidden)]
    pub fn is_in_use(&self) -> bool {
        match self {
            Self::Tcp { source, .. } => source.kind() == io::ErrorKind::AddrInUse,
            other => matches!(other, Self::AddressInUse(_)),
        }
    }
}

/// Error of [`Endpoint::connect`](crate::Endpoint::connect). A later attempt can succeed, unless
/// the variant says otherwise.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The text is not an address.
    #[error(transparent)]
    NotAnAddress(#[from] NotAnAddress),
    /// The queue of received chunks has dropped this many of the peer's. The connection is intact.
    #[error(
        "{0} received chunks did not fit into the queue: take their files from the inbox, and \
             call `recv_chunk_verified` more often, or raise chunk_queue"
    )]
    ChunksSkipped(u64),
    /// No answer in time.
    #[error("no answer from {0}: check that a node runs there and is not overloaded, and that its \
             firewall permits UDP port {port}. If the node runs with --tcp, the firewall can \
             permit TCP instead",
            port = .0.port())]
    Unreachable(SocketAddr),
    /// Only TCP is allowed, and no node answers there.
    #[error("no answer from {addr} over TCP ({reason}): start that node with --tcp, and let TCP \
             port {port} through its firewall", port = .addr.port())]
    NoTcp {
        /// Dialled address.
        addr: SocketAddr,
        /// Reason of the failure.
        reason: String,
    },
    /// One side rejected the certificate of the other side. Another attempt will not help.
    #[error(
        "{addr} is not a member of this cluster (or does not accept this node's certificate): {reason}"
    )]
    NotTrusted {
        /// Dialled address.
        addr: SocketAddr,
        /// Reason for the rejection.
        reason: String,
        /// Whether the peer says that this side is revoked. The peer has not proved that.
        claims_revocation: bool,
    },
    /// The peer uses another protocol version. Another attempt will not help.
    #[error("{0} uses another protocol version, because one of the two nodes {RUNS_OLDER_VERSION}")]
    WireVersion(SocketAddr),
    /// The host name cannot be resolved.
    #[error("{host} cannot be found: {reason}; check the host name")]
    UnknownHost {
        /// Host name and port.
        host: String,
        /// Reason of the failure.
        reason: String,
    },
    /// The address cannot be dialled, for example because of port 0 or an unsupported address
    /// family.
    #[error("{addr} cannot be dialled: {reason}")]
    InvalidAddress {
        /// The address.
        addr: SocketAddr,
        /// Reason of the failure.
        reason: String,
    },
    /// One side closed the connection before it was established.
    #[error("{addr} refused the connection: {reason}")]
    Refused {
        /// Dialled address.
        addr: SocketAddr,
        /// Reason for the close.
        reason: String,
    },
    /// Another node answers at the address.
    #[error("{addr} is node {found}, not node {expected}: correct the address or the id")]
    WrongNode {
        /// Dialled address.
        addr: Address,
        /// Requested node id.
        expected: NodeId,
        /// Node id in the peer's certificate.
        found: NodeId,
    },
    /// Too many dials are in progress on this node. Nothing was sent.
    #[error("cannot dial {addr}: this node is already dialling {limit} addresses; try again later")]
    TooManyDials {
        /// Requested address.
        addr: SocketAddr,
        /// Maximum number of concurrent dials.
        limit: usize,
    },
    /// The endpoint is closed.
    #[error("this endpoint has been closed")]
    EndpointClosed,
}

/// The end of an error about a peer that lacks a part of a protocol.
pub const RUNS_OLDER_VERSION: &str =
    "runs an older version of Octopii: upgrade it, to 0.1.6 first if it is older than that";

/// Lets functions take any type that converts to an address, with or without parsing.
impl From<Infallible> for ConnectError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}
