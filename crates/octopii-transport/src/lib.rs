//! Network layer of Octopii: a QUIC endpoint with mutual TLS, a connection pool and typed streams.
//!
//! - [`Endpoint`] binds one UDP port. It accepts and dials connections, and keeps one live connection per
//!   peer address.
//! - [`Identity`] holds the certificate of a node, and [`ClusterAuthority`] issues it. Both sides of every
//!   connection verify the certificate of the other side. No option disables this. The node id of a peer
//!   comes from its certificate, never from its address.
//! - [`join()`] exchanges a [`JoinToken`] for an identity. A node with an [`Admission`] answers these
//!   requests. A [`Ticket`] connects two machines without a cluster in the same way.
//! - [`StreamKind`] is the first byte of every stream. Messages, RPC, transfers and Raft share a connection,
//!   and each kind has its own [`Acceptor`].
//! - [`Executor`] runs all tasks.
//!
//! This crate defines no request formats, retries no requests and accesses no files. Its API contains no
//! types of quinn or rustls.
//!
//! [`Limits`] bounds the resources that peers can use.

mod activity;
mod address;
mod compat;
mod congestion;
mod connection;
mod connections;
mod credit;
mod endpoint;
mod error;
mod executor;
mod handshake_limiter;
mod identity;
mod join;
mod limits;
mod names;
mod options;
mod pool;
mod port;
mod profile;
mod queue;
mod revocation;
mod sampler;
mod slots;
mod socket;
mod stats;
mod stream;
mod tls;

pub use address::{Address, NotAnAddress};
#[doc(hidden)]
pub use compat::*;
pub use connection::{Connection, ConnectionStats};
pub use endpoint::{Acceptor, AcceptorTaken, Endpoint, Incoming};
pub use error::{BindError, ConnectError};
pub use executor::Executor;
pub use identity::{
    CertificateHash, ClusterAuthority, ClusterId, Identity, IdentityError, IssuedCertificate, NameRules,
    NodeId, NodeKey, PeerIdentity, PeerRole,
};
pub use join::{
    Admission, Applicant, JoinError, JoinRefusal, JoinToken, Ticket, TicketError, TicketUse, TokenError,
    TokenVerifier, join, join_with_ticket,
};
pub use limits::Limits;
pub use names::Resolve;
pub use options::EndpointOptions;
pub use profile::{Congestion, Profile};
pub use queue::{InFlight, RequestQueue};
pub use revocation::{Revocation, RevocationStore, RevocationSubject, RevokeError};
pub use socket::DatagramSocket;
pub use stats::{Health, PeerStats};
pub use stream::{RecvStream, SendStream, StreamError, StreamKind};
