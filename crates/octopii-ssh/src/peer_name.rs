//! The name of a peer in results and errors.

use std::fmt;

use octopii_files::internal::FetchError;
use octopii_transfer::TransferError;
use octopii_transport::{Address, ConnectError};
use serde::{Serialize, Serializer};

/// A running node or an ssh host, as the user has typed it. In JSON, it is a string.
#[derive(Debug, Clone)]
pub struct PeerName {
    text: String,
    is_host: bool,
}

impl PeerName {
    /// Returns the name of a host that ssh reaches.
    pub(crate) fn host(text: String) -> Self {
        Self { text, is_host: true }
    }

    /// Returns the name of a running node.
    pub fn node(address: &Address) -> Self {
        Self { text: address.to_string(), is_host: false }
    }

    /// Returns whether ssh reaches the peer. Its address is then internal, so the output never has
    /// it.
    pub fn is_host(&self) -> bool {
        self.is_host
    }

    /// Returns the name as it is printed.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the text of an error that names its peer, with this name in place of the address.
    pub(crate) fn describe(&self, error: &FetchError) -> Option<String> {
        match error {
            FetchError::Connect(error) => Some(self.describe_dial(error)),
            FetchError::Transfer(error) => Some(self.describe_transfer(error)),
            FetchError::Refused { status, .. } => Some(format!("{self}: {}", status.message)),
            FetchError::Interrupted { reason, .. } => {
                Some(format!("{self} stopped sending ({reason}): repeat the fetch to resume"))
            }
            _ => None,
        }
    }

    fn describe_transfer(&self, error: &TransferError) -> String {
        match error {
            TransferError::Connect(error) => self.describe_dial(error),
            TransferError::Refused { refusal, .. } => {
                format!("{self} refused the transfer: {refusal}")
            }
            TransferError::PeerFailed { refusal, .. } => {
                format!("{self} could not complete the transfer: {refusal}")
            }
            TransferError::OutcomeUnknown { error, .. } => format!(
                "it is unknown whether {self} has stored everything: {}; check on that host later",
                self.describe_transfer(error)
            ),
            _ => error.to_string(),
        }
    }

    /// The other errors of a dial do not occur with a host that was reached.
    fn describe_dial(&self, error: &ConnectError) -> String {
        match error {
            ConnectError::Unreachable(_) if self.is_host => format!(
                "no answer from {self}: check that ssh still reaches it, and run the command again"
            ),
            ConnectError::InvalidAddress { reason, .. } if self.is_host => reason.clone(),
            ConnectError::Unreachable(addr) => {
                error.to_string().replace(&addr.to_string(), &self.text)
            }
            ConnectError::Refused { reason, .. } => {
                format!("{self} refused the connection: {reason}")
            }
            _ => error.to_string(),
        }
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl Serialize for PeerName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}
