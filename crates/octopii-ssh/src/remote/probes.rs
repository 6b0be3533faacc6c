//! The host's part in the test of UDP.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use octopii_transport::internal::{Tunnels, UdpProbe};
use tokio::sync::mpsc;

use crate::machine::Machine;
use crate::node::candidates::CandidateAddrs;
use crate::protocol::message::SourceHost;
use crate::protocol::probe::{MAX_KNOCKS, ProbeKind, ProbeTokens};

/// Maximum number of probes of one test that get an answer. The command sends far fewer to one
/// address.
const MAX_ANSWERS: usize = 64;

/// Answers the probes of the command, whose tunnel has the address `command`. `seen` counts those
/// of the current test.
pub(super) async fn answer(
    tunnels: Tunnels,
    command: SocketAddr,
    tokens: ProbeTokens,
    mut probes: mpsc::Receiver<UdpProbe>,
    seen: Arc<AtomicUsize>,
) {
    while let Some(UdpProbe { kind, from }) = probes.recv().await {
        if kind == ProbeKind::Hello as u8 && seen.fetch_add(1, Relaxed) < MAX_ANSWERS {
            tunnels.add_udp_source(command, from);
            tokens.send(&tunnels, ProbeKind::Answer, from);
        }
    }
}

/// Sends the first datagram to the command or the source host, so that the firewall of this host
/// admits the replies.
pub(super) struct HolePuncher {
    tunnels: Tunnels,
    tokens: ProbeTokens,
    /// A knock cannot name another address than these.
    targets: Option<CandidateAddrs>,
    knocks: u32,
}

impl HolePuncher {
    /// Without a `source`, knocks at the address from which sshd says that the login came.
    pub(super) fn new(
        machine: &dyn Machine,
        tunnels: Tunnels,
        tokens: ProbeTokens,
        source: Option<&SourceHost>,
    ) -> Self {
        let targets = match source {
            Some(SourceHost { name, ip }) => {
                ip.map(|ip| CandidateAddrs::look_up(name.clone(), (ip, 0).into()))
            }
            None => machine.client_address().map(|ip| CandidateAddrs::only((ip, 0).into())),
        };
        Self { tunnels, tokens, targets, knocks: 0 }
    }

    pub(super) fn knock(&mut self, port: u16) {
        if self.knocks == MAX_KNOCKS {
            return;
        }
        self.knocks += 1;
        for target in self.targets.iter().flat_map(CandidateAddrs::known) {
            self.tokens.send(&self.tunnels, ProbeKind::Knock, SocketAddr::new(target.ip(), port));
        }
    }
}
