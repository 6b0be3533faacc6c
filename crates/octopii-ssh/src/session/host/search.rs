//! Finds the address at which a remote side answers, outside the ssh connection.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use octopii_transport::internal::pipe::Pipe;
use octopii_transport::internal::{Tunnels, UdpProbe};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::pinger::{SshPinger, UDP_DELAY};
use crate::node::candidates::CandidateAddrs;
use crate::protocol::channel::queue;
use crate::protocol::message::Message;
use crate::protocol::probe::{MAX_KNOCKS, ProbeKind, ProbeTokens};

/// Time for which the first round waits for the look-up of the name. Later rounds use a later
/// result.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);

/// Time by which a probe can arrive later than a message through ssh.
const ROUND_PAUSE: Duration = Duration::from_millis(30);

/// Longest round. A longer answer time is that of a slow start of the host.
const LONGEST_ROUND: Duration = Duration::from_millis(500);

/// Interval of the probes after the rounds.
const LATE_INTERVAL: Duration = Duration::from_millis(250);

/// Tests UDP with probes, which need no connection.
pub(super) struct UdpProber<'a> {
    pub(super) tunnels: &'a Tunnels,
    pub(super) pipe: &'a Pipe,
    pub(super) tokens: ProbeTokens,
    pub(super) candidates: &'a CandidateAddrs,
    /// The UDP port of the command, if the host may send to it first.
    pub(super) knock_port: Option<u16>,
    /// Least time for which the search goes on after its rounds.
    pub(super) patience: Duration,
    /// An upper bound of the round trip.
    pub(super) answer_time: Duration,
    /// The addresses from which the host has knocked.
    pub(super) knocked: Mutex<BTreeSet<SocketAddr>>,
}

impl UdpProber<'_> {
    /// Returns the address of the host, if UDP works in both directions. Sends no ping before
    /// `may_ping` completes: behind a jump host, each pong delays a small job.
    pub(super) async fn find(
        &self,
        pinger: &mut SshPinger<'_>,
        may_ping: impl Future<Output = ()>,
    ) -> io::Result<Option<SocketAddr>> {
        let probes = self.tunnels.expect_probes(self.tokens.host);
        tokio::select! {
            biased;
            Some(addr) = self.listen(probes) => Ok(Some(addr)),
            asked = self.ask(pinger, may_ping) => asked.map(|()| None),
        }
    }

    /// Waits for an answer.
    async fn listen(&self, mut probes: mpsc::Receiver<UdpProbe>) -> Option<SocketAddr> {
        loop {
            let UdpProbe { kind, from } = probes.recv().await?;
            if kind == ProbeKind::Answer as u8 {
                return Some(from);
            }

            // The host has knocked, so its firewall is open now.
            let mut knocked = self.knocked.lock();
            if knocked.len() < MAX_KNOCKS as usize && knocked.insert(from) {
                self.greet(from);
            }
        }
    }

    /// Sends probes until an answer is overdue.
    async fn ask(
        &self,
        pinger: &mut SshPinger<'_>,
        may_ping: impl Future<Output = ()>,
    ) -> io::Result<()> {
        self.greet(self.candidates.listens);
        if timeout(LOOKUP_WAIT, self.candidates.others()).await.is_err() {
            tracing::debug!(target: "octopii::ssh::host", "the look-up of the host is slow");
        }

        for _ in 0..MAX_KNOCKS {
            // The probes leave first. A router that gets the host's datagram before them can take
            // it for its own, and then give the command another port.
            self.greet_all();
            if let Some(port) = self.knock_port {
                queue(self.pipe, &Message::Knock(port))?;
            }
            sleep((self.answer_time + ROUND_PAUSE).min(LONGEST_ROUND)).await;
        }

        may_ping.await;
        // This waits for a busy host, which may not have read its UDP socket yet.
        pinger.ping().await?;
        self.greet_all();
        sleep(ROUND_PAUSE).await;

        // If a probe has reached the host, its answer may only be lost or late.
        let is_heard = pinger.ping().await?.has_received_udp;
        let wait = if is_heard { self.patience.max(UDP_DELAY) } else { self.patience };
        let end = Instant::now() + wait;
        while Instant::now() < end {
            self.greet_all();
            pinger.send()?;
            sleep(LATE_INTERVAL).await;
        }
        Ok(())
    }

    fn greet_all(&self) {
        let mut all = self.knocked.lock().clone();
        all.extend(self.candidates.known());
        for addr in all {
            self.greet(addr);
        }
    }

    fn greet(&self, addr: SocketAddr) {
        self.tokens.send(self.tunnels, ProbeKind::Hello, addr);
    }
}
