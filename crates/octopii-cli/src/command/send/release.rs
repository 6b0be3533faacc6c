//! `octopii send --release`: a new version on every host, and then the switch, on all of them or
//! batch by batch.

mod switch;

use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::join_all;
use octopii::internal::direct::{History, RollbackTarget, Sender};
use octopii::{Status, TransferError};
use octopii_ssh::internal::{RemoteHost, STOPPED_AT_START};
use serde_json::json;

use self::switch::HostRollout;
use super::describe_absent;
use crate::delivery::Delivery;
use crate::exit::{Failure, one_line};
use crate::output::Output;
use crate::output::log::ADVICE;
use crate::output::progress::TransferBars;
use crate::plan::{ReleaseOptions, SendItem};

const NOT_SWITCHED: &str =
    "stopped; no host has switched in this run, so repeat the command to continue";

/// A host that has the version.
struct PreparedHost {
    label: String,
    remote: RemoteHost,
    addr: SocketAddr,
    version: u64,
    sent_bytes: u64,
    /// Known only with `--undo-on-failure`.
    history: History,
}

pub(super) async fn send(
    delivery: &mut Delivery,
    item: &SendItem,
    options: ReleaseOptions,
) -> Result<(), Failure> {
    let output = delivery.output;
    let remotes = log_in(delivery).await?;
    let peers = delivery.resolve(NOT_SWITCHED).await?;
    if let Some((label, error)) = peers.missing.first() {
        let loss = Failure::from(TransferError::from(error.clone())).naming(label);
        return Err(Failure::failed(format!("{label}: {loss}; no host has switched in this run")));
    }

    let bars =
        TransferBars::new(output, &peers.found).with_events(output, &item.path, &peers.found);
    let mut plan = item.options.clone();
    let node = delivery.node.clone();
    plan.on_progress(Arc::new(bars.callback()));
    // The end of a wait removes its bars for good.
    let none = TransferBars::new(output, &[]);
    let reading = Sender::new(&node, &item.path, plan);
    let sender = delivery.wait(NOT_SWITCHED, &none, pin!(reading)).await??;
    for warning in sender.warnings() {
        tracing::warn!(target: ADVICE, "{warning}");
    }
    let preparing = prepare(&sender, &peers.found, remotes, options.undoes_on_failure);
    let prepared = delivery.wait(NOT_SWITCHED, &bars, pin!(preparing)).await?;
    let all = prepared.len();
    let mut hosts = Vec::new();
    for ((label, _), host) in peers.found.iter().zip(prepared) {
        match host {
            Ok(host) => {
                bars.finish(host.addr, sender.size().1);
                hosts.push(host);
            }
            Err(error) => print_failure(output, label, &error.message),
        }
    }
    if hosts.len() < all {
        return Err(Failure::failed(format!(
            "{} of {all} hosts failed, so no host has switched in this run",
            all - hosts.len()
        )));
    }
    let retries = item.options.retries();
    HostRollout::new(output, &sender, &hosts, options, retries).run(&node, &mut delivery.stop).await
}

/// Waits for the first login to each host. Fails unless all of them have worked.
async fn log_in(delivery: &mut Delivery) -> Result<Vec<RemoteHost>, Failure> {
    let Some(session) = &delivery.session else {
        return Err(Failure::failed("--release needs ssh destinations"));
    };
    delivery.stop.guard(STOPPED_AT_START, pin!(session.first_logins())).await??;
    delivery.peers = session.peers();

    let all = session.hosts().len();
    if delivery.peers.len() < all {
        let absent = describe_absent(all - delivery.peers.len(), all);
        return Err(Failure::failed(format!("{absent}, so no host has switched in this run")));
    }
    Ok(session.hosts().to_vec())
}

/// Gives every host the version.
async fn prepare(
    sender: &Sender,
    peers: &[(String, SocketAddr)],
    remotes: Vec<RemoteHost>,
    needs_way_back: bool,
) -> Vec<Result<PreparedHost, Status>> {
    let addresses: Vec<_> = peers.iter().map(|(_, addr)| *addr).collect();
    let uploads = sender.upload(&addresses).await;
    let describe = async |remote: RemoteHost, addr, upload: Result<(u64, u64), Status>| {
        let label = remote.target().to_string();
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

fn print_failure(output: Output, label: &str, error: &str) {
    let object = json!({ "peer": label, "success": false, "error": error });
    output.quiet(false).result(format_args!("{label}  failed: {}", one_line(error)), &object);
}
