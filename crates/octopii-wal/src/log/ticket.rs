//! Waiting until an operation is durable.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::commit::shared::SharedLog;
use crate::error::Error;
use crate::options::Committer;
use crate::options::delay::DelayFuture;
use crate::state::waiter::Waiter;
use crate::state::{Lsn, TicketEpoch};
use crate::sync::thread;

/// A handle for a pending operation. Tickets complete in call order, at the time that the log's
/// [`Durability`](crate::Durability) determines.
///
/// The log commits when a caller waits for a ticket or for the entry. Dropping a ticket without
/// waiting starts a commit soon. With [`Committer::Caller`] the next commit or closing the log
/// includes the operation. If a ticket is kept but not awaited, its operation may stay uncommitted
/// until a caller waits for it or for a later one.
#[derive(Debug)]
#[must_use = "the operation is durable only when its ticket completes"]
pub struct Ticket {
    shared: Arc<SharedLog>,
    epoch: Arc<TicketEpoch>,
    lsn: Lsn,
    index: Option<u64>,
    /// Complete from the start, because the log's durability requires no sync.
    accepted: bool,
}

impl Ticket {
    pub(crate) fn new(
        shared: Arc<SharedLog>,
        epoch: Arc<TicketEpoch>,
        lsn: Lsn,
        index: Option<u64>,
        accepted: bool,
    ) -> Self {
        Self { shared, epoch, lsn, index, accepted }
    }

    /// Returns the index of the appended entry. For a batch it is the index of the last one. `None`
    /// if nothing was appended.
    pub fn index(&self) -> Option<u64> {
        self.index
    }

    /// Returns whether [`Self::wait`] would return immediately, with success or an error.
    pub fn is_done(&self) -> bool {
        self.outcome().is_some()
    }

    /// Blocks until the operation is durable or has failed.
    pub fn wait(self) -> Result<(), Error> {
        let mut registered = None;
        loop {
            if let Some(outcome) = self.outcome() {
                return outcome;
            }
            if self.shared.options.committer == Committer::Caller {
                // A failed commit also sets the outcome of this ticket.
                let _ = self.shared.commit_once();
                continue;
            }
            if registered.is_none() {
                self.shared.try_commit_inline();
                if self.outcome().is_none() {
                    registered = self.register(None, Waiter::Thread(thread::current()));
                    self.shared.wake_committer();
                }
                continue;
            }
            thread::park();
        }
    }

    /// Converts the ticket to a future for any executor.
    ///
    /// Cancel safe: dropping the future does not cancel the operation.
    pub fn durable(self) -> DurableFuture {
        let delay = self.shared.options.commit_delay.as_ref().map(|delay| delay.begin());
        DurableFuture { ticket: self, registered: None, delay }
    }

    fn outcome(&self) -> Option<Result<(), Error>> {
        if self.accepted { Some(Ok(())) } else { self.epoch.outcome(self.lsn) }
    }

    /// Registers `waiter` to be woken with the outcome. Returns `None` if the outcome is already
    /// known.
    fn register(&self, id: Option<u64>, waiter: Waiter) -> Option<u64> {
        let mut state = self.shared.state();
        if self.outcome().is_some() {
            return None;
        }
        let id = id.unwrap_or_else(|| {
            state.next_waiter += 1;
            state.next_waiter
        });
        let replaced = state.waiters.insert((self.lsn, id), waiter);
        // Drop wakers after unlocking the state: dropping one can run arbitrary code.
        drop(state);
        drop(replaced);
        Some(id)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.outcome().is_none() {
            self.shared.wake_committer();
        }
    }
}

/// Future of [`Ticket::durable`].
#[must_use = "futures do nothing unless polled"]
pub struct DurableFuture {
    ticket: Ticket,
    registered: Option<u64>,
    /// Remaining simulated duration of the commit.
    delay: Option<DelayFuture>,
}

impl fmt::Debug for DurableFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DurableFuture").field("ticket", &self.ticket).finish_non_exhaustive()
    }
}

impl Future for DurableFuture {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            if let Some(outcome) = self.ticket.outcome() {
                return Poll::Ready(outcome);
            }
            if self.ticket.shared.options.committer == Committer::Caller {
                if let Some(delay) = &mut self.delay {
                    ready!(delay.as_mut().poll(cx));
                    self.delay = None;
                }
                // A failed commit also sets the outcome of this ticket.
                let _ = self.ticket.shared.commit_once();
                continue;
            }
            let first = self.registered.is_none();
            self.registered =
                self.ticket.register(self.registered, Waiter::Task(cx.waker().clone()));
            if self.registered.is_some() {
                if first {
                    self.ticket.shared.wake_committer();
                }
                return Poll::Pending;
            }
        }
    }
}
