//! `octopii send --release`: a new version on every host, and then the switch, on all of them or
//! batch by batch.

mod switch;

use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;

use futures_util::future::join_all;
use octopii_files::internal::direct::{History, RollbackTarget, Sender};
use octopii_rpc::Status;
use octopii_ssh::internal::{Error, PeerName, RemoteHost, STOPPED_AT_START, StopSignal};
use octopii_transfer::TransferError;

use self::switch::HostRollout;
use crate::error::JobError;
use crate::event::{Event, ReleaseEvent, TransferKind};
use crate::job::CopyJob;
use crate::peer::{Peers, describe_absent, lost_host};
use crate::plan::ReleaseOptions;
use crate::report::TransferReporter;

const NOT_SWITCHED: &str =
    "stopped; no host has switched in this run, so repeat the command to continue";

/// A host that has the version.
struct PreparedHost {
    label: PeerName,
    remote: RemoteHost,
    addr: SocketAddr,
    version: u64,
    sent_bytes: u64,
    /// Known only with `--undo-on-failure`.
    history: History,
}

pub(crate) async fn run(
    job: CopyJob<'_>,
    to: Peers<'_>,
    stop: &mut StopSignal,
    options: ReleaseOptions,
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

    let preparing = prepare(&sender, &peers, session.hosts().to_vec(), options.undoes_on_failure);
    let prepared = stop.guard_transfer(job.node, NOT_SWITCHED, pin!(preparing)).await?;
    for ((_, addr), host) in peers.iter().zip(&prepared) {
        reporter.end(*addr, host.is_ok().then_some(sender.size().1));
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
    let all = peers.len();
    let failed = all - hosts.len();
    if failed > 0 {
        let message =
            format!("{failed} of {all} hosts failed, so no host has switched in this run");
        return Err(Error::failed(message).into());
    }
    HostRollout::new(job, &sender, &hosts, options).run(stop).await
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
    sender: &Sender,
    peers: &[(PeerName, SocketAddr)],
    remotes: Vec<RemoteHost>,
    needs_way_back: bool,
) -> Vec<Result<PreparedHost, Status>> {
    let addresses: Vec<_> = peers.iter().map(|(_, addr)| *addr).collect();
    let uploads = sender.upload(&addresses).await;
    let describe = async |remote: RemoteHost, addr, upload: Result<(u64, u64), Status>| {
        let label = remote.name();
        let (version, sent_bytes) = upload?;
        let history =
            if needs_way_back { sender.ways_back(addr).await? } else { History::default() };
        Ok(PreparedHost { label, remote, addr, version, sent_bytes, history })
    };
    let hosts = remotes.into_iter().zip(&addresses).zip(uploads);
    join_all(hosts.map(|((remote, addr), upload)| describe(remote, *addr, upload))).await
}

impl PreparedHost {
    fn has_switched_before(&self) -> bool {
        self.history.linked == Some(self.version)
    }

    /// Returns whether an earlier command has left the host at the new version, with a failed
    /// `--exec-after`.
    fn is_stranded(&self) -> bool {
        self.has_switched_before() && self.own_way_back().is_some()
    }

    /// Returns the last good version before this command, if that is another one than the new
    /// version.
    fn own_way_back(&self) -> Option<RollbackTarget> {
        self.history.ways_back.first().copied().filter(|way| way.version != self.version)
    }

    /// A host that an earlier command has switched goes back only together with another one of
    /// `all`. It can have run the version for weeks, and a new host that fails must not take it
    /// away.
    fn way_back(&self, all: &[&Self]) -> Result<RollbackTarget, RollbackRefusal> {
        let is_shared = |way: &&RollbackTarget| {
            all.iter().copied().filter_map(Self::own_way_back).any(|it| it.has_content_of(way))
        };
        // After a take-back, the version before the last good one is the withdrawn one.
        let mut older = self.history.ways_back.iter().filter(|way| way.version < self.version);
        match self.own_way_back().or_else(|| older.find(is_shared).copied()) {
            Some(way) => Ok(way),
            None if self.history.ways_back.is_empty() => Err(RollbackRefusal::NoEarlierVersion),
            None => Err(RollbackRefusal::AlreadyHadVersion),
        }
    }
}

/// Why a host is not rolled back.
enum RollbackRefusal {
    NoEarlierVersion,
    AlreadyHadVersion,
}

impl fmt::Display for RollbackRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoEarlierVersion => {
                "this host has no earlier version of the release to roll back to"
            }
            Self::AlreadyHadVersion => {
                "this host was not rolled back, because it already had this version before the \
                 command"
            }
        })
    }
}
