//! Keeps the head of a long value in the pointer to it, so that a command learns the revisions and
//! the lease of a key without reading its value.
//!
//! fjall ignores the bytes behind a pointer, and its compactions copy them. Earlier releases
//! therefore read these tables, and their pointers without a head stay valid.

use std::io;

use lsm_tree::{AbstractTree, BlobTree, InternalValue, Table, ValueType};
use octopii_vfs::{RealVfs, Vfs};

use super::blobs::{MIN_VALUE, decode_numbers};
use super::error::convert;
use super::state::KeyNamespace;
use super::{ValueHead, damaged};

/// Tables that are this many times as large as their long values get no heads. A few values do not
/// justify a second write.
const MAX_RATIO: u64 = 16;

/// The heads of the long values in one write, in their order.
#[derive(Default)]
pub(super) struct ValueHeads {
    numbers: Vec<[u64; 3]>,
    value_bytes: u64,
}

impl ValueHeads {
    pub(super) fn collect(&mut self, entry: &InternalValue) {
        if is_wanted(entry) && entry.value.len() >= MIN_VALUE as usize {
            self.numbers.extend(ValueHead::of(&entry.value).numbers);
            self.value_bytes += entry.value.len() as u64;
        }
    }

    /// Replaces the new `tables` by copies with heads, unless their long values are few and short.
    ///
    /// fjall reveals the place of a value only in a finished table, so the heads need this second
    /// pass.
    pub(super) fn add(self, tree: &BlobTree, tables: Vec<Table>) -> io::Result<Vec<Table>> {
        if MAX_RATIO * self.value_bytes <= tables.iter().map(|table| table.metadata.file_size).sum()
        {
            return Ok(tables);
        }
        let mut heads = self.numbers.into_iter();
        let mut copies = Vec::new();
        let mut pointer = Vec::new();
        for table in tables {
            let entries = table.scan().map_err(convert)?.map(|entry| {
                let mut entry = entry?;
                if entry.key.value_type == ValueType::Indirection && is_wanted(&entry) {
                    entry.value[..].clone_into(&mut pointer);
                    append_head(&mut pointer, heads.next().ok_or(lsm_tree::Error::Unrecoverable)?);
                    entry.value = pointer[..].into();
                }
                Ok(entry)
            });
            copies.extend(
                tree.index.flush_to_tables(entries).map_err(convert)?.unwrap_or_default().0,
            );
            if let Some(open_files) = &tree.tree_config().descriptor_table {
                open_files.remove_for_table(&(tree.id(), table.id()).into());
            }
            RealVfs.remove_file(&table.path)?;
        }
        heads.next().map_or(Ok(copies), |_| {
            Err(damaged(
                "it uses an unexpected size threshold for storing large values in separate files",
            ))
        })
    }
}

fn is_wanted(entry: &InternalValue) -> bool {
    entry.key.user_key[0] == KeyNamespace::Application as u8
}

fn append_head(pointer: &mut Vec<u8>, numbers: [u64; 3]) {
    for mut number in numbers {
        while number >= 0x80 {
            pointer.push(number as u8 | 0x80);
            number >>= 7;
        }
        pointer.push(number as u8);
    }
}

/// Returns the head of the value that the entry of a table contains, or points to.
pub(super) fn decode(entry: &InternalValue) -> ValueHead {
    if entry.key.value_type != ValueType::Indirection {
        return ValueHead::of(&entry.value);
    }
    let mut numbers = decode_numbers(&entry.value).skip(3);
    let len = numbers.next().unwrap_or(0) as usize;
    let mut head = || Some([numbers.next()?, numbers.next()?, numbers.next()?]);
    ValueHead { len, numbers: head() }
}
