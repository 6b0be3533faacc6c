//! Waits for a condition that no event announces.

use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use tokio::time::Instant;

/// The time after which a test gives up a wait. It is far longer than any step takes, even on a
/// slow and busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Checks a condition until it holds, and returns what the last check has found.
///
/// ```ignore
/// eventually("the file is gone", async || !path.exists()).await;
/// let leader = eventually("a node leads", async || node.status().await.leader).await;
/// ```
///
/// # Panics
///
/// Panics if a check still fails after [`DEADLINE`] on tokio's clock, or takes that long itself.
#[track_caller]
pub fn eventually<O: Observation>(
    what: &str,
    mut check: impl AsyncFnMut() -> O,
) -> impl Future<Output = O::Found> {
    let caller = Location::caller();
    async move {
        let wait = Wait { what, caller, start: Instant::now() };
        loop {
            let Ok(observation) = tokio::time::timeout(DEADLINE, check()).await else {
                wait.fail("the check itself hangs");
            };
            let pause = match observation.into_result() {
                Ok(found) => return found,
                Err(seen) => wait.next_pause(&seen),
            };
            tokio::time::sleep(pause).await;
        }
    }
}

/// Like [`eventually`], for a thread without a runtime. It cannot interrupt a check that hangs.
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "the caller waits for other threads or processes")]
pub fn eventually_blocking<O: Observation>(what: &str, mut check: impl FnMut() -> O) -> O::Found {
    let wait = Wait { what, caller: Location::caller(), start: Instant::now() };
    loop {
        match check().into_result() {
            Ok(found) => return found,
            Err(seen) => std::thread::sleep(wait.next_pause(&seen)),
        }
    }
}

/// The result of one check. The condition holds with `true`, `Some` and `Ok`. A failed wait prints
/// the last `Err`.
pub trait Observation {
    /// The value that the wait returns.
    type Found;

    /// Returns that value, or a description of what the check has seen instead.
    fn into_result(self) -> Result<Self::Found, String>;
}

impl Observation for bool {
    type Found = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Observation for Option<T> {
    type Found = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "it did not happen".to_owned())
    }
}

impl<T, E: Debug> Observation for Result<T, E> {
    type Found = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|seen| format!("the last check saw {seen:#?}"))
    }
}

struct Wait<'a> {
    what: &'a str,
    caller: &'static Location<'static>,
    start: Instant,
}

impl Wait<'_> {
    /// The pauses grow with the wait, because a check can be as costly as starting a process.
    fn next_pause(&self, seen: &str) -> Duration {
        let waited = self.start.elapsed();
        if waited >= DEADLINE {
            self.fail(seen);
        }
        (waited / 8).clamp(Duration::from_millis(1), Duration::from_millis(250))
    }

    fn fail(&self, seen: &str) -> ! {
        panic!("{}: waited {DEADLINE:?} for \"{}\", but {seen}", self.caller, self.what)
    }
}
