//! What a node keeps on disk after its state has diverged from that of the majority: a marker, and
//! a backup of that state before another one replaces it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{OpenMode, read_file, write_file_durable};

use crate::apply::revisions::Divergence;
use crate::apply::state::SharedMachine;
use crate::snapshot::stream::StreamedParts;

/// Contains the [`Divergence`]. Without it, the node would answer reads between a restart and the
/// next comparison.
const MARKER: &str = "diverged";

impl SharedMachine {
    /// Reads the marker of an earlier process. Blocks.
    pub(crate) fn load_divergence(&self) -> io::Result<()> {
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
        Ok(())
    }

    pub(crate) fn divergence(&self) -> Option<Divergence> {
        *self.divergence.lock()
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

    /// Stops the answers from this state. With `None`, lets them continue.
    pub(crate) async fn set_divergence(&self, divergence: Option<Divergence>) {
        *self.divergence.lock() = divergence;
        let vfs = Arc::clone(self.store.vfs());
        let marker = self.marker();
        let storing = move || match divergence {
            Some(Divergence { index, revision }) => {
                write_file_durable(&*vfs, &marker, format!("{index} {revision}\n").as_bytes())
            }
            // A marker that returns after a power cut costs a needless repair at most.
            None => vfs.remove_file(&marker),
        };
        if let Err(error) = self.executor.blocking(storing).await {
            tracing::warn!("cannot update {}: {error}", self.marker().display());
        }
    }

    /// Saves the current state as a backup, unless a backup of its revision exists. This node may
    /// be the only one that has applied a command.
    pub(crate) async fn save_backup(self: &Arc<Self>) -> io::Result<()> {
        let applied = *self.applied().borrow();
        let path = self.store.dir().join(format!("diverged-{}.backup", applied.revision));
        let vfs = Arc::clone(self.store.vfs());
        let existing = path.clone();
        if self.executor.blocking(move || vfs.metadata(&existing).is_ok()).await {
            return Ok(());
        }

        let saving = async {
            let (_, snapshot) = self.snapshot_with(applied.index.unwrap_or(0)).await?;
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
            "saved this node's state as {}, because the state of another member will replace it",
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
        self.store.dir().join(MARKER)
    }
}
