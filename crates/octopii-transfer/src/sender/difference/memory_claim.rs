//! Searches take turns with the memory of their node.
//!
//! A search that cannot wait for memory sends whole blocks, so no transfer depends on another one.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::sleep;

use super::requests::SignatureRequests;
use crate::protocol::blocks::signatures::PieceSize;
use crate::sender::encoding::Block;
use crate::shared::SharedServiceState;

/// Memory of a search in MiB: its batches and its catalogs. Less content needs only its own length.
const MEMORY: u64 = 64;

/// A waiting search sends a small request this often within the idle timeout, so that the receiver
/// waits too.
const REQUESTS_PER_TIMEOUT: u32 = 10;

/// It can send this number of them, and one more for each MiB of the content. That leaves three
/// quarters of the requests that a receiver permits.
const FREE_REQUESTS: u64 = 16;

/// The claim of a transfer to the memory for its search.
#[derive(Debug, Clone)]
pub(crate) struct SearchMemoryClaim {
    pub(super) memory: Arc<Semaphore>,
    /// Size of the content in MiB.
    pub(super) mib: u64,
    /// Interval of the requests while the blocks wait. `None` if they must not wait.
    pub(super) period: Option<Duration>,
}

impl SearchMemoryClaim {
    /// Creates the claim for `size` bytes to a single receiver. The blocks wait for the memory, for
    /// a limited time.
    pub(crate) fn direct(shared: &SharedServiceState, size: u64) -> Self {
        let period = Some(shared.options.idle_timeout / REQUESTS_PER_TIMEOUT);
        Self { period, ..Self::relayed(shared, size) }
    }

    /// Creates the claim for the first receiver of a chain. The blocks do not wait, because the
    /// other receivers would time out.
    pub(crate) fn relayed(shared: &SharedServiceState, size: u64) -> Self {
        Self {
            memory: Arc::clone(&shared.search_memory),
            mib: size.div_ceil(1 << 20),
            period: None,
        }
    }

    /// Waits for the memory, in order of arrival. Blocks that cannot wait pass unchanged, and
    /// advance `from`.
    ///
    /// Returns `None` if the blocks or the transfer end first.
    pub(super) async fn wait(
        self,
        requests: &SignatureRequests,
        from: &mut u64,
        blocks: &mut mpsc::Receiver<Block>,
        encoded: &mpsc::Sender<Block>,
    ) -> Option<OwnedSemaphorePermit> {
        let reserving = self.memory.acquire_many_owned(self.mib.min(MEMORY) as u32);
        tokio::pin!(reserving);
        if let Some(period) = self.period {
            for _ in 0..FREE_REQUESTS + self.mib {
                tokio::select! {
                    biased;
                    memory = &mut reserving => return memory.ok(),
                    () = sleep(period) => {}
                }
                drop(requests.sign(PieceSize::FINE, std::iter::once(0..1).collect(), false).await);
            }
        }
        loop {
            let block = tokio::select! {
                biased;
                memory = &mut reserving => return memory.ok(),
                block = blocks.recv() => block?,
            };
            *from = block.end();
            encoded.send(block).await.ok()?;
        }
    }
}
