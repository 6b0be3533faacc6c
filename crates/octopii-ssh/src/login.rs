//! Logs in to a host, and starts the remote side there.

pub(super) mod authority;
pub(super) mod backoff;
pub(super) mod bootstrap;
mod capacity;
pub(super) mod completion;
pub(super) mod history;
mod installer;
mod queue;
mod reconnect;
pub(super) mod silence;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use octopii_transport::Executor;
use octopii_transport::internal::time_on_slow_link;
use rustix::io::Errno;
use tokio::io::BufReader;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use self::backoff::{FIRST_PAUSE, LoginBackoff};
use self::bootstrap::{LaunchMethod, ScriptStep, ScriptStreams};
use self::history::LoginHistory;
use self::installer::{InstallError, Installer};
use self::queue::{LoginQueues, QueuedLogin};
use self::silence::{
    LOGIN_TIMEOUT, LoginTimeout, NAME_SILENT_HOST, UNSEEN_QUESTION, is_user_timeout,
    until_unattended,
};
use super::error::{Error, ErrorKind};
use super::event::{Event, EventCallback, PromptGuard};
use super::machine::login::{
    DropEvidence, LoginCommand, LoginExit, LoginOptions, LoginProcess, LoginProgram, LoginStreams,
    QuestionRoute, SshHostConfig,
};
use super::machine::questions::can_reach_person;
use super::machine::ssh::is_openssh;
use super::machine::{Machine, askpass};
use super::node::tunnel::Tunnel;
use super::paths::address::HostPath;
use super::paths::foreign_links::LinkPolicy;
use super::paths::mistakes::SuspectPattern;
use super::protocol::channel::{SshChannel, unexpected};
use super::protocol::message::{Message, PORT_WAIT, Request, Started, Task, VERSION};
use super::protocol::transport::Transport;
use super::upload::cache_name;

/// Time limit for each answer of a host after its login.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Each upload starts from the beginning, so a host that always cuts it off must not get them for
/// ever, not even from a watch.
const MAX_UPLOAD_RETRIES: u32 = 5;

/// Maximum number of repetitions of a login whose question has got no turn. Each starts when the
/// terminal is free.
const MAX_MISSED_TURNS: u32 = 3;

/// Maximum number of repetitions of a login that sshd has dropped. Each has fewer others beside it.
const MAX_DROPS: u32 = 8;

/// The same if the server may instead have refused the user. It shuts a client out after four
/// failed logins.
const MAX_SUSPECTED_DROPS: u32 = 2;

/// The hosts of a command, and what it needs from them.
#[derive(Clone)]
pub struct SessionPlan {
    /// The machine that logs in.
    pub machine: Arc<dyn Machine>,
    /// The hosts, each with its path.
    pub paths: Vec<HostPath>,
    /// What the command may do on each host.
    pub task: Task,
    /// Name of the only file to send. A path can then be that of the file itself.
    pub file: Option<OsString>,
    /// For [`Task::Share`], the typed paths at each host. They are its job.
    pub shared: Vec<Vec<OsString>>,
    /// The symbolic links that root follows, on this machine and on the hosts.
    pub links: LinkPolicy,
    /// The patterns that each host compares with its path.
    pub suspects: Vec<SuspectPattern>,
    /// The details of the task, if it has any.
    pub job: Vec<u8>,
    /// How each host starts the remote side.
    pub launch: LaunchMethod,
    /// The command that logs in, as a line of the shell.
    pub program: OsString,
    /// Whether a host without this version of Octopii gets it.
    pub may_upload: bool,
    /// Longest silence of a host before its remote side runs. A question to the user is no silence.
    pub timeout: LoginTimeout,
    /// Time without data after which a host is lost.
    pub silence: Duration,
    /// Number of files and directories to send. A host that has got them all removes abandoned
    /// partial files.
    pub items: u64,
    /// What carries the data.
    pub transport: Transport,
    /// Port on which each host should listen, or 0 for a free one.
    pub data_port: u16,
    /// Maximum number of consecutive retries of the job. With 0, a lost host gets no further login.
    pub retries: u32,
    /// Time for which the first of those retries goes on logging in to an unreachable host.
    pub patience: Duration,
    /// Whether the command keeps running, and mostly waits for changes.
    pub is_watch: bool,
    /// Whether the content comes from a pipe, which can be silent for long.
    pub is_stream: bool,
    /// Whether the job works with one host after the other, and returns to an earlier one.
    pub revisits_hosts: bool,
}

/// Logs in to the hosts of one command.
pub(super) struct LoginManager {
    program: Arc<dyn LoginProgram>,
    options: LoginOptions,
    transport: Transport,
    launch: LaunchMethod,
    /// The command for the login shell.
    command: OnceCell<String>,
    timeout: LoginTimeout,
    upload_retries: u32,
    patience: Duration,
    is_watch: bool,
    events: EventCallback,
    executor: Executor,
    queues: LoginQueues,
    has_several_hosts: bool,
    /// Held by a login that is repeated because too many had questions at once.
    repeated_question: Mutex<()>,
    installer: Installer,
    /// The first host, and its settings for the first login. ssh reads them while the node starts.
    first_settings: Mutex<Option<(String, AbortOnDropHandle<SshHostConfig>)>>,
    /// Number of requests so far.
    requests: AtomicU64,
}

/// A running remote side.
pub(super) struct Login {
    /// `None` on a source host, because the user's machine runs ssh.
    pub(super) process: Option<Box<dyn LoginProcess>>,
    pub(super) channel: SshChannel,
    pub(super) started: Started,
    pub(super) settings: SshHostConfig,
    /// Time from the request to `started`: a round trip, and the start of the node.
    pub(super) answer_time: Duration,
}

/// A remote side that waits for its first message.
pub(super) struct IdleLogin {
    pub(super) process: Box<dyn LoginProcess>,
    pub(super) channel: SshChannel,
    pub(super) settings: SshHostConfig,
}

/// A login, with the streams of its script and the first line of that.
type StartedScript = (Box<dyn LoginProcess>, ScriptStreams, ScriptStep);

/// Where a login leads.
#[derive(Clone, Copy)]
struct LoginTarget<'a> {
    login: &'a str,
    settings: &'a SshHostConfig,
    /// Whether it may use a connection that ssh shares.
    may_share: bool,
    questions: QuestionRoute,
}

/// A login that has not reached the script.
struct FailedLogin {
    failure: Error,
    /// `None` unless the program has run and failed.
    exit: Option<LoginExit>,
}

/// Why a login has reached no remote side.
enum FailedStart {
    /// Another login can succeed.
    LostUpload(Error),
    Other(Error),
}

impl LoginManager {
    pub(super) fn new(hosts: &SessionPlan, events: EventCallback) -> Self {
        let executor = hosts.machine.executor();
        // With the user's agent, a source host could log in to the destinations itself.
        let may_forward = !matches!(hosts.task, Task::ReceiveFrom(_));
        let options = LoginOptions {
            line: hosts.program.clone(),
            may_forward,
            connect_timeout: hosts.timeout.for_ssh(),
        };
        let has_several_hosts = hosts.paths.len() > 1;
        let takes_turns = has_several_hosts && is_openssh(&options.line) && askpass::is_usable();
        // The other hosts of a release must not keep a bad version while one is away.
        let patience =
            if matches!(hosts.task, Task::Release) { Duration::ZERO } else { hosts.patience };
        let program = hosts.machine.login_program(options.clone());
        let first_settings = hosts.paths.first().map(HostPath::login).map(|login| {
            let reading =
                read_settings(Arc::clone(&program), login.clone(), hosts.timeout, events.clone());
            (login, AbortOnDropHandle::new(executor.spawn(reading)))
        });
        Self {
            program,
            first_settings: Mutex::new(first_settings),
            options,
            transport: hosts.transport,
            launch: hosts.launch.clone(),
            command: OnceCell::new(),
            timeout: hosts.timeout,
            upload_retries: hosts.retries.min(MAX_UPLOAD_RETRIES),
            patience: hosts.timeout.limit(patience).time.min(patience),
            is_watch: hosts.is_watch,
            events: EventCallback::clone(&events),
            executor: executor.clone(),
            queues: LoginQueues::new(takes_turns),
            has_several_hosts,
            repeated_question: Mutex::default(),
            requests: AtomicU64::new(0),
            installer: Installer::new(hosts.may_upload, hosts.timeout, events, executor),
        }
    }

    /// Starts the remote side on `host` with `request`, and opens the `tunnel`.
    pub(super) async fn start(
        &self,
        host: &HostPath,
        request: &Request,
        tunnel: &mut Tunnel,
        history: &mut LoginHistory,
    ) -> Result<Login, Error> {
        let idle = self.reach(host, history).await?;
        let first_frames = tunnel.open().await;
        let encrypted = idle.settings.encrypts;
        if encrypted {
            tunnel.allow_plain_frames();
        }
        self.ask(host, idle, Request { encrypted, ..request.clone() }, &first_frames).await
    }

    /// Logs in to `host`, and starts the remote side there. Repeats an upload that has lost its
    /// connection, because no transfer runs yet that could ask for another login.
    pub(super) async fn reach(
        &self,
        host: &HostPath,
        history: &mut LoginHistory,
    ) -> Result<IdleLogin, Error> {
        let loss = match self.reach_once(host, history).await {
            Err(FailedStart::LostUpload(loss)) => loss,
            reached => return reached.map_err(FailedStart::into_error),
        };

        let mut backoff = LoginBackoff::default();
        let mut silence = None;
        for _ in 0..self.upload_retries {
            sleep(backoff.after(Duration::ZERO)).await;
            (self.events)(Event::Lost { host, error: &loss });
            match self.reach_once(host, history).await {
                Err(FailedStart::LostUpload(_)) => {}
                // The outage goes on.
                Err(FailedStart::Other(error)) if error.is_silence() => silence = Some(error),
                reached => return reached.map_err(FailedStart::into_error),
            }
        }
        match silence {
            // A watch waits for a silent host, and any other error would end it for all hosts.
            Some(silence) if self.is_watch => Err(silence),
            _ => Err(FailedStart::LostUpload(loss).into_error()),
        }
    }

    async fn reach_once(
        &self,
        host: &HostPath,
        history: &mut LoginHistory,
    ) -> Result<IdleLogin, FailedStart> {
        let login = host.login();
        let (command, settings) = tokio::join!(self.command(), self.settings(&login));
        let logging_in = self.outlast_outage(&login, command, &settings, history);
        let (mut process, mut streams, step) = logging_in.await.map_err(FailedStart::Other)?;
        history.record_success();
        process.note_logged_in();

        if let Err(failure) = self.installer.run(&login, &mut streams, step).await {
            drop(streams);
            return Err(self.give_up(&login, process, failure).await);
        }

        let channel = SshChannel::new(streams.stdout, streams.stdin);
        Ok(IdleLogin { process, channel, settings })
    }

    /// Gives a remote side its task. The `first_frames` of the tunnel follow the request.
    pub(super) async fn ask(
        &self,
        host: &HostPath,
        idle: IdleLogin,
        request: Request,
        first_frames: &[u8],
    ) -> Result<Login, Error> {
        let login = host.login();
        let IdleLogin { process, mut channel, settings } = idle;
        let number = self.requests.fetch_add(1, Relaxed);
        let request = Request { proxied: !settings.is_direct, login: number, ..request };
        let asked_at = Instant::now();
        let answer = tokio::select! {
            answer = self.exchange(&mut channel, request, first_frames) => answer,
            never = self.name_if_silent(&login, &*process) => match never {},
        };
        let answer_time = asked_at.elapsed();
        let error = match answer {
            Ok(Message::Started(started)) => {
                let process = Some(process);
                return Ok(Login { process, channel, started, settings, answer_time });
            }
            Ok(Message::Failed(reason)) => {
                drop(channel);
                process.end().await;
                return Err(Error::failed(format!("{login}: {reason}")));
            }
            Ok(Message::Mistake(reason)) => {
                drop(channel);
                process.end().await;
                return Err(Error::usage(format!("{login}: {reason}")));
            }
            Ok(_) => unexpected(),
            Err(error) => error,
        };
        drop(channel);
        Err(self.give_up(&login, process, InstallError::Io(error)).await.into_error())
    }

    /// Sends the request, and returns the answer.
    async fn exchange(
        &self,
        channel: &mut SshChannel,
        request: Request,
        first_frames: &[u8],
    ) -> io::Result<Message> {
        // The host is silent while it reads the job, and while it waits for its port.
        let reading = time_on_slow_link(request.job.len());
        let binding = if request.port == 0 { Duration::ZERO } else { PORT_WAIT };
        let silence = self.timeout.limit(ANSWER_TIMEOUT);
        silence.plus(reading).run(channel.send(&Message::Start(request), first_frames)).await?;

        let limit = match self.timeout {
            LoginTimeout::Exactly(_) => silence,
            _ => silence.plus(reading + binding),
        };
        loop {
            if let Some(answer) = limit.run(channel.receive_answer()).await? {
                return Ok(answer);
            }
        }
    }

    /// Waits for the end of the cancelled logins. The caller has dropped all others.
    pub(super) async fn close(&self) {
        self.program.until_stopped().await;
    }

    /// Returns the command for the login shell.
    async fn command(&self) -> &str {
        let preparing = async || {
            // A program that cannot be read still works with a host that has Octopii.
            let digest = match self.launch {
                LaunchMethod::Program(_) => None,
                _ => self.executor.blocking(cache_name::recall_or_compute).await.ok(),
            };
            bootstrap::command(&self.launch, self.transport, digest)
        };
        self.command.get_or_init(preparing).await
    }

    async fn settings(&self, login: &str) -> SshHostConfig {
        let begun = self.first_settings.lock().await.take_if(|(first, _)| first == login);
        match begun {
            Some((_, reading)) => reading.await.unwrap_or_default(),
            None => {
                let program = Arc::clone(&self.program);
                read_settings(program, login.to_owned(), self.timeout, self.events.clone()).await
            }
        }
    }

    /// Ends a login whose streams the caller has closed, and explains why no remote side runs.
    async fn give_up(
        &self,
        login: &str,
        process: Box<dyn LoginProcess>,
        failure: InstallError,
    ) -> FailedStart {
        if let InstallError::Io(error) | InstallError::Upload(error) = &failure
            && let Err(timed_out) = self.check_time(login, error)
        {
            return FailedStart::Other(timed_out);
        }

        let exit = process.end().await;
        let message = match failure {
            InstallError::Upload(e) if exit.is_lost() => {
                return FailedStart::LostUpload(Error::failed(format!(
                    "lost the ssh connection to {login} during the upload of Octopii ({})",
                    exit.reason(&e)
                )));
            }
            InstallError::Io(e) => format!("Octopii did not start on {login}: {}", exit.reason(&e)),
            InstallError::Upload(e) => {
                advise_installing(login, &format!("the upload failed ({})", exit.reason(&e)))
            }
            InstallError::Missing(why) => advise_installing(login, &why),
            InstallError::Advised(why) => format!("{login} has no suitable Octopii, and {why}"),
        };
        FailedStart::Other(Error::failed(message))
    }

    /// Returns when the script has printed its first line.
    async fn log_in(
        &self,
        target: LoginTarget<'_>,
        command: &str,
    ) -> Result<StartedScript, FailedLogin> {
        let line = &[command.to_owned()];
        let mut outcome = self.attempt_in_crowd(target, line).await;
        for _ in 0..MAX_MISSED_TURNS {
            if !outcome.as_ref().is_err_and(FailedLogin::has_missed_turn) {
                break;
            }
            let _alone = self.repeated_question.lock().await;
            self.program.until_terminal_is_free().await;
            outcome = self.attempt_in_crowd(target, line).await;
        }
        let first = match outcome {
            Ok(started) => return Ok(started),
            Err(failed) => failed,
        };

        if is_openssh(&self.options.line)
            || !first.exit.as_ref().is_some_and(LoginExit::may_lack_shell)
        {
            return Err(first);
        }
        let second = self.attempt_in_crowd(target, &bootstrap::as_words(command)).await;
        second.map_err(|second| match second.exit.as_ref().and_then(LoginExit::code) {
            Some(bootstrap::JOINED) => first,
            _ => second,
        })
    }

    /// Waits for a place at the server, and logs in. Repeats that if the server drops the login
    /// because of the other ones.
    async fn attempt_in_crowd(
        &self,
        target: LoginTarget<'_>,
        words: &[String],
    ) -> Result<StartedScript, FailedLogin> {
        let mut backoff = LoginBackoff::default();
        let mut drops = 0;
        loop {
            let mut queued = self.queues.enter(target.settings).await;
            let failed = match self.attempt(target, words, &mut queued).await {
                Ok(started) => {
                    queued.record_success(started.0.has_asked());
                    return Ok(started);
                }
                Err(failed) => failed,
            };

            let evidence = failed.exit.as_ref().map_or(DropEvidence::None, |it| it.drop_evidence);
            let max_drops = match evidence {
                DropEvidence::Stated => MAX_DROPS,
                DropEvidence::NoOtherCause => MAX_SUSPECTED_DROPS,
                DropEvidence::None => 0,
            };
            if drops >= max_drops || !queued.record_drop(evidence).await {
                return Err(failed);
            }
            drops += 1;
            sleep(backoff.after(Duration::ZERO)).await;
        }
    }

    async fn attempt(
        &self,
        target: LoginTarget<'_>,
        words: &[String],
        queued: &mut QueuedLogin,
    ) -> Result<StartedScript, FailedLogin> {
        let LoginTarget { login, settings, may_share, questions } = target;
        let _prompt =
            (questions == QuestionRoute::Direct).then(|| PromptGuard::begin(&self.events));
        let command =
            LoginCommand { login, words, questions, may_share, settings, events: &self.events };
        let started = self.program.start(command);
        let LoginStreams { stdin, stdout, process } =
            started.map_err(|e| FailedLogin { failure: explain_start(&e), exit: None })?;
        let mut streams = ScriptStreams { stdout: BufReader::new(stdout), stdin };

        let first = tokio::select! {
            first = streams.next() => first,
            error = self.until_overdue(&*process, settings) => Err(error),
            never = queued.keep_place(&*process) => match never {},
            never = self.name_if_silent(login, &*process) => match never {},
        };
        let error = match first {
            Ok(step) => return Ok((process, streams, step)),
            Err(error) => error,
        };

        self.check_time(login, &error).map_err(|failure| FailedLogin { failure, exit: None })?;
        drop(streams);
        let exit = process.end().await;
        if exit.is_killed() {
            // After Ctrl-C, the command stops meanwhile, and does not blame the host.
            sleep(FIRST_PAUSE).await;
        }
        let failure =
            self.explain_login(login, &exit, &error).with_refused_login(exit.is_refused());
        Err(FailedLogin { failure, exit: Some(exit) })
    }

    /// Without the relay, a message of ssh can reach the terminal after the question that follows
    /// it, and ssh does not ask for a touch at all.
    fn question_route(&self, settings: &SshHostConfig) -> QuestionRoute {
        let needs_relay = self.has_several_hosts || settings.has_security_key;
        // An old ssh loses its terminal for the relay, and a lasting one keeps its variables.
        let is_harmless = !settings.is_old_version && !settings.persists;
        if (needs_relay || is_harmless) && is_openssh(&self.options.line) && askpass::is_usable() {
            QuestionRoute::InTurn
        } else {
            QuestionRoute::Direct
        }
    }

    /// Waits until a login has taken too long for the first line of the script.
    async fn until_overdue(
        &self,
        process: &dyn LoginProcess,
        settings: &SshHostConfig,
    ) -> io::Error {
        let mut limit = self.timeout.limit(LOGIN_TIMEOUT);
        let mut allowance = Duration::ZERO;
        if let LoginTimeout::AtMost(_) = self.timeout {
            // The user's own time for the connection comes first.
            limit = limit.plus(settings.connect_timeout.unwrap_or_default());
            allowance = UNSEEN_QUESTION;
        }
        until_unattended(process, limit.time, allowance).await;
        limit.error()
    }

    /// Tells the user which host a slow login waits for.
    async fn name_if_silent(&self, login: &str, process: &dyn LoginProcess) -> Infallible {
        until_unattended(process, NAME_SILENT_HOST, Duration::ZERO).await;
        (self.events)(Event::Silent { login });
        std::future::pending().await
    }

    /// Returns the error for a program that has ended before the first line of the script.
    fn explain_login(&self, login: &str, exit: &LoginExit, error: &io::Error) -> Error {
        let reason = exit.reason(error);
        // As with `--rsync-path='sudo rsync'`.
        let has_own_launch = !matches!(self.launch, LaunchMethod::Script);
        match exit.code() {
            _ if exit.has_missed_turn => Error::unreachable(format!(
                "cannot log in to {login}: {}; its question has waited too long for the terminal, so repeat the command",
                reason.trim_end_matches('.')
            )),
            // The script would have passed over that program.
            _ if exit.has_other_version() => Error::failed(format!(
                "--rsync-path names another version of Octopii on {login}: install Octopii {VERSION} there, or end --rsync-path with the word `rsync`, which uploads it"
            )),
            // The codes of a shell that cannot run a program.
            Some(126 | 127) => Error::failed(format!(
                "cannot log in to {login}: {reason}; install ssh, or name another command with -e"
            )),
            // ssh reports its own failures with 255, so the login has worked.
            Some(1..=254) if has_own_launch => Error::unreachable(format!(
                "cannot start Octopii on {login}: {}; check that --rsync-path works there without a terminal",
                reason.trim_end_matches('.')
            )),
            _ => Error::unreachable(format!(
                "cannot log in to {login}: {}; check that `{} {login}` works",
                reason.trim_end_matches('.'),
                self.options.line.display()
            )),
        }
    }

    /// Fails if the `error` is that of the user's time limit.
    fn check_time(&self, login: &str, error: &io::Error) -> Result<(), Error> {
        if !is_user_timeout(error) {
            return Ok(());
        }
        let kind = match self.timeout {
            LoginTimeout::Exactly(_) => ErrorKind::TimedOut,
            // As if ssh had reached its own limit.
            _ => ErrorKind::Unreachable,
        };
        Err(Error::new(kind, format!("{login} has not answered within the --timeout")))
    }
}

impl FailedLogin {
    fn has_missed_turn(&self) -> bool {
        self.exit.as_ref().is_some_and(|exit| exit.has_missed_turn)
    }
}

impl FailedStart {
    fn into_error(self) -> Error {
        match self {
            Self::LostUpload(loss) => Error::failed(format!("{loss}: repeat the command")),
            Self::Other(error) => error,
        }
    }
}

async fn read_settings(
    program: Arc<dyn LoginProgram>,
    login: String,
    limit: LoginTimeout,
    events: EventCallback,
) -> SshHostConfig {
    let reading = program.settings(&login, &events);
    // `Match exec` can wait for the user.
    let allowance = if can_reach_person() { UNSEEN_QUESTION } else { Duration::ZERO };
    let limit = limit.limit(LOGIN_TIMEOUT).time.max(allowance);
    timeout(limit, reading).await.ok().flatten().unwrap_or_default()
}

fn explain_start(error: &io::Error) -> Error {
    let advice = match Errno::from_io_error(error) {
        Some(Errno::MFILE) => "; raise `ulimit -n`",
        Some(Errno::AGAIN) => "; raise the limit of processes, such as `ulimit -u`",
        _ => "",
    };
    Error::failed(format!("cannot run ssh: {error}{advice}"))
}

fn advise_installing(login: &str, why: &str) -> String {
    format!(
        "{login} has no suitable Octopii, and {why}: install Octopii {VERSION} there, in the PATH \
         or in ~/.local/bin"
    )
}
