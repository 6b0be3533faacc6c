//! Measures and frees the disk space of a state machine on disk.

use std::io;

use crate::apply::state::SharedMachine;
use crate::error::SHUT_DOWN;
use crate::store::Store;

/// Part of the reserve that does not depend on the store. It is free space, not prepared space of the log, because
/// copy-on-write file systems need new blocks for both.
const RESERVE: u64 = 64 << 20;

impl SharedMachine {
    /// Measures the room of this node. Blocks.
    pub(crate) fn measure_room(&self) -> io::Result<()> {
        let free = self.store.vfs().free_space(self.store.dir())?;
        let (header_bytes, table_bytes) = self
            .latest_checkpoint
            .lock()
            .as_ref()
            .map_or((0, 0), |latest| (latest.header_bytes, latest.stored.size().tables));
        let reserve = RESERVE + 2 * (self.applied().borrow().unsaved_bytes + header_bytes) + table_bytes;
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.room.set_own(signed(free) - signed(reserve));
        Ok(())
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
    pub(crate) fn with_store<T>(&self, call: impl FnOnce(&mut dyn Store) -> io::Result<T>) -> io::Result<T> {
        call(self.checkpoints.lock().as_mut().ok_or_else(|| io::Error::other(SHUT_DOWN))?.store())
    }
}
