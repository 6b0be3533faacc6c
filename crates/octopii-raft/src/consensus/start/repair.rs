//! Replaces the state of this node by that of another member, if the operator asks for it.
//!
//! The node keeps its log and its vote, as after damage. It cannot rebuild a diverged state from
//! that log, because the other members may have skipped a command that its program applies.

use std::io;
use std::sync::Arc;

use openraft::StorageHelper;
use openraft::storage::RaftStateMachine;

use crate::apply::adapter::RaftMachine;
use crate::consensus::start::recovery::SnapshotRecovery;
use crate::core::muted;
use crate::error::StartError;
use crate::released_text::cause;
use crate::snapshot::segment::SegmentPosition;

/// The operator creates this file in the state directory. The repair removes it.
const REQUEST: &str = "repair";

/// Repairs the state if that is requested. Call this before the core starts.
pub(super) async fn repair_if_requested(
    recovery: &SnapshotRecovery,
    machine: RaftMachine,
) -> Result<(), StartError> {
    let executor = recovery.executor();
    let request = recovery.state_dir.join(REQUEST);
    let vfs = Arc::clone(&recovery.vfs);
    let path = request.clone();
    match executor.blocking(move || vfs.metadata(&path)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };

    tracing::warn!(
        "{} requests a repair: this node fetches the state of another member, and starts afterwards",
        request.display()
    );
    let failed = |reason: String| StartError::Repair { request: request.clone(), reason };
    Box::pin(replace_state(recovery, machine)).await.map_err(|error| failed(cause(&error)))?;

    let vfs = Arc::clone(&recovery.vfs);
    let path = request.clone();
    let dir = recovery.state_dir.clone();
    let removing = move || vfs.remove_file(&path).and_then(|()| vfs.sync_dir(&dir));
    executor.blocking(removing).await.map_err(|error| failed(error.to_string()))
}

async fn replace_state(recovery: &SnapshotRecovery, mut machine: RaftMachine) -> io::Result<()> {
    // The backup must also contain the commands after the latest snapshot.
    let mut log = machine.log.clone();
    let node_id = recovery.endpoint.node_id();
    let mut helper = StorageHelper::new(&mut log, &mut machine).with_id(node_id);
    muted(helper.get_initial_state()).await.map_err(io::Error::other)?;
    let (Some(applied), membership) = machine.applied_state().await? else { return Ok(()) };
    let shared = Arc::clone(&machine.shared);
    shared.save_backup().await?;

    // With an earlier snapshot, the node would apply the disputed command itself again.
    let last = applied.index.max(shared.divergence().unwrap_or_default().index);
    let members = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
    let members = recovery.current_members(members, applied, log.wal()).await;
    let fetched = recovery.fetch(members.map_err(io::Error::other)?, last).await;
    let (meta, path) = fetched.map_err(io::Error::other)?;

    let staged = shared.prepare_incoming(&meta, SegmentPosition::WHOLE, &path).await;
    machine.install_snapshot(&meta, staged.map_err(io::Error::other)?).await?;
    if let Some(last) = meta.last_log_id {
        shared.executor.blocking(move || log.finish_install(last)).await?;
    }
    tracing::info!("replaced the state of this node with the state of another member");
    Ok(())
}
