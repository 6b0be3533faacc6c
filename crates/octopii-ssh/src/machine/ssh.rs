//! The ssh program.

mod config;
mod dialogue;
mod jump_hosts;
mod messages;
mod output;

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::dialogue::{Dialogue, HelperState, QuestionRelay, TerminalTurns};
use self::messages::SshMessages;
use self::output::SharedOutput;
use super::askpass;
use super::login::{
    DropEvidence, LoginCommand, LoginExit, LoginOptions, LoginProcess, LoginProgram, LoginStreams,
    Question, QuestionRoute, SshHostConfig,
};
use super::{questions, resources};
use crate::event::EventCallback;
use crate::protocol::channel;
use crate::signals::inherited::command_with_inherited_signals;

/// Environment variable with a ticket. That is a secret, so ssh does not inherit it.
pub const TICKET_VARIABLE: &str = "OCTOPII_TICKET";

/// Turn off the settings for interactive logins, as scp does.
const OPENSSH_OPTIONS: [&str; 4] =
    ["-T", "-x", "-oClearAllForwardings=yes", "-oPermitLocalCommand=no"];

/// OpenSSH refuses a much longer `ConnectTimeout`. The system gives up far earlier.
const MAX_CONNECT_SECONDS: f64 = 86_400.0;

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
    terminal: Arc<TerminalTurns>,
}

/// A running login. Dropping it ends the program, unless the host has ended the session.
///
/// It stays in the process group of this command, so that it can ask questions on the terminal.
struct SshProcess {
    /// `None` only during the drop.
    child: Option<Child>,
    questions: QuestionRoute,
    is_openssh: bool,
    prints_errors: bool,
    is_direct: bool,
    is_logged_in: bool,
    running: watch::Receiver<()>,
    runtime: Handle,
    /// Another handle of its standard output. `None` once the host has ended the session.
    output: Option<SharedOutput>,
    messages: SshMessages,
    reading: JoinSet<()>,
    helpers: Arc<Mutex<HelperState>>,
    terminal: Arc<TerminalTurns>,
    /// Dropping this ends the [`Dialogue`].
    dialogue: Option<oneshot::Sender<()>>,
}

/// Returns whether the command `line` has the options of OpenSSH.
pub(crate) fn is_openssh(line: &OsStr) -> bool {
    let first = shlex::Shlex::new(&line.to_string_lossy()).next();
    first.is_some_and(|first| Path::new(&first).file_name() == Some("ssh".as_ref()))
}

/// Returns whether `ssh` has a running connection that it would share. Cancel-safe.
async fn has_master(ssh: std::process::Command, arguments: &[String]) -> bool {
    let mut ssh = Command::from(ssh);
    ssh.args(["-O", "check"]).args(arguments).env_remove(TICKET_VARIABLE).kill_on_drop(true);
    let checking = ssh.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    checking.await.is_ok_and(|status| status.success())
}

impl LoginProgram for SshCommand {
    fn start(&self, command: LoginCommand<'_>) -> io::Result<LoginStreams> {
        let LoginCommand { login, words, questions, settings, events, .. } = command;
        let relay = (questions == QuestionRoute::InTurn).then(QuestionRelay::open).transpose()?;
        // To refuse, `BatchMode` suffices, except for a jump host.
        let has_helper = questions != QuestionRoute::Direct && askpass::own_program().is_ok();

        // An old ssh uses an askpass program only if it has no terminal.
        let mut ssh = self.command(has_helper && settings.is_old_version);
        if has_helper {
            askpass::apply(&mut ssh, relay.as_ref().map(QuestionRelay::socket), settings)?;
        }
        if is_openssh(&self.options.line) {
            self.add_options(&mut ssh, command);
        }
        ssh.arg(login).args(words);
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        let mut child = Command::from(ssh).spawn()?;
        let parts = (child.id(), child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (Some(pid), Some(stdin), Some(stdout), Some(stderr)) = parts else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        channel::enlarge(&stdin);
        channel::enlarge(&stdout);
        let stdout = SharedOutput::new(stdout);

        let messages = SshMessages::new(events);
        let mut reading = JoinSet::new();
        reading.spawn(messages.clone().read(stderr, login.to_owned()));
        let helpers = Arc::default();
        let dialogue = Dialogue {
            pid,
            login: login.to_owned(),
            relay,
            terminal: Arc::clone(&self.terminal),
            helpers: Arc::clone(&helpers),
            messages: messages.clone(),
            events: Arc::clone(events),
        };

        let process = Box::new(SshProcess {
            child: Some(child),
            questions,
            is_openssh: is_openssh(&self.options.line),
            prints_errors: settings.prints_errors,
            is_direct: settings.is_direct,
            is_logged_in: false,
            running: self.running.subscribe(),
            runtime: Handle::current(),
            output: Some(stdout.clone()),
            messages,
            reading,
            helpers,
            terminal: Arc::clone(&self.terminal),
            dialogue: questions::can_reach_person().then(|| self.begin(dialogue)),
        });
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

    fn is_sharing<'a>(
        &'a self,
        login: &'a str,
        settings: &'a SshHostConfig,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let line = self.options.line.to_string_lossy();
            let hops = settings.jump_hosts.iter().flat_map(|hosts| hosts.split(','));
            let hops: Vec<_> = hops.filter_map(|hop| jump_hosts::words(&line, hop)).collect();
            for words in hops {
                // Only ssh can expand a token such as `%r`, so that hop may have a master.
                let has_token = words.iter().any(|word| word.contains('%'));
                let ssh = command_with_inherited_signals(&words[0]);
                if has_token || has_master(ssh, &words[1..]).await {
                    return true;
                }
            }
            // Other programs have no settings.
            settings.host_name.is_some() && self.has_shared_connection(login).await
        })
    }

    fn until_terminal_is_free(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { drop(self.terminal.turn.lock().await) })
    }

    fn settings<'a>(
        &'a self,
        login: &'a str,
        events: &'a EventCallback,
    ) -> BoxFuture<'a, Option<SshHostConfig>> {
        Box::pin(async move {
            if !is_openssh(&self.options.line) {
                return None;
            }
            let mut settings = config::read(self.command(false), login, events).await.ok()?;
            // Older versions of HPN-SSH do not print this option. It works only on the command line.
            let line = self.options.line.to_string_lossy().to_lowercase();
            settings.encrypts &= !line.contains("noneswitch");
            Some(settings)
        })
    }
}

impl SshCommand {
    pub(crate) fn new(options: LoginOptions) -> Self {
        Self { options, running: watch::Sender::default(), terminal: Arc::default() }
    }

    /// Returns whether OpenSSH has a running connection that it would share. Cancel-safe.
    pub(crate) async fn has_shared_connection(&self, login: &str) -> bool {
        has_master(self.command(false), &[login.to_owned()]).await
    }

    fn command(&self, has_own_session: bool) -> std::process::Command {
        let limit = resources::inherited_file_limit().map(|limit| format!("ulimit -Sn {limit}; "));
        let exec = if has_own_session { "exec $(command -v setsid) " } else { "exec " };
        let start = limit.unwrap_or_default() + exec;
        let line = [start.as_ref(), &*self.options.line, " \"$@\"".as_ref()].join(OsStr::new(""));
        let mut command = command_with_inherited_signals("/bin/sh");
        command.arg("-c").arg(line).arg("sh").env_remove(TICKET_VARIABLE);
        command
    }

    fn add_options(&self, ssh: &mut std::process::Command, command: LoginCommand<'_>) {
        let LoginCommand { questions, may_share, settings, .. } = command;
        ssh.args(OPENSSH_OPTIONS);
        ssh.args(settings.overrides.iter().map(|(key, value)| format!("-o{key}={value}")));
        if !may_share {
            // Unlike -o, this also replaces an earlier option.
            ssh.args(["-S", "none"]);
            let line = self.options.line.to_string_lossy();
            let batch =
                if questions == QuestionRoute::Refused { &["-oBatchMode=yes"][..] } else { &[] };
            let hops = settings.jump_hosts.as_ref();
            let proxy = hops.and_then(|hops| jump_hosts::unshared_proxy(&line, hops, batch));
            ssh.args(proxy.map(|proxy| format!("-oProxyCommand={proxy}")));
        }
        if !self.options.may_forward {
            ssh.args(["-a", "-k"]);
        }
        if !settings.persists || !self.options.may_forward {
            // Ctrl-C would end the other logins that share the connection, or they would lack the
            // agent. An existing one is still used.
            ssh.arg("-oControlMaster=no");
        }

        // That limit would also run while the user answers a question of the jump host.
        let may_ask_for_proxy = !settings.is_direct && questions::can_reach_person();
        if let Some(limit) = self.options.connect_timeout
            && !may_ask_for_proxy
            && settings.connect_timeout.is_none()
        {
            let seconds = limit.as_secs_f64().ceil().min(MAX_CONNECT_SECONDS);
            ssh.arg(format!("-oConnectTimeout={seconds}"));
        }
        if questions == QuestionRoute::Refused {
            // It then goes on to a key without a passphrase. A jump host lacks this option.
            ssh.arg("-oBatchMode=yes");
        }
    }

    /// Runs a dialogue until the result is dropped.
    fn begin(&self, dialogue: Dialogue) -> oneshot::Sender<()> {
        let (end, has_ended) = oneshot::channel();
        let running = self.running.subscribe();
        Handle::current().spawn(async move {
            dialogue.run(has_ended).await;
            drop(running);
        });
        end
    }
}

impl LoginProcess for SshProcess {
    fn note_logged_in(&mut self) {
        self.is_logged_in = true;
        self.dialogue = None;
        self.messages.clear();
    }

    fn has_asked(&self) -> bool {
        self.helpers.lock().has_asked
    }

    fn question(&self) -> Question {
        let Some(pid) = self.child.as_ref().and_then(Child::id) else { return Question::None };
        if !questions::can_reach_person() {
            return Question::None;
        }
        if self.helpers.lock().is_asking {
            return Question::Open;
        }
        match questions::is_open(pid) {
            Ok(true) => return Question::Open,
            Err(_) if self.questions == QuestionRoute::Direct => return Question::Unknown,
            Ok(false) | Err(_) => {}
        }

        // A message can ask the user to touch a key, or to open a link.
        let has_message = !self.messages.is_empty();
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
        self.dialogue = None;
        let draining = async {
            tokio::io::copy(self.output.as_mut()?, &mut tokio::io::sink()).await.ok()?;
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

        let helpers = *self.helpers.lock();
        let has_failed_itself = status.is_some_and(|status| status.code() == Some(255));
        let drop_evidence = if has_failed_itself && !helpers.has_asked {
            self.messages.drop_evidence(!self.prints_errors)
        } else {
            DropEvidence::None
        };
        let has_expired =
            has_failed_itself && helpers.has_waited && self.messages.end_with_closure();
        if has_expired {
            self.terminal.expired_login.notify_waiters();
        }
        LoginExit {
            status,
            messages: self.messages.last_lines(),
            removed: self.messages.take_removed(),
            drop_evidence,
            is_outage: !helpers.has_asked && self.messages.state_outage(self.is_direct),
            has_missed_turn: helpers.has_missed_turn || has_expired,
        }
    }
}

impl Drop for SshProcess {
    fn drop(&mut self) {
        if self.output.is_none() {
            return;
        }
        let Some(mut child) = self.child.take() else { return };
        let Some(pid) = child.id() else { return };

        // The ssh for a jump host would go on, and fail its login there. One that shares its
        // connection has logged in, and can carry the user's other sessions. Other programs can be
        // the user's, such as a browser that a proxy command has opened.
        let has_helper = self.questions != QuestionRoute::Direct && !self.is_logged_in;
        let processes = has_helper.then(|| questions::process_tree(pid).ok()).flatten();
        terminate(pid);
        for below in processes.into_iter().flatten().skip(1) {
            if questions::is_ssh(below)
                && questions::is_listening(below).is_ok_and(|is_shared| !is_shared)
            {
                terminate(below);
            }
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

/// Unlike SIGKILL, this lets ssh restore the terminal during a question.
fn terminate(pid: u32) {
    let Some(pid) = pid.try_into().ok().and_then(Pid::from_raw) else { return };
    if let Err(e) = kill_process(pid, Signal::TERM) {
        tracing::debug!(target: "octopii::ssh::process", "cannot stop ssh: {e}");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::messages::MAX_LINE;
    use super::*;
    use crate::protocol::message::REMOVED;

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
        let questions = QuestionRoute::Direct;
        let command = LoginCommand {
            login: "web1",
            words: &[],
            questions,
            may_share: true,
            settings,
            events: &events,
        };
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

    #[tokio::test]
    async fn error_keeps_the_warning_of_a_changed_host_key() {
        let dir = tempfile::tempdir().unwrap();
        let alarm = "WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!";
        let script = format!("printf '%s\\n' '@ {alarm} @' a 'ssh-keygen -R' b c >&2; exit 255");
        let exit = run(&dir.path().join("login"), &script, true).await;
        assert_eq!(exit.messages, format!("{alarm} / b / c"));
    }

    #[test]
    fn openssh_is_recognized_as_the_shell_reads_the_line() {
        for line in ["ssh", " /usr/bin/ssh -p 22", "'/opt/my tools/ssh' -4", r#""$HOME/ssh""#] {
            assert!(is_openssh(line.as_ref()), "{line}");
        }
        for line in ["", "sshpass -e ssh", "'/opt/ssh tools/login'", "'ssh"] {
            assert!(!is_openssh(line.as_ref()), "{line}");
        }
    }
}
