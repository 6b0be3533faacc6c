//! Keeps the log lines of openraft out of the application's log.
//!
//! openraft logs its internals at the level `info`, and the closed channels of an orderly stop as
//! errors. A library cannot add a filter to the subscriber, so openraft runs without one. Octopii
//! reports elections and failures itself.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Once;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use tracing::Level;
use tracing::callsite::{DefaultCallsite, rebuild_interest_cache};
use tracing::dispatcher::{DefaultGuard, Dispatch, set_default};
use tracing::metadata::{Kind, LevelFilter, Metadata};
use tracing::subscriber::NoSubscriber;

/// Returns whether a subscriber may want such lines. `enabled!` would leave its answer in the
/// filters of single layers, which then drop the next line of this thread.
macro_rules! is_wanted {
    ($target:expr, $level:expr) => {{
        static SITE: DefaultCallsite = DefaultCallsite::new(&LINE);
        static LINE: Metadata<'static> = tracing::metadata! {
            name: "muting", target: $target, level: $level, fields: &[], callsite: &SITE, kind: Kind::EVENT
        };
        $level <= LevelFilter::current() && !SITE.interest().is_never()
    }};
}

thread_local! {
    /// Present while this thread is muted.
    static MUTED: Cell<Option<DefaultGuard>> = const { Cell::new(None) };
}

/// Restores whether this thread was muted when it is dropped. Never hold it across an `.await`.
pub(crate) struct LogMuteGuard(bool);

/// For a call into openraft. Has no effect if the subscriber asks for the level `debug` of
/// consensus.
pub(crate) fn mute() -> LogMuteGuard {
    LogMuteGuard(set_muted(true))
}

/// For code that openraft calls, and whose lines the application must see.
pub(crate) fn unmute() -> LogMuteGuard {
    LogMuteGuard(set_muted(false))
}

impl Drop for LogMuteGuard {
    fn drop(&mut self) {
        set_muted(self.0);
    }
}

/// Returns whether the thread was muted before.
fn set_muted(is_muted: bool) -> bool {
    let was_muted = MUTED.take().is_some();
    // Without a subscriber for these lines, nothing is set: that would end tracing's fallback to
    // the crate `log`.
    if is_muted
        && is_wanted!("openraft", Level::ERROR)
        && !is_wanted!("openraft", Level::DEBUG)
        && !is_wanted!(module_path!(), Level::DEBUG)
    {
        // Until tracing has seen a second subscriber, it asks only the current thread about a new
        // callsite. A muted thread would disable that callsite for the whole process.
        static SECOND_SUBSCRIBER: Once = Once::new();
        SECOND_SUBSCRIBER.call_once(|| {
            drop(Dispatch::new(NoSubscriber::default()));
            rebuild_interest_cache();
        });
        MUTED.set(Some(set_default(&Dispatch::none())));
    }
    was_muted
}

/// Polls `future` under the guard that `muting` returns.
pub(crate) fn polled_with<F: Future + Unpin>(
    muting: fn() -> LogMuteGuard,
    mut future: F,
) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        let _muting = muting();
        Pin::new(&mut future).poll(cx)
    })
}

/// tokio, with muted tasks.
#[derive(Debug)]
pub(crate) struct MutedRuntime(TokioRuntime);

impl AsyncRuntime for MutedRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = openraft_rt_tokio::TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = openraft_rt_tokio::TokioMpsc;
    type Watch = openraft_rt_tokio::TokioWatch;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: Send + 'static> = openraft_rt_tokio::TokioMutex<T>;

    fn spawn<T: Future<Output: Send + 'static> + Send + 'static>(
        future: T,
    ) -> Self::JoinHandle<T::Output> {
        // Boxed, so that tokio's task is compiled once for each type of output.
        let future: BoxFuture<'static, _> = Box::pin(future);
        TokioRuntime::spawn(polled_with(mute, future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        at: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(at, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
