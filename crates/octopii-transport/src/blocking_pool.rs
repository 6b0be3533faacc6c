//! Threads for the blocking work of one class.
//!
//! The pool of tokio panics if it has no thread and the system refuses a new one. Here the work
//! waits instead. The last thread never exits, so a class that has been used can always continue.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;

/// Time after which an idle thread exits.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Pause after the system has refused a thread.
pub(crate) const THREAD_RETRY: Duration = Duration::from_millis(100);

type Job = Box<dyn FnOnce() + Send>;

/// A pool that starts its threads when it needs them. Clones refer to the same pool.
#[derive(Clone)]
pub struct BlockingPool(Arc<SharedPool>);

struct SharedPool {
    max_threads: usize,
    start_thread: Box<dyn Fn(Job) -> io::Result<()> + Send + Sync>,
    state: Mutex<PoolState>,
    job_queued: Condvar,
    thread_exited: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// The permits of the callers limit its length.
    queue: VecDeque<Job>,
    threads: usize,
    /// Threads that are running a job.
    busy: usize,
    /// Whether a task is trying to start the threads that the system has refused.
    is_retrying: bool,
    is_closed: bool,
}

impl BlockingPool {
    /// Creates a pool without threads. `start_thread` must run its argument on a new thread.
    pub fn new(
        max_threads: usize,
        start_thread: impl Fn(Job) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(SharedPool {
            max_threads,
            start_thread: Box::new(start_thread),
            state: Mutex::default(),
            job_queued: Condvar::new(),
            thread_exited: Condvar::new(),
        }))
    }

    /// Drops the jobs that have not started, and all later ones. The threads exit after their
    /// current job.
    pub fn close(&self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        let unstarted = std::mem::take(&mut state.queue);
        drop(state);

        self.0.job_queued.notify_all();
        // The destructor of a job can submit another one.
        drop(unstarted);
    }

    /// Waits up to `limit` for the threads of a closed pool to exit.
    pub fn join(&self, limit: Duration) {
        let mut state = self.0.state.lock();
        self.0.thread_exited.wait_while_for(&mut state, |state| state.threads > 0, limit);
    }

    /// Queues a job, which must not panic. If the system refuses a thread for it, a task on
    /// `runtime` keeps trying.
    pub(crate) fn submit(&self, runtime: &Handle, job: Job) {
        let mut state = self.0.state.lock();
        if state.is_closed {
            drop(state);
            return;
        }
        state.queue.push_back(job);
        let grown = if state.is_retrying { Ok(()) } else { self.grow(&mut state) };
        state.is_retrying |= grown.is_err();
        drop(state);

        self.0.job_queued.notify_one();
        if let Err(error) = grown {
            tracing::debug!("blocking work waits for a thread: {error}");
            runtime.spawn(self.clone().retry());
        }
    }

    /// Starts threads until each queued job has one, or the pool is full.
    fn grow(&self, state: &mut PoolState) -> io::Result<()> {
        while state.threads < self.0.max_threads.min(state.busy + state.queue.len()) {
            let pool = Arc::clone(&self.0);
            (self.0.start_thread)(Box::new(move || pool.run()))?;
            state.threads += 1;
        }
        Ok(())
    }

    async fn retry(self) {
        loop {
            tokio::time::sleep(THREAD_RETRY).await;
            let mut state = self.0.state.lock();
            if self.grow(&mut state).is_ok() {
                state.is_retrying = false;
                return;
            }
        }
    }
}

impl SharedPool {
    fn run(&self) {
        let mut state = self.state.lock();
        while !state.is_closed {
            if let Some(job) = state.queue.pop_front() {
                state.busy += 1;
                MutexGuard::unlocked(&mut state, job);
                state.busy -= 1;
                continue;
            }

            let has_timed_out = self.job_queued.wait_for(&mut state, KEEP_ALIVE).timed_out();
            if has_timed_out && state.queue.is_empty() && state.threads > 1 {
                break;
            }
        }
        state.threads -= 1;
        self.thread_exited.notify_all();
    }
}

// No job runs while the state is locked.
impl std::panic::UnwindSafe for BlockingPool {}
impl std::panic::RefUnwindSafe for BlockingPool {}

impl fmt::Debug for BlockingPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingPool").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use tokio::sync::oneshot;

    use super::*;

    /// The first job needs the second one, like the stages of a transfer.
    #[tokio::test]
    async fn jobs_get_their_threads_when_the_system_allows_them() {
        let allowed = Arc::new(AtomicUsize::new(0));
        let left = Arc::clone(&allowed);
        let pool = BlockingPool::new(8, move |run| {
            left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .map_err(|_| io::ErrorKind::WouldBlock)?;
            std::thread::Builder::new().spawn(run).map(drop)
        });
        let (started, has_started) = oneshot::channel();
        let (ended, has_ended) = oneshot::channel();
        let (hand_over, handed_over) = mpsc::channel();
        let first = move || {
            started.send(()).unwrap();
            ended.send(handed_over.recv()).unwrap();
        };
        pool.submit(&Handle::current(), Box::new(first));
        pool.submit(&Handle::current(), Box::new(move || hand_over.send(7).unwrap()));

        let minute = Duration::from_secs(60);
        allowed.store(1, Ordering::Relaxed);
        tokio::time::timeout(minute, has_started).await.unwrap().unwrap();
        allowed.store(1, Ordering::Relaxed);
        assert_eq!(tokio::time::timeout(minute, has_ended).await.unwrap().unwrap(), Ok(7));

        pool.close();
        pool.join(minute);
        assert_eq!(pool.0.state.lock().threads, 0);
    }
}
