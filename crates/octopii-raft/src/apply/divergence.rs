//! What a node keeps on disk after its state has diverged from that of the majority: a marker, and
//! a backup of that state before another one replaces it. A dispute has a marker too.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use octopii_transport::{EventKind, Monitor, NodeId};
use octopii_vfs::internal::{read_file, write_file_durable};
use octopii_vfs::{OpenMode, Vfs};

use crate::apply::revisions::Divergence;
use crate::apply::state::DISPUTED;
use crate::apply::state::SharedMachine;
use crate::protocol::wire;
use crate::snapshot::checkpoint::BackupMark;
use crate::snapshot::file::read_unverified;
use crate::snapshot::restore::{dispute_marker, divergence_marker, has_marker, remove_durably};
use crate::snapshot::stream::StreamedParts;

/// Contains the [`forced_voters`](SharedMachine::forced_voters).
const FORCED_VOTERS: &str = "forced-voters";

impl SharedMachine {
    /// Reads the marker of an earlier process, which contains the [`Divergence`]. Without it, the
    /// node would answer reads between a restart and the next comparison. Blocks.
    pub(crate) fn load_divergence(&self) -> io::Result<()> {
        if has_marker(&**self.store.vfs(), &dispute_marker(self.store.dir()))? {
            self.is_disputed.store(true, Ordering::Relaxed);
        }

        let text = match read_file(&**self.store.vfs(), &self.marker(), 1024) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };
        let parse = || {
            let (index, revision) = str::from_utf8(&text).ok()?.trim().split_once(' ')?;
            Some(Divergence { index: index.parse().ok()?, revision: revision.parse().ok()? })
        };
        // A damaged marker counts too.
        *self.divergence.lock() = Some(parse().unwrap_or_default());

        let path = self.store.dir().join(FORCED_VOTERS);
        let voters = match read_file(&**self.store.vfs(), &path, 1 << 20) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            voters => voters?,
        };
        // A damaged file forces nothing, so the node stays diverged.
        *self.forced_voters.lock() = wire::decode(&voters).ok();
        Ok(())
    }

    pub(crate) fn divergence(&self) -> Option<Divergence> {
        *self.divergence.lock()
    }

    /// Returns whether this node has applied entries that a leader lacks.
    pub(crate) fn has_lost_writes(&self) -> bool {
        self.divergence().is_some_and(|it| it.index == Divergence::LOST_WRITES.index)
    }

    /// Stops the answers from a state with writes that the leader lacks. Returns `false` if they
    /// have been stopped for that reason before.
    pub(crate) fn claim_lost_writes(&self) -> bool {
        let before = self.divergence.lock().replace(Divergence::LOST_WRITES);
        before.is_none_or(|it| it.index != Divergence::LOST_WRITES.index)
    }

    /// Returns whether the state that has diverged is gone: a snapshot has replaced it, or a replay
    /// of the log has had another result. Equal revisions alone do not show that, because a second
    /// skipped command can cancel the first.
    pub(crate) fn is_rebuilt(&self) -> bool {
        let Some(Divergence { index, revision }) = self.divergence() else { return false };
        let replayed = self.recent_revisions().at(index);
        revision == Divergence::REPLACED || replayed.is_some_and(|now| now != revision)
    }

    /// Records that the snapshot of another member, up to the entry `last`, has replaced the state.
    pub(super) async fn record_replacement(&self, last: u64) {
        if let Some(Divergence { index, .. }) = self.divergence()
            && last >= index
        {
            self.set_divergence(Some(Divergence { index, revision: Divergence::REPLACED })).await;
        }
    }

    /// Returns whether this state has differed from that of another member, and no majority has
    /// decided between them since.
    pub(crate) fn is_disputed(&self) -> bool {
        self.is_disputed.load(Ordering::Relaxed)
    }

    /// Sets or clears the dispute, and stores it durably. A restart must not end a dispute, and a
    /// recovery must warn of it.
    pub(crate) async fn set_disputed(&self, is_disputed: bool) {
        let _ordered = self.dispute_lock.lock().await;
        if self.is_disputed.swap(is_disputed, Ordering::Relaxed) == is_disputed {
            return;
        }
        if is_disputed {
            tracing::warn!("{DISPUTED}");
        }

        let vfs = Arc::clone(self.store.vfs());
        let dir = self.store.dir().to_owned();
        let wait = self.store.wait.clone();
        let storing = move || match is_disputed {
            true => write_file_durable(&*vfs, &dispute_marker(&dir), &[]),
            false => remove_durably(&*vfs, &dir, &dispute_marker(&dir)),
        };
        if let Err(error) = self.executor.blocking(move || wait.retry(storing)).await {
            tracing::warn!("cannot update {}: {error}", dispute_marker(self.store.dir()).display());
        }
    }

    pub(super) fn backup_mark(&self) -> BackupMark {
        if self.is_diverged() {
            BackupMark::Diverged
        } else if self.is_disputed() {
            BackupMark::Disputed
        } else {
            BackupMark::Unmarked
        }
    }

    /// Returns the voters with which the operator has accepted this diverged state as that of the
    /// cluster.
    pub(crate) fn forced_voters(&self) -> Option<BTreeSet<NodeId>> {
        self.forced_voters.lock().clone()
    }

    /// Stores the [`forced_voters`](Self::forced_voters) durably, because the leader that forces
    /// the change leaves the cluster.
    pub(crate) async fn set_forced_voters(&self, voters: BTreeSet<NodeId>) -> io::Result<()> {
        let vfs = Arc::clone(self.store.vfs());
        let path = self.store.dir().join(FORCED_VOTERS);
        let content = wire::encode(&voters);
        self.executor.blocking(move || write_file_durable(&*vfs, &path, &content)).await?;
        *self.forced_voters.lock() = Some(voters);
        Ok(())
    }

    /// Lets a diverged node answer again without a repair, and reports the `cause`.
    pub(crate) async fn keep_diverged_state(&self, cause: &str, monitor: &Monitor) {
        if !self.is_diverged() {
            return;
        }
        let message = format!(
            "this node had diverged, but {cause} has made its state that of the cluster, so it \
             answers reads again: writes that only the other members had applied are lost"
        );
        monitor.record(EventKind::Converged, message);
        self.set_divergence(None).await;
    }

    /// Stops the answers from this state. With `None`, lets them continue.
    pub(crate) async fn set_divergence(&self, divergence: Option<Divergence>) {
        *self.divergence.lock() = divergence;
        *self.forced_voters.lock() = None;
        let vfs = Arc::clone(self.store.vfs());
        let dir = self.store.dir().to_owned();
        let wait = self.store.wait.clone();
        let storing = move || wait.retry(|| store_divergence(&*vfs, &dir, divergence));
        if let Err(error) = self.executor.blocking(storing).await {
            tracing::warn!("cannot update {}: {error}", self.marker().display());
        }
    }

    /// Saves the current state as a backup, unless it has one. This node may be the only one that
    /// has applied a command.
    pub(crate) async fn save_backup(self: &Arc<Self>) -> io::Result<()> {
        let applied = *self.applied().borrow();
        let index = applied.index.unwrap_or(0);
        let vfs = Arc::clone(self.store.vfs());
        let dir = self.store.dir().to_owned();
        let choosing = move || new_backup_path(&*vfs, &dir, applied.revision, index);
        let Some(path) = self.executor.blocking(choosing).await else { return Ok(()) };

        let saving = async {
            let (_, snapshot) = self.snapshot_with(index).await?;
            let (_, parts) = self.open_outgoing(&self.executor, snapshot).await?;
            let shared = Arc::clone(self);
            let path = path.clone();
            self.executor.blocking(move || shared.write_backup(&path, parts)).await
        };
        saving.await.map_err(|error| {
            let message = format!("cannot save this node's state as {}: {error}", path.display());
            io::Error::new(error.kind(), message)
        })?;
        tracing::warn!(
            "saved this node's state as {}, because it may be the only one with some writes",
            path.display()
        );
        Ok(())
    }

    fn write_backup(&self, path: &Path, parts: StreamedParts) -> io::Result<()> {
        let vfs = self.store.vfs();
        let temporary = self.store.dir().join("diverged.tmp");
        self.store.remove(&temporary);
        let write = || {
            let file = vfs.open(&temporary, OpenMode::CreateNew)?;
            let mut offset = 0;
            for part in parts {
                let part = part?;
                self.check_space(part.len() as u64)?;
                file.write_all_at(&part, offset)?;
                offset += part.len() as u64;
            }
            file.sync_data()
        };
        write().inspect_err(|_| self.store.remove(&temporary))?;

        vfs.rename(&temporary, path)?;
        vfs.sync_dir(self.store.dir())
    }

    fn marker(&self) -> PathBuf {
        divergence_marker(self.store.dir())
    }
}

/// Returns the path for a backup of the state at this log `index`, or `None` if it has one. Another
/// state can have had the same `revision` in an earlier divergence.
fn new_backup_path(vfs: &dyn Vfs, dir: &Path, revision: u64, index: u64) -> Option<PathBuf> {
    let is_free = |path: &PathBuf| vfs.metadata(path).is_err();
    let usual = dir.join(format!("diverged-{revision}.backup"));
    if is_free(&usual) {
        return Some(usual);
    }

    // A file that cannot be read is no backup.
    let saved = read_unverified(vfs, &usual).ok().and_then(|meta| meta.last);
    if saved.is_some_and(|last| last.index == index) {
        return None;
    }
    Some(dir.join(format!("diverged-{revision}-{index}.backup"))).filter(is_free)
}

/// Writes or removes the marker. A forced change applies only to the divergence before it.
fn store_divergence(vfs: &dyn Vfs, dir: &Path, divergence: Option<Divergence>) -> io::Result<()> {
    let remove = |path: &Path| remove_durably(vfs, dir, path);
    let marker = divergence_marker(dir);
    let forced_voters = dir.join(FORCED_VOTERS);
    let Some(Divergence { index, revision }) = divergence else {
        remove(&marker)?;
        return remove(&forced_voters);
    };
    remove(&forced_voters)?;
    write_file_durable(vfs, &marker, format!("{index} {revision}\n").as_bytes())
}
