//! Runs a test on virtual time.

use std::pin::Pin;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use tokio::time::Instant;

use crate::{Rng, seeds, world};

/// Environment variable that gives a child process its seed. Set it by hand to debug a test in one
/// process.
const CHILD_SEED: &str = "OCTOPII_CHILD_SEED";

/// The child prints this line after the test. Its exit code would also be 0 if it had run no test.
const PASSED: &str = "the simulation has passed";

/// Number of seeds in `just soak`. `cargo test` always runs seed 0, so it cannot fail by chance.
const SOAK_SEEDS: u64 = 5;

/// Limit for a test that waits for ever.
const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(3600);

/// Limit for a test that blocks its thread or never waits, so that virtual time stands still.
const MAX_REAL_TIME: Duration = Duration::from_secs(600);

static EXPECTS_PANICS: AtomicBool = AtomicBool::new(false);
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

type TestFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Runs the test at `path` on one thread, with seeded randomness and a paused clock. The clock
/// jumps to the next timer whenever all tasks wait. [`macro@crate::simulated`] calls this function.
///
/// Each seed runs in a process of its own. Other tests would otherwise advance counters of the
/// process, such as the one that seeds tokio's `select!`.
///
/// # Panics
///
/// Panics if the test fails, with the command that repeats the failure.
pub fn simulate(path: &str, test: fn() -> TestFuture) {
    let (_crate_name, name) = path.split_once("::").expect("a path begins with its crate");
    if let Ok(seed) = std::env::var(CHILD_SEED) {
        let seed = seed.parse().expect("a seed is a number");
        simulate_here(Rng::labelled(seed, name).next(), test);
        println!("{PASSED}");
        return;
    }
    for seed in seeds::requested_or(seeds::sweep(1, SOAK_SEEDS)) {
        run_in_child(name, seed);
    }
}

/// Like [`simulate`], for one seed, in a process that runs nothing else.
///
/// # Panics
///
/// Panics if the test or one of its tasks does.
pub fn simulate_here(seed: u64, test: impl FnOnce() -> TestFuture + Send + 'static) {
    record_panics();
    run_on_thread(seed, test);
    assert!(!HAS_PANICKED.load(Ordering::Relaxed), "a task has panicked: see above");
}

/// Lets a simulated test pass although its tasks panic from now on.
pub fn expect_panics() {
    EXPECTS_PANICS.store(true, Ordering::Relaxed);
}

/// tokio catches the panic of a task, so a test would miss it unless it joins that task.
fn record_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !EXPECTS_PANICS.load(Ordering::Relaxed) {
            HAS_PANICKED.store(true, Ordering::Relaxed);
        }
        print(panic);
    }));
}

fn run_in_child(name: &str, seed: u64) {
    let mut child = Command::new(std::env::current_exe().expect("the test has a program"));
    child
        .args(["--exact", name, "--include-ignored", "--nocapture", "--test-threads=1"])
        .env(CHILD_SEED, seed.to_string())
        .stdin(Stdio::null());
    let starter = std::thread::spawn(move || {
        #[cfg(target_os = "linux")]
        unshare_descriptors();
        child.output().expect("the test can start its own program")
    });
    let output = starter.join().expect("the child has started");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);

    // The prefix keeps the child's summary apart from the summary of the whole run.
    for line in stdout.lines().chain(stderr.lines()) {
        println!("| {line}");
    }
    let soak = if seeds::is_soak() { "OCTOPII_SOAK=1 " } else { "" };
    assert!(
        output.status.success() && stdout.contains(PASSED),
        "seed {seed} has failed ({}). To repeat it:\n  \
         {soak}{}={seed} cargo test --tests -- --include-ignored --exact {name}",
        output.status,
        seeds::VARIABLE,
    );
}

/// Leaves this thread with only the standard streams. Until its `exec`, a child would otherwise
/// hold the sockets of other tests, which could not close a port and bind it again.
///
/// Before Linux 5.9 the call fails, and that rare race remains.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper can close descriptors that it does not own")]
fn unshare_descriptors() {
    // SAFETY: the call closes descriptors only for this new thread, which uses none of them.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
}

fn run_on_thread(seed: u64, test: impl FnOnce() -> TestFuture + Send + 'static) {
    let (alive, ended) = mpsc::channel::<()>();
    let thread = world::spawn(seed, move || {
        let _alive = alive;
        run_on_virtual_time(test);
    });
    if ended.recv_timeout(MAX_REAL_TIME) == Err(mpsc::RecvTimeoutError::Timeout) {
        panic!("the test has blocked or occupied its only thread for {MAX_REAL_TIME:?}");
    }
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn run_on_virtual_time(test: impl FnOnce() -> TestFuture) {
    static START: OnceLock<Instant> = OnceLock::new();
    let advance_calendar = || world::set_elapsed(START.get_or_init(Instant::now).elapsed());

    // The runtime has no I/O driver, so a real socket fails at once. The clock would not wait for
    // its data.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .on_thread_unpark(advance_calendar)
        .build()
        .expect("a runtime without I/O needs nothing from the system");
    runtime.block_on(async {
        advance_calendar();
        let ended = tokio::time::timeout(MAX_VIRTUAL_TIME, test()).await;
        assert!(ended.is_ok(), "the test still waits after {MAX_VIRTUAL_TIME:?} of virtual time");
    });
}
