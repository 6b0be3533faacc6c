//! The join protocol: a node without a certificate exchanges a join token for one.
//!
//! The token pins the authority of the cluster. The joining node proves that it holds the token,
//! without disclosing its secret. A [`Ticket`] does the same for two machines without a cluster, in
//! one short word.
//!
//! Joining nodes use a separate TLS configuration. Members therefore always need a client
//! certificate.
//!
//! The secret of a join token is a signing key. The issuing node stores only the public half. A
//! proof is bound to its connection, so it cannot be reused.

mod base32;
mod client;
mod message;
mod secret;
mod server;
mod ticket;
mod ticket_client;
mod token;

pub use client::{JoinError, join, join_over};
pub use message::JoinRefusal;
pub use secret::TokenVerifier;
pub use server::{Admission, Applicant};
pub(crate) use server::{JoinServer, is_join_request};
pub use ticket::{Ticket, TicketError, TicketUse};
pub use ticket_client::{join_with_ticket, join_with_ticket_over};
pub use token::{JoinToken, TokenError};

/// Protocol version of join connections. It differs from that of the members, so neither side can
/// be mistaken for the other.
const ALPN: &[u8] = b"octopii-join/1";

/// Start of the connection id to which a joining node sends its first packet.
///
/// The endpoint can read it before it spends anything on a handshake. It is neither secret nor a
/// proof.
const MARK: [u8; 8] = *b"\x8foctojoi";

/// Label of the keying material that binds signatures to their connection (RFC 8446, section 7.5).
/// An attacker in the middle cannot use a received signature on its own connection to the other
/// side.
const BINDING_LABEL: &[u8] = b"EXPORTER-octopii-join-1";

fn binding(connection: &quinn::Connection) -> Option<[u8; 32]> {
    let mut binding = [0; 32];
    connection.export_keying_material(&mut binding, BINDING_LABEL, b"").ok()?;
    Some(binding)
}
