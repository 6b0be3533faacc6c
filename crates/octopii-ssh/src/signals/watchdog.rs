//! Ends the process after SIGINT or SIGTERM, where neither the kernel nor the command does.
//!
//! The kernel does not end process 1, nor a process that has once listened for the signal. A
//! command that listens can be stuck, for example in a write to a pipe that nobody reads. A command
//! that has reacted can take as long as it needs, as long as its output is not blocked.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

/// Time after a signal within which a command that listens must notice it.
const REACTION_TIME: Duration = Duration::from_secs(5);

/// Time for which one write can delay the end of the command.
const WRITE_TIME: Duration = Duration::from_secs(2);

const POLL: Duration = Duration::from_millis(100);

/// Unset in a program that has not called [`enforce_signals`].
static EXIT_CODE: OnceLock<u8> = OnceLock::new();
static IS_WATCHING: Mutex<bool> = Mutex::new(false);
static HAS_LISTENED: AtomicBool = AtomicBool::new(false);
static HAS_REACTED: AtomicBool = AtomicBool::new(false);
static RUNNING_WRITES: AtomicUsize = AtomicUsize::new(0);
static FINISHED_WRITES: AtomicU64 = AtomicU64::new(0);

/// Makes sure that SIGINT and SIGTERM end this process. If the command does not end by itself, the
/// process exits with `code`.
pub fn enforce_signals(code: u8) -> io::Result<()> {
    EXIT_CODE.get_or_init(|| code);
    // Any other process needs no watchdog until it listens.
    if std::process::id() == 1 { start() } else { Ok(()) }
}

/// Marks a write that waits for its reader, until it is dropped.
pub struct BlockingOutput(());

impl BlockingOutput {
    /// Call this before the write.
    pub fn begin() -> Self {
        RUNNING_WRITES.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for BlockingOutput {
    fn drop(&mut self) {
        FINISHED_WRITES.fetch_add(1, Ordering::Relaxed);
        RUNNING_WRITES.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Records that the command listens for the signals.
pub(super) fn expect_reaction() -> io::Result<()> {
    HAS_LISTENED.store(true, Ordering::Relaxed);
    start()
}

/// Records that the command has begun to stop.
pub(crate) fn record_reaction() {
    HAS_REACTED.store(true, Ordering::Relaxed);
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
        match wait_for_signal(|| drop(report.send(Ok(())))) {
            Ok(()) => wait_until_stuck(),
            Err(error) => return drop(report.send(Err(error))),
        }
        std::process::exit(code.into());
    };
    std::thread::Builder::new().name("octopii-signals".to_owned()).spawn(watching)?;
    listening.recv().map_err(io::Error::other)??;
    *is_watching = true;
    Ok(())
}

fn wait_for_signal(on_listening: impl FnOnce()) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        on_listening();
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Ok(())
    })
}

/// Returns when the command is not going to end by itself.
fn wait_until_stuck() {
    let signalled = Instant::now();
    let mut last_progress = signalled;
    let mut finished_writes = FINISHED_WRITES.load(Ordering::Relaxed);
    while HAS_LISTENED.load(Ordering::Relaxed) {
        std::thread::sleep(POLL);
        let finished_now = FINISHED_WRITES.load(Ordering::Relaxed);
        if RUNNING_WRITES.load(Ordering::Relaxed) == 0 || finished_now != finished_writes {
            last_progress = Instant::now();
            finished_writes = finished_now;
        }

        let is_deaf = !HAS_REACTED.load(Ordering::Relaxed) && signalled.elapsed() >= REACTION_TIME;
        if is_deaf || last_progress.elapsed() >= WRITE_TIME {
            return;
        }
    }
}
