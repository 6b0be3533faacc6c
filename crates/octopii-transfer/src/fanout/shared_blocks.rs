//! Lets the receivers that the sender supplies share one copy of each block.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::TransferError;

/// The blocks that are in memory for any receiver, by offset and length. It keeps none alive.
#[derive(Debug, Default)]
pub(super) struct SharedBlocks(Mutex<BTreeMap<(u64, u32), Weak<Content>>>);

/// Is empty until the first read has ended.
type Content = OnceLock<Bytes>;

/// The place of one block. It lasts as long as a stream has a part of its content.
pub(super) struct SharedBlock(Arc<Content>);

impl SharedBlocks {
    pub(super) fn entry(&self, offset: u64, len: u32) -> SharedBlock {
        let mut blocks = self.0.lock();
        if let Some(entry) = blocks.get(&(offset, len)).and_then(Weak::upgrade) {
            return SharedBlock(entry);
        }
        blocks.retain(|_, entry| entry.strong_count() > 0);
        let entry = Arc::default();
        blocks.insert((offset, len), Arc::downgrade(&entry));
        SharedBlock(entry)
    }
}

impl SharedBlock {
    /// Returns the content. Of simultaneous reads, only the first result stays in memory.
    pub(super) fn get_or_read(
        self,
        read: impl FnOnce() -> Result<Bytes, TransferError>,
    ) -> Result<Bytes, TransferError> {
        if self.0.get().is_none() {
            let content = read()?;
            self.0.get_or_init(|| content);
        }
        Ok(Bytes::from_owner(self))
    }
}

impl AsRef<[u8]> for SharedBlock {
    fn as_ref(&self) -> &[u8] {
        self.0.get().expect("only a block that was read becomes bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_read_again_only_after_all_receivers_have_dropped_it() {
        let blocks = SharedBlocks::default();
        let get = |text: &'static str| blocks.entry(0, 3).get_or_read(|| Ok(text.into())).unwrap();
        let in_flight = get("one").slice(2..);
        assert_eq!(get("two"), "one");
        drop(in_flight);
        assert_eq!(get("two"), "two");
    }
}
