//! The descriptors and processes that the system leaves for logins.

use std::fs::{read_dir, read_to_string};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};

/// The soft limit of open files that this process has inherited, if it has raised that limit.
static INHERITED_FILE_LIMIT: OnceLock<u64> = OnceLock::new();

/// macOS refuses a higher soft limit, whatever the hard limit says.
const MAX_OPEN_FILES: u64 = if cfg!(target_os = "macos") { 10_240 } else { 1 << 20 };

/// An amount of what the system limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resources {
    /// File descriptors.
    pub(crate) files: u64,
    /// Processes and threads. Linux counts them together.
    pub(crate) tasks: u64,
}

impl Resources {
    pub(crate) const UNLIMITED: Self = Self { files: u64::MAX, tasks: u64::MAX };

    /// Returns what this process can still take. If it lacks room for `wanted_files`, it first
    /// raises its soft limit as far as the system allows.
    pub(super) fn free(wanted_files: u64) -> Self {
        let open = read_dir("/dev/fd").map_or(0, Iterator::count) as u64;
        if file_limit() < open + wanted_files {
            raise_file_limit();
        }
        let tasks = free_tasks_of_user().into_iter().chain(free_tasks_of_cgroup()).min();
        Self { files: file_limit().saturating_sub(open), tasks: tasks.unwrap_or(u64::MAX) }
    }
}

/// Returns the soft limit that other programs must get back, because `select` fails above 1,024.
pub(crate) fn inherited_file_limit() -> Option<u64> {
    INHERITED_FILE_LIMIT.get().copied()
}

fn file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn raise_file_limit() {
    let inherited = file_limit();
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raised = maximum.unwrap_or(u64::MAX).min(MAX_OPEN_FILES);
    if raised <= inherited {
        return;
    }
    INHERITED_FILE_LIMIT.get_or_init(|| inherited);
    if let Err(e) = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum }) {
        tracing::debug!(target: "octopii::ssh::process", "cannot raise the limit of files: {e}");
    }
}

/// Returns what `ulimit -u` leaves. It applies to all processes of a user, except for root.
fn free_tasks_of_user() -> Option<u64> {
    let user = getuid();
    if user.is_root() {
        return None;
    }
    let limit = getrlimit(Resource::Nproc).current?;

    let mut used = 0;
    for process in read_dir("/proc").into_iter().flatten().flatten() {
        // Other entries are no processes, and a process can end at any time.
        if let Ok(threads) = process.path().join("task").metadata()
            && threads.uid() == user.as_raw()
        {
            // A directory has two links, plus one for each subdirectory.
            used += threads.nlink().saturating_sub(2);
        }
    }
    Some(limit.saturating_sub(used))
}

/// Returns what `TasksMax` of systemd, or `--pids-limit` of a container, leaves.
fn free_tasks_of_cgroup() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let free_in = |group: &Path| {
        let dir = Path::new("/sys/fs/cgroup").join(group);
        let number = |name| read_to_string(dir.join(name)).ok()?.trim().parse::<u64>().ok();
        Some(number("pids.max")?.saturating_sub(number("pids.current")?))
    };
    Path::new(own).ancestors().filter_map(free_in).min()
}
