//! State that the transfers of a distribution share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Connection, Endpoint, Executor};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::TransferError;
use crate::fanout::block_digests::BlockDigests;
use crate::fanout::shared_blocks::SharedBlocks;
use crate::fanout::supplier_plan::{PlannedSupplier, SupplierPlan};
use crate::peer_address::PeerAddress;
use crate::protocol::relay::{BlockChecksum, RelayKey};
use crate::protocol::{MAX_BLOCK, RepairSpan, ResumePoint};
use crate::sender::block_source::StoredSource;
use crate::sender::difference::SearchMemoryClaim;
use crate::sender::encoding::{Block, CompressorPool};
use crate::shared::SharedServiceState;

/// Block size of relayed chunks. Each receiver in a chain adds a delay of one block, so blocks are
/// smaller than usual. Chunks with more than [`MANY_BLOCKS`] of them use the largest size instead.
const BLOCK: u32 = 256 << 10;
const MANY_BLOCKS: u64 = 64 << 10;

/// State that the transfers of a distribution share.
#[derive(Debug)]
pub(super) struct DistributionContext {
    pub(super) executor: Executor,
    endpoint: Endpoint,
    pub(super) key: RelayKey,
    pub(super) block_size: u32,
    pub(super) stored: StoredSource,
    pub(super) memory_claim: SearchMemoryClaim,
    pub(super) digests: Arc<BlockDigests>,
    pub(super) compressor_pool: Arc<CompressorPool>,
    blocks: SharedBlocks,
    hashing: Mutex<Vec<AbortOnDropHandle<()>>>,
    pub(super) peers: Vec<RelayPeer>,
    plan: Mutex<SupplierPlan>,
    started: Instant,
}

/// A change of a receiver's supplier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SupplierChange {
    pub(super) supplier: PlannedSupplier,
    /// Offset from which the receiver needs content, if it is known.
    pub(super) from: Option<u64>,
    /// The receiver got a damaged block at `from`. The sender itself sends this block.
    pub(super) is_repair: bool,
}

/// One receiver of a distribution.
#[derive(Debug)]
pub(super) struct RelayPeer {
    pub(super) addr: PeerAddress,
    /// The address for other receivers. `addr` can be the source port of a connection. Without one,
    /// it supplies nobody.
    pub(super) relay_addr: Mutex<Option<SocketAddr>>,
    /// The latest change of its supplier.
    pub(super) changes: watch::Sender<SupplierChange>,
}

impl RelayPeer {
    /// Changes the supplier. Replaces a change that has not taken effect.
    pub(super) fn supply(&self, change: SupplierChange) {
        self.changes.send_replace(change);
    }
}

impl DistributionContext {
    pub(super) fn new(
        shared: &SharedServiceState,
        stored: StoredSource,
        peers: Vec<PeerAddress>,
        started: Instant,
    ) -> Self {
        let size = stored.source.size();
        let block_size = if size / u64::from(BLOCK) > MANY_BLOCKS { MAX_BLOCK } else { BLOCK };
        Self {
            executor: shared.executor.clone(),
            endpoint: shared.endpoint.clone(),
            memory_claim: SearchMemoryClaim::relayed(shared, size),
            key: RelayKey::random(),
            block_size,
            stored,
            digests: Arc::new(BlockDigests::new(size, block_size)),
            compressor_pool: Arc::default(),
            blocks: SharedBlocks::default(),
            hashing: Mutex::default(),
            plan: Mutex::new(SupplierPlan::new(peers.len(), size, block_size)),
            peers: peers
                .into_iter()
                .map(|addr| RelayPeer {
                    addr,
                    relay_addr: Mutex::default(),
                    changes: watch::Sender::default(),
                })
                .collect(),
            started,
        }
    }

    pub(super) fn plan(&self) -> MutexGuard<'_, SupplierPlan> {
        self.plan.lock()
    }

    /// Returns the address at which the other receivers can dial the one behind `connection`.
    pub(super) fn relay_addr(&self, connection: &Connection) -> Option<SocketAddr> {
        let addr = self.endpoint.dialable_addr(connection)?;
        // On another machine, a loopback address leads to that machine.
        let is_local = |peer: &RelayPeer| match peer.addr.ip() {
            Some(addr) => self.endpoint.public_addr(addr).is_some_and(|it| it.ip().is_loopback()),
            None => peer.addr.given().is_loopback(),
        };
        let are_all_local = || self.peers.iter().all(is_local);
        (!addr.ip().is_loopback() || are_all_local()).then_some(addr)
    }

    /// Returns the time since the start of the distribution.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Starts hashing at the receiver's resume offset. Returns `false` if the receiver has other
    /// content.
    pub(super) async fn start_hashing_at(&self, have: ResumePoint) -> Result<bool, TransferError> {
        let Some(reader) = self.stored.read_behind(&self.executor, have).await? else {
            return Ok(false);
        };
        let executor = self.executor.clone();
        let digests = Arc::clone(&self.digests);
        let task = self.executor.spawn(async move { digests.hash_from(&executor, reader).await });
        let mut hashing = self.hashing.lock();
        hashing.retain(|task| !task.is_finished());
        hashing.push(AbortOnDropHandle::new(task));
        Ok(true)
    }

    /// Reads a block that the sender supplies.
    pub(super) async fn read(
        &self,
        block: BlockChecksum,
        is_repair: bool,
    ) -> Result<Block, TransferError> {
        let source = Arc::clone(&self.stored.source);
        let BlockChecksum { offset, len, prefix } = block;
        let entry = self.blocks.entry(offset, len);
        let reading = move || {
            let content = match is_repair {
                // The source can have changed since it was hashed. This call checks that.
                true => source.reread(RepairSpan { offset, len }),
                false => entry.get_or_read(|| source.content_at(offset, len as usize)),
            }?;
            Ok::<_, TransferError>(Block::new(offset, content, prefix))
        };
        let block = self.executor.blocking(reading).await?;
        self.digests.record_sent(block.end());
        Ok(block)
    }

    /// Returns the name of a supplier for log messages.
    pub(super) fn name(&self, supplier: PlannedSupplier) -> String {
        match supplier {
            PlannedSupplier::Sender => "the sender".to_owned(),
            PlannedSupplier::Receiver(from) => self.peers[from].addr.to_string(),
        }
    }

    pub(super) fn apply_moves(&self, moves: Vec<(usize, PlannedSupplier)>) {
        for (i, supplier) in moves {
            tracing::info!(
                peer = %self.peers[i].addr,
                "this peer gets its data from {} from now on",
                self.name(supplier)
            );
            self.peers[i].supply(SupplierChange { supplier, from: None, is_repair: false });
        }
    }
}
