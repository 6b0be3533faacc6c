//! Exclusive access to resumable content. The latest transfer of a content replaces the one before.
//!
//! After a lost connection, a sender can return before the receiver has detected the loss. With the
//! resume key, it takes over the partial file as soon as the earlier transfer has released it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::protocol::ResumeKey;

/// Resume keys in use. The channel of a key signals that another transfer claims it.
#[derive(Debug, Default)]
pub(crate) struct ResumeClaims {
    held: Mutex<BTreeMap<ResumeKey, watch::Sender<bool>>>,
}

/// The right to receive the content of one resume key. Dropping it releases the key.
#[derive(Debug)]
pub(crate) struct ResumeClaim {
    claims: Arc<ResumeClaims>,
    key: ResumeKey,
    given_up: watch::Receiver<bool>,
}

impl ResumeClaims {
    /// Claims a resume key. Asks the current holder to release it, and waits for that.
    /// Returns `None` after `limit`.
    pub(crate) async fn claim(
        self: &Arc<Self>,
        key: ResumeKey,
        limit: Duration,
    ) -> Option<ResumeClaim> {
        timeout(limit, async {
            loop {
                let held = {
                    let mut held = self.held.lock();
                    match held.get(&key) {
                        Some(holder) => holder.clone(),
                        None => {
                            let holder = watch::Sender::new(false);
                            let given_up = holder.subscribe();
                            held.insert(key, holder);
                            return ResumeClaim { claims: Arc::clone(self), key, given_up };
                        }
                    }
                };
                held.send_replace(true);
                // The claim contains the only receiver of this channel.
                held.closed().await;
            }
        })
        .await
        .ok()
    }
}

impl ResumeClaim {
    /// Waits until another transfer claims the key. Cancel-safe.
    pub(crate) async fn superseded(&self) {
        // No error is possible: the table contains the sending half as long as this claim exists.
        if self.given_up.clone().wait_for(|wanted| *wanted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for ResumeClaim {
    fn drop(&mut self) {
        self.claims.held.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_latest_claim_wins_when_the_one_before_has_let_go() {
        let claims = Arc::new(ResumeClaims::default());
        let (key, limit) = (ResumeKey([1; 16]), Duration::from_secs(5));
        let first = claims.claim(key, limit).await.unwrap();
        let _other = claims.claim(ResumeKey([2; 16]), limit).await.unwrap();
        assert!(claims.claim(key, limit).await.is_none(), "it does not let go");
        let second = claims.claim(key, limit);
        let letting_go = async {
            first.superseded().await;
            drop(first);
        };
        let (second, ()) = tokio::join!(second, letting_go);
        let second = second.unwrap();
        let wanted = timeout(Duration::from_secs(1), second.superseded()).await;
        assert!(wanted.is_err(), "nobody wants it");
    }
}
