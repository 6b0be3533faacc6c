//! Splits a checkpoint into *segments*: snapshot files with consecutive ranges of its keys.
//!
//! A member imports one segment while it receives the next. It never holds the whole snapshot
//! twice.
//!
//! It switches to the new content in one atomic step.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::protocol::wire::WireLeader;
use crate::snapshot::header::SnapshotHeader;
use crate::snapshot::stream::{self, StreamedParts};
use crate::store::Entries;

/// Position of a file in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentPosition {
    /// The sender and a number that it uses only once. Each attempt can split a checkpoint
    /// differently.
    pub(crate) attempt: (WireLeader, u64),
    pub(crate) number: u64,
    pub(crate) is_last: bool,
}

impl SegmentPosition {
    /// A snapshot in one file.
    pub(crate) const WHOLE: Self =
        Self { attempt: (WireLeader { term: 0, node: 0 }, 0), number: 0, is_last: true };

    pub(crate) fn follows(self, previous: Self) -> bool {
        self.attempt == previous.attempt && self.number == previous.number + 1 && !previous.is_last
    }
}

/// Encodes the segments of a checkpoint. Only the first one contains the sessions.
pub(crate) struct SegmentEncoder {
    header: SnapshotHeader,
    /// `None` after the last entry.
    rest: Arc<Mutex<Option<Entries<'static>>>>,
}

impl SegmentEncoder {
    pub(crate) fn new(header: SnapshotHeader, entries: Entries<'static>) -> Self {
        Self { header, rest: Arc::new(Mutex::new(Some(entries))) }
    }

    /// Returns the next segment, of about `bytes`. The previous one must have been read to its end.
    pub(crate) fn next(&mut self, mut bytes: u64) -> StreamedParts {
        let rest = Arc::clone(&self.rest);
        let entries = std::iter::from_fn(move || {
            if bytes == 0 {
                return None;
            }
            let mut rest = rest.lock();
            let entry = rest.as_mut()?.next();
            match &entry {
                Some(Ok((key, value))) => {
                    bytes = bytes.saturating_sub((key.len() + value.len()) as u64);
                }
                Some(Err(_)) => {}
                None => *rest = None,
            }
            entry
        });
        let later = SnapshotHeader {
            meta: self.header.meta.clone(),
            is_store: true,
            ..SnapshotHeader::default()
        };
        stream::encode(&std::mem::replace(&mut self.header, later), Box::new(entries))
    }

    /// Returns whether the segment that was just read is the last one.
    pub(crate) fn is_complete(&self) -> bool {
        self.rest.lock().is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;
    use octopii_vfs::RealVfs;
    use octopii_vfs::internal::write_file_durable;

    use super::*;
    use crate::KvStore;
    use crate::snapshot::checkpoint::{Checkpoint, CheckpointStore, StagingGuard};
    use crate::snapshot::file;
    use crate::store::lsm::LsmStore;
    use crate::store::{StoreChanges, StoreKey};

    /// A store, and the three segments of a snapshot with five keys at revision 7.
    struct TestReceiver {
        store: CheckpointStore,
        dir: tempfile::TempDir,
    }

    impl TestReceiver {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let content: StoreChanges =
                (0..5).map(|n| (StoreKey::new(&[1, n]), Some(Bytes::new()))).collect();
            let header =
                SnapshotHeader { revision: 7, is_store: true, ..SnapshotHeader::default() };
            let mut segments =
                Checkpoint { header, stored: Arc::new(content), header_bytes: 0 }.into_segments();
            for number in 0..3 {
                let bytes: Vec<u8> = segments.next(4).flat_map(Result::unwrap).collect();
                write_file_durable(&RealVfs, &dir.path().join(number.to_string()), &bytes).unwrap();
                assert_eq!(segments.is_complete(), number == 2);
            }
            let store = Box::new(LsmStore::open(&dir.path().join("store"), 1 << 20).unwrap());
            Self { store: CheckpointStore::new(store, RealVfs::shared(), dir.path()), dir }
        }

        fn stage(&mut self, attempt: u64, number: u64) -> io::Result<StagingGuard> {
            let file = file::open(&RealVfs, &self.dir.path().join(number.to_string())).unwrap();
            let segment = SegmentPosition {
                attempt: (WireLeader { term: 1, node: 1 }, attempt),
                number,
                is_last: number == 2,
            };
            self.store.stage(&KvStore, segment, file, || false)
        }

        fn install(mut self) {
            let state = self.store.commit_staged().unwrap().state();
            assert_eq!((state.revision(), state.content().count()), (7, 5));
        }
    }

    #[test]
    fn only_consecutive_segments_of_one_attempt_are_staged() {
        let mut receiver = TestReceiver::new();
        for (attempt, number, is_ok) in [
            (1, 1, false),
            (1, 0, true),
            (1, 1, true),
            (2, 0, true),
            (1, 1, false),
            (2, 2, false),
            (2, 1, true),
            (2, 2, true),
        ] {
            assert!(receiver.store.commit_staged().is_err());
            assert_eq!(
                receiver.stage(attempt, number).is_ok(),
                is_ok,
                "segment {number} of attempt {attempt}"
            );
        }
        receiver.install();
    }

    #[test]
    fn staged_snapshot_stays_until_its_installation() {
        let mut receiver = TestReceiver::new();
        let _guards = [0, 1, 2].map(|number| receiver.stage(1, number).unwrap());
        receiver.stage(2, 0).unwrap_err();
        receiver.store.write(SnapshotHeader::default(), &mut StoreChanges::new()).unwrap();
        receiver.install();
    }

    #[test]
    fn checkpoint_discards_an_overtaken_snapshot() {
        let mut receiver = TestReceiver::new();
        receiver.stage(1, 0).unwrap();
        receiver.store.write(SnapshotHeader::default(), &mut StoreChanges::new()).unwrap();
        receiver.stage(1, 1).unwrap_err();
    }
}
