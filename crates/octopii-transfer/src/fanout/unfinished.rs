//! The transfers that continue after their quorum was decided.
//!
//! Their caller has returned, and sends its next chunk. Without limits, one slow replica would make
//! the sender keep every chunk, or open files until its log cannot open one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use octopii_transport::internal::DescriptorPermit;
use parking_lot::Mutex;

use crate::sender::block_source::SendSource;
use crate::{ChunkSource, TransferError, TransferPlan};

/// Default of the limit for one peer, in bytes.
pub const DEFAULT_UNFINISHED_MEMORY: u64 = 256 << 20;

/// Memory of a transfer beside its content. It limits the number of tiny chunks.
const OVERHEAD: u64 = 16 << 10;

/// What an unfinished transfer keeps.
#[derive(Debug, Clone, Copy)]
pub(crate) enum UnfinishedCost {
    Memory { bytes: u64 },
    OpenFile,
}

impl UnfinishedCost {
    pub(crate) fn of(source: &SendSource, plan: &TransferPlan) -> Self {
        let SendSource::Chunk(ChunkSource::Memory(content)) = source else { return Self::OpenFile };
        Self::Memory { bytes: (content.len() + plan.meta.len()) as u64 + OVERHEAD }
    }
}

/// The memory of the unfinished transfers of a service. Clones share it.
#[derive(Clone)]
pub(crate) struct UnfinishedMemory(Arc<Mutex<MemoryByPeer>>);

struct MemoryByPeer {
    limit: u64,
    /// Has only the peers with unfinished transfers.
    used: BTreeMap<SocketAddr, u64>,
}

/// The room for one transfer. Dropping it frees that.
pub(crate) enum UnfinishedReservation {
    Memory { memory: UnfinishedMemory, peer: SocketAddr, bytes: u64 },
    OpenFile { _permit: DescriptorPermit },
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

    /// Reserves room for a transfer to `peer`.
    pub(crate) fn reserve(
        &self,
        peer: SocketAddr,
        cost: UnfinishedCost,
    ) -> Result<UnfinishedReservation, TransferError> {
        let reserved = match cost {
            UnfinishedCost::Memory { bytes } => self.reserve_memory(peer, bytes),
            UnfinishedCost::OpenFile => reserve_open_file(),
        };
        reserved.map_err(|reason| TransferError::ReplicaBehind { peer, reason })
    }

    /// The only transfer to a peer can exceed the limit.
    fn reserve_memory(
        &self,
        peer: SocketAddr,
        bytes: u64,
    ) -> Result<UnfinishedReservation, String> {
        let mut memory = self.0.lock();
        let limit = memory.limit;
        let used = memory.used.entry(peer).or_default();
        if *used > 0 && *used + bytes > limit {
            return Err(format!(
                "its unfinished chunks would take more than {limit} bytes of memory; send the \
                 chunk to it later, or raise transfer.max_unfinished_memory"
            ));
        }
        *used += bytes;
        Ok(UnfinishedReservation::Memory { memory: self.clone(), peer, bytes })
    }
}

fn reserve_open_file() -> Result<UnfinishedReservation, String> {
    let Some(permit) = DescriptorPermit::try_acquire_spare() else {
        return Err(format!(
            "the unfinished transfers would come too close to the limit of {} open files; send the \
             file to it later, or raise the limit (ulimit -n, LimitNOFILE)",
            DescriptorPermit::open_file_limit()
        ));
    };
    Ok(UnfinishedReservation::OpenFile { _permit: permit })
}

impl Drop for UnfinishedReservation {
    fn drop(&mut self) {
        let Self::Memory { memory, peer, bytes } = self else { return };
        let used = &mut memory.0.lock().used;
        let left = used[peer] - *bytes;
        if left == 0 {
            used.remove(peer);
        } else {
            used.insert(*peer, left);
        }
    }
}
