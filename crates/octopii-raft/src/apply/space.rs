//! Measures and frees the disk space of a state machine on disk.

use std::io;
use std::sync::Arc;

use openraft::EntryPayload;

use crate::apply::growth::entry_bytes;
use crate::apply::state::SharedMachine;
use crate::error::SHUT_DOWN;
use crate::protocol::proposal::Command;
use crate::protocol::types::Entry;
use crate::snapshot::file::RESERVED_FOR_LOG;
use crate::store::Store;

/// Part of the reserve that does not depend on the store. It is free space, not prepared space of
/// the log, because copy-on-write file systems need new blocks for both.
const RESERVE: u64 = 64 << 20;

/// Free space below which a follower takes no entries at all. A failed write of the log would stop
/// it.
const LAST_SPACE: i64 = 1 << 20;

impl SharedMachine {
    /// Measures the room of this node. Blocks.
    pub(crate) fn measure_room(&self) -> io::Result<()> {
        let applied = *self.applied().borrow();
        let free = self.store.free_space()?;
        let (header_bytes, table_bytes) = self
            .latest_checkpoint
            .lock()
            .as_ref()
            .map_or((0, 0), |latest| (latest.header_bytes, latest.stored.size().tables));
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let spare = signed(free) - signed(2 * applied.unsaved_bytes);
        let room = spare - signed(RESERVE + 2 * header_bytes + table_bytes);
        self.headroom.set_own(room, spare, applied.index.unwrap_or(0));
        Ok(())
    }

    /// Returns whether this follower can store entries, and counts them if so. Those that make the
    /// store larger must leave the space without which it writes no checkpoint.
    pub(crate) async fn can_store(self: &Arc<Self>, entries: &[Entry]) -> bool {
        if entries.is_empty() || !self.is_on_disk {
            return true;
        }
        if self.headroom.is_outdated() {
            let machine = Arc::clone(self);
            if let Err(error) = self.executor.blocking(move || machine.measure_room()).await {
                tracing::debug!("cannot measure the free space: {error}");
            }
        }
        let spare = self.headroom.spare();
        let can_store =
            spare >= RESERVED_FOR_LOG as i64 || (spare >= LAST_SPACE && !self.grows_by(entries));
        if can_store {
            let sizes = entries
                .iter()
                .map(|entry| (entry.log_id.index, entry_bytes(commands(entry)) as i64));
            self.headroom.receive(sizes);
        }
        can_store
    }

    /// Returns whether entries can make the store larger.
    pub(crate) fn grows_by(&self, entries: &[Entry]) -> bool {
        let Some(machine) = &self.disk_machine else { return false };
        entries
            .iter()
            .flat_map(commands)
            .any(|command| !command.is_refused && machine.needs_space(&command.payload))
    }

    /// Returns the disk space that the store takes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.latest_checkpoint.lock().as_ref().map_or(0, |latest| latest.stored.size().total)
    }

    /// Removes the oldest history beyond `keep_bytes`. Blocks.
    pub(crate) fn trim_history(&self, keep_bytes: u64) -> io::Result<()> {
        self.change(|state| state.on_disk().map_or(Ok(()), |disk| disk.trim_history(keep_bytes)))
    }

    /// Calls the store while no checkpoint is written. Blocks.
    pub(crate) fn with_store<T>(
        &self,
        call: impl FnOnce(&mut dyn Store) -> io::Result<T>,
    ) -> io::Result<T> {
        call(self.checkpoints.lock().as_mut().ok_or_else(|| io::Error::other(SHUT_DOWN))?.store())
    }
}

pub(crate) fn commands(entry: &Entry) -> &[Command] {
    if let EntryPayload::Normal(commands) = &entry.payload { commands.as_slice() } else { &[] }
}
