//! Reads long values that nobody will ask for again soon, so they do not displace others from the
//! cache of fjall.
//!
//! A snapshot reads several of them at a time, where fjall would make a system call for each.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use lsm_tree::file::BLOBS_FOLDER;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, SeqNo, Slice, Tree, ValueType};

use super::blobs::{BlobPointer, RECORD_HEADER, decode_pointer, read_record};
use super::error::{convert, mismatch};
use super::{StoreKey, damaged};

/// Bytes that a scan reads at once. Each blob file is sorted, so the following records are the next
/// ones that it needs there.
const WINDOW: usize = 8 << 10;
/// Memory for the windows of all files, in bytes. A store with very many files gets shorter ones.
const ALL_WINDOWS: usize = 16 << 20;

/// Returns the value of `key` for the view at `seqno`.
pub(super) fn get(tree: &AnyTree, key: &[u8], seqno: SeqNo) -> io::Result<Option<Slice>> {
    let entry = tree.get_internal_entry(key, seqno).map_err(convert)?;
    entry.map(|entry| UncachedBlobReader::default().value(tree, &entry)).transpose()
}

/// Returns the entries in `keys` for the view at `seqno`. The result keeps their files on disk.
///
/// Its start briefly blocks all other reads, so it does not suit frequent searches.
pub(super) fn scan(
    tree: AnyTree,
    keys: &Range<StoreKey>,
    seqno: SeqNo,
) -> impl Iterator<Item = io::Result<(StoreKey, Slice)>> + use<> {
    let version = tree.get_version_history_lock().get_version_for_snapshot(seqno);
    let window = WINDOW.min(ALL_WINDOWS / tree.blob_file_count().max(1));
    let mut reader = UncachedBlobReader { window, ..UncachedBlobReader::default() };
    Tree::create_internal_range(version, keys, seqno, None).map(move |entry| {
        let entry = entry.map_err(convert)?;
        reader.value(&tree, &entry).map(|value| (entry.key.user_key, value))
    })
}

#[derive(Default)]
struct UncachedBlobReader {
    /// Length of a read for short records.
    window: usize,
    /// The offset and the bytes of the latest read, by the id of its file.
    windows: BTreeMap<u64, (u64, Vec<u8>)>,
}

impl UncachedBlobReader {
    /// Returns the value that the entry of a table contains, or points to.
    fn value(&mut self, tree: &AnyTree, entry: &InternalValue) -> io::Result<Slice> {
        if entry.key.value_type != ValueType::Indirection {
            return Ok(entry.value.clone());
        }
        let BlobPointer { offset, file, len } =
            decode_pointer(entry).ok_or_else(|| damaged("a pointer is too short"))?;
        let needed = RECORD_HEADER + entry.key.user_key.len() + len as usize;
        let verify = |mut record: &[u8]| {
            let (key, value) = read_record(&mut record, len, || path(tree, file))?;
            if key == entry.key.user_key { Ok(value) } else { Err(mismatch(&path(tree, file))) }
        };
        if let Some((start, bytes)) = self.windows.get(&file)
            && let Some(record) =
                offset.checked_sub(*start).and_then(|at| bytes.get(at as usize..)?.get(..needed))
        {
            return verify(record);
        }
        let opened = open(tree, file).map_err(convert)?;
        let mut bytes = vec![0; if 2 * needed <= self.window { self.window } else { needed }];
        match opened.read_exact_at(&mut bytes, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                bytes.truncate(needed);
                opened.read_exact_at(&mut bytes, offset)
            }
            read => read,
        }
        .map_err(convert)?;
        let value = verify(&bytes)?;
        if needed < bytes.len() {
            self.windows.insert(file, (offset, bytes));
        }
        Ok(value)
    }
}

fn path(tree: &AnyTree, file: u64) -> PathBuf {
    tree.tree_config().path.join(BLOBS_FOLDER).join(file.to_string())
}

/// Shares the open files of fjall, which limits their number.
#[expect(
    clippy::disallowed_methods,
    reason = "the files of fjall are always on the real file system"
)]
fn open(tree: &AnyTree, file: u64) -> io::Result<Arc<File>> {
    let files = tree.tree_config().descriptor_table.as_ref();
    let id = (tree.id(), file).into();
    if let Some(opened) = files.and_then(|files| files.access_for_blob_file(&id)) {
        return Ok(opened);
    }
    let opened = Arc::new(File::open(path(tree, file))?);
    files.inspect(|files| files.insert_for_blob_file(id, Arc::clone(&opened)));
    Ok(opened)
}
