//! Files that grow between their entry in the manifest and their transfer.
//!
//! Length and time cannot tell a file that has grown from a longer one that has replaced it. The beginning of the
//! longer one would be a damaged file. The walk therefore takes a sample of the files that are likely to grow.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use octopii_vfs::{Attributes, DirHandle, OpenMode, Timestamp};

use crate::Digest;
use crate::directory::protocol::chunk::is_small;
use crate::protocol::MAX_BLOCK;
use crate::protocol::sample::sample;
use crate::sender::checkpoints::Checkpoints;
use crate::sender::source::{BlockReader, DirFile, OpenSource, age};

/// Files that were modified within this time get a sample.
const RECENT: Duration = Duration::from_secs(3600);

/// After this number of samples, a small file gets one only if it is [`ACTIVE`]. A new tree would otherwise be read
/// twice.
const MANY: usize = 1024;
const ACTIVE: Duration = Duration::from_secs(1);

/// Maximum number of samples of one directory.
const MAX_SAMPLES: usize = 8192;

type ByEntry = BTreeMap<(PathBuf, u64, Timestamp), Digest>;

/// Samples of recently modified files, by path, length and time.
#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<ByEntry>);

impl Samples {
    /// Takes a sample of a file that the walk has just found, if the file is likely to grow. Blocks.
    pub(crate) fn take(&self, root: &DirHandle, path: &Path, found: &Attributes) {
        let (age, taken) = (age(found.modified), self.lock().len());
        let limit = if taken >= MANY && is_small(found.len) { ACTIVE } else { RECENT };
        if age > limit || taken >= MAX_SAMPLES {
            return;
        }
        // An unreadable file fails when it is sent.
        let Ok(file) = root.open(path, OpenMode::Read) else { return };
        let read = |offset, len| {
            let mut part = vec![0; len];
            file.read_exact_at(&mut part, offset).map(|()| part)
        };
        if let Ok(sample) = sample(found.len, read) {
            self.lock().entry((path.to_owned(), found.len, found.modified)).or_insert(sample);
        }
    }

    pub(crate) fn get(&self, path: &Path, len: u64, modified: Timestamp) -> Option<Digest> {
        self.lock().get(&(path.to_owned(), len, modified)).copied()
    }

    /// Reads the listed part of a small file that has grown into `content`, and returns its digest. Returns `None`
    /// after any other change. Blocks.
    pub(crate) fn read_grown(
        &self,
        root: &DirHandle,
        path: &Path,
        (len, modified): (u64, Timestamp),
        content: &mut Vec<u8>,
    ) -> Option<Digest> {
        let file = DirFile {
            root: Arc::clone(root),
            root_path: PathBuf::new(),
            path: path.to_owned(),
            len,
            modified_ns: i128::from(modified.seconds) * 1_000_000_000 + i128::from(modified.nanoseconds),
            sample: Some(self.get(path, len, modified)?),
            is_listed: true,
        };
        let source = Arc::new(OpenSource::beneath(&file).ok()?);
        let mut reader = BlockReader::new(source, Arc::new(Checkpoints::in_memory()));
        // The read behind the last block completes the check of the source.
        let blocks = reader.next_blocks(MAX_BLOCK, len.div_ceil(MAX_BLOCK.into()) as usize + 1).ok()?;
        content.clear();
        blocks.iter().for_each(|block| content.extend_from_slice(&block.content));
        Some(reader.digest())
    }

    fn lock(&self) -> MutexGuard<'_, ByEntry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
