//! Admission of new operations: waits until the limit on pending bytes allows them.

use crate::commit::shared::SharedLog;
use crate::error::Error;
use crate::options::Committer;
use crate::state::LogState;
use crate::state::backpressure::SpaceRequest;
use crate::state::waiter::Waiter;
use crate::sync::MutexGuard;

/// Position in the queue for space. To give up waiting, call [`SharedLog::cancel_wait`].
pub(crate) type QueuePosition = Option<u64>;

impl SharedLog {
    /// Admits a batch and returns the locked state, so that the caller can queue it. Otherwise
    /// registers `waiter`, which is woken when the caller should try again.
    pub(crate) fn admit(
        &self,
        request: &SpaceRequest,
        position: &mut QueuePosition,
        waiter: impl FnOnce() -> Waiter,
    ) -> Result<Option<MutexGuard<'_, LogState>>, Error> {
        let mut state = self.state();
        loop {
            let outcome = match self.refusal(&state) {
                Some(error) => Err(error),
                None if request.has_entries && state.full => {
                    drop(state);
                    let found = self.find_space(request.bytes as u64);
                    state = self.state();
                    found
                }
                None => break,
            };
            if let Err(error) = outcome {
                drop(state);
                self.cancel_wait(position);
                return Err(error);
            }
        }
        let Some(id) = *position else {
            if state.try_admit(request) {
                return Ok(Some(state));
            }
            *position = Some(state.add_waiting(request, waiter()));
            return Ok(None);
        };
        if state.use_grant(id) {
            *position = None;
            return Ok(Some(state));
        }
        let replaced = state.replace_waiter(id, waiter());
        // Drop wakers after unlocking the state: dropping one can run arbitrary code.
        drop(state);
        drop(replaced);
        Ok(None)
    }

    /// Speeds up the release of space for a waiting writer. With [`Committer::Caller`] this
    /// commits. Returns whether to try again immediately.
    pub(crate) fn advance_waiting(&self) -> Result<bool, Error> {
        match self.options.committer {
            Committer::Thread => self.wake_committer(),
            Committer::Caller if self.has_queued() => return self.commit_once().map(|()| true),
            // The bytes are either granted to another caller, which will commit them, or already
            // being committed.
            Committer::Caller => {}
        }
        Ok(false)
    }

    /// Leaves the queue, or releases granted space that was not used.
    pub(crate) fn cancel_wait(&self, position: &mut QueuePosition) {
        let Some(id) = position.take() else { return };
        let mut to_wake = Vec::new();
        let removed = self.state().cancel_batch(id, &mut to_wake);
        drop(removed);
        to_wake.into_iter().for_each(Waiter::wake);
    }
}
