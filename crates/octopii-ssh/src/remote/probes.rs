//! The host's part in the test of UDP.

use std::net::{IpAddr, SocketAddr};

use octopii::internal::Probe;
use octopii::network::Tunnels;
use tokio::sync::mpsc;

use crate::probe::{MAX_KNOCKS, ProbeKind, ProbeTokens};

/// Maximum number of probes that get an answer. The command sends far fewer to one address.
const MAX_ANSWERS: usize = 64;

/// Answers the probes of the command, whose tunnel has the address `command`.
pub(super) async fn answer(
    tunnels: Tunnels,
    command: SocketAddr,
    tokens: ProbeTokens,
    mut probes: mpsc::Receiver<Probe>,
) {
    for _ in 0..MAX_ANSWERS {
        let Some(Probe { kind, from }) = probes.recv().await else { return };
        if kind == ProbeKind::Hello as u8 {
            tunnels.add_udp_source(command, from);
            tokens.send(&tunnels, ProbeKind::Answer, from);
        }
    }
}

/// Sends the first datagram to the command, so that the firewall of the host admits its replies.
pub(super) struct Knocker {
    tunnels: Tunnels,
    tokens: ProbeTokens,
    /// The address from which sshd says that the login came. The command cannot name another one.
    client_ip: IpAddr,
    knocks: u32,
}

impl Knocker {
    pub(super) fn new(tunnels: Tunnels, tokens: ProbeTokens, client_ip: IpAddr) -> Self {
        Self { tunnels, tokens, client_ip, knocks: 0 }
    }

    pub(super) fn knock(&mut self, port: u16) {
        if self.knocks < MAX_KNOCKS {
            self.knocks += 1;
            self.tokens.send(
                &self.tunnels,
                ProbeKind::Knock,
                SocketAddr::new(self.client_ip, port),
            );
        }
    }
}
