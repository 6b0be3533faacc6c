//! Lets a local copy clone its large files, on a file system such as XFS or btrfs.
//!
//! The source becomes the basis of the wanted file. As for a moved file, the receiver then clones
//! the basis, and verifies the clone with the digest of the sender.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::clone_content;
use octopii_vfs::{DirHandle, OpenMode};

use super::apply::page::PageResult;
use super::checker::ManifestChecker;
use super::requested::BasisFile;
use super::target_dir::TargetDir;
use crate::directory::protocol::EntryVerdict;
use crate::directory::protocol::chunk::is_small;

/// Remembers whether a clone works, for each device of the source and each mount of the
/// destination.
#[derive(Debug, Default)]
pub(crate) struct CloneSupport(BTreeMap<(u64, Option<PathBuf>), bool>);

impl CloneSupport {
    /// Changes the verdict on each wanted file of a page that can be cloned. Blocks.
    pub(crate) fn suggest(
        &mut self,
        root: &TargetDir,
        checker: &ManifestChecker,
        page: &mut PageResult,
    ) {
        let Some(source) = &checker.terms.local_source else { return };
        let awaited = checker.awaited_files();
        for (entry, verdict) in (page.first..).zip(&mut page.verdicts) {
            if *verdict != EntryVerdict::Wanted {
                continue;
            }
            let Some(file) = awaited.get(entry).filter(|file| !is_small(file.size)) else {
                continue;
            };
            // After an error, the file takes the ordinary way, which reports the cause.
            if self.can_clone(root, source, &file.path).unwrap_or(false) {
                let basis =
                    BasisFile::new(Arc::clone(source), root.within(&file.path).to_owned(), true);
                awaited.set_basis(
                    entry,
                    Some(BasisFile {
                        fallback: file.basis.map(Box::new),
                        is_source: true,
                        ..basis
                    }),
                );
                *verdict = EntryVerdict::Similar;
            }
        }
    }

    /// Finds out by a trial, because the type of a file system does not say whether it was made
    /// with clones.
    fn can_clone(&mut self, root: &TargetDir, source: &DirHandle, path: &Path) -> io::Result<bool> {
        let (device, _inode) = source.attributes(root.within(path))?.id;
        let pair = (device, root.staging.mount_of(path));
        if let Some(known) = self.0.get(&pair) {
            return Ok(*known);
        }
        let from = source.open(root.within(path), OpenMode::Read)?;
        let trial = root.staging.beside(path);
        let works = clone_content(&*from, &*root.base.open(&trial, OpenMode::CreateNew)?);
        root.staging.discard(&trial);
        self.0.insert(pair, works);
        Ok(works)
    }
}
