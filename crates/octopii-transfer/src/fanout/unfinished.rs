//! The transfers that continue after their quorum was decided.
//!
//! Their caller has returned, and sends its next chunk. Without a limit, one slow replica would
//! make the sender keep every chunk.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::sender::block_source::SendSource;
use crate::{ChunkSource, TransferError, TransferPlan};

/// Default of the limit for one peer, in bytes.
pub const DEFAULT_UNFINISHED_MEMORY: u64 = 256 << 20;

/// Memory of a transfer beside its content. It limits the number of tiny chunks.
const OVERHEAD: u64 = 16 << 10;

/// Returns the bytes that an unfinished transfer counts with, or `None` for a file.
pub(crate) fn memory_of(source: &SendSource, plan: &TransferPlan) -> Option<u64> {
    let SendSource::Chunk(ChunkSource::Memory(content)) = source else { return None };
    Some((content.len() + plan.meta.len()) as u64 + OVERHEAD)
}

/// The memory of the unfinished transfers of a service. Clones share it.
#[derive(Clone)]
pub(crate) struct UnfinishedMemory(Arc<Mutex<MemoryByPeer>>);

struct MemoryByPeer {
    limit: u64,
    /// Has only the peers with unfinished transfers.
    used: BTreeMap<SocketAddr, u64>,
}

/// The memory of one transfer. Dropping it frees that.
pub(crate) struct UnfinishedReservation {
    memory: UnfinishedMemory,
    peer: SocketAddr,
    bytes: u64,
}

impl Default for UnfinishedMemory {
    fn default() -> Self {
        let memory = MemoryByPeer { limit: DEFAULT_UNFINISHED_MEMORY, used: BTreeMap::new() };
        Self(Arc::new(Mutex::new(memory)))
    }
}

impl UnfinishedMemory {
    pub(crate) fn set_limit(&self, bytes: u64) {
        self.0.lock().limit = bytes;
    }

    /// Reserves `bytes` for a transfer to `peer`. The only one to a peer can exceed the limit.
    pub(crate) fn reserve(
        &self,
        peer: SocketAddr,
        bytes: u64,
    ) -> Result<UnfinishedReservation, TransferError> {
        let mut memory = self.0.lock();
        let limit = memory.limit;
        let used = memory.used.entry(peer).or_default();
        if *used > 0 && *used + bytes > limit {
            return Err(TransferError::ReplicaBehind { peer, limit });
        }
        *used += bytes;
        Ok(UnfinishedReservation { memory: self.clone(), peer, bytes })
    }
}

impl Drop for UnfinishedReservation {
    fn drop(&mut self) {
        let used = &mut self.memory.0.lock().used;
        let left = used[&self.peer] - self.bytes;
        if left == 0 {
            used.remove(&self.peer);
        } else {
            used.insert(self.peer, left);
        }
    }
}
