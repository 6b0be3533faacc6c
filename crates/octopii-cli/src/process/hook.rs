//! Runs the user's command for a version of a release.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use octopii::release::Installed;
use octopii::transfer::display_text;
use octopii_ssh::internal::command_with_inherited_signals;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::timeout;

use super::huge_pages;
use crate::output::log::STDERR;

/// Time for the last output of a command. A program that it has started can keep the pipe open.
const LAST_OUTPUT: Duration = Duration::from_secs(1);

const MAX_LINE: u64 = 4096;

/// Passes the output on, and discards it after the end of this process. A server that the command
/// has started would otherwise die of SIGPIPE at its next line.
const RELAY: &str = "command -p cat || command -p cat >/dev/null";

/// A line of the shell, or none, with its time limit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hook(pub(crate) Option<OsString>, pub(crate) Duration);

/// Kills the programs of a command that has not ended.
struct KillOnDrop(Child);

impl Hook {
    /// Passes the output on to standard error, with `mark` before each line. An error ends with its
    /// last line.
    pub(crate) async fn run(self, version: Installed, mark: &'static str) -> Result<(), String> {
        let Self(Some(script), limit) = self else { return Ok(()) };
        let (last, mut line) = watch::channel(String::new());
        let ended = timeout(limit, run(script, &version, mark, last)).await;
        let problem = match ended.map(|ended| ended.map_err(|e| format!("cannot run sh: {e}"))) {
            Ok(Ok(status)) if status.success() => None,
            Ok(Ok(status)) => Some(status.to_string()),
            Ok(Err(error)) => Some(error),
            Err(_) => Some(format!("killed after {limit:?} (--hook-timeout)")),
        };
        // This returns when the pipe is closed.
        drop(timeout(LAST_OUTPUT, line.wait_for(|_| false)).await);
        let line = line.borrow();
        problem.map_or(Ok(()), |problem| {
            Err(if line.is_empty() { problem } else { format!("{problem}: {}", *line) })
        })
    }
}

async fn run(
    script: OsString,
    version: &Installed,
    mark: &'static str,
    last: watch::Sender<String>,
) -> io::Result<ExitStatus> {
    let input = print_output(mark, last)?;
    let mut ended = signal(SignalKind::child())?;
    let mut command = command_with_inherited_signals("sh");
    command.arg("-c").arg(script).current_dir(version.path()).process_group(0);
    command
        .env("OCTOPII_RELEASE_VERSION", version.version().to_string())
        .env("OCTOPII_RELEASE_PATH", version.path());
    // On a host of ssh, standard input and output carry the connection.
    let mut child = KillOnDrop(huge_pages::spawn(
        command.stdin(Stdio::null()).stdout(input.try_clone()?).stderr(input),
    )?);
    drop(command);
    loop {
        match child.0.try_wait()? {
            Some(status) => return Ok(status),
            None => ended.recv().await,
        };
    }
}

/// Returns the pipe for the output of a command.
fn print_output(mark: &'static str, last: watch::Sender<String>) -> io::Result<io::PipeWriter> {
    let (written, input) = io::pipe()?;
    let (output, relayed) = io::pipe()?;
    let mut command = Command::new("sh");
    command.args(["-c", RELAY]).current_dir("/").process_group(0);
    let mut relay = command.stdin(written).stdout(relayed).stderr(Stdio::null()).spawn()?;
    std::thread::Builder::new().spawn(move || {
        let mut output = BufReader::new(output);
        let mut line = Vec::new();
        while output.by_ref().take(MAX_LINE).read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
            let text = display_text(
                String::from_utf8_lossy(std::mem::take(&mut line).trim_ascii_end())
                    .replace('\t', " "),
            );
            STDERR.line(format_args!("{mark}{text}"));
            if !text.is_empty() {
                last.send_replace(text);
            }
        }
        drop(output);
        if let Err(e) = relay.wait() {
            tracing::debug!("cannot wait for the end of the output: {e}");
        }
    })?;
    Ok(input)
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let killed =
                kill_process_group(Pid::from_child(&self.0), Signal::KILL).map_err(io::Error::from);
            if let Err(e) = killed.and_then(|()| self.0.wait()) {
                tracing::warn!("cannot kill the command: {e}");
            }
        }
    }
}
