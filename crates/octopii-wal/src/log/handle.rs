//! Shared ownership of an open log. Dropping the last handle closes it.

use std::sync::Arc;

use crate::commit::shared::SharedLog;
use crate::error::Error;
use crate::log::ticket::Ticket;
use crate::options::Durability;
use crate::state::backpressure::SpaceRequest;
use crate::state::{LogState, Lsn, TicketEpoch};
use crate::sync::atomic::Ordering;
use crate::sync::lock;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{Mutex, MutexGuard};

/// State shared by the handles of users. The commit thread holds only [`SharedLog`], so that
/// dropping the last handle can close the log.
#[derive(Debug)]
pub(crate) struct LogHandle {
    pub(crate) shared: Arc<SharedLog>,
    /// The commit thread, until the log is closed.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl LogHandle {
    pub(crate) fn new(shared: Arc<SharedLog>, thread: Option<JoinHandle<()>>) -> Arc<Self> {
        Arc::new(Self { shared, thread: Mutex::new(thread) })
    }

    /// Waits for space and queues the operations of `call`. `call` returns the index for the
    /// ticket. If it returns an error, it must not have changed the state.
    pub(crate) fn submit(
        &self,
        request: &SpaceRequest,
        call: impl FnOnce(&mut LogState) -> Result<Option<u64>, Error>,
    ) -> Result<Ticket, Error> {
        self.ticket(self.shared.submit(request, call)?)
    }

    /// Queues operations that have already been admitted.
    pub(crate) fn submit_admitted(
        &self,
        state: MutexGuard<'_, LogState>,
        call: impl FnOnce(&mut LogState) -> Result<Option<u64>, Error>,
    ) -> Result<Ticket, Error> {
        self.ticket(self.shared.submit_admitted(state, call)?)
    }

    fn ticket(
        &self,
        queued: (Result<Option<u64>, Error>, Lsn, Arc<TicketEpoch>),
    ) -> Result<Ticket, Error> {
        let (index, lsn, epoch) = queued;
        let accepted = self.shared.options.durability != Durability::Synced;
        Ok(Ticket::new(Arc::clone(&self.shared), epoch, lsn, index?, accepted))
    }

    /// Makes all operations durable, stops the log and unlocks the directory.
    pub(crate) fn close(&self) -> Result<(), Error> {
        let mut thread = lock(&self.thread);
        self.shared.closing.store(true, Ordering::Release);
        self.shared.wake_committer();
        if let Some(thread) = thread.take() {
            // The commit thread can run a waker that drops the last handle. It cannot join itself.
            if thread.thread().id() != thread::current().id() {
                let _ = thread.join();
            }
        }
        let outcome = match self.shared.stopped_error() {
            Some(Error::Closed) => return Ok(()),
            Some(error) => Err(error),
            None => self.shared.write_closing_frame(),
        };
        self.shared.stop(Error::Closed);
        self.shared.release_directory();
        outcome
    }
}

impl Drop for LogHandle {
    fn drop(&mut self) {
        // Callers that need the result call `close`.
        let _ = self.close();
    }
}
