//! Replaces the state of this node by that of another member, if the operator asks for it.
//!
//! The node keeps its log and its vote, as after damage. It cannot rebuild a diverged state from
//! that log, because the other members may have skipped a command that its program applies.

use std::io;
use std::sync::Arc;

use octopii_rpc::{Code, Status};
use openraft::StorageHelper;
use openraft::storage::RaftStateMachine;

use crate::apply::adapter::RaftMachine;
use crate::apply::headroom::SHORT;
use crate::apply::state::SharedMachine;
use crate::consensus::start::recovery::{
    DisputedState, SnapshotRecovery, SnapshotRequestError, SnapshotSupplier,
};
use crate::core::{cause, muted};
use crate::error::{SnapshotError, StartError};
use crate::network::message::{self, MemberRequest, SegmentReply, SegmentRequest};
use crate::protocol::types::SnapshotMeta;
use crate::snapshot::file::RESERVED_FOR_LOG;
use crate::snapshot::restore::repair_request;
use crate::snapshot::segment::SegmentPosition;
use crate::snapshot::store::SnapshotData;

/// Size of a segment on a disk that is almost full.
const MIN_SEGMENT: u64 = 1 << 20;

/// Repairs the state if that is requested. Call this before the core starts.
pub(super) async fn repair_if_requested(
    recovery: &SnapshotRecovery,
    machine: RaftMachine,
) -> Result<(), StartError> {
    let executor = recovery.executor();
    let request = repair_request(&recovery.state_dir);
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
    if machine.shared.has_lost_writes() {
        return Err(io::Error::other(
            "the Raft log of this node has entries that the cluster has lost, so only a new node \
             can take its place",
        ));
    }

    // The backup must also contain the commands after the latest snapshot.
    let mut log = machine.log.clone();
    let node_id = recovery.endpoint.node_id();
    let mut helper = StorageHelper::new(&mut log, &mut machine).with_id(node_id);
    muted(helper.get_initial_state()).await.map_err(io::Error::other)?;
    let (Some(applied), membership) = machine.applied_state().await? else { return Ok(()) };
    let shared = Arc::clone(&machine.shared);
    // The backup and the second store need the space more.
    let wal = log.wal().clone();
    shared.executor.blocking(move || wal.remove_spare_files()).await;
    shared.save_backup().await?;

    // With an earlier snapshot, the node would apply the disputed command itself again.
    let last = applied.index.max(shared.divergence().unwrap_or_default().index);
    let members = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
    let members = recovery.current_members(members, applied, log.wal()).await;
    let members = members.map_err(io::Error::other)?;
    let fetching = recovery.ask_members(members, DisputedState::Accepted, |supplier| {
        Box::pin(receive(recovery, &shared, supplier, last))
    });
    let (meta, staged) = fetching.await.map_err(io::Error::other)?;

    machine.install_snapshot(&meta, staged).await?;
    if let Some(last) = meta.last_log_id {
        shared.executor.blocking(move || log.finish_install(last)).await?;
    }
    tracing::info!("replaced the state of this node with the state of another member");
    Ok(())
}

/// Receives a state that contains the entry `last`, and prepares its installation.
async fn receive(
    recovery: &SnapshotRecovery,
    shared: &Arc<SharedMachine>,
    supplier: SnapshotSupplier,
    last: u64,
) -> Result<(SnapshotMeta, SnapshotData), SnapshotRequestError> {
    if shared.is_on_disk {
        match receive_segments(recovery, shared, &supplier, last).await {
            // A state in memory has no segments.
            Err(SnapshotRequestError::Call(Status { code: Code::Unimplemented, .. })) => {}
            received => return received,
        }
    }
    let (meta, path) = recovery.request_file(&supplier, last).await?;
    let staged = shared.prepare_incoming(&meta, SegmentPosition::WHOLE, &path).await;
    Ok((meta, staged.map_err(SnapshotRequestError::Unreadable)?))
}

/// Imports each segment before it asks for the next one, so the disk never holds the whole file.
async fn receive_segments(
    recovery: &SnapshotRecovery,
    shared: &Arc<SharedMachine>,
    supplier: &SnapshotSupplier,
    last: u64,
) -> Result<(SnapshotMeta, SnapshotData), SnapshotRequestError> {
    let addr = supplier.connection.remote_addr();
    let calling = recovery.client.bidirectional::<_, SegmentReply>(
        addr,
        message::SEGMENTS,
        recovery.config.snapshot_timeout,
    );
    let (mut requests, mut replies) = calling.await.map_err(SnapshotRequestError::Call)?;

    let mut segment = SegmentPosition::WHOLE;
    loop {
        let body = next_request(shared, last).await.map_err(SnapshotRequestError::Unreadable)?;
        let sent = requests.send(&MemberRequest { header: supplier.header, body }).await;
        // If the member has ended the call, its reply says why.
        let reply = replies.next().await.transpose().and_then(|reply| sent.map(|()| reply));
        let reply = reply.map_err(SnapshotRequestError::Call)?;
        let SegmentReply { file, is_last } = reply.ok_or(SnapshotRequestError::NotReceived)?;

        let (meta, path) = recovery.take_file(supplier, &file, last).await?;
        segment.is_last = is_last;
        let staged = shared.prepare_incoming(&meta, segment, &path).await;
        let staged = staged.map_err(SnapshotRequestError::Unreadable)?;
        if is_last {
            return Ok((meta, staged));
        }
        segment.number += 1;
    }
}

/// Returns a request that suits the free space. The import of a segment needs three times its size.
async fn next_request(
    shared: &Arc<SharedMachine>,
    last: u64,
) -> Result<SegmentRequest, SnapshotError> {
    let machine = Arc::clone(shared);
    let measuring = move || {
        let dir = machine.store.dir();
        let free = machine.store.vfs().free_space(dir);
        let free = free.map_err(|source| SnapshotError::Io { path: dir.to_owned(), source })?;
        Ok(SegmentRequest {
            last,
            max_bytes: (free.saturating_sub(RESERVED_FOR_LOG) / 8).max(MIN_SEGMENT),
            // The new store will be about as large as the old one.
            is_lean: free < machine.stored_bytes() + SHORT.unsigned_abs(),
        })
    };
    shared.executor.blocking(measuring).await
}
