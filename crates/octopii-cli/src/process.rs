//! Settings of this process, and the commands of releases.

pub(crate) mod hook;
pub(crate) mod huge_pages;
pub(crate) mod orphans;
pub(crate) mod systemd;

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
