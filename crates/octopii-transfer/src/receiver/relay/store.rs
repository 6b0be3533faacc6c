//! Chunks that other receivers can fetch from this node.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::FileHandle;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::protocol::relay::{RelayEncodings, RelayKey};
use crate::receiver::write::storage::IncomingBlock;

/// Maximum memory for the encoded blocks of one chunk, in bytes. Each block counts with
/// [`PER_BLOCK`] bytes more.
const MAX_ENCODED: usize = 16 << 20;
const PER_BLOCK: usize = 128;

/// The relayed chunks of this node, in progress or finished.
#[derive(Debug)]
pub(crate) struct RelayStore {
    /// Permits for serving fetches. Fetches do not use the slots of transfers, so that slow ones do
    /// not delay transfers.
    pub(crate) fetch_slots: Semaphore,
    held: Mutex<BTreeMap<RelayKey, Arc<RelayedChunk>>>,
}

/// A relayed chunk.
#[derive(Debug)]
pub(crate) struct RelayedChunk {
    pub(crate) file: FileHandle,
    pub(crate) block_size: u32,
    /// Size of the content in bytes, if the sender has stated it.
    pub(crate) size: Option<u64>,
    /// Whether this node has agreed to compression.
    pub(crate) compresses: bool,
    encoded: Mutex<EncodedBlocks>,
    state: watch::Sender<RelayedChunkState>,
}

/// The latest blocks that arrived encoded, as they arrived. Other blocks are read from the file.
#[derive(Debug, Default)]
struct EncodedBlocks {
    /// Messages by offset, with the encodings that their reader needs.
    messages: BTreeMap<u64, (RelayEncodings, Bytes)>,
    bytes: usize,
}

impl EncodedBlocks {
    fn insert(&mut self, offset: u64, needs: RelayEncodings, message: Bytes) {
        let cost = |message: &Bytes| message.len() + PER_BLOCK;
        self.bytes += cost(&message);
        self.bytes -=
            self.messages.insert(offset, (needs, message)).map_or(0, |(_, old)| cost(&old));
        while self.bytes > MAX_ENCODED
            && let Some((_, (_, oldest))) = self.messages.pop_first()
        {
            self.bytes -= cost(&oldest);
        }
    }
}

/// Available content of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RelayedChunkState {
    /// End of the verified content.
    pub(crate) verified: u64,
    pub(crate) end: RelayCompletion,
}

/// Whether more content will follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayCompletion {
    Open,
    Whole,
    GivenUp,
}

/// Offers a chunk to other receivers. Dropping it ends the offer: current fetches get the content
/// that is there, and no more.
#[derive(Debug)]
pub(crate) struct RelayedChunkGuard {
    relay_store: Arc<RelayStore>,
    key: RelayKey,
    held: Arc<RelayedChunk>,
}

impl RelayStore {
    /// Creates an empty store that serves up to `max_fetches` at once.
    pub(crate) fn new(max_fetches: usize) -> Arc<Self> {
        Arc::new(Self { fetch_slots: Semaphore::new(max_fetches), held: Mutex::default() })
    }

    /// Offers `file` under `key`. Returns `None` if the key is in use.
    pub(crate) fn put(
        self: &Arc<Self>,
        key: RelayKey,
        file: FileHandle,
        size: Option<u64>,
        block_size: u32,
        compresses: bool,
        verified: u64,
    ) -> Option<RelayedChunkGuard> {
        let mut all = self.held.lock();
        let Entry::Vacant(place) = all.entry(key) else { return None };
        let state = watch::Sender::new(RelayedChunkState { verified, end: RelayCompletion::Open });
        let held = Arc::new(RelayedChunk {
            file,
            block_size,
            size,
            compresses,
            encoded: Mutex::default(),
            state,
        });
        place.insert(Arc::clone(&held));
        Some(RelayedChunkGuard { relay_store: Arc::clone(self), key, held })
    }

    pub(crate) fn find(&self, key: RelayKey) -> Option<Arc<RelayedChunk>> {
        self.held.lock().get(&key).cloned()
    }
}

impl RelayedChunk {
    pub(crate) fn watch(&self) -> watch::Receiver<RelayedChunkState> {
        self.state.subscribe()
    }

    /// Returns the message with which the block at `offset` has arrived, if a reader of `encodings`
    /// can decode it.
    pub(crate) fn encoded(&self, offset: u64, encodings: RelayEncodings) -> Option<Bytes> {
        let encoded = self.encoded.lock();
        let (needs, message) = encoded.messages.get(&offset)?;
        encodings.include(*needs).then(|| message.clone())
    }
}

impl RelayedChunkGuard {
    /// Keeps the messages of verified blocks.
    pub(crate) fn keep(&self, blocks: &[IncomingBlock]) {
        let mut encoded = self.held.encoded.lock();
        for block in blocks {
            if let Some((needs, message)) = &block.message {
                encoded.insert(block.offset, *needs, message.clone());
            }
        }
    }

    /// Records that the content up to `verified` is verified and stored.
    pub(crate) fn advance(&self, verified: u64) {
        self.held.state.send_modify(|state| state.verified = verified);
    }

    /// Records that the chunk is complete.
    pub(crate) fn complete(&self) {
        self.held.state.send_modify(|state| state.end = RelayCompletion::Whole);
    }
}

impl Drop for RelayedChunkGuard {
    fn drop(&mut self) {
        self.relay_store.held.lock().remove(&self.key);
        self.held.state.send_if_modified(|state| {
            let open = state.end == RelayCompletion::Open;
            if open {
                state.end = RelayCompletion::GivenUp;
            }
            open
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use octopii_vfs::{OpenMode, RealVfs, Vfs};

    #[test]
    fn oldest_encoded_blocks_make_room() {
        let (mut encoded, message) =
            (EncodedBlocks::default(), Bytes::from(vec![0; (1 << 20) - PER_BLOCK]));
        (0..40)
            .for_each(|offset| encoded.insert(offset, RelayEncodings::default(), message.clone()));
        assert!(encoded.messages.into_keys().eq(24..40));
    }

    #[test]
    fn dropped_offer_ends_and_disappears() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealVfs.open(&dir.path().join("f"), OpenMode::CreateNew).unwrap();
        let relay_store = RelayStore::new(0);
        let (key, other) = (RelayKey(1), RelayKey(2));
        let relay_offer = relay_store.put(key, Arc::clone(&file), None, 10, false, 0).unwrap();
        assert!(
            relay_store.put(key, Arc::clone(&file), None, 10, false, 0).is_none(),
            "the key is taken"
        );
        let whole = relay_store.put(other, file, None, 10, false, 20).unwrap();
        let held = relay_store.find(key).unwrap();
        relay_offer.advance(30);
        assert_eq!(
            *held.watch().borrow(),
            RelayedChunkState { verified: 30, end: RelayCompletion::Open }
        );
        drop(relay_offer);
        assert_eq!(
            *held.watch().borrow(),
            RelayedChunkState { verified: 30, end: RelayCompletion::GivenUp }
        );
        assert!(relay_store.find(key).is_none());
        let held = relay_store.find(other).unwrap();
        whole.complete();
        drop(whole);
        assert_eq!(
            *held.watch().borrow(),
            RelayedChunkState { verified: 20, end: RelayCompletion::Whole }
        );
    }
}
