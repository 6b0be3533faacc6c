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
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use octopii_files::internal::FileNodeBuilder;
use octopii_rpc::{Bincode, Codec};
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{
    self as ssh, ErrorKind, LoginTimeout, Session, SessionPlan, StopSignal, Stopped, Task,
    TemporaryNode, Transport,
};
use octopii_transport::Executor;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::host_connection::HostConnection;
use super::paths::{self, RunPaths};
use crate::destination;
use crate::error::{Error, ExitCode, describe};
use crate::layers::running_writes::WRITES;
use crate::options::Options;
use crate::roles::host::{Job, JobAnswer};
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
        shared: Vec::new(),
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
        patience: ssh::REBOOT_TIME,
        is_watch: false,
        is_stream: false,
        revisits_hosts: false,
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
    let remote = &session.hosts()[0];
    let answer: JobAnswer = Bincode::decode(&remote.answer()).map_err(|e| {
        Error::new(ExitCode::PROTOCOL, format!("cannot understand the host's answer: {e}"))
    })?;
    let file_name = match answer {
        Ok(file_name) => file_name,
        Err(Error { code, message }) => {
            events(Event::Failed(code, format!("{}: {message}", hosts.paths[0].login())));
            return Ok(());
        }
    };

    let host = HostConnection {
        node: session.node(),
        remote,
        addr: remote.first_login().await?,
        retries: hosts.retries,
        limit: sender.options.time_limit(),
        events: &events,
    };
    let mut running = match receiver {
        Some(receiver) => host.pull(receiver).boxed_local(),
        None => host.push(SendingEnd { file_name, ..sender }).boxed_local(),
    };
    let sent = stop.guard_transfer(session.node(), STOPPED, running.as_mut()).await??;
    events(Event::End(sent));
    Ok(())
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
