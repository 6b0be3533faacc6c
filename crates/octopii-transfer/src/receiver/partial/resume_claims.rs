//! Exclusive access to the partial file of resumable content.
//!
//! After a lost connection, a sender can return before the receiver has detected the loss. With the
//! resume key, it takes over the partial file as soon as the earlier transfer has released it. Two
//! transfers of the same content can have the same key too, and neither must stop the other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::Connection;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::TransferId;
use crate::protocol::ResumeKey;

/// Time in which a live sender acknowledges a report of progress. Two round trips are added.
const SIGN_OF_LIFE: Duration = Duration::from_millis(500);

/// Upper limit of that time, so that a takeover ends before its offer is refused.
const MAX_SIGN_OF_LIFE: Duration = Duration::from_secs(2);

/// Resume keys in use.
#[derive(Debug, Default)]
pub(crate) struct ResumeClaims {
    held: Mutex<BTreeMap<ResumeKey, ClaimHolder>>,
}

/// The transfer that has a resume key.
#[derive(Debug, Clone)]
struct ClaimHolder {
    id: TransferId,
    /// The connection to its sender, or `None` after an interruption.
    sender: Option<Connection>,
    /// Signals that another transfer claims the key. Closed when the holder has released it.
    is_wanted: watch::Sender<bool>,
}

/// The right to the partial file of one resume key. Dropping it releases the key.
#[derive(Debug)]
pub(crate) struct ResumeClaim {
    claims: Arc<ResumeClaims>,
    key: ResumeKey,
    is_wanted: watch::Receiver<bool>,
}

impl ResumeClaims {
    /// Claims a resume key for the transfer `id`. Asks the current holder to release it, and waits
    /// for that. Returns `None` if the holder is another transfer whose sender is alive.
    pub(crate) async fn claim(
        self: &Arc<Self>,
        key: ResumeKey,
        id: TransferId,
        sender: &Connection,
    ) -> Option<ResumeClaim> {
        loop {
            let holder = {
                let mut held = self.held.lock();
                let Some(holder) = held.get(&key) else {
                    let (signal, is_wanted) = watch::channel(false);
                    let sender = Some(sender.clone());
                    held.insert(key, ClaimHolder { id, sender, is_wanted: signal });
                    return Some(ResumeClaim { claims: Arc::clone(self), key, is_wanted });
                };
                holder.clone()
            };
            if holder.id != id && self.is_running(key, &holder).await {
                return None;
            }
            holder.is_wanted.send_replace(true);
            holder.is_wanted.closed().await;
        }
    }

    /// Returns whether `holder` hears from its sender, and then still expects content.
    async fn is_running(&self, key: ResumeKey, holder: &ClaimHolder) -> bool {
        let Some(sender) = &holder.sender else { return false };
        let before = sender.stats();
        let patience = MAX_SIGN_OF_LIFE.min(SIGN_OF_LIFE + 2 * before.rtt);
        // The whole time passes, because an offer can overtake the cancellation of the holder.
        let has_ended = timeout(patience, holder.is_wanted.closed()).await.is_ok();
        let expects_content = self.held.lock().get(&key).is_some_and(|now| now.sender.is_some());
        !has_ended && expects_content && sender.stats().bytes_received > before.bytes_received
    }
}

impl ResumeClaim {
    /// Waits until another transfer claims the key. Cancel-safe.
    pub(crate) async fn superseded(&self) {
        // No error is possible: the table contains the sending half as long as this claim exists.
        if self.is_wanted.clone().wait_for(|wanted| *wanted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Records that the transfer has lost its sender, so that the next one waits for its end.
    pub(crate) fn record_interruption(&self) {
        if let Some(holder) = self.claims.held.lock().get_mut(&self.key) {
            holder.sender = None;
        }
    }
}

impl Drop for ResumeClaim {
    fn drop(&mut self) {
        self.claims.held.lock().remove(&self.key);
    }
}
