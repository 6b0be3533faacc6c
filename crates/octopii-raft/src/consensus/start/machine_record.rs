//! Records the kind of state machine that a data directory belongs to.
//!
//! A new directory gets the kind of its program, and the members compare their kinds before they
//! admit it. A directory of an earlier release gets the kind when all voters agree. A lone voter
//! has nobody to ask, so it waits until its program has accepted a new command.
//!
//! The record is a file, not an entry, because a start must check it before it applies anything.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{TryFutureExt, join_all};
use octopii_transport::internal::Backoff;
use octopii_vfs::Vfs;
use octopii_vfs::internal::{read_file, write_file_durable};
use openraft::async_runtime::watch::WatchReceiver;

use crate::apply::replicated::catch_panic;
use crate::apply::state::SharedMachine;
use crate::consensus::request::leader_operations::LeaderOperations;
use crate::error::StartError;
use crate::state_machine::kind::{self, MachineKind, is_convertible};
use crate::store::disk_machine::{DiskStateMachine, NoImport};

const FILE: &str = "machine";

/// Pauses between the rounds of requests. The first ones are short, because a wrong node takes part
/// until it stops.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Checks that a state machine of the kind `own` may continue the state in `dir`. Blocks.
pub(super) fn check(
    vfs: &dyn Vfs,
    dir: &Path,
    own: MachineKind,
    on_disk: Option<&dyn DiskStateMachine>,
) -> Result<(), StartError> {
    let Some(stored) = read(vfs, dir)?.filter(|stored| *stored != own) else { return Ok(()) };
    let is_converted = is_convertible(stored, own) && !on_disk.is_some_and(lacks_import);
    if is_converted { Ok(()) } else { Err(StartError::OtherMachine { stored, own }) }
}

/// Returns whether a state machine has only the default `import`. An implementation can fail or
/// panic on the empty snapshot too, but not with that error.
fn lacks_import(machine: &dyn DiskStateMachine) -> bool {
    let Ok(Some(error)) = catch_panic(|| machine.import(&mut io::empty()).err()) else {
        return false;
    };
    error.get_ref().is_some_and(|cause| cause.is::<NoImport>())
}

/// Replaces the record by the kind of this program, and returns whether there is one now. Writes a
/// missing record only if `creates` is true.
pub(super) async fn update(
    machine: &Arc<SharedMachine>,
    creates: bool,
) -> Result<bool, StartError> {
    let shared = Arc::clone(machine);
    let updating = move || {
        let vfs = &**shared.store.vfs();
        let dir = shared.store.dir();
        let stored = read(vfs, dir)?;
        let path = dir.join(FILE);
        if stored.map_or(creates, |stored| stored != shared.kind) {
            let written = write_file_durable(vfs, &path, shared.kind.as_bytes());
            written.map_err(|source| StartError::Store { path, source })?;
        }
        Ok(creates || stored.is_some())
    };
    machine.executor.blocking(updating).await
}

/// Compares this node with the voters until they agree, and then writes a missing record. Stops
/// consensus if a majority of them runs another kind. A record does not prevent that, because a
/// node can have joined before leaders compared the kinds.
pub(super) async fn adopt(node: LeaderOperations) {
    let machine = &node.network.machine;
    let node = &node;
    let own = machine.kind;
    let mut has_warned = false;
    let mut rounds = 0_u32;
    let updating =
        |creates| update(machine, creates).inspect_err(|error| tracing::warn!("{error}"));
    let Ok(has_record) = updating(false).await else { return };
    if !has_record && node.local.membership().voter_ids().eq([node.local.node_id]) {
        // Only a command that is not rejected raises the revision. Those in the log may be meant
        // for another program.
        let last = node.local.raft.data_metrics().borrow_watched().last_log.map(|id| id.index);
        let mut applied = machine.applied();
        let Ok(old) = applied.wait_for(|it| it.index >= last).await.map(|it| it.revision) else {
            return;
        };
        drop(applied.wait_for(|it| it.revision > old).await);
    }
    loop {
        // A joiner first receives old memberships, whose voters do not speak for the cluster.
        node.local.wait_while(|| node.local.member(node.local.node_id).is_none()).await;
        let membership = &*node.local.membership();
        let ask = |id| async move { node.kind_of(id, membership.get_node(&id)?).await.ok() };
        let kinds = join_all(membership.voter_ids().map(ask)).await;
        let conflicts =
            |it: &&MachineKind| **it != own && !is_convertible(it, own) && !is_convertible(own, it);
        let others: Vec<_> = kinds.iter().flatten().flatten().filter(conflicts).collect();
        if let Some(other) = others.first()
            && 2 * others.len() > kinds.len()
        {
            return stop(node, other).await;
        } else if !others.is_empty() && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                "the state machines differ: a voter runs a {}, but this node runs a {own}. Replace \
                 the node that runs the wrong program",
                others[0]
            );
        }
        // A voter that is silent can have any kind.
        let needed = if has_record { kinds.len() / 2 + 1 } else { kinds.len().max(1) };
        if kinds.iter().filter(|kind| **kind == Some(Some(own))).count() >= needed {
            break;
        }
        rounds = rounds.saturating_add(1);
        tokio::time::sleep(BACKOFF.pause(rounds)).await;
    }
    if !has_record {
        // After an error, the next start tries again.
        drop(updating(true).await);
    }
}

/// Stops consensus, because most voters run the kind `other`.
async fn stop(node: &LeaderOperations, other: MachineKind) {
    let machine = &node.network.machine;
    let shared = Arc::clone(&node.network.machine);
    // A snapshot can lack the commands that this program has skipped. The record keeps the right
    // one from continuing it.
    let has_snapshot = machine.executor.blocking(move || shared.end_snapshots()).await;
    let remedy =
        match update(machine, has_snapshot).await.inspect_err(|error| tracing::warn!("{error}")) {
            Ok(false) => "start the right program",
            _ => "replace this node, because commands may be missing from its state",
        };
    let own = machine.kind;
    let reason = format!(
        "most voters run a {other}, but this node runs a {own}. If this node runs the wrong \
         program, {remedy}"
    );
    node.local.stop_reason.get_or_init(|| reason);
    crate::core::shutdown(&node.local.raft).await;
}

/// Returns `None` if the record is missing, and fails if it is damaged.
pub(crate) fn read_intact(vfs: &dyn Vfs, dir: &Path) -> Result<Option<MachineKind>, StartError> {
    match (read(vfs, dir)?, dir.join(FILE)) {
        (None, path) if vfs.metadata(&path).is_ok() => {
            Err(StartError::Store { path, source: io::ErrorKind::InvalidData.into() })
        }
        (kind, _) => Ok(kind),
    }
}

/// Returns `None` if the record is missing or damaged.
fn read(vfs: &dyn Vfs, dir: &Path) -> Result<Option<MachineKind>, StartError> {
    match read_file(vfs, &dir.join(FILE), 4096) {
        Ok(name) => Ok(kind::parse(&name)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StartError::Store { path: dir.join(FILE), source }),
    }
}
