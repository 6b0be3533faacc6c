//! Finds the names that belong to one file.
//!
//! The table has a record for each file with names that the walk has not reached. If these names
//! lie outside the directory, the record stays to the end. A record therefore takes only about 45
//! bytes and its name.
//!
//! The sender names the first path in each further entry. The receiver then stores only two bits
//! for an entry.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::Status;

/// Maximum memory of the table, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Estimated memory for an entry of the map, in bytes.
const MAP_COST: usize = 32;

/// First names of files with several names.
#[derive(Debug, Default)]
pub(super) struct HardLinkTable {
    /// By device and inode: the position of the record, and the number of names to come.
    files: BTreeMap<u64, BTreeMap<u64, (u32, u32)>>,
    count: usize,
    /// Records of files (entry, position of the directory, name) and of directories (path).
    records: Vec<u8>,
    /// Latest directory with a record, and its position.
    dir: Option<(PathBuf, u32)>,
}

impl HardLinkTable {
    /// Returns the entry and the path of the first name of this file.
    pub(super) fn take(&mut self, status: &Status) -> Option<(u64, PathBuf)> {
        let (device, inode) = status.attributes.id;
        let files = self.files.get_mut(&device)?;
        let (at, remaining) = files.get_mut(&inode)?;
        let at = *at as usize;
        *remaining -= 1;
        if *remaining == 0 {
            files.remove(&inode);
            self.count -= 1;
        }
        let (entry, rest) = self.records[at..].split_first_chunk()?;
        let (dir, name) = rest.split_first_chunk()?;
        let dir = &self.records[u32::from_le_bytes(*dir) as usize..];
        Some((u64::from_le_bytes(*entry), read_path(dir)?.join(read_path(name)?)))
    }

    /// Records the first name of a file with several. Returns false if the table is full.
    pub(super) fn insert(&mut self, status: &Status, entry: u64, path: &Path) -> bool {
        if self.count == 0 {
            self.records.clear();
            self.dir = None;
        }
        if self.records.len() + self.count * MAP_COST > MAX_BYTES {
            return false;
        }
        let parent = path.parent().unwrap_or(Path::new(""));
        let dir = match &self.dir {
            Some((latest, at)) if latest == parent => *at,
            _ => {
                let at = self.records.len() as u32;
                self.put_path(parent.as_os_str());
                self.dir = Some((parent.to_owned(), at));
                at
            }
        };
        let at = self.records.len() as u32;
        self.records.extend_from_slice(&entry.to_le_bytes());
        self.records.extend_from_slice(&dir.to_le_bytes());
        self.put_path(path.file_name().unwrap_or_default());
        let (device, inode) = status.attributes.id;
        let remaining = u32::try_from(status.links - 1).unwrap_or(u32::MAX);
        let earlier = self.files.entry(device).or_default().insert(inode, (at, remaining));
        self.count += usize::from(earlier.is_none());
        true
    }

    fn put_path(&mut self, path: &OsStr) {
        self.records.extend_from_slice(path.as_bytes());
        self.records.push(0);
    }
}

fn read_path(record: &[u8]) -> Option<&Path> {
    record.split(|byte| *byte == 0).next().map(|path| Path::new(OsStr::from_bytes(path)))
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{Attributes, EntryKind, Timestamp};

    use super::*;

    fn file(inode: u64, links: u64) -> Status {
        let modified = Timestamp::default();
        let mut status = Status::from(Attributes {
            kind: EntryKind::File,
            len: 0,
            mode: 0,
            modified,
            id: (1, inode),
        });
        status.links = links;
        status
    }

    #[test]
    fn table_is_limited_and_frees_complete_files() {
        let mut table = HardLinkTable::default();
        let path = |n: u64| Path::new(&"d".repeat(4000)).join(n.to_string()).join("f");
        let fit = (0..).take_while(|n| table.insert(&file(*n, 3), *n, &path(*n))).count() as u64;
        assert!((16_000..17_000).contains(&fit), "{fit}");
        assert_eq!(table.take(&file(fit, 3)), None);
        for n in (0..fit).chain(0..fit) {
            assert_eq!(table.take(&file(n, 3)), Some((n, path(n))));
        }
        assert_eq!(table.take(&file(0, 3)), None);
        assert!(table.insert(&file(7, 2), 9, Path::new("f")));
        assert_eq!(table.take(&file(7, 2)), Some((9, "f".into())));
    }
}
