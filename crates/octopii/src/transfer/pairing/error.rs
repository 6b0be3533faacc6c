//! Errors of a pairing.

use std::net::SocketAddr;

use octopii_transport::{ConnectError, JoinError, JoinRefusal, Ticket, TicketError};

use crate::{DataDirError, StartError};

/// Error of a [`Pairing`](super::Pairing).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PairingError {
    /// No address of the ticket answers.
    #[error(
        "no answer from {addresses}: a ticket works only while the command that printed it is \
         running. If that command is still running, allow UDP port {port} in the other machine's \
         firewall. If that command runs with --tcp, you can allow TCP instead"
    )]
    Unreachable {
        /// Addresses in the ticket.
        addresses: String,
        /// UDP port of the issuer.
        port: u16,
    },
    /// The ticket was printed by another process than the one that answers. This side disclosed
    /// nothing.
    #[error(
        "the process at {0} is not the command that printed this ticket: use the ticket that the \
         other machine shows now"
    )]
    Stranger(String),
    /// The issuer does not know the secret of the ticket.
    #[error("the other machine does not know this ticket: copy the ticket that it shows now")]
    UnknownTicket,
    /// Another machine has used the ticket.
    #[error(
        "the ticket was used by another machine, and works only once: to get a new ticket, \
         restart the command that printed this ticket"
    )]
    Used,
    /// The ticket has expired.
    #[error(
        "the ticket has expired: to get a new ticket, restart the command that printed this ticket"
    )]
    Expired,
    /// No machine has used the ticket before its expiry, or the holder did not return.
    #[error(
        "the ticket has expired, and nobody is connected: start this command again to get a new \
         ticket"
    )]
    Unused,
    /// The other side did not answer again after a lost connection.
    #[error(
        "the connection to {addr} was lost, and reconnecting failed ({reason}): if the command on \
         the other machine is still running, repeat this command to resume"
    )]
    Lost {
        /// Address of the other machine.
        addr: SocketAddr,
        /// Error of the last attempt.
        reason: ConnectError,
    },
    /// Another process of this user has used the same ticket since then.
    #[error("another process on this machine has taken over the transfer with the same ticket")]
    Replaced,
    /// The node of this pairing has been shut down.
    #[error(
        "cannot use this pairing (a connection made with a ticket), because its node has been shut \
         down: start a new pairing"
    )]
    ShutDown,
    /// No ticket can be made of the addresses.
    #[error(transparent)]
    Ticket(#[from] TicketError),
    /// The connection to the issuer failed for another reason.
    #[error(transparent)]
    Join(JoinError),
    /// The key of this user cannot be read or stored.
    #[error(transparent)]
    Key(#[from] DataDirError),
    /// The temporary directory of the node cannot be created.
    #[error("cannot make a temporary directory: {0}")]
    TemporaryDirectory(std::io::Error),
    /// The node cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The process at this address has refused each connection for a minute.
    #[error(
        "{0} has refused each connection: if it still runs the command that printed this ticket, \
         it is busy with other machines, so repeat this command later"
    )]
    Busy(String),
}

impl PairingError {
    pub(super) fn of_join(error: JoinError, ticket: &Ticket) -> Self {
        match error {
            JoinError::Unreachable(_) => {
                let addresses: Vec<_> = ticket.addresses().map(|addr| addr.to_string()).collect();
                Self::Unreachable { addresses: addresses.join(", "), port: ticket.port() }
            }
            JoinError::NotTrusted(addr) => Self::Stranger(addr),
            JoinError::Closed(addr) => Self::Busy(addr),
            JoinError::Refused(JoinRefusal::Unknown) => Self::UnknownTicket,
            JoinError::Refused(JoinRefusal::Used) => Self::Used,
            JoinError::Refused(JoinRefusal::Expired) => Self::Expired,
            other => Self::Join(other),
        }
    }
}
