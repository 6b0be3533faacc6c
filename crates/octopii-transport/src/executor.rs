//! The runtime for all tasks of Octopii.
//!
//! The compiler generates tokio's task code again for each type of future and of closure. The
//! executor therefore boxes both, and their outputs too where it can.
//!
//! The body of an `async fn` is compiled in each crate that awaits it, unless it has the attribute
//! `compile_once`. The same holds for a task that it starts.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;

use crate::blocking_pool::{BlockingPool, THREAD_RETRY};
use crate::work_class::{PerClass, WorkClass};

/// Handle to the tokio runtime that runs all tasks of an endpoint and of the layers above it. Its
/// methods can be called from any thread.
///
/// Cloning is cheap. The executor does not keep its runtime alive.
#[derive(Debug, Clone)]
pub struct Executor {
    handle: Handle,
    blocking: BlockingMode,
    permit: WeakPermit,
}

/// See [`Executor::holding`].
#[derive(Debug, Clone, Default)]
struct WeakPermit(Option<Weak<dyn Any + Send + Sync>>);

// The executor never looks at the permit.
impl UnwindSafe for WeakPermit {}
impl RefUnwindSafe for WeakPermit {}

/// Where blocking work runs.
#[derive(Debug, Clone)]
enum BlockingMode {
    Inline,
    /// On the pool of the runtime, whatever its class.
    SharedPool,
    /// On the pool of `class`, or without a class on that of the runtime.
    ClassPools {
        pools: Arc<PerClass<BlockingPool>>,
        class: Option<WorkClass>,
    },
}

impl Executor {
    /// Thirty years. Unlike `Duration::MAX`, this time can be multiplied, and added to the clock of
    /// every system.
    #[doc(hidden)]
    pub const LONGEST: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

    /// Creates an executor that runs tasks on the runtime of `handle`, and blocking work on its
    /// blocking pool.
    pub fn new(handle: Handle) -> Self {
        Self::with_mode(handle, BlockingMode::SharedPool)
    }

    /// Like [`new`](Self::new), but the blocking work of each class runs on its own pool.
    ///
    /// Work without a class stays on the pool of `handle`. That is the work which peers cause: the
    /// handlers of the application, and the policies for their pushes.
    #[doc(hidden)]
    pub fn with_pools(handle: Handle, pools: PerClass<BlockingPool>) -> Self {
        Self::with_mode(handle, BlockingMode::ClassPools { pools: Arc::new(pools), class: None })
    }

    fn with_mode(handle: Handle, blocking: BlockingMode) -> Self {
        Self { handle, blocking, permit: WeakPermit::default() }
    }

    /// Returns an executor whose blocking work keeps `permit` until it has ended. A cancelled
    /// request cannot stop its thread, so it must not free its place for the next one either.
    ///
    /// The executor itself does not keep the permit.
    #[doc(hidden)]
    #[must_use]
    pub fn holding(&self, permit: &Arc<impl Any + Send + Sync>) -> Self {
        let permit = Arc::downgrade(permit);
        Self { permit: WeakPermit(Some(permit)), ..self.clone() }
    }

    /// Returns an executor whose blocking work uses the threads of `class`.
    #[doc(hidden)]
    #[must_use]
    pub fn for_class(&self, class: WorkClass) -> Self {
        let mut executor = self.clone();
        if let BlockingMode::ClassPools { class: own, .. } = &mut executor.blocking {
            *own = Some(class);
        }
        executor
    }

    /// Creates an executor that runs blocking work in place, on the task that calls
    /// [`blocking`](Self::blocking).
    ///
    /// No work moves to another thread, so a simulation can be deterministic. Not for production.
    pub fn simulated(handle: Handle) -> Self {
        Self::with_mode(handle, BlockingMode::Inline)
    }

    /// Spawns a task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.handle.spawn(future.boxed())
    }

    /// Runs `future` as a task and waits for its output. Returns `None` if the runtime shuts down
    /// first.
    ///
    /// Can be called from any runtime. Dropping the returned future cancels the task.
    pub fn run<F>(&self, future: F) -> impl Future<Output = Option<F::Output>> + use<F>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.clone().run_erased(future.map(erase).boxed()).map(|output| output.map(restore))
    }

    async fn run_erased(self, future: BoxFuture<'static, ErasedOutput>) -> Option<ErasedOutput> {
        output(self.spawn_erased(future).await)
    }

    fn spawn_erased(
        &self,
        future: BoxFuture<'static, ErasedOutput>,
    ) -> AbortOnDropHandle<ErasedOutput> {
        AbortOnDropHandle::new(self.handle.spawn(future))
    }

    /// Runs blocking work, such as disk access or hashing, outside the async threads. Waits for the
    /// result.
    ///
    /// If the system refuses a thread, the work waits for one. A panic of `work` resumes in the
    /// caller. Dropping the returned future does not stop work that has started. After the runtime
    /// has shut down, the work runs on the thread of the caller.
    pub fn blocking<T, W>(&self, work: W) -> impl Future<Output = T>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        self.blocking_erased(Box::new(|| erase(work()))).map(restore)
    }

    async fn blocking_erased(&self, work: BlockingWork) -> ErasedOutput {
        if self.is_simulated() {
            return work();
        }
        let work = Arc::new(Mutex::new(Some(work)));
        match self.run_on_thread(&work).await {
            Some(output) => output,
            // The runtime is shutting down and never started the work. It drops this task too.
            None if self.is_own_task() => std::future::pending().await,
            // A caller on another executor would wait for ever.
            None => run_once(&work),
        }
    }

    /// Returns `None` if the pool shuts down before the work has started.
    async fn run_on_thread(&self, work: &Arc<Mutex<Option<BlockingWork>>>) -> Option<ErasedOutput> {
        if let BlockingMode::ClassPools { pools, class: Some(class) } = &self.blocking {
            let job = self.job(work);
            let (sender, outcome) = oneshot::channel();
            // Without a caller, the output is dropped here, and its destructor can panic too.
            let reporting = move || drop(sender.send(catch_unwind(AssertUnwindSafe(job))));
            let contained = move || drop(catch_unwind(AssertUnwindSafe(reporting)));
            pools[*class].submit(&self.handle, Box::new(contained));
            return Some(outcome.await.ok()?.unwrap_or_else(|panic| resume_unwind(panic)));
        }

        loop {
            // tokio panics if its pool has no thread, and the system refuses one.
            let spawning = AssertUnwindSafe(|| self.handle.spawn_blocking(self.job(work)));
            match catch_unwind(spawning).map_err(drop) {
                Ok(task) => return output(task.await),
                Err(()) => self.sleep(THREAD_RETRY).await,
            }
        }
    }

    fn job(
        &self,
        work: &Arc<Mutex<Option<BlockingWork>>>,
    ) -> impl FnOnce() -> ErasedOutput + use<> {
        let work = Arc::clone(work);
        let runtime = self.handle.clone();
        let permit = self.permit.0.as_ref().and_then(Weak::upgrade);
        move || {
            let _held = permit;
            // Code of the application can spawn tasks and timers, which a pool cannot run.
            let _entered = runtime.enter();
            run_once(&work)
        }
    }

    /// Waits for `future`, but at most for `limit`. Returns `None` after that time, or if the
    /// executor's runtime shuts down first.
    ///
    /// Can be called from any runtime, because the timer belongs to this executor.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        if self.is_own_task() {
            return tokio::time::timeout(limit, future).await.ok();
        }
        // A tokio timer panics if its runtime shuts down while a task of another runtime waits for
        // it. Tasks of its own runtime are dropped first.
        tokio::select! {
            biased;
            output = future => Some(output),
            _ = self.sleep_as_task(limit) => None,
        }
    }

    fn is_own_task(&self) -> bool {
        tokio::task::try_id().is_some()
            && Handle::try_current().is_ok_and(|current| current.id() == self.handle.id())
    }

    fn sleep_as_task(&self, time: Duration) -> impl Future {
        self.run(async move { tokio::time::sleep(time).await })
    }

    /// Waits for `time`, or until the executor's runtime shuts down. Can be called from any
    /// runtime.
    pub async fn sleep(&self, time: Duration) {
        self.timeout(time, std::future::pending::<()>()).await;
    }

    /// Returns the current time of the executor's clock.
    pub fn now(&self) -> tokio::time::Instant {
        let _entered = self.handle.enter();
        tokio::time::Instant::now()
    }

    /// Returns the time at which `limit` from now has elapsed. A limit above thirty years counts as
    /// thirty years.
    pub fn deadline(&self, limit: Duration) -> tokio::time::Instant {
        Self::after(self.now(), limit)
    }

    /// Like [`deadline`](Self::deadline), but counts from `now`.
    pub fn after(now: tokio::time::Instant, limit: Duration) -> tokio::time::Instant {
        now + limit.min(Self::LONGEST)
    }

    /// Returns whether blocking work runs in place (see [`Executor::simulated`]).
    #[doc(hidden)]
    pub fn is_simulated(&self) -> bool {
        matches!(self.blocking, BlockingMode::Inline)
    }

    /// Returns the tokio handle of this executor.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

type ErasedOutput = Box<dyn Any + Send>;
type BlockingWork = Box<dyn FnOnce() -> ErasedOutput + Send>;

fn erase<T: Send + 'static>(output: T) -> ErasedOutput {
    Box::new(output)
}

fn restore<T: 'static>(output: ErasedOutput) -> T {
    *output.downcast().expect("the output has the type that was erased")
}

/// Returns the output of a task, or `None` if the task was cancelled. Resumes its panic.
fn output(ended: Result<ErasedOutput, JoinError>) -> Option<ErasedOutput> {
    match ended {
        Err(e) if e.is_panic() => resume_unwind(e.into_panic()),
        ended => ended.ok(),
    }
}

fn run_once(work: &Mutex<Option<BlockingWork>>) -> ErasedOutput {
    work.lock().take().expect("the work has not started")()
}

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
