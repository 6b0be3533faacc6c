//! A run, as the command sees it: a local copy, a push or a pull.
//!
//! A local copy is a node that sends to itself, through a tunnel in memory. Its content takes a
//! bulk connection in memory, or is cloned (`octopii-transfer/src/directory/receiver/clones.rs`).
//!
//! In a push, reconnecting resets the counters of `--stats`, and can lose lines of output. With
//! `-H`, it can also replace a hard-linked file, which loses the metadata that the options do not
//! copy.
//!
//! A name is printed only after its file has been synced. After a cancelled push, the last files
//! that arrived may therefore be missing from the output.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use octopii_files::internal::FileNodeBuilder;
use octopii_rpc::{Bincode, Code, Codec};
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{
    self as ssh, ErrorKind, LoginTimeout, Session, SessionPlan, StopSignal, Stopped, Task,
    TemporaryNode, Transport,
};
use octopii_transport::Executor;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::sync::{Notify, watch};

use super::paths::{self, RunPaths};
use crate::change::Change;
use crate::destination;
use crate::error::{Error, ExitCode, describe};
use crate::layers::running_writes::WRITES;
use crate::options::Options;
use crate::roles::host::{END, EVENTS, Job, JobAnswer, WAIT};
use crate::roles::{
    Event, EventCallback, LONGEST_WAIT, LocalCopy, RETRIES, ReceivingEnd, SendingEnd,
};
use crate::selection::scope::TransferScope;

/// Time by which a connection outlasts `--timeout`, so that the run ends with the exit code for a
/// timeout.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// A longer `--timeout` waits no longer, because the settings of a node end at a year.
const MAX_TIMEOUT: Duration = Duration::from_secs(364 * 24 * 3600);

const STOPPED: &str = "stopped; repeat the command to continue";

/// Number of answers of the host after which earlier losses no longer count.
const STABLE_CALLS: u64 = 120;

/// Shortest time limit for a call without `--timeout`, and the pause after one that has failed.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_millis(300);

/// Interval at which a push asks for the last event of its host.
const END_INTERVAL: Duration = Duration::from_secs(2);

/// Owns the local node and the temporary files of a run. End it with [`close`](Self::close).
pub(super) struct Run<'a> {
    executor: &'a Executor,
    ssh_events: ssh::EventCallback,
    /// The node of a local copy.
    local: Option<TemporaryNode>,
    /// Holds the destination of `--list-only`.
    scratch: Option<TempDir>,
    /// Notified when a signal stops the copy.
    pub(super) stopping: Arc<Notify>,
}

impl<'a> Run<'a> {
    pub(super) fn new(executor: &'a Executor, ssh_events: ssh::EventCallback) -> Self {
        Self { executor, ssh_events, local: None, scratch: None, stopping: Arc::default() }
    }

    /// Fails if the run as a whole cannot begin or go on. All other failures are events.
    pub(super) async fn copy(
        &mut self,
        options: Arc<Options>,
        paths: RunPaths,
        events: EventCallback,
    ) -> Result<(), Error> {
        let RunPaths { sources, mut destination, host, is_pull } = paths;
        // This reads the lists, and finds wrong rules and values before a login.
        TransferScope::new(&options, &sources, None)?;
        destination::check(&options)?;
        if options.list_only {
            let dir = ssh::private_dir().map_err(|e| {
                Error::new(
                    ExitCode::PROTOCOL,
                    format!("cannot make a temporary directory: {}", describe(&e)),
                )
            })?;
            destination = dir.path().join("list/").into();
            self.scratch = Some(dir);
        }

        let local = host.is_none().then(|| Arc::new(LocalCopy::new()));
        let mut receiver = None;
        if is_pull || host.is_none() {
            let own = ReceivingEnd::new(&options, &sources, destination.as_ref(), &events)?;
            receiver.insert(own).local = local.clone();
        }
        let receiver = receiver.as_ref();
        let prepare = |builder: FileNodeBuilder| match receiver {
            Some(receiver) => receiver.install(builder),
            None => builder,
        };

        let signal = StopSignal::listen().map_err(ssh::Error::from)?;
        let stopping = Arc::clone(&self.stopping);
        let mut stop = StopSignal(Box::pin(signal.0.map(move |()| {
            // A file can be past the last check of its transfer, and still wait for its backup.
            WRITES.close();
            stopping.notify_one();
        })));

        let sender = SendingEnd {
            options: Arc::clone(&options),
            sources,
            file_name: receiver.and_then(|receiver| receiver.file_name.clone()),
            events: Arc::clone(&events),
            local,
            retries: if may_continue(&options, is_pull) { RETRIES } else { 0 },
        };
        let Some(host) = host else {
            let (local, own) = ssh::start_alone(self.executor, LONGEST_WAIT, &prepare).await?;
            let node = self.local.insert(local).node();
            let sent = stop.guard_transfer(node, STOPPED, pin!(sender.run(node, own))).await?;
            events(Event::End(sent.bytes));
            return Ok(());
        };

        let hosts = plan_login(host, &sender, destination, is_pull)?;
        let ssh_events = if options.quiet {
            without_progress(&self.ssh_events)
        } else {
            Arc::clone(&self.ssh_events)
        };
        let session = Session::open(self.executor, &hosts, ssh_events, &mut stop, &prepare).await?;
        let outcome = match copy_with_host(&session, &hosts, sender, receiver, &mut stop).await {
            Err(error) if error.code != ExitCode::INTERRUPTED => {
                Err(session.loss().map_or(error, Error::from))
            }
            outcome => outcome,
        };
        session.close().await;
        outcome
    }

    pub(super) async fn close(self) {
        if let Some(local) = self.local {
            local.close().await;
        }
        drop(self.scratch);
    }
}

fn without_progress(events: &ssh::EventCallback) -> ssh::EventCallback {
    let events = Arc::clone(events);
    Arc::new(move |event| {
        if !matches!(event, ssh::Event::UploadProgress { .. }) {
            events(event);
        }
    })
}

/// Returns the login to `host`, with the job for its end of the run.
fn plan_login(
    host: ssh::HostPath,
    sender: &SendingEnd,
    destination: OsString,
    is_pull: bool,
) -> Result<SessionPlan, Error> {
    let options = &sender.options;
    let mut words = options.words.clone();
    // `--list-only` and the checks of the options depend on the number of paths.
    words.extend(options.paths.iter().take(2).map(|_| ".".into()));
    let job = Job {
        words,
        lists: options.lists.lock().clone(),
        sources: sender.sources.clone(),
        destination,
        is_pull,
        file_name: sender.file_name.clone(),
    };

    Ok(SessionPlan {
        machine: ssh::this_machine(),
        paths: vec![host],
        task: Task::Rsync,
        file: None,
        more: Vec::new(),
        // Both ends check their own paths, as their options ask.
        links: LinkPolicy::Insecure,
        suspects: Vec::new(),
        job: Bincode::encode(&job).map_err(|e| Error::new(ExitCode::USAGE, e.to_string()))?,
        launch: paths::launch(options)?,
        program: paths::login_program(options),
        may_upload: true,
        timeout: options.time_limit().map_or(LoginTimeout::Default, LoginTimeout::Exactly),
        silence: silence(options, is_pull),
        items: 1,
        transport: transport()?,
        data_port: data_port()?,
        retries: sender.retries,
        is_watch: false,
        is_stream: false,
    })
}

/// Runs a push, or a pull into the `receiver`, unless the host has refused its job.
async fn copy_with_host(
    session: &Session,
    hosts: &SessionPlan,
    sender: SendingEnd,
    receiver: Option<&ReceivingEnd>,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    let events = Arc::clone(&sender.events);
    let answer: JobAnswer = serde_json::from_str(&session.shared()[0]).map_err(|e| {
        Error::new(ExitCode::PROTOCOL, format!("cannot understand the host's answer: {e}"))
    })?;
    let file_name = match answer {
        Ok(file_name) => file_name,
        Err(Error { code, message }) => {
            events(Event::Failed(code, format!("{}: {message}", hosts.paths[0].login())));
            return Ok(());
        }
    };

    let remote = &session.hosts()[0];
    let host = HostConnection {
        session,
        remote,
        addr: remote.first_login().await?,
        retries: hosts.retries,
        limit: sender.options.time_limit(),
        silence: hosts.silence,
    };
    let sender = receiver.is_none().then_some(SendingEnd { file_name, ..sender });
    let mut running = Box::pin(host.run(sender, receiver, &events));
    stop.guard_transfer(session.node(), STOPPED, running.as_mut()).await?
}

/// Only the variable selects the transport, because the options are those of rsync.
fn transport() -> Result<Transport, Error> {
    let Some(word) = std::env::var_os("OCTOPII_TRANSPORT") else { return Ok(Transport::Auto) };
    let unknown =
        |advice| Error::new(ExitCode::USAGE, format!("OCTOPII_TRANSPORT is {word:?}: {advice}"));
    word.to_string_lossy().parse().map_err(unknown)
}

fn data_port() -> Result<u16, Error> {
    let word = std::env::var_os("OCTOPII_DATA_PORT").unwrap_or_default();
    let wrong =
        |reason| Error::new(ExitCode::USAGE, format!("{word:?} is not a valid port: {reason}"));
    ssh::parse_data_port(&word.to_string_lossy()).map_err(wrong)
}

/// Returns whether a new remote side, which knows nothing of the lost one, can safely do the job
/// again.
fn may_continue(options: &Options, is_pull: bool) -> bool {
    // The moved sources would be missing from the list, and `--delete` would remove their copies.
    let forgets_sources = is_pull && options.remove_source_files;
    let forgets_removals = !is_pull && options.delete && options.max_delete.is_some();
    // A file that is sent again would replace its own backup.
    !(forgets_sources || forgets_removals || options.backup || options.timeout > 0)
}

/// Returns the time without data after which both sides give their connection up.
fn silence(options: &Options, is_pull: bool) -> Duration {
    match options.time_limit() {
        Some(limit) => limit.min(MAX_TIMEOUT) + TIMEOUT_MARGIN,
        // Another login also finds a host that has restarted, or follows a laptop into another
        // network.
        None if may_continue(options, is_pull) => ssh::SILENCE,
        None => ssh::LONGEST_OUTAGE,
    }
}

impl From<ssh::Error> for Error {
    fn from(error: ssh::Error) -> Self {
        let code = match error.kind() {
            ErrorKind::Stopped => ExitCode::INTERRUPTED,
            ErrorKind::Unreachable => ExitCode::UNREACHABLE,
            ErrorKind::TimedOut => ExitCode::TIMEOUT,
            _ => ExitCode::PROTOCOL,
        };
        Self::new(code, error.to_string())
    }
}

impl From<Stopped> for Error {
    fn from(stopped: Stopped) -> Self {
        Self::new(ExitCode::INTERRUPTED, stopped.to_string())
    }
}

fn lost(why: &str) -> Error {
    Error::new(
        ExitCode::PROTOCOL,
        format!("lost the connection to the host: {why}; repeat the command to continue"),
    )
}

struct HostConnection<'a> {
    session: &'a Session,
    remote: &'a ssh::RemoteHost,
    addr: SocketAddr,
    retries: u32,
    limit: Option<Duration>,
    silence: Duration,
}

impl HostConnection<'_> {
    /// Passes the events of the host on. In a push, sends meanwhile.
    async fn run(
        &self,
        sender: Option<SendingEnd>,
        receiver: Option<&ReceivingEnd>,
        events: &EventCallback,
    ) -> Result<(), Error> {
        let sent = match sender {
            Some(sender) => self.push(sender, events).await?,
            None => {
                let pulled = self.listen(&mut 0, receiver, events).await;
                pulled.inspect_err(|_| self.session.node().abort_transfers())?
            }
        };
        events(Event::End(sent));
        Ok(())
    }

    /// Sends, and passes the events of the host on. Returns the number of bytes that were sent.
    async fn push(&self, sender: SendingEnd, events: &EventCallback) -> Result<u64, Error> {
        let (ends, mut new_end) = watch::channel(());
        let listening = async {
            let mut number = 0;
            // A sender that has missed its result repeats the transfer, which has events again.
            loop {
                if let Err(error) = self.listen(&mut number, None, events).await {
                    return error;
                }
                ends.send_replace(());
            }
        };
        let pushing = async {
            let sent = sender.run(self.session.node(), self.addr).await;
            if !sent.is_first_attempt {
                // The last event so far can be that of an earlier attempt.
                new_end.mark_unchanged();
            }

            // After a copy without failures, the host adds its last event without being asked.
            let asking = async {
                let mut losses = 0;
                loop {
                    self.call::<_, ()>(END, &(), &mut losses).await?;
                    // The login can be lost before the event arrives. The next remote side has not
                    // been asked.
                    tokio::time::sleep(END_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                _ = new_end.changed() => Ok(sent.bytes),
                failed = asking => failed,
            }
        };

        let mut pushing = pin!(pushing);
        let outcome = tokio::select! {
            biased;
            pushed = &mut pushing => pushed,
            error = listening => Err(error),
        };
        if outcome.is_err() {
            // Dropping the transfer first would cancel it, and the receiver would remove its
            // partial file.
            self.session.node().abort_transfers();
        }
        outcome
    }

    /// Returns the number in the last event. `number` counts the calls. A pull has a `receiver`.
    async fn listen(
        &self,
        number: &mut u64,
        receiver: Option<&ReceivingEnd>,
        events: &EventCallback,
    ) -> Result<u64, Error> {
        let mut failures = 0;
        let mut was_lost = false;
        let mut lacks_events = false;
        let mut has_failed = false;
        let mut logins = self.remote.logins();
        loop {
            let before = failures;
            let answer = self.call::<_, Vec<Event>>(EVENTS, &*number, &mut failures).await?;
            *number += 1;
            // While a pager holds the output up, no call is there to fail.
            let earlier_logins = std::mem::replace(&mut logins, self.remote.logins());
            let has_new_login = logins != earlier_logins;
            if (failures > before || has_new_login) && receiver.is_none() {
                was_lost = true;
                lacks_events = true;
            }
            for event in answer {
                match &event {
                    // The lost host has ended the transfer, and may have had errors to report.
                    Event::End(_) if lacks_events => {
                        return Err(lost(
                            "the host's last messages are missing, and may have included errors",
                        ));
                    }
                    Event::End(sent) => {
                        if !has_failed && let Some(receiver) = receiver {
                            let defect = receiver.defect.lock().take();
                            if let Some(Error { code, message }) = defect {
                                events(Event::Failed(code, message));
                            }
                        }
                        return Ok(*sent);
                    }
                    Event::Failed(..) | Event::Change(Change::Error(_)) => has_failed = true,
                    Event::Change(
                        Change::Notice(_) | Change::NotCopied(_) | Change::Warning(_),
                    ) => {}
                    Event::Change(_) if receiver.is_some() => {
                        return Err(lost(
                            "the host broke the protocol by reporting a change to the local \
                             destination",
                        ));
                    }
                    // The lost attempt has left this time.
                    Event::Change(Change::Item(item))
                        if was_lost && item.flags.is_only_time_of_directory() =>
                    {
                        continue;
                    }
                    Event::Change(Change::Totals(_)) => lacks_events = false,
                    _ => {}
                }
                events(event);
            }
            if number.is_multiple_of(STABLE_CALLS) {
                failures = 0;
            }
        }
    }

    /// Calls the host, and again after another login. `failures` counts the recent losses.
    async fn call<Req: Serialize + Sync, Resp: DeserializeOwned>(
        &self,
        method: &str,
        request: &Req,
        failures: &mut u32,
    ) -> Result<Resp, Error> {
        let rpc = self.session.node().rpc();
        let limit =
            self.limit.map_or(CALL_TIMEOUT.max(self.silence + TIMEOUT_MARGIN), |it| it + WAIT);
        loop {
            let status = match rpc.call(self.addr, method, request, limit).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            if status.code == Code::DeadlineExceeded && self.limit.is_some() {
                return Err(Error::new(
                    ExitCode::TIMEOUT,
                    "the host did not answer within the --timeout",
                ));
            }
            tokio::time::sleep(PAUSE).await;
            loop {
                *failures += 1;
                if *failures > self.retries {
                    return Err(lost(&status.message));
                }
                if self.remote.restore().await {
                    break;
                }
            }
        }
    }
}
