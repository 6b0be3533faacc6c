//! The senders whose transfers have a slot, or have just had one.
//!
//! A sender cannot see all of them: a chunk can be acknowledged before its end, and the same node
//! can reach the receiver under another name. Unless the receiver tells it, the sender would give up
//! behind its own transfers, as it does behind those of others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of idle timeouts after which a transfer counts as stuck. A sender that has no
/// acknowledgement yet waits about as long.
const STUCK_AFTER: u32 = 20;

pub(crate) struct ServedSenders {
    senders: Mutex<BTreeMap<NodeId, ServedSender>>,
    idle_timeout: Duration,
}

struct ServedSender {
    slots: Vec<Weak<dyn Send + Sync>>,
    /// When the latest of its transfers was accepted or acknowledged.
    advanced: Instant,
}

impl ServedSenders {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self { senders: Mutex::default(), idle_timeout }
    }

    /// Records that the transfer with this `slot` is accepted or acknowledged.
    pub(crate) fn record(&self, sender: NodeId, slot: &Arc<impl Send + Sync + 'static>) {
        let slot: Weak<dyn Send + Sync> = Arc::<_>::downgrade(slot) as _;
        let advanced = Instant::now();
        let mut senders = self.senders.lock();
        if !senders.contains_key(&sender) {
            // No offer waits for longer than the idle timeout.
            senders.retain(|_, it| it.has_slot() || it.advanced.elapsed() <= self.idle_timeout);
        }

        let served = senders.entry(sender).or_insert(ServedSender { slots: Vec::new(), advanced });
        served.advanced = advanced;
        served.slots.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&slot));
        served.slots.push(slot);
    }

    /// Returns whether a transfer of `sender` is running, or has advanced after the time `since`.
    pub(crate) fn has_served(&self, sender: NodeId, since: Instant) -> bool {
        let senders = self.senders.lock();
        let Some(served) = senders.get(&sender) else { return false };
        let is_stuck = served.advanced.elapsed() >= self.idle_timeout.saturating_mul(STUCK_AFTER);
        served.advanced > since || (served.has_slot() && !is_stuck)
    }
}

impl ServedSender {
    fn has_slot(&self) -> bool {
        self.slots.iter().any(|slot| slot.strong_count() > 0)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const IDLE: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn no_sender_waits_for_a_chunk_that_is_stuck() {
        let served = ServedSenders::new(IDLE);
        let slot = Arc::new(());
        served.record(1, &slot);
        let waits = |sender| served.has_served(sender, Instant::now());
        advance(Duration::from_secs(599)).await;
        assert_eq!([1, 2].map(waits), [true, false]);
        advance(Duration::from_secs(1)).await;
        assert!(!waits(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_finished_transfer_counts_for_the_offers_that_have_waited_behind_it() {
        let served = ServedSenders::new(IDLE);
        let offered = Instant::now();
        advance(IDLE / 2).await;
        served.record(1, &Arc::new(()));
        advance(IDLE / 2).await;
        served.record(2, &Arc::new(()));
        assert_eq!(
            [offered, Instant::now()].map(|since| served.has_served(1, since)),
            [true, false]
        );

        advance(IDLE).await;
        served.record(3, &Arc::new(()));
        assert!(served.senders.lock().keys().eq(&[2, 3]));
    }
}
