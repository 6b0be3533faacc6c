//! Received snapshots that wait for the request to install them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::{
    AckLevel, Destination, Existing, Location, Offer, ReceivePolicy, ReceivedChunk, Refusal,
};
use octopii_transport::{Executor, NodeId};
use octopii_vfs::{OpenMode, Vfs};
use parking_lot::Mutex;

use crate::error::SnapshotError;
use crate::snapshot::file::RESERVED_FOR_LOG;

/// Transfer purpose of snapshots.
pub(crate) const SNAPSHOT_PURPOSE: &str = octopii_transfer::internal::SNAPSHOT;

/// Returns whether a node may send snapshots to this node.
pub(crate) type SenderFilter = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// The latest two files from each sender. A segment can overtake the request for the previous one.
pub(crate) struct ReceivedSnapshots {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    admission: SenderFilter,
    received: Mutex<BTreeMap<NodeId, Vec<ReceivedSnapshot>>>,
}

struct ReceivedSnapshot {
    digest: [u8; 32],
    path: PathBuf,
}

impl ReceivedSnapshots {
    /// Creates an empty collection that stores received files in `dir`.
    pub(crate) fn new(vfs: Arc<dyn Vfs>, dir: PathBuf, admission: SenderFilter) -> Arc<Self> {
        Arc::new(Self { vfs, dir, admission, received: Mutex::default() })
    }

    /// Removes the snapshot with the SHA-256 `digest` that `from` sent, and returns its path.
    /// Deletes older ones.
    pub(crate) async fn take(
        self: &Arc<Self>,
        executor: &Executor,
        from: NodeId,
        digest: [u8; 32],
    ) -> Option<PathBuf> {
        let this = Arc::clone(self);
        let taking = move || {
            let mut received = this.received.lock();
            let files = received.get_mut(&from)?;
            let position = files.iter().rposition(|file| file.digest == digest)?;
            files.drain(..position).for_each(|older| this.remove(&older));
            Some(files.remove(0).path)
        };
        executor.blocking(taking).await
    }

    fn remove(&self, file: &ReceivedSnapshot) {
        if let Err(error) = self.vfs.remove_file(&file.path) {
            tracing::warn!(path = %file.path.display(), %error, "cannot remove an outdated snapshot");
        }
    }
}

/// Syncs a received file that this node keeps. Its transfer does not, because a segment is deleted
/// after its import.
pub(crate) fn sync(vfs: &dyn Vfs, path: &Path) -> Result<(), SnapshotError> {
    let synced = vfs.open(path, OpenMode::Read).and_then(|file| file.sync_data());
    synced.map_err(|source| SnapshotError::Io { path: path.to_owned(), source })
}

/// Accepts snapshots and adds them to the [`ReceivedSnapshots`].
pub(crate) struct SnapshotReceivePolicy(pub(crate) Arc<ReceivedSnapshots>);

impl ReceivePolicy for SnapshotReceivePolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        if !(self.0.admission)(offer.peer.node_id) {
            return Err(Refusal::rejected("only members of the cluster can send snapshots"));
        }
        Ok(Destination::File {
            dir: self.0.dir.clone(),
            name: format!("{}.snap", offer.id),
            existing: Existing::KeepBoth,
        })
    }

    fn least_ack(&self) -> AckLevel {
        AckLevel::Verified
    }

    fn min_free_space(&self) -> Option<u64> {
        // Other received files must leave more space. The difference is reserved for the log and
        // its snapshots.
        Some(RESERVED_FOR_LOG)
    }

    fn received(&self, chunk: ReceivedChunk) {
        let Location::File(path) = chunk.location else { return };
        let new = ReceivedSnapshot { digest: chunk.digest.0, path };
        let mut received = self.0.received.lock();
        let files = received.entry(chunk.offer.peer.node_id).or_default();
        files.push(new);
        if files.len() > 2 {
            self.0.remove(&files.remove(0));
        }
    }
}
