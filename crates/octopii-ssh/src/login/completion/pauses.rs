//! The servers to which Tab opens no connection for now. sshd shuts a client out after a few failed
//! logins in a row, and people press the key again if nothing happens.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::time::{SystemTime, UNIX_EPOCH};

use octopii_files::internal::state_dir;

const PAUSE_SECONDS: u64 = 60;

/// File in the state directory. Each line has the Unix time of a failure, and then its server.
const FILE: &str = "failed-completions";

pub(super) fn is_paused(server: &str) -> bool {
    recent_failures().iter().any(|(_, failed)| failed == server)
}

pub(super) fn begin(server: &str) -> io::Result<()> {
    let mut failures = recent_failures();
    failures.push((now(), server.to_owned()));
    let lines: String = failures.iter().map(|(at, server)| format!("{at} {server}\n")).collect();

    let dir = state_dir().ok_or_else(|| io::Error::other("the user has no state directory"))?;
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    fs::write(dir.join(FILE), lines)
}

fn recent_failures() -> Vec<(u64, String)> {
    let lines = state_dir().and_then(|dir| fs::read_to_string(dir.join(FILE)).ok());
    let parse = |line: &str| {
        let (at, server) = line.split_once(' ')?;
        let at = at.parse().ok()?;
        (now().abs_diff(at) < PAUSE_SECONDS).then(|| (at, server.to_owned()))
    };
    lines.unwrap_or_default().lines().filter_map(parse).collect()
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
