//! Network layer of Octopii: a QUIC endpoint with mutual TLS, a connection pool and typed streams.
//!
//! - [`Endpoint`] binds one UDP port. It accepts and dials connections, and keeps one live
//!   connection per peer address. Where UDP does not pass, TCP carries the same datagrams
//!   ([`Transport`]).
//! - [`Identity`] holds the certificate of a node, and [`ClusterAuthority`] issues it. Both sides
//!   of every connection verify the certificate of the other side. No option disables this. The
//!   node id of a peer comes from its certificate, never from its address.
//! - [`join()`] exchanges a [`JoinToken`] for an identity. A node with an [`Admission`] answers
//!   these requests. A [`Ticket`] connects two machines without a cluster in the same way.
//! - [`StreamKind`] is the first byte of every stream. Messages, RPC, transfers and Raft share a
//!   connection, and each kind has its own [`Acceptor`].
//! - [`Executor`] runs all tasks.
//!
//! This crate defines no request formats, retries no requests and accesses no files. Its API
//! contains no types of quinn or rustls.
//!
//! [`Limits`] bounds the resources that peers can use. The [`Monitor`] of an endpoint counts how
//! often a node reaches a limit, and keeps its latest events.

mod address;
mod arrival;
mod backoff;
mod blocking_pool;
mod bulk;
mod congestion;
mod connection;
mod endpoint;
mod error;
mod executor;
mod expiry;
mod identity;
#[doc(hidden)]
pub mod internal;
mod join;
mod limits;
mod monitor;
mod options;
mod pool;
mod socket;
mod work_class;

pub use address::{Address, NotAnAddress};
pub use congestion::profile::{Congestion, Profile};
pub use connection::stats::{Health, PeerStats};
pub use connection::stream::{RecvStream, SendStream, StreamError, StreamKind};
pub use connection::{Connection, ConnectionStats};
pub use endpoint::{Acceptor, AcceptorTaken, Endpoint, Incoming};
pub use error::{BindError, ConnectError};
pub use executor::Executor;
pub use identity::revocation::{Revocation, RevocationStore, RevocationSubject, RevokeError};
pub use identity::{
    CertificateHash, ClusterAuthority, ClusterId, Denied, Identity, IdentityError,
    IssuedCertificate, NameRules, NodeId, NodeKey, PeerIdentity, PeerRole, Right, Rights,
};
pub use join::{
    Admission, Applicant, JoinError, JoinRefusal, JoinToken, Ticket, TicketError, TicketUse,
    TokenError, TokenVerifier, join,
};
pub use limits::Limits;
pub use monitor::latency::Histogram;
pub use monitor::{Event, EventKind, Monitor};
pub use options::EndpointOptions;
pub use pool::resolver::Resolve;
pub use socket::DatagramSocket;
pub use socket::tcp::Transport;
