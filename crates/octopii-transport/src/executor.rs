//! The runtime for all tasks of Octopii.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

/// Handle to the tokio runtime that runs all tasks of an endpoint and of the layers above it. Its methods can
/// be called from any thread.
///
/// Cloning is cheap. The executor does not keep its runtime alive.
#[derive(Debug, Clone)]
pub struct Executor {
    handle: Handle,
    blocking: Blocking,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Blocking {
    Pool,
    Inline,
}

impl Executor {
    /// Creates an executor that runs tasks on the runtime of `handle`, and blocking work on its blocking
    /// pool.
    pub fn new(handle: Handle) -> Self {
        Self { handle, blocking: Blocking::Pool }
    }

    /// Creates an executor that runs blocking work in place, on the task that calls
    /// [`blocking`](Self::blocking).
    ///
    /// No work moves to another thread, so a simulation can be deterministic. Not for production.
    pub fn simulated(handle: Handle) -> Self {
        Self { handle, blocking: Blocking::Inline }
    }

    /// Spawns a task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.handle.spawn(future)
    }

    /// Runs `future` as a task and waits for its output. Returns `None` if the runtime shuts down first.
    ///
    /// Can be called from any runtime. Dropping the returned future cancels the task.
    pub async fn run<F>(&self, future: F) -> Option<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        match AbortOnDropHandle::new(self.handle.spawn(future)).await {
            Ok(output) => Some(output),
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => None,
        }
    }

    /// Runs blocking work, such as disk access or hashing, outside the async threads. Waits for the result.
    ///
    /// A panic of `work` resumes in the caller. Dropping the returned future does not stop work that has
    /// started.
    pub async fn blocking<T, W>(&self, work: W) -> T
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        if self.blocking == Blocking::Inline {
            return work();
        }
        match self.handle.spawn_blocking(work).await {
            Ok(output) => output,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            // The runtime is shutting down and never started the work. It drops this task too.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits for `future`, but at most for `limit`. Returns `None` after that time, or if the executor's
    /// runtime shuts down first.
    ///
    /// Can be called from any runtime, because the timer belongs to this executor.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let own_task = tokio::task::try_id().is_some()
            && Handle::try_current().is_ok_and(|current| current.id() == self.handle.id());
        if own_task {
            return tokio::time::timeout(limit, future).await.ok();
        }
        // A tokio timer panics if its runtime shuts down while a task of another runtime waits for it. Tasks
        // of its own runtime are dropped first.
        tokio::select! {
            biased;
            output = future => Some(output),
            _ = self.run(async move { tokio::time::sleep(limit).await }) => None,
        }
    }

    /// Waits for `time`, or until the executor's runtime shuts down. Can be called from any runtime.
    pub async fn sleep(&self, time: Duration) {
        self.timeout(time, std::future::pending::<()>()).await;
    }

    /// Returns the current time of the executor's clock.
    pub fn now(&self) -> tokio::time::Instant {
        let _entered = self.handle.enter();
        tokio::time::Instant::now()
    }

    /// Returns the time at which `limit` from now has elapsed. If the clock cannot represent it, returns a
    /// time in thirty years.
    pub fn deadline(&self, limit: Duration) -> tokio::time::Instant {
        Self::after(self.now(), limit)
    }

    /// Like [`deadline`](Self::deadline), but counts from `now`.
    pub fn after(now: tokio::time::Instant, limit: Duration) -> tokio::time::Instant {
        now.checked_add(limit).unwrap_or(now + DISTANT)
    }

    /// Returns whether blocking work runs in place (see [`Executor::simulated`]).
    pub fn is_simulated(&self) -> bool {
        self.blocking == Blocking::Inline
    }

    /// Returns the tokio handle of this executor.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

/// Thirty years. The clocks of some systems cannot represent much later times.
const DISTANT: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// Runs quinn's timers and tasks on this executor, even for calls from threads of another runtime.
impl quinn::Runtime for Executor {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        let _entered = self.handle.enter();
        Box::pin(tokio::time::sleep_until(deadline.into()))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.handle.spawn(future);
    }

    fn wrap_udp_socket(
        &self,
        socket: std::net::UdpSocket,
    ) -> std::io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        let _entered = self.handle.enter();
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        let _entered = self.handle.enter();
        tokio::time::Instant::now().into_std()
    }
}
