//! `octopii send --release`: a new version on every host, and then the switch, on all of them or
//! batch by batch.

mod host;
mod switch;
pub(crate) mod target;
pub(crate) mod undo;

use std::net::SocketAddr;
use std::pin::pin;

use futures_util::future::join_all;
use octopii_files::internal::direct::{HostClient, HostState, HostVersion, Sender, SwitchKind};
use octopii_rpc::Status;
use octopii_ssh::internal::{Error, PeerName, RemoteHost, STOPPED_AT_START, StopSignal};
use octopii_transfer::TransferError;

use self::host::{PreparedHost, all_prepared};
use self::switch::HostRollout;
use crate::error::JobError;
use crate::event::{Event, ReleaseEvent, TransferKind};
use crate::job::CopyJob;
use crate::peer::{Peers, describe_absent, lost_host};
use crate::plan::ReleaseOptions;
use crate::report::TransferReporter;

const NOT_SWITCHED: &str =
    "stopped; no host has switched in this run, so repeat the command to continue";

pub(crate) async fn run(
    job: CopyJob<'_>,
    to: Peers<'_>,
    stop: &mut StopSignal,
    mut options: ReleaseOptions,
) -> Result<(), JobError> {
    let Some(session) = to.session() else {
        return Err(Error::failed("--release needs ssh destinations").into());
    };
    stop.guard(STOPPED_AT_START, pin!(session.first_logins())).await??;
    let peers = addresses(session.hosts())?;

    let item = &job.plan.items[0];
    let mut plan = item.options.clone();
    let reporter =
        TransferReporter::begin(job, &item.path, &peers, TransferKind::Release, &mut plan);
    let reading = Sender::new(job.node, &item.path, plan);
    let sender = stop.guard_transfer(job.node, NOT_SWITCHED, pin!(reading)).await?;
    let sender = sender.map_err(JobError::Source)?;
    for warning in sender.warnings() {
        job.emit(Event::Warning(warning.clone()));
    }

    let needs_state =
        options.undoes_on_failure || options.batch.is_some() || options.forced_run.is_some();
    let preparing = prepare(job, &sender, &peers, session.hosts().to_vec(), needs_state);
    let prepared = stop.guard_transfer(job.node, NOT_SWITCHED, pin!(preparing)).await?;
    for ((_, addr), host) in peers.iter().zip(&prepared) {
        reporter.end(*addr, host.is_ok().then_some(sender.content().bytes));
    }

    let mut hosts = Vec::new();
    for ((peer, _), host) in peers.iter().zip(prepared) {
        match host {
            Ok(host) => hosts.push(host),
            Err(error) => {
                let event = ReleaseEvent::Failed(error.message);
                job.emit(Event::Release { peer: peer.to_string(), event });
            }
        }
    }
    all_prepared(hosts.len(), peers.len())?;

    // A command that only runs the hook again has nothing to roll back.
    if options.forced_run.is_some() && hosts.iter().all(PreparedHost::is_settled) {
        options.undoes_on_failure = false;
    }
    let kind = options.forced_run.map_or(SwitchKind::Deploy, |run| SwitchKind::Force { run });
    HostRollout::new(job, &hosts, kind, options).run(stop).await
}

/// Returns the names of the hosts with their addresses. Fails unless all of them are connected.
fn addresses(hosts: &[RemoteHost]) -> Result<Vec<(PeerName, SocketAddr)>, Error> {
    let with_addr = |host: &RemoteHost| Some((host.name(), host.addr()?));
    let peers: Vec<_> = hosts.iter().filter_map(with_addr).collect();
    if peers.len() < hosts.len() {
        let absent = describe_absent(hosts.len() - peers.len(), hosts.len());
        return Err(Error::failed(format!("{absent}, so no host has switched in this run")));
    }

    for (host, (label, addr)) in hosts.iter().zip(&peers) {
        if let Some(error) = lost_host(host, *addr) {
            let loss = Error::of_peer(label, TransferError::from(error));
            let message = format!("{label}: {loss}; no host has switched in this run");
            return Err(Error::failed(message));
        }
    }
    Ok(peers)
}

/// Gives every host the version.
async fn prepare(
    job: CopyJob<'_>,
    sender: &Sender,
    peers: &[(PeerName, SocketAddr)],
    remotes: Vec<RemoteHost>,
    needs_state: bool,
) -> Vec<Result<PreparedHost, Status>> {
    let addresses: Vec<_> = peers.iter().map(|(_, addr)| *addr).collect();
    let uploads = sender.upload(&addresses).await;
    let client = HostClient::new(job.node, &job.plan.options);
    let describe = async |remote: RemoteHost, addr, upload: Result<(u64, u64), Status>| {
        let (version, sent_bytes) = upload?;
        let target = HostVersion { version, content: sender.content() };
        let locks = true;
        let state =
            if needs_state { client.state(addr, locks).await? } else { HostState::default() };
        Ok(PreparedHost { remote, addr, target, sent_bytes, state })
    };
    let hosts = remotes.into_iter().zip(&addresses).zip(uploads);
    join_all(hosts.map(|((remote, addr), upload)| describe(remote, *addr, upload))).await
}
