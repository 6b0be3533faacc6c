//! Ends the process after a signal to stop, where neither the kernel nor the command does.
//!
//! The kernel does not end process 1, nor a process that has once listened for the signal. So the
//! watchdog ends a command that does not react to a signal, or whose output is blocked. It spares
//! work that [must finish](MustFinish), until a second signal.
//!
//! Each signal needs a reaction of its own. A shutdown that hangs therefore ends after a second
//! signal, unless the command gives that signal a meaning by listening again. SIGHUP counts only
//! as a first signal, and only if the command stops at it.

use std::convert::Infallible;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

/// Time after a signal within which a command that listens must notice it.
const REACTION_TIME: Duration = Duration::from_secs(5);

/// Time for which one write can delay the end of the command.
const WRITE_TIME: Duration = Duration::from_secs(2);

/// Signals within this time count as one. `timeout` signals both its child and the child's group.
const ECHO_TIME: Duration = Duration::from_secs(1);

const POLL: Duration = Duration::from_millis(100);

/// Unset in a program that has not called [`enforce_signals`].
static EXIT_CODE: OnceLock<u8> = OnceLock::new();
static IS_WATCHING: Mutex<bool> = Mutex::new(false);
static STATE: Mutex<CommandState> = Mutex::new(CommandState::new());

/// Makes sure that SIGINT and SIGTERM end this process. If the command does not end by itself, the
/// process exits with `code`.
pub fn enforce_signals(code: u8) -> io::Result<()> {
    super::inherited::record();
    EXIT_CODE.get_or_init(|| code);
    // Any other process needs no watchdog until it listens.
    if std::process::id() == 1 { start() } else { Ok(()) }
}

/// Marks work that one signal must not cut short, such as a write in place or a shutdown. Until
/// this guard is dropped, the watchdog ends a command that listens only after a second signal.
#[derive(Debug)]
#[must_use]
pub struct MustFinish(());

impl MustFinish {
    /// Call this before the work. Never returns if the watchdog is already ending the process.
    pub fn begin() -> Self {
        STATE.lock().unfinished_work += 1;
        Self(())
    }
}

impl Drop for MustFinish {
    fn drop(&mut self) {
        STATE.lock().unfinished_work -= 1;
    }
}

/// Marks a write that waits for its reader, until it is dropped.
pub struct BlockingOutput(());

impl BlockingOutput {
    /// Call this before the write.
    pub fn begin() -> Self {
        STATE.lock().running_writes += 1;
        Self(())
    }
}

impl Drop for BlockingOutput {
    fn drop(&mut self) {
        let mut state = STATE.lock();
        state.running_writes -= 1;
        state.blocked_since = None;
    }
}

/// Records that the command listens for the signals.
pub(super) fn expect_reaction() -> io::Result<()> {
    STATE.lock().has_listened = true;
    start()
}

/// Records that SIGHUP stops the command too.
pub(super) fn expect_reaction_to_hangup() {
    STATE.lock().stops_at_hangup = true;
}

/// Records that the command has noticed a request to stop.
pub(crate) fn record_reaction() {
    STATE.lock().record_reaction(Instant::now());
}

/// Starts the watchdog once. It has its own thread, because any other one can be blocked.
fn start() -> io::Result<()> {
    let mut is_watching = IS_WATCHING.lock();
    let Some(&code) = EXIT_CODE.get() else { return Ok(()) };
    if *is_watching {
        return Ok(());
    }

    let (report, listening) = std::sync::mpsc::sync_channel(1);
    let watching = move || {
        // The receiver waits until it has a report.
        let Err(error) = watch(code, || drop(report.send(Ok(()))));
        drop(report.send(Err(error)));
    };
    std::thread::Builder::new().name("octopii-signals".to_owned()).spawn(watching)?;
    listening.recv().map_err(io::Error::other)??;
    *is_watching = true;
    Ok(())
}

/// Exits with `code` when the command is not going to end by itself.
fn watch(code: u8, on_listening: impl FnOnce()) -> io::Result<Infallible> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = super::inherited::listen_for_hangup()?;
        on_listening();
        loop {
            let is_stopping = STATE.lock().first_signal.is_some();
            let is_signal = tokio::select! {
                _ = interrupt.recv() => true,
                _ = terminate.recv() => true,
                Some(_) = OptionFuture::from(hangup.as_mut().map(|it| it.recv())) => {
                    !is_stopping && STATE.lock().stops_at_hangup
                }
                () = sleep(POLL), if is_stopping => false,
            };

            let mut state = STATE.lock();
            if is_signal {
                state.record_signal(Instant::now());
            }
            if state.first_signal.is_some() && state.check_stuck(Instant::now()) {
                // The lock keeps further work from beginning.
                std::process::exit(code.into());
            }
        }
    })
}

/// What the watchdog knows of the command.
struct CommandState {
    has_listened: bool,
    stops_at_hangup: bool,
    /// Number of [`MustFinish`] guards.
    unfinished_work: usize,
    /// Number of [`BlockingOutput`] guards.
    running_writes: usize,
    first_signal: Option<Instant>,
    has_second_signal: bool,
    last_reaction: Option<Instant>,
    /// Start of the [`REACTION_TIME`], while a signal lacks its reaction.
    unnoticed_since: Option<Instant>,
    /// Start of the [`WRITE_TIME`], while no write ends.
    blocked_since: Option<Instant>,
}

impl CommandState {
    const fn new() -> Self {
        Self {
            has_listened: false,
            stops_at_hangup: false,
            unfinished_work: 0,
            running_writes: 0,
            first_signal: None,
            has_second_signal: false,
            last_reaction: None,
            unnoticed_since: None,
            blocked_since: None,
        }
    }

    fn record_signal(&mut self, now: Instant) {
        let first = *self.first_signal.get_or_insert(now);
        self.has_second_signal = now - first >= ECHO_TIME;

        // The command can notice a signal before the watchdog does. At the first signal, it can
        // also be stopping for another reason.
        let is_noticed =
            self.last_reaction.is_some_and(|at| !self.has_second_signal || now - at < ECHO_TIME);
        if !is_noticed {
            self.unnoticed_since.get_or_insert(now);
        }
    }

    fn record_reaction(&mut self, now: Instant) {
        self.last_reaction = Some(now);
        self.unnoticed_since = None;
    }

    /// Returns whether the process must exit. Call this regularly after the first signal.
    fn check_stuck(&mut self, now: Instant) -> bool {
        if !self.has_listened {
            return true;
        }
        if self.running_writes > 0 {
            self.blocked_since.get_or_insert(now);
        }
        if self.unfinished_work > 0 && !self.has_second_signal {
            // After the work, the command needs time to report its outcome.
            self.unnoticed_since = self.unnoticed_since.and(Some(now));
            return false;
        }

        let is_deaf = self.unnoticed_since.is_some_and(|since| now - since >= REACTION_TIME);
        let is_blocked = self.blocked_since.is_some_and(|since| now - since >= WRITE_TIME);
        is_deaf || is_blocked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use Step::{BeginWork, BlockOutput, EndWork, React, Signal};

    enum Step {
        Signal,
        React,
        BeginWork,
        EndWork,
        BlockOutput,
    }

    /// Takes each step at its second, and returns the second at which the process exits.
    fn exit_time(steps: &[(u64, Step)]) -> Option<u64> {
        let start = Instant::now();
        let mut state = CommandState { has_listened: true, ..CommandState::new() };
        (0..100).find(|&second| {
            let now = start + Duration::from_secs(second);
            for (_, step) in steps.iter().filter(|(at, _)| *at == second) {
                match step {
                    Signal => state.record_signal(now),
                    React => state.record_reaction(now),
                    BeginWork => state.unfinished_work += 1,
                    EndWork => state.unfinished_work -= 1,
                    BlockOutput => state.running_writes += 1,
                }
            }
            state.first_signal.is_some() && state.check_stuck(now)
        })
    }

    #[test]
    fn command_ends_if_it_is_deaf_or_its_output_is_blocked() {
        assert_eq!(exit_time(&[(0, Signal), (2, Signal), (4, Signal)]), Some(5));
        assert_eq!(exit_time(&[(0, Signal), (1, React)]), None);
        assert_eq!(exit_time(&[(0, React), (10, Signal)]), None);
        assert_eq!(exit_time(&[(0, Signal), (1, React), (10, BlockOutput)]), Some(12));
    }

    #[test]
    fn work_that_must_finish_outlasts_one_signal() {
        assert_eq!(exit_time(&[(0, BeginWork), (1, Signal), (1, Signal)]), None);
        assert_eq!(exit_time(&[(0, BeginWork), (1, Signal), (31, EndWork)]), Some(35));
        let blocked = [(0, BlockOutput), (0, BeginWork), (1, Signal), (30, EndWork)];
        assert_eq!(exit_time(&blocked), Some(30));
    }

    #[test]
    fn second_signal_ends_a_command_that_gives_it_no_meaning() {
        assert_eq!(exit_time(&[(0, BeginWork), (1, Signal), (20, Signal)]), Some(24));
        assert_eq!(exit_time(&[(0, Signal), (0, React), (20, Signal)]), Some(25));
        assert_eq!(exit_time(&[(0, Signal), (0, React), (20, Signal), (21, React)]), None);
        assert_eq!(exit_time(&[(0, React), (0, Signal), (20, React), (20, Signal)]), None);
    }
}
