//! Appending without blocking a thread.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;

use crate::commit::admission::QueuePosition;
use crate::error::Error;
use crate::log::WriteAheadLog;
use crate::log::batch::Batch;
use crate::log::handle::LogHandle;
use crate::log::ticket::Ticket;
use crate::log::topic::Topic;
use crate::state::backpressure::SpaceRequest;
use crate::state::waiter::Waiter;
use crate::state::{LogState, Operation};

/// Future of [`Topic::append_async`](crate::Topic::append_async) and
/// [`WriteAheadLog::commit_async`](crate::WriteAheadLog::commit_async). It waits for the limit on
/// pending bytes and returns a ticket.
///
/// Cancel safe: if the future is dropped before it completes, nothing was appended. The first poll
/// assigns its place in the queue. A future that is neither polled again nor dropped blocks the
/// writers behind it.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct AppendFuture {
    handle: Arc<LogHandle>,
    request: SpaceRequest,
    position: QueuePosition,
    work: Result<PendingWork, Option<Error>>,
}

/// Operations to queue after admission.
#[derive(Debug)]
enum PendingWork {
    Operation(Topic, Option<Operation>),
    Batch(Batch),
}

impl PendingWork {
    fn run(&mut self, state: &mut LogState) -> Result<Option<u64>, Error> {
        match self {
            Self::Operation(topic, operation) => {
                topic.find(state)?;
                Ok(operation.take().map(|operation| state.enqueue(operation)))
            }
            Self::Batch(batch) => batch.run(state),
        }
    }
}

impl Topic {
    /// Like [`Self::append`], but waits for the topic's share without blocking the thread. Await
    /// [`Ticket::durable`] to wait for the disk.
    ///
    /// Cancel safe: if the future is dropped before it completes, nothing was appended.
    ///
    /// Polling still blocks for a write in two cases: if the disk was full at the last commit, and
    /// with [`Committer::Caller`](crate::Committer::Caller), which commits to make space.
    pub fn append_async(&self, entry: impl Into<Bytes>) -> AppendFuture {
        let entry = self.check_unprotected().and_then(|()| self.entry(entry.into()));
        let request =
            SpaceRequest::of_topic(self.id(), entry.as_ref().map_or(0, Operation::len), true);
        AppendFuture::new(
            self.handle(),
            request,
            entry.map(|entry| PendingWork::Operation(self.clone(), Some(entry))),
        )
    }
}

impl WriteAheadLog {
    /// Like [`Self::commit`], but waits for the limit on pending bytes without blocking the thread.
    ///
    /// Cancel safe: if the future is dropped before it completes, nothing has changed.
    pub fn commit_async(&self, batch: Batch) -> AppendFuture {
        let request = batch.space_request();
        AppendFuture::new(
            self.handle(),
            request,
            batch.check(self.handle()).map(|()| PendingWork::Batch(batch)),
        )
    }
}

impl AppendFuture {
    fn new(
        handle: &Arc<LogHandle>,
        request: SpaceRequest,
        work: Result<PendingWork, Error>,
    ) -> Self {
        Self { handle: Arc::clone(handle), request, position: None, work: work.map_err(Some) }
    }
}

impl Future for AppendFuture {
    type Output = Result<Ticket, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { handle, request, position, work } = &mut *self;
        let work = match work {
            Ok(work) => work,
            Err(error) => return Poll::Ready(Err(error.take().expect("polled after completion"))),
        };
        loop {
            match handle.shared.admit(request, position, || Waiter::Task(cx.waker().clone())) {
                Ok(Some(state)) => {
                    return Poll::Ready(handle.submit_admitted(state, |state| work.run(state)));
                }
                Ok(None) => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            match handle.shared.advance_waiting() {
                Ok(true) => {}
                Ok(false) => return Poll::Pending,
                Err(error) => {
                    handle.shared.cancel_wait(position);
                    return Poll::Ready(Err(error));
                }
            }
        }
    }
}

impl Drop for AppendFuture {
    fn drop(&mut self) {
        self.handle.shared.cancel_wait(&mut self.position);
    }
}
