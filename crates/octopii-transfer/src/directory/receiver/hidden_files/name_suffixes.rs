//! Index of the numbered copies of one directory. With it, a transfer need not look at the copies
//! of other sources.
//!
//! The index is a file in the state directory, with the owner of number n in slot n. It only saves
//! time, and is not synced: the receiver looks at every copy without a valid slot.

use std::iter;
use std::path::{Path, PathBuf};

use octopii_vfs::{OpenMode, Vfs};

use super::owner::{OwnerRecord, WriteRequest};
use super::owner_store::{hashed, open_or_create};
use crate::digest::checksum;

const LOG: &str = "octopii_transfer::directory::receiver::place::name_suffixes";

pub(super) const IN_STATE: &str = "numbers";

/// Length of a slot in bytes: a checksum, the length of the owner's record, and that record.
const SLOT: usize = 256;
/// Slots per read.
const PAGE: u64 = 1024;

/// Number of the latest copies in which a fresh transfer can continue an interrupted one.
const CONTINUED: u64 = 16;

/// The index of one name. All methods block.
pub(crate) struct NameSuffixIndex<'a> {
    vfs: &'a dyn Vfs,
    /// `None` without a state directory.
    path: Option<PathBuf>,
}

impl<'a> NameSuffixIndex<'a> {
    /// Returns the index for the directory at `unnumbered`, a path without symbolic links.
    pub(crate) fn new(vfs: &'a dyn Vfs, state_dir: Option<&Path>, unnumbered: &Path) -> Self {
        Self { vfs, path: state_dir.map(|dir| dir.join(IN_STATE).join(hashed(unnumbered))) }
    }

    /// Returns all numbers from 0 on, except those of copies that the sender cannot update.
    pub(crate) fn candidates(&self, claim: &WriteRequest) -> impl Iterator<Item = u64> {
        // Most transfers get the name without a number, and need not open the index.
        let numbered = iter::once_with(|| self.indexed(claim).filter(|n| *n > 0));
        iter::once(0).chain(numbered.flatten())
    }

    fn indexed(&self, claim: &WriteRequest) -> impl Iterator<Item = u64> {
        let file = self.path.as_ref().and_then(|path| self.vfs.open(path, OpenMode::Read).ok());
        let slots = file.as_ref().and_then(|file| file.len().ok()).unwrap_or(0) / SLOT as u64;

        let mut page = Vec::new();
        (0..=u64::from(u32::MAX)).filter(move |&n| {
            let Some(file) = &file else { return true };
            if n >= slots {
                return true;
            }

            if n % PAGE == 0 {
                page.resize((slots - n).min(PAGE) as usize * SLOT, 0);
                if file.read_exact_at(&mut page, n * SLOT as u64).is_err() {
                    page.fill(0);
                }
            }
            let start = (n % PAGE) as usize * SLOT;
            let Some(owner) = decode(&page[start..start + SLOT]) else { return true };

            let is_continued = !claim.is_fresh || n + CONTINUED >= slots;
            is_continued && owner.check_sender(claim).is_ok()
        })
    }

    /// Records the owner of a numbered copy. The name without a number has no slot: every transfer
    /// looks at it.
    pub(crate) fn note(&self, n: u64, owner: &OwnerRecord) {
        let Some(path) = &self.path else { return };
        if n == 0 {
            return;
        }

        let record = owner.encode();
        let mut slot = [&checksum(&[&record])[..], &[record.len() as u8], &record].concat();
        slot.resize(SLOT, 0);

        let written = open_or_create(self.vfs, path)
            .and_then(|file| file.write_all_at(&slot, n * SLOT as u64));
        if let Err(e) = written {
            tracing::debug!(
                target: LOG, path = %path.display(),
                "cannot add a numbered directory to its index: {e}"
            );
        }
    }
}

fn decode(slot: &[u8]) -> Option<OwnerRecord> {
    let (expected, rest) = slot.split_first_chunk()?;
    let (len, rest) = rest.split_first()?;
    let record = rest.get(..usize::from(*len))?;
    if checksum(&[record]) != *expected {
        return None;
    }
    OwnerRecord::decode(record).ok()
}
