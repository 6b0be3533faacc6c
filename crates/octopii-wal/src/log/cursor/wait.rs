//! Waiting for new entries of a topic.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::Cursor;
use crate::error::Error;
use crate::options::Committer;
use crate::state::waiter::{WaitSignal, Waiter};

/// Result of one check for entries.
enum WaitStep {
    Done(Result<(), Error>),
    /// The topic has entries that only the caller can commit.
    Commit,
    Waiting,
}

/// Registration of a waiter for new entries. Dropping it removes the registration.
struct WaitRegistration<'a> {
    cursor: &'a Cursor,
    id: Option<u64>,
}

impl WaitRegistration<'_> {
    /// Checks for readable entries. If there are none, registers `waiter` to be woken.
    fn step(&mut self, waiter: impl FnOnce() -> Waiter) -> WaitStep {
        let topic = self.cursor.topic();
        let shared = &topic.handle().shared;
        // Drop wakers after unlocking the state: dropping one can run arbitrary code.
        let replaced;
        let wants_commit;
        {
            let mut state = shared.state();
            let found = match topic.find(&state) {
                Ok(found) => found,
                Err(removed) => return WaitStep::Done(Err(removed)),
            };
            let (from, to) = self.cursor.available(found);
            let next = found.next();
            let outcome = if from < to { Some(Ok(())) } else { state.stopped.clone().map(Err) };
            wants_commit = from.max(to) < next;
            if let Some(outcome) = outcome {
                replaced = self
                    .id
                    .take()
                    .and_then(|id| state.topic_mut(topic.id()).entry_waiters.remove(&id));
                drop(state);
                drop(replaced);
                return WaitStep::Done(outcome);
            }
            if wants_commit && shared.options.committer == Committer::Caller {
                return WaitStep::Commit;
            }
            let id = *self.id.get_or_insert_with(|| {
                state.next_waiter += 1;
                state.next_waiter
            });
            replaced = state.topic_mut(topic.id()).entry_waiters.insert(id, waiter());
        }
        drop(replaced);
        if wants_commit {
            shared.wake_committer();
        }
        WaitStep::Waiting
    }
}

impl Drop for WaitRegistration<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            let topic = self.cursor.topic();
            let mut state = topic.handle().shared.state();
            let removed = topic.find_mut(&mut state).map(|topic| topic.entry_waiters.remove(&id));
            drop(state);
            drop(removed);
        }
    }
}

impl Cursor {
    /// Blocks until [`Self::next_batch`] can return entries.
    ///
    /// With [`Committer::Caller`], this commits the pending entries of the topic itself.
    ///
    /// # Errors
    /// The reason for the stop, if the log has stopped and no entries remain: [`Error::Closed`] or
    /// [`Error::Poisoned`]. [`Error::TopicRemoved`] as soon as the topic is removed.
    pub fn wait(&self) -> Result<(), Error> {
        self.wait_until(None).map(|_| ())
    }

    /// Like [`Self::wait`], for at most about `limit`. Returns whether there are entries.
    ///
    /// # Errors
    /// As [`Self::wait`].
    pub fn wait_timeout(&self, limit: Duration) -> Result<bool, Error> {
        self.wait_until(Some(limit))
    }

    /// Returns a future that completes when [`Self::next_batch`] can return entries. Works with any
    /// executor.
    ///
    /// Cancel safe. Fails like [`Self::wait`]. With [`Committer::Caller`], polling commits the
    /// pending entries of the topic and blocks until that is done.
    pub fn ready(&self) -> ReadyFuture<'_> {
        ReadyFuture { registration: WaitRegistration { cursor: self, id: None } }
    }

    fn wait_until(&self, limit: Option<Duration>) -> Result<bool, Error> {
        let mut registration = WaitRegistration { cursor: self, id: None };
        let signal = Arc::new(WaitSignal::default());
        loop {
            let mut step = WaitStep::Waiting;
            signal.wait_while(limit, || {
                step = registration.step(|| Waiter::Signal(Arc::clone(&signal)));
                matches!(step, WaitStep::Waiting)
            });
            match step {
                WaitStep::Done(outcome) => return outcome.map(|()| true),
                WaitStep::Waiting => return Ok(false),
                // A failure stops the log or removes the awaited entries. The next step detects
                // either.
                WaitStep::Commit => drop(self.topic().handle().shared.commit_once()),
            }
        }
    }
}

/// Future of [`Cursor::ready`].
#[must_use = "futures do nothing unless polled"]
pub struct ReadyFuture<'a> {
    registration: WaitRegistration<'a>,
}

impl fmt::Debug for ReadyFuture<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadyFuture")
            .field("cursor", self.registration.cursor)
            .finish_non_exhaustive()
    }
}

impl Future for ReadyFuture<'_> {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            match self.registration.step(|| Waiter::Task(cx.waker().clone())) {
                WaitStep::Done(outcome) => return Poll::Ready(outcome),
                WaitStep::Waiting => return Poll::Pending,
                // A failure stops the log or removes the awaited entries. The next step detects
                // either.
                WaitStep::Commit => {
                    drop(self.registration.cursor.topic().handle().shared.commit_once());
                }
            }
        }
    }
}
