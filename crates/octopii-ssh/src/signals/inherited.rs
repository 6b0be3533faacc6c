//! The signals that this process has inherited as ignored, as under `nohup`.
//!
//! A program inherits an ignored signal, but not a handler. So each signal for which this process
//! listens would get its default effect back in the programs that it starts.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use std::sync::LazyLock;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// `None` without `/proc`, as on macOS.
static IGNORED_AT_START: LazyLock<Option<SignalSet>> = LazyLock::new(SignalSet::ignored_now);

#[derive(Debug, Clone, Copy)]
struct SignalSet(u128);

/// Call this before the first handler is installed.
pub(super) fn record() {
    LazyLock::force(&IGNORED_AT_START);
}

/// Returns `None` if that is unknown.
pub(super) fn was_ignored(signal: SignalKind) -> Option<bool> {
    IGNORED_AT_START.map(|ignored| ignored.contains(signal.as_raw_value()))
}

/// Listens for SIGHUP, unless the user may have asked to ignore it.
pub(super) fn listen_for_hangup() -> io::Result<Option<Signal>> {
    if was_ignored(SignalKind::hangup()) != Some(false) {
        return Ok(None);
    }
    signal(SignalKind::hangup()).map(Some)
}

/// Returns a command for `program` that ignores the signals that this process has inherited so.
pub fn command_with_inherited_signals(program: impl AsRef<OsStr>) -> Command {
    let program = program.as_ref();
    let handled = handled_although_ignored();
    if handled.is_empty() || !is_unchanged_by_shell(program) {
        return Command::new(program);
    }

    // Without `unsafe` code, only a shell can ignore a signal.
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(format!(r#"trap '' {}; exec "$0" "$@""#, handled.join(" "))).arg(program);
    shell
}

/// Returns the numbers of those signals. A shell cannot ignore SIGCHLD.
fn handled_although_ignored() -> Vec<String> {
    let (Some(at_start), Some(now)) = (*IGNORED_AT_START, SignalSet::ignored_now()) else {
        return Vec::new();
    };
    let signals = (1..32).filter(|signal| *signal != SignalKind::child().as_raw_value());
    let handled = signals.filter(|signal| at_start.contains(*signal) && !now.contains(*signal));
    handled.map(|signal| signal.to_string()).collect()
}

/// A shell would hide the error of a missing program, and can drop variables with unusual names.
fn is_unchanged_by_shell(program: &OsStr) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    which::which(program).is_ok()
        && std::env::vars_os().all(|(name, _)| name.as_bytes().iter().all(is_plain))
}

impl SignalSet {
    fn ignored_now() -> Option<Self> {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
        u128::from_str_radix(mask.trim(), 16).ok().map(Self)
    }

    fn contains(self, signal: i32) -> bool {
        self.0 >> (signal - 1) & 1 == 1
    }
}
