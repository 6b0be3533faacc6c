//! Creates further names of received files.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::copy_content;
use octopii_vfs::{DirHandle, EntryKind, OpenMode};
use parking_lot::Mutex;

use crate::FailureReason;
use crate::directory::path::stays_inside;
use crate::directory::receiver::failure::{EntryFailure, LEADS_OUTSIDE, failed};
use crate::protocol::inode::Inode;
use crate::receiver::write::archived::ArchiveRules;

/// Maximum number of ids in [`HardLinkTargets`]. They take about 30 bytes each.
const MAX_KEPT: usize = 1 << 20;

/// State of the entries to which hard links can refer. It takes two bits for each entry.
#[derive(Debug, Default)]
pub(crate) struct HardLinkTargets(Mutex<LinkTargetSets>);

#[derive(Debug, Default)]
struct LinkTargetSets {
    wanted: EntrySet,
    failed: EntrySet,
    /// Ids of unchanged files with several names.
    kept: BTreeSet<(u64, u64)>,
}

#[derive(Debug, Default)]
struct EntrySet(Vec<u64>);

impl EntrySet {
    fn insert(&mut self, entry: u64) {
        let word = (entry / 64) as usize;
        self.0.resize(self.0.len().max(word + 1), 0);
        self.0[word] |= 1 << (entry % 64);
    }

    fn contains(&self, entry: u64) -> bool {
        self.0.get((entry / 64) as usize).is_some_and(|word| word & (1 << (entry % 64)) != 0)
    }
}

impl HardLinkTargets {
    pub(crate) fn set_wanted(&self, entry: u64) {
        self.0.lock().wanted.insert(entry);
    }

    pub(crate) fn set_failed(&self, entry: u64) {
        self.0.lock().failed.insert(entry);
    }

    /// Returns whether this transfer replaces the entry.
    pub(crate) fn is_wanted(&self, entry: u64) -> bool {
        self.0.lock().wanted.contains(entry)
    }

    /// Fails if the entry has failed. Its path can then have an older version.
    pub(crate) fn check(&self, entry: u64) -> Result<(), EntryFailure> {
        match self.0.lock().failed.contains(entry) {
            true => Err(EntryFailure::new(
                FailureReason::Link,
                "cannot create this hard link: its target failed to transfer, or was replaced \
                 meanwhile",
            )),
            false => Ok(()),
        }
    }

    /// Records that an existing file stays. Returns false if it stays for an earlier entry, which
    /// is another file at the source.
    pub(crate) fn keep(&self, id: (u64, u64)) -> bool {
        let kept = &mut self.0.lock().kept;
        if kept.len() < MAX_KEPT { kept.insert(id) } else { !kept.contains(&id) }
    }
}

/// A hard link that waits for the outcomes of all earlier entries. Paths are below the base.
#[derive(Debug)]
pub(crate) struct PendingHardLink {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    /// Number of directories between the root and the link.
    pub(crate) depth: usize,
    pub(crate) first: u64,
    pub(crate) first_path: PathBuf,
    pub(crate) link_targets: Arc<HardLinkTargets>,
    pub(crate) rules: Arc<ArchiveRules>,
    /// Whether the policy allows symbolic links that stay inside.
    pub(crate) allows_links: bool,
}

impl PendingHardLink {
    /// Creates the link under the hidden name `at`. Blocks.
    pub(crate) fn stage(&self, base: &DirHandle, at: &Path) -> Result<(), EntryFailure> {
        self.link_targets.check(self.first)?;
        let kind = base
            .attributes(&self.first_path)
            .map_err(failed("looking up the target of the hard link"))?
            .kind;
        // A relative target has another meaning in another directory.
        if kind == EntryKind::Link && !self.rules.is_privileged {
            let target = base.read_link(&self.first_path).map_err(failed("reading the link"))?;
            if !self.allows_links || !stays_inside(target.as_bytes(), self.depth) {
                return Err(EntryFailure::new(FailureReason::Link, LEADS_OUTSIDE));
            }
        }
        match base.create_hard_link(at, &self.first_path) {
            Err(e) if kind == EntryKind::File => {
                self.copy(base, at).map_err(failed("copying the target of the hard link"))?;
                self.rules.warnings.add(
                    &self.path,
                    &format!("the receiver stored a copy in place of a hard link: {}", e.kind()),
                );
                Ok(())
            }
            linked => linked.map_err(failed("making a hard link")),
        }
    }

    /// Copies the file with its holes and metadata. Durable when this returns.
    fn copy(&self, base: &DirHandle, at: &Path) -> io::Result<()> {
        let status = base.status(&self.first_path)?;
        let attributes = base.extended_attributes(&self.first_path)?;
        let from = base.open(&self.first_path, OpenMode::Read)?;
        let to = base.open(at, OpenMode::CreateNew)?;
        copy_content(&*from, &*to, status.attributes.len, &|| true)?;
        let inode =
            Inode::new(&status, attributes, |cause| self.rules.warnings.add(&self.path, cause));
        if !self.rules.admit(inode, &self.path).apply(to.inode(), &self.path) {
            to.set_attributes(status.attributes.mode & 0o777, Some(status.attributes.modified))?;
        }
        to.sync_all()
    }
}
