//! The ssh program, and its messages on standard error.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii::transfer::display_text;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, ChildStderr, Command};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::login::{
    LoginCommand, LoginExit, LoginOptions, LoginProcess, LoginProgram, LoginStreams, Question,
    SshHostConfig,
};
use super::questions;
use crate::event::{Event, EventCallback};
use crate::paths::advice::ADVICE;
use crate::protocol::channel;
use crate::protocol::message::{REMOTE_OUTPUT, REMOVED, WARNING};
use crate::released_text;

/// Environment variable with a ticket. That is a secret, so ssh does not inherit it.
pub const TICKET_VARIABLE: &str = "OCTOPII_TICKET";

/// Turn off the settings for interactive logins, as scp does.
const OPENSSH_OPTIONS: [&str; 5] =
    ["-T", "-x", "-oClearAllForwardings=yes", "-oPermitLocalCommand=no", "-oRemoteCommand=none"];

/// OpenSSH refuses a much longer `ConnectTimeout`. The system gives up far earlier.
const MAX_CONNECT_SECONDS: f64 = 86_400.0;

/// Maximum number and length of the kept lines of standard error.
const MAX_LINES: usize = 40;
const MAX_LINE: u64 = 1024;

/// Maximum number of directories with a count of removals.
const MAX_COUNTS: u32 = 1 << 20;

/// Number of lines in an error. ssh prints the cause last.
const LINES_IN_ERROR: usize = 3;

/// Time for ssh to end after its input has ended, or after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for the last lines after ssh has ended. A shared connection in the background can keep the
/// pipe open.
const LAST_LINES: Duration = Duration::from_secs(1);

/// The same after a success. The warnings of the host are in the pipe by then.
const LAST_WARNINGS: Duration = Duration::from_millis(20);

/// Logs in with ssh, or with the command that the user has named.
pub(crate) struct SshCommand {
    options: LoginOptions,
    /// Has a receiver for each process that is in use, or is ending after SIGTERM.
    running: watch::Sender<()>,
}

/// A running login. Dropping it ends the program, unless the host has ended the session.
///
/// It stays in the process group of this command, so that it can ask questions on the terminal.
struct SshProcess {
    /// `None` only during the drop.
    child: Option<Child>,
    may_ask: bool,
    is_openssh: bool,
    running: watch::Receiver<()>,
    runtime: Handle,
    /// Another handle of its standard output. `None` once the host has ended the session.
    output: Option<OwnedFd>,
    messages: Arc<Mutex<SshStderr>>,
    reading: JoinSet<()>,
    events: EventCallback,
}

#[derive(Default)]
struct SshStderr {
    lines: VecDeque<String>,
    are_shown: bool,
    removed: BTreeMap<u32, u64>,
}

/// Returns whether the command `line` has the options of OpenSSH.
pub(crate) fn is_openssh(line: &OsStr) -> bool {
    let line = line.to_string_lossy();
    let first = line.split_whitespace().next();
    first.is_some_and(|first| Path::new(first).file_name() == Some("ssh".as_ref()))
}

impl LoginProgram for SshCommand {
    fn start(&self, command: LoginCommand<'_>) -> io::Result<LoginStreams> {
        let LoginCommand { login, words, may_ask, settings, events } = command;
        let mut command = Command::from(self.command());
        if is_openssh(&self.options.line) {
            command.args(OPENSSH_OPTIONS);
            if !self.options.may_forward {
                command.args(["-a", "-k"]);
            }
            if !settings.persists || !self.options.may_forward {
                // Ctrl-C would end the other logins that share the connection, or they would lack
                // the agent. An existing one is still used.
                command.arg("-oControlMaster=no");
            }
            // That limit would also run while the user answers a question of the jump host.
            let may_ask_for_proxy = may_ask && !settings.is_direct && questions::can_reach_person();
            if let Some(limit) = self.options.connect_timeout
                && !may_ask_for_proxy
                && settings.connect_timeout.is_none()
            {
                let seconds = limit.as_secs_f64().ceil().min(MAX_CONNECT_SECONDS);
                command.arg(format!("-oConnectTimeout={seconds}"));
            }
            if !may_ask {
                command.arg("-oBatchMode=yes");
            }
        }
        if !may_ask {
            // The ssh for a jump host, or inside a script, gets only the variables.
            command.env("SSH_ASKPASS_REQUIRE", "force").env("SSH_ASKPASS", "false");
        }
        command
            .arg(login)
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let streams = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(stdin), Some(stdout), Some(stderr)) = streams else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        channel::enlarge(&stdin);
        channel::enlarge(&stdout);
        let messages = Arc::default();
        let mut reading = JoinSet::new();
        reading.spawn(read_messages(
            stderr,
            login.to_owned(),
            Arc::clone(&messages),
            Arc::clone(events),
        ));
        let output = Some(stdout.as_fd().try_clone_to_owned()?);
        let process = SshProcess {
            child: Some(child),
            may_ask,
            is_openssh: is_openssh(&self.options.line),
            running: self.running.subscribe(),
            runtime: Handle::current(),
            output,
            messages,
            reading,
            events: Arc::clone(events),
        };
        let process = Box::new(process);
        Ok(LoginStreams { stdin: Box::new(stdin), stdout: Box::new(stdout), process })
    }

    /// One that asks for a password must restore the terminal before the user's shell prints its
    /// prompt.
    fn until_stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if timeout(EXIT_TIMEOUT, self.running.closed()).await.is_err() {
                tracing::debug!(target: "octopii::ssh::process", "ssh still runs after SIGTERM");
            }
        })
    }

    fn settings(&self, login: &str) -> Option<SshHostConfig> {
        if !is_openssh(&self.options.line) {
            return None;
        }
        let printed = self.command().args(["-G", login]).stdin(Stdio::null()).output().ok()?.stdout;
        Some(SshHostConfig::parse(&String::from_utf8_lossy(&printed)))
    }
}

impl SshCommand {
    pub(crate) fn new(options: LoginOptions) -> Self {
        Self { options, running: watch::Sender::default() }
    }

    fn command(&self) -> std::process::Command {
        let line =
            [OsStr::new("exec "), &self.options.line, OsStr::new(" \"$@\"")].join(OsStr::new(""));
        let mut command = std::process::Command::new("/bin/sh");
        command.arg("-c").arg(line).arg("sh").env_remove(TICKET_VARIABLE);
        command
    }
}

impl SshHostConfig {
    /// Reads the output of `ssh -G`.
    fn parse(printed: &str) -> Self {
        let value = |key| printed.lines().find_map(|line| line.strip_prefix(key));
        let host_name = value("hostname ");
        let connect_seconds = value("connecttimeout ").and_then(|time| time.parse().ok());
        // This misses a jump host behind a forwarded port, or behind a shared connection that was
        // opened with other options. The host then sends its hole-punching packets to that host.
        let has_proxy = ["proxyjump ", "proxycommand "]
            .into_iter()
            .any(|key| value(key).is_some_and(|proxy| proxy != "none"));
        Self {
            host_name: host_name.map(str::to_owned),
            persists: value("controlpersist ").is_some_and(|time| time != "no"),
            is_direct: host_name.is_some() && !has_proxy,
            connect_timeout: connect_seconds.map(Duration::from_secs),
        }
    }
}

impl LoginProcess for SshProcess {
    fn show_messages(&self, are_shown: bool) {
        let mut messages = self.messages.lock();
        messages.are_shown = are_shown;
        if are_shown {
            messages.lines.iter().for_each(|line| (self.events)(Event::Prompt(line)));
        }
    }

    fn clear_messages(&self) {
        self.messages.lock().lines.clear();
    }

    fn question(&self) -> Question {
        let Some(pid) = self.child.as_ref().and_then(Child::id) else { return Question::None };
        if !questions::can_reach_person() {
            return Question::None;
        }
        if self.may_ask && questions::is_open(pid) {
            return Question::Open;
        }

        // A message can ask the user to touch a key, or to open a link.
        let has_message = !self.messages.lock().lines.is_empty();
        let has_agent = std::env::var_os("SSH_AUTH_SOCK").is_some();
        if self.is_openssh && (has_message || has_agent) {
            Question::Possible
        } else {
            Question::None
        }
    }

    fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
        Box::pin(self.wait())
    }
}

impl SshProcess {
    async fn wait(mut self) -> LoginExit {
        let draining = async {
            let mut output =
                Receiver::from_owned_fd(self.output.as_ref()?.try_clone().ok()?).ok()?;
            tokio::io::copy(&mut output, &mut tokio::io::sink()).await.ok()?;
            // If ssh stays after the end of its output, it carries the sessions of others.
            self.output = None;
            std::future::pending::<Option<()>>().await
        };
        let exiting = async { self.child.as_mut()?.wait().await.ok() };
        let status = tokio::select! {
            status = timeout(EXIT_TIMEOUT, exiting) => status.ok().flatten(),
            Some(()) = draining => None,
        };
        let patience =
            if status.is_some_and(|status| !status.success()) { LAST_LINES } else { LAST_WARNINGS };
        if timeout(patience, self.reading.join_next()).await.is_err() {
            tracing::debug!(
                target: "octopii::ssh::process",
                "another process keeps the standard error of ssh open"
            );
        }
        let SshStderr { lines, removed, .. } = std::mem::take(&mut *self.messages.lock());
        let last: Vec<_> =
            lines.iter().skip(lines.len().saturating_sub(LINES_IN_ERROR)).cloned().collect();
        LoginExit { status, messages: last.join(" / "), removed }
    }
}

impl Drop for SshProcess {
    fn drop(&mut self) {
        if self.output.is_none() {
            return;
        }
        let Some(mut child) = self.child.take() else { return };
        let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) else {
            return;
        };

        // Unlike SIGKILL, this lets ssh restore the terminal during a question.
        if let Err(e) = kill_process(pid, Signal::TERM) {
            tracing::debug!(target: "octopii::ssh::process", "cannot stop ssh: {e}");
            return;
        }
        let running = self.running.clone();
        self.runtime.spawn(async move {
            if let Err(e) = child.wait().await {
                tracing::debug!(target: "octopii::ssh::process", "cannot wait for ssh: {e}");
            }
            drop(running);
        });
    }
}

async fn read_messages(
    stderr: ChildStderr,
    login: String,
    messages: Arc<Mutex<SshStderr>>,
    events: EventCallback,
) {
    events(Event::LoggingIn);
    let mut stderr = BufReader::new(stderr);
    let mut bytes = Vec::new();
    let mut is_at_start = true;
    while let Ok(1..) = (&mut stderr).take(MAX_LINE).read_until(b'\n', &mut bytes).await {
        let line = display_text(String::from_utf8_lossy(&bytes).trim());
        // A log message can quote the text of a peer, so the rest of a long one is no report.
        let removed = parse_removed(&line).filter(|_| is_at_start);
        is_at_start = bytes.ends_with(b"\n");
        // The rest of a long line of output keeps its mark.
        let is_cut = bytes.starts_with(REMOTE_OUTPUT.as_bytes()) && !bytes.ends_with(b"\n");
        bytes.truncate(if is_cut { REMOTE_OUTPUT.len() } else { 0 });
        if let Some(warning) = line.strip_prefix(WARNING) {
            tracing::warn!(target: ADVICE, "{login}: {warning}");
            continue;
        }
        if let Some(output) = line.strip_prefix(REMOTE_OUTPUT.trim_end()) {
            events(Event::Output { login: &login, line: output });
            continue;
        }
        tracing::info!(target: "octopii::ssh::process", "ssh: {line}");
        let mut messages = messages.lock();
        if let Some((permit, count)) = removed {
            let known = messages.removed.entry(permit).or_default();
            *known = count.max(*known);
            continue;
        }
        if messages.are_shown {
            events(Event::Prompt(&line));
        }
        if messages.lines.len() == MAX_LINES {
            messages.lines.pop_front();
        }
        let is_noise = line.is_empty() || released_text::is_new_host_key(&line);
        if !is_noise && messages.lines.back() != Some(&line) {
            messages.lines.push_back(line);
        }
    }
}

fn parse_removed(line: &str) -> Option<(u32, u64)> {
    let (permit, count) = line.strip_prefix(REMOVED)?.split_once(' ')?;
    let permit = permit.parse().ok().filter(|permit| *permit < MAX_COUNTS)?;
    Some((permit, count.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script in place of ssh.
    async fn run(program: &Path, script: &str, may_forward: bool) -> LoginExit {
        let install = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0"; chmod +x "$0""#;
        let mut installing = Command::new("sh");
        installing.args(["-c", install]).arg(program).arg(script).status().await.unwrap();

        let program = SshCommand::new(LoginOptions {
            line: program.into(),
            may_forward,
            connect_timeout: None,
        });
        let events: EventCallback = Arc::new(|_| {});
        let settings = &SshHostConfig::default();
        let command =
            LoginCommand { login: "web1", words: &[], may_ask: true, settings, events: &events };
        let process = program.start(command).unwrap().process;
        process.end().await
    }

    #[tokio::test]
    async fn a_peers_text_cannot_lower_the_count_of_removals() {
        let dir = tempfile::tempdir().unwrap();
        let script = format!(
            "exec >&2; echo '{REMOVED}0 7'; echo '{REMOVED}0 1'; printf '%{MAX_LINE}s{REMOVED}1 5\\n' x; exit 1"
        );
        let exit = run(&dir.path().join("login"), &script, true).await;
        assert_eq!(exit.removed, BTreeMap::from([(0, 7)]));
    }

    #[tokio::test]
    async fn openssh_can_be_kept_from_forwarding_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        for may_forward in [true, false] {
            let exit = run(&dir.path().join("ssh"), "echo $* >&2; exit 1", may_forward).await;
            assert_eq!(exit.messages.contains(" -a -k "), !may_forward, "{}", exit.messages);
        }
    }

    #[test]
    fn only_a_known_configuration_without_a_proxy_is_direct() {
        for (printed, is_direct) in [
            ("user ann\nhostname web1\nproxyusefdpass no\n", true),
            ("hostname web1\nproxycommand none\n", true),
            ("hostname web1\nproxyjump gate\n", false),
            ("hostname web1\nproxycommand nc %h %p\n", false),
            ("usage: ssh host command\n", false),
        ] {
            assert_eq!(SshHostConfig::parse(printed).is_direct, is_direct, "{printed}");
        }
    }
}
