//! `-H --inplace`: the files at the destination that have several names, and whether these are
//! still one file at the source.
//!
//! A write reaches all names. If the source has separated two of them, it would give one the
//! content of the other. The later name can be anywhere in the manifest, so the
//! [scan](super::TransferPass::Scan) finds that out.

use std::collections::BTreeMap;

use octopii_vfs::Status;

use super::compare::FileId;
use super::hard_links::HardLinkKey;

/// Maximum number of files that are remembered. Further ones are replaced.
const MAX_FILES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct MultiLinkFiles {
    by_id: BTreeMap<FileId, ListedNames>,
    /// Whether the scan is complete. With `--inplace`, it lists all files.
    has_ended: bool,
}

/// The names of one file that the scan has listed.
#[derive(Debug)]
struct ListedNames {
    count: u64,
    /// The source of the first name. `None` if it has no other one.
    source: Option<HardLinkKey>,
    are_separated: bool,
}

impl MultiLinkFiles {
    /// Notes the file that the destination has under a listed name.
    pub(super) fn note(&mut self, found: &Status, source: Option<HardLinkKey>) {
        if let Some(names) = self.by_id.get_mut(&found.attributes.id) {
            names.count += 1;
            names.are_separated |= source.is_none() || source != names.source;
        } else if found.links > 1 && self.by_id.len() < MAX_FILES {
            self.by_id.insert(
                found.attributes.id,
                ListedNames { count: 1, source, are_separated: false },
            );
        }
    }

    pub(super) fn end_scan(&mut self) {
        self.has_ended = true;
    }

    /// Returns whether all names of a file are known to have one source, or to be no part of the
    /// run.
    pub(super) fn has_one_source(&self, found: &Status) -> bool {
        let Some(names) = self.by_id.get(&found.attributes.id) else { return false };
        let has_seen_all = names.count >= found.links || self.has_ended;
        has_seen_all && !names.are_separated
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{RealVfs, Vfs};

    use super::*;

    #[test]
    fn an_unlisted_name_is_outside_the_run_only_after_a_whole_scan() {
        let mut found = RealVfs.open_dir("/".as_ref()).unwrap().status("".as_ref()).unwrap();
        found.links = 2;
        let mut files = MultiLinkFiles::default();
        assert!(!files.has_one_source(&found));

        files.note(&found, None);
        assert!(!files.has_one_source(&found));

        files.end_scan();
        assert!(files.has_one_source(&found));
    }
}
