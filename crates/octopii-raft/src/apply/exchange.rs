//! Exchanges snapshots with other members. This node verifies every snapshot before it sends or
//! installs it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transport::Executor;

use crate::apply::state::SharedMachine;
use crate::error::SnapshotError;
use crate::protocol::types::SnapshotMeta;
use crate::snapshot::segment::SegmentPosition;
use crate::snapshot::store::SnapshotData;
use crate::snapshot::stream::{self, StreamedParts};
use crate::snapshot::{file, received};

impl SharedMachine {
    /// Opens a snapshot for sending, and returns its revision and its bytes. A store verifies its
    /// content while it is read.
    ///
    /// If the current file is damaged, writes a new one from the state in memory and returns the
    /// error. The next attempt sends the new snapshot.
    pub(crate) async fn open_outgoing(
        self: &Arc<Self>,
        executor: &Executor,
        snapshot: SnapshotData,
    ) -> io::Result<(u64, StreamedParts)> {
        let shared = Arc::clone(self);
        let opening = move || match snapshot {
            SnapshotData::Checkpoint(checkpoint) => Ok((
                checkpoint.header.revision,
                checkpoint.into_parts(shared.kind, shared.backup_mark()),
            )),
            SnapshotData::Staged(_) => Err(io::Error::other("the snapshot is not installed")),
            SnapshotData::File(path) => {
                let revision = shared.verify_or_replace(&path)?;
                Ok((revision, stream::read_file(&**shared.store.vfs(), &path)?))
            }
        };
        executor.blocking(opening).await
    }

    /// Returns a snapshot that contains entry `last`. Writes a new one if the current one is older.
    pub(crate) async fn snapshot_with(
        self: &Arc<Self>,
        last: u64,
    ) -> io::Result<(SnapshotMeta, SnapshotData)> {
        let current = || {
            self.current_snapshot()
                .filter(|(meta, _)| meta.last_log_id.is_some_and(|id| id.index >= last))
        };
        if let Some(snapshot) = current() {
            return Ok(snapshot);
        }

        // Each waiting request would hold a thread and a copy of the state, and most of them can
        // use the snapshot that is being written.
        let turn = Arc::clone(&self.snapshot_requests).lock_owned().await;
        // A member repeats its request. Before the entry is applied, each one would write the same
        // snapshot again.
        if current().is_none() && self.applied().borrow().index >= Some(last) {
            let shared = Arc::clone(self);
            let writing = move || {
                let _held = turn;
                shared.write_snapshot(false)
            };
            self.executor.blocking(writing).await?;
        }
        current().ok_or_else(|| {
            let is_behind = self.applied().borrow().index < Some(last);
            let cause = if is_behind {
                "this node is behind"
            } else {
                "this node cannot write it, and has logged why"
            };
            io::Error::other(format!(
                "cannot provide a snapshot that includes Raft log entry {last}: {cause}"
            ))
        })
    }

    /// Returns the revision of an intact snapshot file.
    fn verify_or_replace(&self, path: &Path) -> io::Result<u64> {
        let error = match file::open(&**self.store.vfs(), path) {
            Ok(verified) => return Ok(verified.header.revision),
            Err(error) => error,
        };
        if self.store.current().is_some_and(|(_, current)| current == path) {
            tracing::warn!("{error}; writing a new snapshot from the state in memory");
            self.write_snapshot(false)?;
        }
        Err(io::Error::other(error))
    }

    /// Verifies a file from another member, and stages it if the state is on disk. openraft stops
    /// the node if an installation fails, so the steps that can fail are here.
    pub(crate) async fn prepare_incoming(
        self: &Arc<Self>,
        meta: &SnapshotMeta,
        segment: SegmentPosition,
        path: &Path,
    ) -> Result<SnapshotData, SnapshotError> {
        let shared = Arc::clone(self);
        let meta = meta.clone();
        let path = path.to_owned();
        let preparing = move || {
            let verified = shared.open_received(&meta, &path);
            if !shared.is_on_disk {
                verified?;
                return received::sync(&**shared.store.vfs(), &path)
                    .map(|()| SnapshotData::File(path));
            }
            let staged = verified.map(|verified| shared.stage(segment, verified));
            // The request can be cancelled by now.
            shared.store.remove(&path);
            staged?.map(SnapshotData::Staged).map_err(|source| SnapshotError::Io { path, source })
        };
        self.executor.blocking(preparing).await
    }

    /// Removes the file of a received snapshot. Does nothing if the installation has moved the
    /// file.
    pub(crate) async fn discard(self: &Arc<Self>, path: PathBuf) {
        let shared = Arc::clone(self);
        self.executor.blocking(move || shared.store.remove(&path)).await;
    }
}
