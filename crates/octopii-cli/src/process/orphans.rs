//! Reaps orphans while this is the first process of a container.
//!
//! A daemon that a hook has started becomes a child of that process. After its end, it would stay a
//! zombie, and a script that waits for its process id to vanish would hang.
//!
//! Linux gives orphans to the main thread. So that thread only reaps its own children, and the
//! command runs on another one, where its children keep their exit status for it.

use std::io;

use rustix::process::{WaitOptions, getpid, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::exit::Failure;

/// `__WNOTHREAD` of Linux: ignores the children of other threads.
const OF_THIS_THREAD: WaitOptions = WaitOptions::from_bits_retain(0x2000_0000);

/// The usual size of the main thread's stack.
const STACK: usize = 8 << 20;

/// Runs the command. Call this on the main thread.
pub(crate) fn reap_during(
    command: impl FnOnce() -> Result<(), Failure> + Send,
) -> Result<(), Failure> {
    if !cfg!(target_os = "linux") || !getpid().is_init() {
        return command();
    }
    run_beside_reaper(command)
        .map_err(|e| Failure::failed(format!("cannot reap orphans as process 1: {e}")))?
}

fn run_beside_reaper<T: Send>(command: impl FnOnce() -> T + Send) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut ended = runtime.block_on(async { signal(SignalKind::child()) })?;
    let (running, mut finished) = oneshot::channel::<()>();
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK).spawn_scoped(scope, || {
            let _running = running;
            command()
        })?;
        runtime.block_on(async {
            loop {
                // The error means that this thread has no children.
                while let Ok(Some(_)) = wait(WaitOptions::NOHANG | OF_THIS_THREAD) {}
                tokio::select! {
                    _ = &mut finished => break,
                    _ = ended.recv() => {}
                }
            }
        });
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
