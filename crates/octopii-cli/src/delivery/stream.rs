//! Streams of `octopii send`: standard input, and the output of a command.
//!
//! A pipe ends in the same way whether its writer has finished or was killed. The peer names the
//! file at the end of the stream, so the streams here end only when they count as complete. Nothing
//! shows that for a pipe on standard input, which therefore replaces no file.

use std::ffi::{OsStr, OsString};
use std::future::{pending, ready};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::pin::Pin;
use std::process::{Child, Command, Stdio};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use octopii::transfer::Source;
use octopii_copy::internal::StreamSource;
use octopii_ssh::internal::command_with_inherited_signals;
use octopii_ssh::internal::{ProcessTree, StopSignal, TICKET_VARIABLE};
use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use crate::args::SendArgs;
use crate::exit::Failure;
use crate::process::huge_pages;

/// Time to wait for a signal after the end of the bytes. A terminal or a service manager signals
/// the processes of a pipeline one after the other, so the writer can end before this process gets
/// its signal.
const SIGNAL_DELAY: Duration = Duration::from_millis(250);

/// Shells that can have the option `pipefail`, in order of preference.
const SHELLS: [&str; 2] = ["bash", "/bin/sh"];

/// Keeps `-e` inside `$(…)`. Only bash needs that, and knows it from version 4.4 on.
const STRICT_SUBSTITUTIONS: &str = "shopt -s inherit_errexit 2>/dev/null || :; ";

/// Exit code of a shell after SIGPIPE has ended a step.
const BROKEN_PIPE: i32 = 141;
const AFTER_HEAD: &str = ". A reader such as `head` has ended a pipe early: to allow that, write \
    `(STEP || [ $? = 141 ]) | head`";

/// Origin of a stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum StreamProducer {
    /// Standard input. It counts as complete if it is a file, or if the user says so.
    Stdin {
        is_complete: bool,
    },
    Command {
        shell: &'static str,
        has_pipefail: bool,
        script: OsString,
    },
}

/// Bytes of a producer. The stream ends only if the producer has succeeded and no signal has
/// arrived.
struct ProducerStream {
    /// `None` after their end.
    bytes: Option<Pin<Box<dyn AsyncRead + Send>>>,
    outcome: ProducerExit,
}

type ProducerExit = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

impl StreamProducer {
    /// Returns `None` if the command sends files.
    pub(crate) fn of(args: &SendArgs) -> Result<Option<Self>, Failure> {
        if let Some(script) = &args.exec {
            return Self::command(script, &SHELLS).map(Some);
        }
        Ok(args.stdin.then(|| Self::Stdin { is_complete: args.force || is_stdin_stored() }))
    }

    fn command(script: &OsStr, shells: &[&'static str]) -> Result<Self, Failure> {
        // For example, an unset variable. An empty file would replace the one at the peer.
        if script.as_bytes().trim_ascii().is_empty() {
            return Err(Failure::failed("the command of --exec is empty"));
        }
        let has_pipefail = |shell: &&str| {
            let mut probe = Command::new(shell);
            probe
                .args(["-o", "pipefail", "-c", ":"])
                .output()
                .is_ok_and(|output| output.status.success())
        };
        let shell = shells.iter().copied().find(has_pipefail);
        if shell.is_none() && script.as_bytes().contains(&b'|') {
            return Err(Failure::failed(
                "/bin/sh has no pipefail, so it would hide a failure in the pipeline: install bash, or use a command without `|`",
            ));
        }
        let has_pipefail = shell.is_some();
        let script = script.to_owned();
        Ok(Self::Command { shell: shell.unwrap_or("/bin/sh"), has_pipefail, script })
    }

    /// Starts the command, if there is one. Dropping the stream ends it.
    fn start(self) -> Result<ProducerStream, Failure> {
        let stop = StopSignal::listen()?;
        let (bytes, ended): (Pin<Box<dyn AsyncRead + Send>>, ProducerExit) = match self {
            Self::Stdin { .. } => (Box::pin(tokio::io::stdin()), Box::pin(ready(Ok(())))),
            Self::Command { shell, has_pipefail, script } => {
                let started = ShellProcess::spawn(shell, has_pipefail, &script);
                let (shell, output) =
                    started.map_err(|e| Failure::failed(format!("cannot run {shell}: {e}")))?;
                (Box::pin(output), Box::pin(shell.wait()))
            }
        };
        let outcome = async move {
            let outcome = ended.await;
            tokio::select! {
                biased;
                // The command has the same signal, and cancels the transfer.
                () = stop.0 => pending().await,
                () = tokio::time::sleep(SIGNAL_DELAY) => outcome,
            }
        };
        Ok(ProducerStream { bytes: Some(bytes), outcome: Box::pin(outcome) })
    }
}

/// Returns whether standard input is a file or a disk, whose end depends on no other program.
fn is_stdin_stored() -> bool {
    let kind = fstat(io::stdin()).map(|found| FileType::from_raw_mode(found.st_mode));
    matches!(kind, Ok(FileType::RegularFile | FileType::BlockDevice))
}

impl StreamSource for StreamProducer {
    fn open(&self) -> Result<Source, Failure> {
        let stream = self.clone().start().map_err(Failure::failed)?;
        Ok(match self {
            Self::Stdin { is_complete: false } => Source::pipe(stream),
            _ => Source::stream(stream),
        })
    }

    fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Stdin { .. })
    }
}

impl AsyncRead for ProducerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(bytes) = &mut self.bytes {
            let room = buf.remaining();
            ready!(bytes.as_mut().poll_read(cx, buf))?;
            if room == 0 || buf.remaining() < room {
                return Poll::Ready(Ok(()));
            }
            self.bytes = None;
        }
        let outcome = ready!(self.outcome.as_mut().poll(cx));
        self.outcome = Box::pin(ready(outcome.clone()));
        Poll::Ready(outcome.map_err(io::Error::other))
    }
}

/// A running shell. Dropping it ends the shell and its programs.
///
/// It stays in the process group of this command, so that its programs can ask for passwords on the
/// terminal.
struct ShellProcess(Child);

impl ShellProcess {
    fn spawn(
        shell: &str,
        has_pipefail: bool,
        script: &OsStr,
    ) -> io::Result<(Self, pipe::Receiver)> {
        let mut command = command_with_inherited_signals(shell);
        // The exit code of `dump; echo done` would be that of its last step.
        command.arg("-e");
        if has_pipefail {
            command.args(["-o", "pipefail"]);
        }
        let mut steps = OsString::from(STRICT_SUBSTITUTIONS);
        steps.push(script);
        command.arg("-c").arg(steps).env_remove(TICKET_VARIABLE).stdout(Stdio::piped());
        let mut shell = Self(huge_pages::spawn(&mut command)?);
        let output = shell.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((shell, pipe::Receiver::from_owned_fd(output.into())?))
    }

    /// Waits for the end of the shell. Fails unless its exit code is 0.
    async fn wait(mut self) -> Result<(), String> {
        let unknown = |e| format!("cannot wait for the command: {e}");
        let mut ended = signal(SignalKind::child()).map_err(unknown)?;
        loop {
            match self.0.try_wait().map_err(unknown)? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => {
                    let hint = if status.code() == Some(BROKEN_PIPE) { AFTER_HEAD } else { "" };
                    return Err(format!(
                        "the command failed ({status}), so the peer discards the command's \
                         output{hint}"
                    ));
                }
                None => ended.recv().await,
            };
        }
    }
}

impl Drop for ShellProcess {
    fn drop(&mut self) {
        if !matches!(self.0.try_wait(), Ok(None)) {
            return;
        }
        let shell = vec![Pid::from_child(&self.0)];
        let processes = match ProcessTree::read() {
            Ok(tree) => tree.with_descendants(shell),
            // The programs of the shell then end at their next write to the closed pipe.
            Err(_) => shell,
        };
        for pid in processes {
            if let Err(e) = kill_process(pid, Signal::TERM) {
                tracing::debug!("cannot kill a process of --exec: {e}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipelines_need_a_shell_with_pipefail() {
        // `false` stands for a shell that refuses the option.
        let shells = ["no-such-shell", "false"];
        let refusal = StreamProducer::command("false | gzip".as_ref(), &shells).unwrap_err();
        assert!(refusal.to_string().contains("install bash"), "{refusal}");
        let plain = StreamProducer::command("cat dump".as_ref(), &shells).unwrap();
        assert!(matches!(plain, StreamProducer::Command { has_pipefail: false, .. }), "{plain:?}");
    }
}
