//! Simulated duration of commits.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// Delay before [`Ticket::durable`](crate::Ticket::durable) commits, with
/// [`Committer::Caller`](crate::Committer::Caller).
///
/// Syncs on a simulated disk take no time. A test would therefore miss code that acknowledges an
/// operation before its sync. A delay on the simulator's clock makes such code fail.
#[derive(Clone)]
pub struct CommitDelay {
    begin: Arc<dyn Fn() -> DelayFuture + Send + Sync>,
}

pub(crate) type DelayFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl CommitDelay {
    /// Creates a delay. Each ticket waits for a new future from `begin`.
    pub fn new<F>(begin: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self { begin: Arc::new(move || Box::pin(begin())) }
    }

    pub(crate) fn begin(&self) -> DelayFuture {
        (self.begin)()
    }
}

impl fmt::Debug for CommitDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitDelay").finish_non_exhaustive()
    }
}
