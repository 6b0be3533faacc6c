//! Garbage collection for blob files.
//!
//! Long values are in *blob files*, and the tables only point to them. A compaction therefore copies no long value.
//! It counts the pointers that it drops, and deletes a blob file when none is left. To empty a file with much
//! garbage, the store writes its live values again. That does not change the content, so it is safe at any time.
//!
//! The collector of fjall is off. With random keys, it needs a compaction of the whole store, and it opens any
//! number of files at once.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};

use bytes::Buf;
use fjall::{CompressionType, KvSeparationOptions};
use lsm_tree::blob_tree::FragmentationMap;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::coding::Encode;
use lsm_tree::{AbstractTree, AnyTree, BlobFile, InternalValue, SeqNo, ValueType};

use super::Key;
use super::error::{convert, mismatch};
use crate::protocol::wire::read_array;

/// Minimum length of a value in a blob file.
pub(super) const MIN_VALUE: u32 = 256;

/// Each file is synced on its own. A larger one delays the syncs of the log for longer.
const FILE_BYTES: u64 = 4 << 20;

/// Share of garbage from which a file is emptied.
pub(super) const GARBAGE_PERCENT: u64 = 45;
/// The same while the node frees space.
pub(super) const RECLAIMED_PERCENT: u64 = 20;

/// Files below this size are merged when there are [`MAX_SMALL_FILES`] of them.
const SMALL_BYTES: u64 = FILE_BYTES / 8;
const MAX_SMALL_FILES: usize = 32;

pub(super) fn options() -> KvSeparationOptions {
    // The default compression depends on the features that an application selects for fjall.
    KvSeparationOptions::default()
        .compression(CompressionType::None)
        .separation_threshold(MIN_VALUE)
        .file_target_size(FILE_BYTES)
        .age_cutoff(0.0)
}

/// Returns the size of the files to empty after a write of `bytes`. They free more than the write has taken.
pub(super) fn budget(bytes: u64) -> u64 {
    4 * FILE_BYTES + bytes * 100 / GARBAGE_PERCENT
}

/// Chooses the blob files to empty.
#[derive(Default)]
pub(super) struct Collector {
    files: BTreeMap<u64, FileState>,
}

#[derive(Clone, Copy)]
struct FileState {
    size: u64,
    /// An emptied file stays until a compaction has dropped its old pointers.
    is_emptied: bool,
}

impl Collector {
    /// Returns the keys that the caller must write again, to empty files of about `budget` bytes.
    pub(super) fn keys_to_move(
        &mut self,
        tree: &AnyTree,
        budget: u64,
        min_percent: u64,
    ) -> io::Result<BTreeSet<Key>> {
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for (file, size) in self.candidates(tree, min_percent)? {
            if bytes >= budget {
                break;
            }
            for key in read_keys(&file)? {
                if current_file(tree, &key)? == Some(file.id()) {
                    keys.insert(key);
                }
            }
            self.files.insert(file.id(), FileState { size, is_emptied: true });
            bytes += size;
        }
        Ok(keys)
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
        let (mut chosen, mut small) = (Vec::new(), Vec::new());
        for file in version.blob_files.iter() {
            let Garbage { values, bytes } = garbage.get(&file.id()).copied().unwrap_or_default();
            if let Entry::Vacant(state) = self.files.entry(file.id()) {
                state.insert(FileState { size: file.path().metadata()?.len(), is_emptied: false });
            }
            let FileState { size, is_emptied } = self.files[&file.id()];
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

/// Returns whether there is a file that no table points to.
pub(super) fn has_unused_file(tree: &AnyTree) -> io::Result<bool> {
    let version = tree.current_version();
    let garbage = decode_garbage(version.gc_stats())?;
    let is_unused =
        |file: &BlobFile| garbage.get(&file.id()).is_some_and(|garbage| garbage.values >= file.len());
    Ok(version.blob_files.iter().any(is_unused))
}

/// The values of a file that no table points to.
#[derive(Clone, Copy, Default)]
struct Garbage {
    values: u64,
    bytes: u64,
}

// fjall has no accessors for the following. These functions read its disk format, which is stable within version 3.

/// Returns the garbage by the id of its file.
fn decode_garbage(map: &FragmentationMap) -> io::Result<BTreeMap<u64, Garbage>> {
    let mut rest = &map.encode_into_vec()[..];
    let entries = (0..rest.try_get_u32_le()?).map(|_| {
        let (id, values) = (rest.try_get_u64_le()?, rest.try_get_u32_le()?.into());
        let (_uncompressed, bytes) = (rest.try_get_u64_le()?, rest.try_get_u64_le()?);
        Ok((id, Garbage { values, bytes }))
    });
    entries.collect()
}

/// Returns the id of the blob file with the current value of `key`.
fn current_file(tree: &AnyTree, key: &[u8]) -> io::Result<Option<u64>> {
    let entry = tree.get_internal_entry(key, SeqNo::MAX).map_err(convert)?;
    Ok(entry.as_ref().and_then(decode_pointer).map(|pointer| pointer.file))
}

/// Location of a value in a blob file.
pub(super) struct Pointer {
    file: u64,
    pub(super) len: u64,
}

/// Returns `None` if the entry of a table is not a pointer.
pub(super) fn decode_pointer(entry: &InternalValue) -> Option<Pointer> {
    if entry.key.value_type != ValueType::Indirection {
        return None;
    }
    // The offset, the file and two lengths, each in LEB128.
    let decode = |bytes: &[u8]| bytes.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    let mut numbers = entry.value.split_inclusive(|byte| *byte < 0x80).map(decode).skip(1);
    Some(Pointer { file: numbers.next()?, len: numbers.next()? })
}

/// Verifies each record of a file, and returns the keys.
#[expect(clippy::disallowed_methods, reason = "the files of fjall are always on the real file system")]
pub(super) fn read_keys(file: &BlobFile) -> io::Result<Vec<Key>> {
    let mut reader = BufReader::with_capacity(256 << 10, File::open(file.path()).map_err(convert)?);
    let read_record = |_| {
        let header: [u8; 38] = read_array(&mut reader)?;
        let (magic, mut rest) = header.split_at(4);
        let (checksum, _seqno, key_len) = (rest.get_u128_le(), rest.get_u64_le(), rest.get_u16_le());
        let (uncompressed_len, len) = (rest.get_u32_le(), rest.get_u32_le());
        let key = Key::from_reader(&mut reader, key_len.into())?;
        let mut hasher = ChecksummedWriter::new(io::sink());
        hasher.write_all(&key)?;
        io::copy(&mut reader.by_ref().take(len.into()), &mut hasher)?;
        let is_intact =
            magic == b"BLOB" && len == uncompressed_len && hasher.checksum().into_u128() == checksum;
        if is_intact { Ok(key) } else { Err(mismatch(file.path())) }
    };
    (0..file.len()).map(read_record).collect::<io::Result<_>>().map_err(convert)
}
