//! Checks the order and the nesting of a manifest, and gives each entry its path. Never looks at
//! the disk.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::{SpecialFile, Timestamp};

use super::metadata::ListedMetadata;
use crate::directory::LOST_AND_FOUND;
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH};
use crate::directory::protocol::ManifestEntry;
use crate::protocol::framing::Malformed;
use crate::protocol::inode::Inode;
use crate::{Digest, FailureReason};

const DISORDER: Malformed = Malformed("the names in the sender's file list are not in order");
const BEHIND_THE_END: Malformed = Malformed("the sender's file list has entries after its end");

/// First byte of a sort key in the order of rsync, where directories follow all other entries.
const SORTS_FIRST: u8 = 0;
const SORTS_LAST: u8 = 1;

/// The two forms of a manifest. `formats/tree.md` describes both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ManifestOrder {
    /// The names of a directory ascend. The root has only an end.
    ByName,
    /// The order of rsync: subdirectories follow all other entries. The root is the first entry,
    /// and every entry has an inode.
    DirectoriesLast,
}

/// An entry of a manifest.
#[derive(Debug)]
pub struct IncomingEntry {
    /// Position in the manifest, from 0.
    pub number: u64,
    /// Path below the base. Rules see only paths of plain names.
    pub path: PathBuf,
    /// Kind of the entry.
    pub content: ListedKind,
    /// Metadata at the source, in an archive transfer.
    pub inode: Option<Inode>,
    /// As the sender has chosen it, so it can be invalid. That of the root is empty.
    pub(crate) name: Vec<u8>,
    /// Number of directories between the root and the entry.
    pub(crate) depth: usize,
}

/// The kind of a listed entry. The fields are those of the format.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "`Entry` describes them")]
pub enum ListedKind {
    File { size: u64, mode: u32, modified: Timestamp, digest: Option<Digest> },
    Directory { is_optional: bool, mode: Option<u32> },
    Link { target: Vec<u8>, is_direct: bool },
    Special(SpecialFile),
    HardLink { first: u64, first_path: Vec<u8> },
    Kept,
    LeftOut(FailureReason),
}

/// The end of the innermost open directory.
#[derive(Debug)]
pub(crate) struct DirEnd {
    pub(crate) number: u64,
    pub(crate) stated: ListedMetadata,
    /// Whether the source can have unlisted entries in or below the directory.
    pub(crate) is_incomplete: bool,
}

#[derive(Debug)]
pub(crate) enum ManifestItem {
    Entry(IncomingEntry),
    End(DirEnd),
}

/// The position in a manifest.
#[derive(Debug)]
pub(crate) struct ManifestReader {
    order: ManifestOrder,
    count: u64,
    has_content: bool,
    /// The directories whose end has not arrived, from the root on.
    levels: Vec<ManifestLevel>,
}

#[derive(Debug, Default)]
struct ManifestLevel {
    path: PathBuf,
    /// Length of the part of `path` below the root, with a final slash.
    prefix_len: usize,
    /// Sort key of the latest entry.
    last: Vec<u8>,
    /// Names of the symbolic links. With directories last, the order does not show if a directory
    /// has one of them too.
    links: BTreeSet<Vec<u8>>,
}

impl IncomingEntry {
    pub(crate) fn is_root(&self) -> bool {
        self.number == 0 && self.name.is_empty()
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.content, ListedKind::Directory { .. })
    }

    pub(crate) fn is_file(&self) -> bool {
        matches!(self.content, ListedKind::File { .. })
    }

    /// Returns the length of a file, and 0 for any other entry.
    pub(crate) fn size(&self) -> u64 {
        match self.content {
            ListedKind::File { size, .. } => size,
            _ => 0,
        }
    }

    /// Returns the SHA-256 of a file, if the sender compares checksums.
    pub(crate) fn digest(&self) -> Option<Digest> {
        match self.content {
            ListedKind::File { digest, .. } => digest,
            _ => None,
        }
    }
}

impl ManifestReader {
    pub(crate) fn new(order: ManifestOrder, root: &Path) -> Self {
        Self {
            order,
            count: 0,
            has_content: false,
            levels: vec![ManifestLevel { path: root.to_owned(), ..ManifestLevel::default() }],
        }
    }

    /// Returns the number of entries so far.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether the source has more entries than a new file system.
    pub(crate) fn has_content(&self) -> bool {
        self.has_content
    }

    /// Returns whether the end of the root has arrived.
    pub(crate) fn is_complete(&self) -> bool {
        self.levels.is_empty()
    }

    /// Takes the next entry. An error ends the transfer.
    pub(crate) fn read(&mut self, entry: ManifestEntry) -> Result<ManifestItem, Malformed> {
        self.check_kind(&entry)?;
        let number = self.count;
        self.count += 1;

        let (name, content, inode) = match entry {
            ManifestEntry::End { mode, modified, is_incomplete, inode } => {
                self.levels.pop().ok_or(BEHIND_THE_END)?;
                let stated = ListedMetadata { mode: mode.into(), modified, inode };
                return Ok(ManifestItem::End(DirEnd { number, stated, is_incomplete }));
            }
            ManifestEntry::File { name, size, mode, modified, digest, inode } => {
                (name, ListedKind::File { size, mode: mode.into(), modified, digest }, inode)
            }
            ManifestEntry::Directory { name, is_optional, mode } => {
                (name, ListedKind::Directory { is_optional, mode: mode.map(u32::from) }, None)
            }
            ManifestEntry::Begin { name, inode } => {
                (name, ListedKind::Directory { is_optional: false, mode: None }, Some(inode))
            }
            ManifestEntry::Link { name, target, is_direct, inode } => {
                (name, ListedKind::Link { target, is_direct }, inode)
            }
            ManifestEntry::Special { name, kind, inode } => {
                (name, ListedKind::Special(kind), Some(inode))
            }
            ManifestEntry::HardLink { name, first, first_path } => {
                (name, ListedKind::HardLink { first, first_path }, None)
            }
            ManifestEntry::Kept { name } => (name, ListedKind::Kept, None),
            ManifestEntry::LeftOut { name, why } => (name, ListedKind::LeftOut(why), None),
        };

        let depth = self.levels.len().checked_sub(1).ok_or(BEHIND_THE_END)?;
        self.has_content |= depth == 0 && name != LOST_AND_FOUND.as_bytes();
        let parent = &mut self.levels[depth];
        let path = parent.path.join(OsStr::from_bytes(&name));
        let listed = IncomingEntry { number, path, content, inode, name, depth };
        match self.order {
            ManifestOrder::ByName => parent.advance(&listed.name)?,
            ManifestOrder::DirectoriesLast => parent.advance_with_directories_last(&listed)?,
        }

        if listed.is_directory() && !listed.is_root() {
            let len = parent.prefix_len + listed.name.len();
            // A correct sender omits such a directory. The limit also applies to refused
            // directories, because they take memory too.
            if depth >= MAX_DEPTH || len > MAX_DIRECTORY_PATH {
                return Err(Malformed("directories are nested too deeply"));
            }
            self.levels.push(ManifestLevel {
                path: listed.path.clone(),
                prefix_len: len + 1,
                ..ManifestLevel::default()
            });
        }
        Ok(ManifestItem::Entry(listed))
    }

    /// Fails for an entry that only the other order has.
    fn check_kind(&self, entry: &ManifestEntry) -> Result<(), Malformed> {
        let is_described = match entry {
            ManifestEntry::File { inode, .. } | ManifestEntry::Link { inode, .. } => {
                inode.is_some()
            }
            ManifestEntry::End { inode, .. } => inode.is_some() && self.count > 0,
            ManifestEntry::Begin { .. }
            | ManifestEntry::Special { .. }
            | ManifestEntry::LeftOut { .. } => true,
            ManifestEntry::Directory { .. }
            | ManifestEntry::HardLink { .. }
            | ManifestEntry::Kept { .. } => false,
        };
        match self.order {
            ManifestOrder::ByName if matches!(entry, ManifestEntry::Begin { .. }) => {
                Err(Malformed(
                    "the file list is in rsync's sort order, which the receiver did not ask for",
                ))
            }
            ManifestOrder::DirectoriesLast if !is_described => Err(Malformed(
                "the sender's file list lacks the file metadata that the receiver needs",
            )),
            _ => Ok(()),
        }
    }
}

impl ManifestLevel {
    /// Keys must ascend strictly, so a comparison with the last one also detects duplicates.
    fn advance(&mut self, key: &[u8]) -> Result<(), Malformed> {
        if *key <= *self.last {
            return Err(DISORDER);
        }
        key.clone_into(&mut self.last);
        Ok(())
    }

    fn advance_with_directories_last(&mut self, listed: &IncomingEntry) -> Result<(), Malformed> {
        let name = &listed.name[..];
        // The root is the first entry, and no other entry can take its form.
        let is_first = listed.number == 0;
        let looks_like_root = listed.is_directory() && name.is_empty();
        if is_first != looks_like_root {
            return Err(DISORDER);
        }

        match listed.content {
            // The sender can give a directory up after it has listed the other entries.
            ListedKind::LeftOut(_) => Ok(()),
            ListedKind::Directory { .. } if listed.is_root() => Ok(()),
            // The link would replace the directory while its files arrive.
            ListedKind::Directory { .. } if self.links.contains(name) => {
                Err(Malformed("a name is listed twice"))
            }
            // Directories sort as if they ended with a slash.
            ListedKind::Directory { .. } => self.advance(&[&[SORTS_LAST], name, b"/"].concat()),
            ListedKind::Link { .. } => {
                self.links.insert(name.to_owned());
                self.advance(&[&[SORTS_FIRST], name].concat())
            }
            _ => self.advance(&[&[SORTS_FIRST], name].concat()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a/` begins a directory, `<` ends one, `a@` is a link, and any other word is a pipe.
    fn is_valid(order: ManifestOrder, words: &str) -> bool {
        let modified = Timestamp::default();
        let entry = |word: &str| {
            let name = word.trim_end_matches(['/', '@']).into();
            let inode = Inode { mode: 0, modified, owner: None, attributes: Vec::new() };
            match word.chars().last().unwrap() {
                '<' => ManifestEntry::End {
                    mode: 0,
                    modified,
                    is_incomplete: false,
                    inode: Some(inode),
                },
                '/' if order == ManifestOrder::ByName => {
                    ManifestEntry::Directory { name, is_optional: false, mode: None }
                }
                '/' => ManifestEntry::Begin { name, inode },
                '@' => ManifestEntry::Link {
                    name,
                    target: b"x".into(),
                    is_direct: false,
                    inode: Some(inode),
                },
                _ => ManifestEntry::Special { name, kind: SpecialFile::Pipe, inode },
            }
        };
        let mut manifest = ManifestReader::new(order, Path::new(""));
        words.split(' ').all(|word| manifest.read(entry(word)).is_ok()) && manifest.is_complete()
    }

    #[test]
    fn each_order_accepts_only_its_own_manifests() {
        use ManifestOrder::{ByName, DirectoriesLast};
        for (words, valid_in) in [
            ("<", Some(ByName)),
            ("a/ z < b <", Some(ByName)),
            ("a/ < a.b/ < <", Some(ByName)),
            ("/ <", Some(DirectoriesLast)),
            ("/ b a/ z < <", Some(DirectoriesLast)),
            ("/ a.b/ < a/ < <", Some(DirectoriesLast)),
            ("a a <", None),
            ("b a <", None),
            ("< a", None),
            ("/ < <", None),
            ("/ / < <", None),
            ("/ a/ < b <", None),
            ("/ a@ a/ < <", None),
        ] {
            for order in [ByName, DirectoriesLast] {
                assert_eq!(is_valid(order, words), valid_in == Some(order), "{words} in {order:?}");
            }
        }
    }
}
