//! How the two sides find throttled UDP if one of them is older than 0.1.5. Such a host cannot
//! return from ssh to UDP, and such a command measures ssh with padding.

use std::io;
use std::time::Duration;

use octopii::internal::pipe::{FrameKind, Pipe};
use octopii::{NodeId, OctopiiNode};
use octopii_sha256::internal::sha256;

use crate::protocol::message::Sending;

/// Below this number of bytes per second, a connection is idle.
const IDLE: u32 = 4_000;

/// Share of lost packets, and delay beyond twice the round trip of ssh, that leave little doubt of
/// a throttle.
const LOSS: f64 = 0.1;
const DELAY: Duration = Duration::from_millis(50);

/// Number of consecutive checks with such signs after which the data moves to ssh.
const PATIENCE: u32 = 3;

/// Watches the datagrams of an older host, which cannot take part in a trial.
#[derive(Default)]
pub(crate) struct LegacyThrottleDetector {
    /// Number of consecutive checks with signs of a throttle.
    signs: u32,
}

impl Sending {
    pub(crate) fn measure(node: &OctopiiNode, to: NodeId) -> Self {
        let connections = node.connections().into_iter().filter(|stats| stats.peer.node_id == to);
        connections.max_by_key(|stats| stats.send_rate).map_or_else(Self::default, |stats| Self {
            rate: (stats.send_rate as f64 * (1.0 - stats.loss)) as u32,
            loss: stats.loss,
            rtt_ms: stats.rtt.as_millis().try_into().unwrap_or(u32::MAX),
        })
    }
}

impl LegacyThrottleDetector {
    /// Records a check, at which a ping over ssh has taken `ping`. Returns whether the data should
    /// move to ssh for good.
    pub(crate) fn is_throttled(&mut self, sending: Sending, ping: Duration) -> bool {
        let is_delayed = Duration::from_millis(sending.rtt_ms.into()) > 2 * ping + DELAY;
        let has_signs = sending.rate >= IDLE && (sending.loss > LOSS || is_delayed);
        self.signs = if has_signs { self.signs + 1 } else { 0 };
        self.signs >= PATIENCE
    }
}

/// Queues at least `len` bytes that an older command discards, as far as the queue has room.
pub(crate) fn pad(pipe: &Pipe, len: u32) -> io::Result<()> {
    // ssh can compress, but finds no repetition at a distance above 32 KiB.
    let noise: Vec<_> = (0..1100u16).flat_map(|n| sha256(&n.to_le_bytes())).collect();
    (0..len).step_by(noise.len()).try_for_each(|_| pipe.push(FrameKind::Padding, &noise))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_host_leaves_udp_only_after_lasting_and_clear_signs() {
        let leaves = |checks: [(u32, f64, u32); 3]| {
            let mut host = LegacyThrottleDetector::default();
            checks.into_iter().any(|(rate, loss, rtt_ms)| {
                host.is_throttled(Sending { rate, loss, rtt_ms }, Duration::from_millis(20))
            })
        };
        let dropped = (100_000, 0.3, 20);
        let delayed = (100_000, 0.0, 200);
        let lossy = (100_000, 0.05, 45);
        assert!(leaves([dropped; 3]));
        assert!(leaves([delayed; 3]));
        assert!(!leaves([lossy; 3]));
        assert!(!leaves([dropped, lossy, dropped]));
        assert!(!leaves([(200, 0.5, 900); 3]), "the connection is idle");
    }
}
