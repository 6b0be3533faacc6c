//! The probes with which the command and its host test UDP. `formats/ssh.md` describes them.

use std::net::SocketAddr;

use octopii_transport::internal::{ProbeSize, ProbeToken, Tunnels};
use serde::{Deserialize, Serialize};

/// Number of times that the command asks a host to send first. A host sends no more than that.
pub(crate) const MAX_KNOCKS: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeKind {
    /// From the command. The host answers it.
    Hello = 1,
    /// From the host, to the source of a hello. It proves that UDP works in both directions.
    Answer = 2,
    /// From the host, to the address of the login. It opens the host's firewall for the next hello.
    Knock = 3,
}

/// The secrets in the probes of each side. A hello also goes to private addresses, where another
/// machine can get it. That machine must not be able to answer.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ProbeTokens {
    pub(crate) command: ProbeToken,
    pub(crate) host: ProbeToken,
}

impl ProbeTokens {
    pub(crate) fn random() -> Self {
        Self { command: rand::random(), host: rand::random() }
    }

    pub(crate) fn send(&self, tunnels: &Tunnels, kind: ProbeKind, to: SocketAddr) {
        let (token, size) = match kind {
            ProbeKind::Hello => (&self.command, ProbeSize::Full),
            ProbeKind::Answer => (&self.host, ProbeSize::Full),
            ProbeKind::Knock => (&self.host, ProbeSize::Short),
        };
        tunnels.send_probe(kind as u8, token, size, to);
    }
}
