//! Garbage collection for blob files.
//!
//! Long values are in *blob files*, and the tables only point to them. A compaction therefore
//! copies no long value. It counts the pointers that it drops, and deletes a blob file when none is
//! left. To empty a file with much garbage, the store writes its live values again. That does not
//! change the content, so it is safe at any time.
//!
//! The collector of fjall is off. With random keys, it needs a compaction of the whole store, and
//! it opens any number of files at once.
//!
//! Octopii itself runs the compactions (`compactor.rs`), after old views have ended (`views.rs`).

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BinaryHeap};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;

use bytes::Buf;
use fjall::{CompressionType, KvSeparationOptions};
use lsm_tree::blob_tree::FragmentationMap;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::coding::Encode;
use lsm_tree::{AbstractTree, AnyTree, BlobFile, InternalValue, SeqNo, Slice, ValueType};

use super::StoreKey;
use super::error::{convert, mismatch};
use crate::protocol::wire::read_array;

/// Minimum length of a value in a blob file.
pub(super) const MIN_VALUE: u32 = 256;

/// Each file is synced on its own. A larger one delays the syncs of the log for longer.
const FILE_BYTES: u64 = 4 << 20;

/// Share of garbage from which a file is emptied.
const GARBAGE_PERCENT: u64 = 45;
/// The same on a disk with much free space. The collector then moves about half as many values.
const ROOMY_PERCENT: u64 = 65;
/// The same while the node frees space.
pub(super) const RECLAIMED_PERCENT: u64 = 20;

/// Files below this size are merged when there are [`MAX_SMALL_FILES`] of them.
const SMALL_BYTES: u64 = FILE_BYTES / 8;
const MAX_SMALL_FILES: usize = 32;

/// Maximum number of files that are emptied together. All of them are open, each with a buffer.
const MAX_EMPTIED_FILES: usize = 128;
const READ_BUFFER: usize = 64 << 10;

/// Length of a record without its key and value.
pub(super) const RECORD_HEADER: usize = 38;

/// A key and its value.
type BlobRecord = (StoreKey, Slice);

pub(super) fn options() -> KvSeparationOptions {
    // The default compression depends on the features that an application selects for fjall.
    KvSeparationOptions::default()
        .compression(CompressionType::None)
        .separation_threshold(MIN_VALUE)
        .file_target_size(FILE_BYTES)
        .age_cutoff(0.0)
}

/// Returns the share of garbage from which a file is emptied, for a store of `size` bytes.
pub(super) fn garbage_percent(free: u64, size: u64) -> u64 {
    if free / 2 >= size { ROOMY_PERCENT } else { GARBAGE_PERCENT }
}

/// Returns the size of the files to empty after a write of `bytes`. They free more than the write
/// has taken.
pub(super) fn budget(bytes: u64) -> u64 {
    4 * FILE_BYTES + bytes * 100 / GARBAGE_PERCENT
}

/// Chooses the blob files to empty.
#[derive(Default)]
pub(super) struct BlobGarbageCollector {
    files: BTreeMap<u64, BlobFileState>,
}

#[derive(Clone, Copy)]
struct BlobFileState {
    size: u64,
    /// An emptied file stays until a compaction has dropped its old pointers.
    is_emptied: bool,
}

impl BlobGarbageCollector {
    /// Empties files of about `budget` bytes. `write` must write their live values again, which it
    /// gets in the order of their keys.
    pub(super) fn empty_files(
        &mut self,
        tree: &AnyTree,
        budget: u64,
        min_percent: u64,
        write: impl FnOnce(&mut dyn Iterator<Item = io::Result<BlobRecord>>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut chosen = self.candidates(tree, min_percent)?;
        let mut bytes = 0;
        chosen.truncate(MAX_EMPTIED_FILES);
        chosen.retain(|(_, size)| {
            bytes += size;
            bytes - size < budget
        });
        write(&mut live_records(tree, &chosen)?)?;
        for (file, size) in chosen {
            self.files.insert(file.id(), BlobFileState { size, is_emptied: true });
        }
        Ok(())
    }

    /// Returns the size of the emptied files that still exist.
    pub(super) fn emptied_bytes(&self, tree: &AnyTree) -> u64 {
        let version = tree.current_version();
        let files = version.blob_files.iter().filter_map(|file| self.files.get(&file.id()));
        files.filter(|file| file.is_emptied).map(|file| file.size).sum()
    }

    /// Returns the files that are worth emptying with their sizes, those with most garbage first.
    fn candidates(&mut self, tree: &AnyTree, min_percent: u64) -> io::Result<Vec<(BlobFile, u64)>> {
        let version = tree.current_version();
        let garbage = decode_garbage(version.gc_stats())?;
        self.files.retain(|id, _| version.blob_files.contains_key(*id));
        let mut chosen = Vec::new();
        let mut small = Vec::new();
        for file in version.blob_files.iter() {
            let BlobGarbage { values, bytes } =
                garbage.get(&file.id()).copied().unwrap_or_default();
            if let Entry::Vacant(state) = self.files.entry(file.id()) {
                state.insert(BlobFileState {
                    size: file.path().metadata()?.len(),
                    is_emptied: false,
                });
            }
            let BlobFileState { size, is_emptied } = self.files[&file.id()];
            if is_emptied || values >= file.len() {
                continue;
            }
            // `bytes` lacks the keys, which can be longer than the values.
            let percent = (100 * bytes / size.max(1)).max(100 * values / file.len());
            if percent >= min_percent {
                chosen.push((percent, file, size));
            } else if size < SMALL_BYTES {
                small.push((percent, file, size));
            }
        }
        if small.len() >= MAX_SMALL_FILES {
            chosen.extend(small);
        }
        chosen.sort_unstable_by_key(|(percent, ..)| Reverse(*percent));
        Ok(chosen.into_iter().map(|(_, file, size)| (file.clone(), size)).collect())
    }
}

/// Returns the records of `files` that are current, in the order of their keys.
///
/// Each file is sorted, so a merge reads it once. The lookups then ascend too, and read each block
/// of a table once.
fn live_records(
    tree: &AnyTree,
    files: &[(BlobFile, u64)],
) -> io::Result<impl Iterator<Item = io::Result<BlobRecord>>> {
    let mut readers = Vec::new();
    let mut heads = BinaryHeap::new();
    for (index, (file, _)) in files.iter().enumerate() {
        let mut reader = read_records(file)?;
        heads.extend(reader.next().transpose()?.map(|(key, value)| Reverse((key, index, value))));
        readers.push(reader);
    }
    let mut next = move || {
        while let Some(Reverse((key, index, value))) = heads.pop() {
            heads.extend(
                readers[index].next().transpose()?.map(|(key, value)| Reverse((key, index, value))),
            );
            if current_file(tree, &key)? == Some(files[index].0.id()) {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}

/// Returns whether there is a file that no table points to.
pub(super) fn has_unused_file(tree: &AnyTree) -> io::Result<bool> {
    let version = tree.current_version();
    let garbage = decode_garbage(version.gc_stats())?;
    let is_unused = |file: &BlobFile| {
        garbage.get(&file.id()).is_some_and(|garbage| garbage.values >= file.len())
    };
    Ok(version.blob_files.iter().any(is_unused))
}

/// The values of a file that no table points to.
#[derive(Clone, Copy, Default)]
struct BlobGarbage {
    values: u64,
    bytes: u64,
}

// fjall has no accessors for the following. These functions read its disk format, which is stable
// within version 3.

/// Returns the garbage by the id of its file.
fn decode_garbage(map: &FragmentationMap) -> io::Result<BTreeMap<u64, BlobGarbage>> {
    let mut rest = &map.encode_into_vec()[..];
    let entries = (0..rest.try_get_u32_le()?).map(|_| {
        let id = rest.try_get_u64_le()?;
        let values = rest.try_get_u32_le()?.into();
        let _uncompressed = rest.try_get_u64_le()?;
        let bytes = rest.try_get_u64_le()?;
        Ok((id, BlobGarbage { values, bytes }))
    });
    entries.collect()
}

/// Returns the id of the blob file with the current value of `key`.
fn current_file(tree: &AnyTree, key: &[u8]) -> io::Result<Option<u64>> {
    let entry = tree.get_internal_entry(key, SeqNo::MAX).map_err(convert)?;
    Ok(entry.as_ref().and_then(decode_pointer).map(|pointer| pointer.file))
}

/// Location of a value in a blob file.
pub(super) struct BlobPointer {
    pub(super) offset: u64,
    pub(super) file: u64,
    pub(super) len: u64,
}

/// Returns `None` if the entry of a table is not a pointer.
pub(super) fn decode_pointer(entry: &InternalValue) -> Option<BlobPointer> {
    if entry.key.value_type != ValueType::Indirection {
        return None;
    }
    let mut numbers = decode_numbers(&entry.value);
    Some(BlobPointer { offset: numbers.next()?, file: numbers.next()?, len: numbers.next()? })
}

/// Returns the numbers of a pointer, which are in LEB128: the offset, the file, two lengths, and
/// the head if it has one.
pub(super) fn decode_numbers(pointer: &[u8]) -> impl Iterator<Item = u64> {
    let decode =
        |bytes: &[u8]| bytes.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    pointer.split_inclusive(|byte| *byte < 0x80).map(decode)
}

/// Returns the records of a file, and verifies each.
#[expect(
    clippy::disallowed_methods,
    reason = "the files of fjall are always on the real file system"
)]
pub(super) fn read_records(
    file: &BlobFile,
) -> io::Result<impl Iterator<Item = io::Result<BlobRecord>>> {
    let mut reader =
        BufReader::with_capacity(READ_BUFFER, File::open(file.path()).map_err(convert)?);
    let size = reader.get_ref().metadata()?.len();
    Ok((0..file.len()).map(move |_| read_record(&mut reader, size, || file.path().to_owned())))
}

/// Reads and verifies a record with a value of at most `max_len` bytes.
pub(super) fn read_record(
    reader: &mut impl Read,
    max_len: u64,
    path: impl Fn() -> PathBuf,
) -> io::Result<BlobRecord> {
    let header: [u8; RECORD_HEADER] = read_array(reader).map_err(convert)?;
    let (magic, mut rest) = header.split_at(4);
    let checksum = rest.get_u128_le();
    let _seqno = rest.get_u64_le();
    let key_len = rest.get_u16_le();
    let uncompressed_len = rest.get_u32_le();
    let len = rest.get_u32_le();
    if magic != b"BLOB" || len != uncompressed_len || u64::from(len) > max_len {
        return Err(mismatch(&path()));
    }
    let key = StoreKey::from_reader(reader, key_len.into()).map_err(convert)?;
    let value = Slice::from_reader(reader, len as usize).map_err(convert)?;
    let mut hasher = ChecksummedWriter::new(io::sink());
    hasher.write_all(&key)?;
    hasher.write_all(&value)?;
    if hasher.checksum().into_u128() == checksum {
        Ok((key, value))
    } else {
        Err(mismatch(&path()))
    }
}
