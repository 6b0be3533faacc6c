//! Octopii's threads, isolated from those of the application.

use std::cell::OnceCell;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures_util::FutureExt;
use octopii_transport::Executor;
use octopii_transport::internal::{BlockingPool, PerClass};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::{Builder, Handle, Runtime, worker_index};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, block_in_place, unconstrained};
use tokio::time::Instant;

/// Threads for the work of nodes, isolated from those of the application.
///
/// Clones refer to the same threads. A node holds a clone, so the threads live as long as the node.
/// Dropping the last clone stops the threads without waiting. This is safe everywhere: in async
/// functions, on plain threads, and on the runtime's own threads.
///
/// No method panics when called inside another tokio runtime.
///
/// A node has a few threads in addition to these. Its write-ahead log has one thread. Its key-value
/// store has one for writes, one for compactions, and a third while it verifies its files after the
/// start.
///
/// If the system refuses a further thread, for example because of `ulimit -u`, the work waits until
/// it gets one. Consensus continues on the threads that it has.
#[derive(Debug, Clone)]
pub struct OctopiiRuntime {
    threads: Arc<RuntimeThreads>,
    executor: Executor,
}

/// Options for the threads of an [`OctopiiRuntime`].
#[derive(Clone)]
pub struct RuntimeOptions {
    /// Number of worker threads, at least one. Default: 2.
    pub threads: usize,
    /// Maximum number of additional threads for one class of blocking work, such as disk access and
    /// hashing. The first one starts with the runtime, and the others when needed. All but the
    /// last one of a class exit after ten idle seconds. Default: 64.
    ///
    /// There are eight classes, so that none waits for the threads of another:
    ///
    /// - the application's blocking work, together with the pushes that the node receives,
    /// - the node's own pushes, and reads of its state,
    /// - its own fetches, and the fetches that it serves,
    /// - releases, lease renewals, administration, and consensus.
    pub blocking_threads: usize,
    /// Prefix of the thread names. A hyphen and a number follow it. Default: `octopii`.
    pub name: String,
    prepare: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl RuntimeOptions {
    /// Sets a function that every thread calls when it starts. For example, it can set the priority
    /// or the CPU affinity of the thread.
    #[must_use]
    pub fn on_thread_start(mut self, prepare: impl Fn() + Send + Sync + 'static) -> Self {
        self.prepare = Some(Arc::new(prepare));
        self
    }
}

impl Default for RuntimeOptions {
    fn default() -> Self {
        Self {
            threads: 2,
            blocking_threads: MAX_BLOCKING_THREADS,
            name: "octopii".to_owned(),
            prepare: None,
        }
    }
}

impl std::fmt::Debug for RuntimeOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RuntimeOptions")
            .field("threads", &self.threads)
            .field("blocking_threads", &self.blocking_threads)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct RuntimeThreads {
    /// `None` for a runtime from a handle or an executor, and after `shutdown`.
    owned: Mutex<Option<OwnedThreads>>,
}

#[derive(Debug)]
struct OwnedThreads {
    /// Has the workers, and the pool for blocking work without a class.
    runtime: Runtime,
    pools: PerClass<BlockingPool>,
}

/// Default of [`RuntimeOptions::blocking_threads`].
const MAX_BLOCKING_THREADS: usize = 64;

/// Pause between two empty jobs for the pool of tokio, whose threads exit after ten idle seconds.
const KEEP_THREAD: Duration = Duration::from_secs(6);

/// Longest sleep of `block_on` inside a runtime. tokio leaves the wake-up of `yield_now` to the
/// blocked scheduler.
const DEFERRED_WAKE: Duration = Duration::from_millis(10);

/// How long a runtime may have no free thread before the handlers that block too many of them give
/// up.
const MAX_STALL: Duration = Duration::from_secs(5);

thread_local! {
    /// Present if an [`OctopiiRuntime`] has started this thread. A handler with a permit may block
    /// for any time.
    static BLOCKING_PERMITS: OnceCell<Arc<Semaphore>> = const { OnceCell::new() };
}

impl OctopiiRuntime {
    /// Starts `threads` worker threads, at least one, with the names `octopii-0` and so on.
    /// [Additional threads](RuntimeOptions::blocking_threads) start when needed for blocking work.
    ///
    /// # Panics
    ///
    /// Panics if the operating system cannot start the threads. [`try_new`](Self::try_new) returns
    /// an error instead.
    pub fn new(threads: usize) -> Self {
        Self::try_new(threads).expect("the operating system can start threads")
    }

    /// Like [`new`](Self::new), but returns an error instead of panicking.
    pub fn try_new(threads: usize) -> io::Result<Self> {
        Self::with_options(RuntimeOptions { threads, ..RuntimeOptions::default() })
    }

    /// Like [`new`](Self::new), with all options. Returns an error instead of panicking.
    pub fn with_options(options: RuntimeOptions) -> io::Result<Self> {
        let RuntimeOptions { threads, blocking_threads, name, prepare } = options;
        let counter = Arc::new(AtomicUsize::new(0));
        let next_name = move || format!("{name}-{}", counter.fetch_add(1, Ordering::Relaxed));
        let permits = Arc::new(Semaphore::new((blocking_threads / 2).min(Semaphore::MAX_PERMITS)));
        let on_start = move || {
            BLOCKING_PERMITS.with(|own| _ = own.set(Arc::clone(&permits)));
            prepare.iter().for_each(|prepare| prepare());
        };

        let workers = threads.max(1);
        let blocking_threads = blocking_threads.max(1);
        check_threads(workers + 1)?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(workers)
            .max_blocking_threads(blocking_threads)
            .thread_name_fn(next_name.clone())
            .on_thread_start(on_start.clone())
            .enable_all()
            .build()?;
        let pools = PerClass::new(|_| {
            let next_name = next_name.clone();
            let on_start = on_start.clone();
            BlockingPool::new(blocking_threads, move |run| {
                let on_start = on_start.clone();
                let running = move || {
                    on_start();
                    run();
                };
                thread::Builder::new().name(next_name()).spawn(running).map(drop)
            })
        });

        let executor = Executor::with_pools(runtime.handle().clone(), pools.clone());
        runtime.spawn_blocking(|| ());
        runtime.spawn(keep_blocking_thread(executor.clone()));
        let owned = Mutex::new(Some(OwnedThreads { runtime, pools }));
        Ok(Self { threads: Arc::new(RuntimeThreads { owned }), executor })
    }

    /// Uses the threads of another tokio runtime. The owner of that runtime is responsible for
    /// isolation and shutdown. All blocking work shares its pool, so leave room there for
    /// consensus.
    pub fn from_handle(handle: Handle) -> Self {
        Self::from_executor(Executor::new(handle))
    }

    /// Uses an executor, for example that of a simulator.
    pub fn from_executor(executor: Executor) -> Self {
        Self { threads: Arc::default(), executor }
    }

    /// Runs `future` to completion and blocks the calling thread. The calling thread polls the
    /// future, so the future may borrow. Spawned tasks and the work of nodes run on this runtime's
    /// threads.
    ///
    /// Inside async code of another runtime, this blocks one of that runtime's threads, so `future`
    /// must not wait for tasks of that runtime. This includes nodes on a runtime [from its
    /// handle](Self::from_handle). Prefer `.await` there. In a handler, another thread takes over
    /// the work of the blocked one.
    ///
    /// # Panics
    ///
    /// Each handler that blocks here occupies one of the
    /// [`blocking_threads`](RuntimeOptions::blocking_threads), 64 by default. If about that many do
    /// so at once, no thread is left for the work that they wait for. After five seconds without a
    /// free thread, the handlers beyond half of that number panic, which fails their calls and
    /// frees the runtime. That holds for all tasks of this runtime, but not for blocking work.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        let outer = Handle::try_current().ok();
        let is_nested = outer.is_some();
        let permits = BLOCKING_PERMITS.with(|own| own.get().cloned());
        let permit = match &permits {
            Some(permits) if worker_index().is_some() => Some(permits.try_acquire()),
            _ => None,
        };
        let lacks_permit = matches!(permit, Some(Err(_)));
        let mut stall_check = if lacks_permit { outer.map(stall_check) } else { None };
        let _entered = self.executor.handle().enter();
        let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
        let mut cx = Context::from_waker(&waker);
        // The cooperative budget of a calling task is refilled only when that task yields, which it
        // cannot do now.
        let mut future = pin!(unconstrained(future));
        let mut run = || loop {
            match future.as_mut().poll(&mut cx) {
                Poll::Ready(output) => return output,
                Poll::Pending if is_nested => {
                    stall_check.iter_mut().for_each(|check| check());
                    thread::park_timeout(DEFERRED_WAKE);
                }
                Poll::Pending => thread::park(),
            }
        };
        // On the threads of other runtimes, `block_in_place` can panic.
        if permits.is_some() { block_in_place(run) } else { run() }
    }

    /// Runs `future` on this runtime's threads.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.executor.spawn(future)
    }

    /// Stops the threads. Waits up to `limit` for tasks to reach their next `.await` and for
    /// blocking work to finish.
    ///
    /// Works everywhere, and blocks the caller even in async code. Idempotent. Does nothing for a
    /// runtime from a handle or an executor. Shut down the nodes first, because this call drops
    /// their tasks.
    pub fn shutdown(&self, limit: Duration) {
        let Some(OwnedThreads { runtime, pools }) = self.threads.owned.lock().take() else {
            return;
        };
        // The caller's clock can be paused, or belong to another runtime.
        let end = self.executor.deadline(limit);
        let left = || end.saturating_duration_since(self.executor.now());

        // tokio does not permit this wait on a thread that runs async code, so a separate thread
        // waits.
        let mut runtime = Some(runtime);
        thread::scope(|scope| {
            let stop = || runtime.take().map(|runtime| runtime.shutdown_timeout(left()));
            let builder = thread::Builder::new().name("octopii-shutdown".to_owned());
            if let Err(error) = builder.spawn_scoped(scope, stop) {
                tracing::debug!("cannot wait for the tasks of the runtime: {error}");
            }
        });
        if let Some(runtime) = runtime {
            runtime.shutdown_background();
        }

        pools.values().for_each(BlockingPool::close);
        pools.values().for_each(|pool| pool.join(left()));
    }

    /// Returns the executor for the work of a node.
    #[doc(hidden)]
    pub fn executor(&self) -> &Executor {
        &self.executor
    }
}

impl Drop for RuntimeThreads {
    fn drop(&mut self) {
        if let Some(OwnedThreads { runtime, pools }) = self.owned.get_mut().take() {
            runtime.shutdown_background();
            pools.values().for_each(BlockingPool::close);
        }
    }
}

/// Fails unless the system allows `count` further threads. tokio would panic.
fn check_threads(count: usize) -> io::Result<()> {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let mut threads = Vec::new();
        // The system can count a thread for a moment after its end.
        for _ in 0..=count {
            threads.push(thread::Builder::new().spawn_scoped(scope, || drop(gate.read()))?);
        }
        drop(closed);
        for thread in threads {
            thread.join().expect("the thread only takes a lock");
        }
        Ok(())
    })
}

/// Keeps one thread in the pool of tokio, which panics if it has none and the system refuses one.
/// Each job also lets the pool try again to start a thread for the work in its queue.
async fn keep_blocking_thread(executor: Executor) {
    loop {
        tokio::time::sleep(KEEP_THREAD).await;
        // The first poll queues the job. Its end can be far away in a busy pool.
        executor.blocking(|| ()).now_or_never();
    }
}

/// Returns a function to call repeatedly. It panics if `runtime` has had no free thread for
/// [`MAX_STALL`].
fn stall_check(runtime: Handle) -> impl FnMut() {
    let mut probe: Option<(Instant, JoinHandle<()>)> = None;
    move || {
        if probe.as_ref().is_none_or(|(since, _)| since.elapsed() >= MAX_STALL) {
            assert!(
                probe.as_ref().is_none_or(|(_, task)| task.is_finished()),
                "too many handlers wait in `OctopiiRuntime::block_on`, so no thread is left for \
                 the work that they are waiting for: use `.await` in handlers, or raise \
                 `RuntimeOptions::blocking_threads`"
            );
            probe = Some((Instant::now(), runtime.spawn_blocking(|| ())));
        }
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_run_on_the_runtime_threads() {
        let runtime = OctopiiRuntime::new(2);
        let name = runtime.block_on(async {
            runtime.spawn(async { thread::current().name().map(str::to_owned) }).await
        });
        let name = name.expect("the task ran").expect("the thread has a name");
        assert!(name.starts_with("octopii-"), "{name}");
    }

    /// Blocking work has its own thread, so it may wait in `block_on` for any time. That thread can
    /// have been a worker before.
    #[test]
    fn only_async_tasks_count_as_workers() {
        let runtime = OctopiiRuntime::new(1);
        let handle = runtime.executor().handle();
        let task = handle.spawn(async { worker_index() });
        assert!(runtime.block_on(task).unwrap().is_some());
        assert_eq!(runtime.block_on(handle.spawn_blocking(worker_index)).unwrap(), None);
        assert_eq!(runtime.block_on(runtime.executor().blocking(worker_index)), None);
    }

    /// An earlier implementation panicked when the runtime was dropped in async code.
    #[tokio::test]
    async fn runtime_can_be_dropped_in_async_code() {
        let runtime = OctopiiRuntime::new(1);
        assert_eq!(runtime.spawn(async { 1 }).await.expect("the task ran"), 1);
        assert_eq!(runtime.block_on(async { 2 }), 2);
        let other = runtime.clone();
        runtime.shutdown(Duration::from_secs(1));
        runtime.shutdown(Duration::from_secs(1));
        drop(runtime);
        drop(other);
        drop(OctopiiRuntime::new(1));
    }

    #[test]
    fn runtime_can_be_dropped_by_its_own_thread() {
        let runtime = OctopiiRuntime::new(1);
        let (done, ended) = std::sync::mpsc::channel();
        let handle = runtime.clone();
        runtime.spawn(async move {
            tokio::time::sleep(Duration::from_millis(50)).await;
            drop(handle);
            // The test reaches this line only if dropping the last handle on its own thread does
            // not panic.
            let _ = done.send(());
        });
        drop(runtime);
        ended.recv_timeout(Duration::from_secs(60)).expect("the task ended without a panic");
    }
}
