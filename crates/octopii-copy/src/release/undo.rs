//! `octopii release status` and `release undo` with ssh hosts.

use std::net::SocketAddr;
use std::pin::pin;

use futures_util::future::{LocalBoxFuture, join_all};
use octopii_files::internal::direct::{HostClient, HostState, HostVersion, SwitchKind};
use octopii_rpc::{Code, Status};
use octopii_ssh::internal::{Error, RemoteHost, Session, StopSignal};
use octopii_transfer::internal::Content;

use super::host::{PreparedHost, all_prepared};
use super::switch::HostRollout;
use super::target::{self, NoTarget, VersionName, short_digest};
use crate::error::JobError;
use crate::event::{Event, ReleaseEvent};
use crate::job::CopyJob;
use crate::plan::ReleaseOptions;

const STOPPED: &str = "stopped; no host has switched in this run";

const CHOOSE: &str = "choose a digest from `octopii release status`, and pass it with --to";

const WITHOUT_HOST: &str = "leave this host out and send it the earlier build";

/// What `release status` shows.
pub struct FleetStatus {
    /// The hosts that have answered, in the order of the command.
    pub hosts: Vec<HostStatus>,
    /// Where an undo would take all hosts, or why it would refuse. `None` if a host has failed.
    pub undo: Option<Result<Content, String>>,
}

/// A host that has answered.
pub struct HostStatus {
    /// The host with its directory.
    pub remote: RemoteHost,
    /// Its versions.
    pub state: HostState,
    addr: SocketAddr,
}

impl<'a> CopyJob<'a> {
    /// Asks the hosts for their versions, and changes nothing. Each failed host is an event.
    pub fn release_status(
        self,
        session: &'a Session,
        stop: &'a mut StopSignal,
    ) -> LocalBoxFuture<'a, Result<FleetStatus, Error>> {
        Box::pin(async move {
            let locks = false;
            let hosts = stop.guard("stopped", pin!(ask_all(self, session, locks))).await??;
            let is_complete = hosts.len() == session.hosts().len();
            let undo = is_complete.then(|| find_target(&hosts, None));
            Ok(FleetStatus { hosts, undo })
        })
    }

    /// Takes all hosts to their previous version, or `to` a named one. No host switches unless all
    /// of them can.
    pub fn undo_release(
        self,
        session: &'a Session,
        to: Option<&'a VersionName>,
        options: ReleaseOptions,
        stop: &'a mut StopSignal,
    ) -> LocalBoxFuture<'a, Result<(), JobError>> {
        Box::pin(async move {
            let hosts = stop.guard(STOPPED, pin!(prepare(self, session, to, options))).await??;
            if hosts.is_empty() {
                return Ok(());
            }
            HostRollout::new(self, &hosts, SwitchKind::Rollback, options).run(stop).await
        })
    }
}

/// Returns the hosts that have answered. Fails if no login has worked.
async fn ask_all(
    job: CopyJob<'_>,
    session: &Session,
    locks: bool,
) -> Result<Vec<HostStatus>, Error> {
    session.first_logins().await?;
    let client = HostClient::new(job.node, &job.plan.options);
    let ask = async |remote: &RemoteHost| {
        // The session has reported the failed logins.
        let addr = remote.addr()?;
        match client.state(addr, locks).await {
            Ok(state) => Some(HostStatus { remote: remote.clone(), state, addr }),
            Err(error) => {
                let event = ReleaseEvent::Failed(error.message);
                job.emit(Event::Release { peer: remote.name().to_string(), event });
                None
            }
        }
    };
    Ok(join_all(session.hosts().iter().map(ask)).await.into_iter().flatten().collect())
}

/// Returns the hosts that must switch or run their command, and reports the others.
async fn prepare(
    job: CopyJob<'_>,
    session: &Session,
    to: Option<&VersionName>,
    options: ReleaseOptions,
) -> Result<Vec<PreparedHost>, Error> {
    let locks = true;
    let hosts = ask_all(job, session, locks).await?;
    let all = session.hosts().len();
    all_prepared(hosts.len(), all)?;

    let refuse = |why| Error::failed(format!("no host has switched: {why}"));
    let content = find_target(&hosts, to).map_err(refuse)?;
    let (staying, moving): (Vec<_>, Vec<_>) =
        hosts.into_iter().partition(|host| target::runs(&host.state, &content));
    if !options.has_hook
        && let Some(host) = moving.iter().find(|host| host.state.has_used_hook)
    {
        return Err(refuse(format!(
            "{} was deployed with --exec-after, and its service may keep running the current \
             version without that command: pass it again with --exec-after, or pass `--exec-after \
             true` to run none",
            host.remote.name()
        )));
    }

    let client = HostClient::new(job.node, &job.plan.options);
    let found = join_all(moving.iter().map(|host| find_intact(&client, host, content))).await;
    let mut prepared = Vec::new();
    for (HostStatus { remote, state, addr }, found) in moving.into_iter().zip(found) {
        match found {
            Ok(target) => {
                prepared.push(PreparedHost { remote, addr, target, sent_bytes: 0, state });
            }
            Err(error) => {
                let event = ReleaseEvent::Failed(error.message);
                job.emit(Event::Release { peer: remote.name().to_string(), event });
            }
        }
    }
    all_prepared(prepared.len() + staying.len(), all)?;

    for host in staying {
        let Some(target) = host.state.current() else { continue };
        let event = ReleaseEvent::Undone { target, has_switched: false };
        job.emit(Event::Release { peer: host.remote.name().to_string(), event });
    }
    if !options.has_hook && !prepared.is_empty() {
        let warning = "no command is run after the switch, because you passed no --exec-after";
        job.emit(Event::Warning(warning.to_owned()));
    }
    Ok(prepared)
}

async fn find_intact(
    client: &HostClient,
    host: &HostStatus,
    content: Content,
) -> Result<HostVersion, Status> {
    let digest = short_digest(&content);
    let problem = match client.find(host.addr, content).await? {
        Ok(Some(version)) => return Ok(HostVersion { version, content }),
        Ok(None) => format!("has no version with the digest {digest}"),
        Err(damage) => format!("its version {digest} is damaged ({damage})"),
    };
    Err(Status::new(Code::NotFound, format!("{problem}: {WITHOUT_HOST}, or {CHOOSE}")))
}

/// Returns the content that all hosts should run, or the reason why there is none.
fn find_target(hosts: &[HostStatus], to: Option<&VersionName>) -> Result<Content, String> {
    let states: Vec<_> = hosts.iter().map(|host| &host.state).collect();
    let found = match to {
        Some(name) => target::resolve(&states, name),
        None => target::choose(&states),
    };

    let host = |at: usize| hosts[at].remote.name();
    let named = to.map(VersionName::to_string).unwrap_or_default();
    found.map_err(|refusal| match refusal {
        NoTarget::AlreadyUndone { left: Some(left) } => format!(
            "the hosts have been rolled back already, from {}: for another version, {CHOOSE}",
            short_digest(&left)
        ),
        NoTarget::AlreadyUndone { left: None } => {
            format!("the hosts have been rolled back already: {CHOOSE}")
        }
        NoTarget::Unfinished(content) => format!(
            "an earlier rollback has reached only some hosts: to complete it, pass `--to {}`",
            short_digest(&content)
        ),
        NoTarget::Withdrawn(at, content) => format!(
            "the previous version of {} ({}) has been withdrawn: {CHOOSE}",
            host(at),
            short_digest(&content)
        ),
        NoTarget::NotDeployed(at, version) => format!(
            "{} has received version {version}, but none of these hosts runs it: name the hosts \
             that have switched to it too, or {CHOOSE}",
            host(at)
        ),
        NoTarget::NoPrevious(at) => {
            format!("{} has no previous version: {WITHOUT_HOST}, or {CHOOSE}", host(at))
        }
        NoTarget::Disagreement => {
            format!("the hosts disagree about the previous version: {CHOOSE}")
        }
        NoTarget::Unknown => format!("none of the hosts has version {named}: {CHOOSE}"),
        NoTarget::Ambiguous(contents) => {
            let options: Vec<_> =
                contents.iter().map(|it| format!("`--to {}`", short_digest(it))).collect();
            format!("version {named} differs between the hosts: pass {}", options.join(" or "))
        }
    })
}
