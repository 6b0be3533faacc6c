//! The transfers that continue after their quorum was decided.
//!
//! Their caller has returned, and sends its next chunk. Without limits, one slow replica would make
//! the sender keep every chunk, or open files until its log cannot open one.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use octopii_transport::Address;
use octopii_transport::internal::DescriptorPermit;
use parking_lot::Mutex;

use crate::peer_address::PeerAddress;
use crate::sender::block_source::SendSource;
use crate::{ChunkSource, TransferError, TransferPlan};

/// Memory of a transfer beside its content. It limits the number of tiny chunks.
const OVERHEAD: u64 = 16 << 10;

/// Open files for one peer that need no spare descriptor. A healthy replica is rarely more files
/// behind, so it does not fail because of connections or of a slow replica.
const FILES_OF_ANY_PEER: usize = 16;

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

/// What the unfinished transfers of a service keep. Clones share it.
#[derive(Clone)]
pub(crate) struct UnfinishedTransfers(Arc<Mutex<UsageByPeer>>);

struct UsageByPeer {
    memory_limit: u64,
    /// Has only the peers with unfinished transfers.
    peers: BTreeMap<Address, PeerUsage>,
}

#[derive(Default, PartialEq)]
struct PeerUsage {
    bytes: u64,
    files: usize,
}

/// The room for one transfer. Dropping it frees that.
pub(crate) struct UnfinishedReservation {
    transfers: UnfinishedTransfers,
    peer: Address,
    cost: UnfinishedCost,
    _descriptor: Option<DescriptorPermit>,
}

impl UnfinishedTransfers {
    /// `memory_limit` is for each peer, in bytes.
    pub(crate) fn new(memory_limit: u64) -> Self {
        Self(Arc::new(Mutex::new(UsageByPeer { memory_limit, peers: BTreeMap::new() })))
    }

    /// Reserves room for a transfer to `peer`. Its only chunk in memory can exceed the limit.
    pub(crate) fn reserve(
        &self,
        peer: &PeerAddress,
        cost: UnfinishedCost,
    ) -> Result<UnfinishedReservation, TransferError> {
        let mut usage = self.0.lock();
        let limit = usage.memory_limit;
        let used = usage.peers.entry(peer.given().clone()).or_default();
        let mut descriptor = None;
        match cost {
            UnfinishedCost::Memory { bytes } => {
                if used.bytes > 0 && used.bytes + bytes > limit {
                    return Err(lacks_memory(peer, limit));
                }
                used.bytes += bytes;
            }
            UnfinishedCost::OpenFile => {
                if used.files >= FILES_OF_ANY_PEER {
                    let spare = DescriptorPermit::try_acquire_spare();
                    descriptor = Some(spare.ok_or_else(|| lacks_descriptor(peer))?);
                }
                used.files += 1;
            }
        }
        let peer = peer.given().clone();
        Ok(UnfinishedReservation { transfers: self.clone(), peer, cost, _descriptor: descriptor })
    }
}

impl Drop for UnfinishedReservation {
    fn drop(&mut self) {
        let peers = &mut self.transfers.0.lock().peers;
        let used = peers.entry(self.peer.clone()).or_default();
        match self.cost {
            UnfinishedCost::Memory { bytes } => used.bytes -= bytes,
            UnfinishedCost::OpenFile => used.files -= 1,
        }
        if *used == PeerUsage::default() {
            peers.remove(&self.peer);
        }
    }
}

fn lacks_memory(peer: &PeerAddress, limit: u64) -> TransferError {
    let reason = format!(
        "its unfinished chunks would take more than {limit} bytes of memory; send the chunk to it \
         later, or raise transfer.max_unfinished_memory"
    );
    replica_behind(peer, reason)
}

fn lacks_descriptor(peer: &PeerAddress) -> TransferError {
    let reason = format!(
        "its unfinished transfers would come too close to the limit of {} open files; send the \
         file to it later, or raise the limit (ulimit -n, LimitNOFILE)",
        DescriptorPermit::open_file_limit()
    );
    replica_behind(peer, reason)
}

fn replica_behind(replica: &PeerAddress, reason: String) -> TransferError {
    let address = replica.given().clone();
    let peer = replica.ip().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())));
    TransferError::ReplicaBehind { peer, address, reason }
}
