//! Settings of this process, and the commands of releases.

pub(crate) mod hook;
pub(crate) mod huge_pages;
pub(crate) mod orphans;
pub(crate) mod systemd;

use std::time::Duration;

use octopii::OctopiiRuntime;
use octopii_ssh::internal::enforce_signals;

use crate::exit::Failure;

/// The allocator of glibc is slower, and keeps freed memory for each blocking thread separately.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time for which freed memory usually stays with the process. Without one, each buffer of a transfer
/// would fault on each page. With mimalloc's default of a second, a receiver needs twice as much.
pub(crate) const REUSE_MS: u8 = 1;

/// Sets how long freed memory stays with the process.
pub(crate) fn keep_freed_memory_for_ms(time: u8) {
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, time.into());
}

/// Makes a signal end the process with `exit_code`, if the process does not react by itself.
pub(crate) fn end_on_signals(exit_code: u8) -> Result<(), Failure> {
    enforce_signals(exit_code)
        .map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")))
}

/// Gives `work` a runtime with this number of worker threads, and then shuts it down.
pub(crate) fn with_runtime(
    threads: usize,
    work: impl FnOnce(&OctopiiRuntime) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let runtime = OctopiiRuntime::try_new(threads)
        .map_err(|e| Failure::failed(format!("cannot start threads: {e}")))?;
    let outcome = work(&runtime);
    runtime.shutdown(Duration::from_secs(2));
    outcome
}

/// Raises the limit of open files on macOS. Its default of 256 is too low for a store or for many
/// connections.
pub(crate) fn raise_open_file_limit() {
    if cfg!(target_os = "macos") {
        allow_all_open_files();
    }
}

/// Raises the limit of open files as far as the system allows. For a server that runs no programs
/// of the user: they would inherit the limit, and `select` fails above 1,024.
pub(crate) fn allow_all_open_files() {
    // After an error, the call that exceeds the old limit reports it.
    let _ = rlimit::increase_nofile_limit(1 << 20);
}

/// Returns the number of worker threads for transfers. An endpoint is a single task, so more
/// threads would not make it faster. With two cores, hashing needs the second one.
pub(crate) fn transfer_threads() -> usize {
    let has_few_cores = std::thread::available_parallelism().is_ok_and(|cores| cores.get() <= 2);
    if has_few_cores { 1 } else { 2 }
}
