//! Everything that an archive transfer keeps of a directory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use octopii_transfer::{Digest, TransferError, TransferPlan, TreeReport};
use octopii_vfs::{DirHandle, ExtendedAttributes, RealVfs, SpecialFile, Timestamp, Vfs, VfsInode};

use crate::nodes::Node;
use crate::sending::{Adjust, Sending, tree_plan};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    /// Type and mode.
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
    modified: (i64, i64),
    device: u64,
    /// Digest of the content, or of the target of a link.
    content: Digest,
    pub(crate) attributes: ExtendedAttributes,
    /// First path of the same inode.
    pub(crate) first: PathBuf,
}

pub(crate) fn snapshot(root: &Path) -> BTreeMap<PathBuf, Seen> {
    let dir = RealVfs.open_dir(root).unwrap();
    let (mut all, mut firsts, mut todo) = (BTreeMap::new(), BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(path) = todo.pop() {
        let at = root.join(&path);
        let m = fs::symlink_metadata(&at).unwrap();
        let mut content = Vec::new();
        if m.is_dir() {
            todo.extend(dir.names(&path).unwrap().iter().rev().map(|name| path.join(name)));
        } else if m.is_symlink() {
            content = fs::read_link(&at).unwrap().into_os_string().into_encoded_bytes();
        } else if m.is_file() {
            content = fs::read(&at).unwrap();
        }
        // A receiver without a state directory keeps its record there.
        let mut attributes = dir.extended_attributes(&path).unwrap();
        attributes.retain(|(name, _)| name != octopii_vfs::internal::NOTE);
        let seen = Seen {
            mode: m.mode(),
            owner: (m.uid(), m.gid()),
            modified: (m.mtime(), m.mtime_nsec()),
            device: m.rdev(),
            content: Digest::of(&content),
            attributes,
            first: firsts.entry(m.ino()).or_insert(path.clone()).clone(),
        };
        all.insert(path, seen);
    }
    all
}

/// Compares two snapshots, and shows only the first difference.
#[track_caller]
pub(crate) fn assert_same(
    expected: &BTreeMap<PathBuf, Seen>,
    found: &BTreeMap<PathBuf, Seen>,
    context: &str,
) {
    for path in expected.keys().chain(found.keys()) {
        assert_eq!(expected.get(path), found.get(path), "{context}: {}", path.display());
    }
}

fn parent(path: &Path) -> (DirHandle, &Path) {
    (RealVfs.open_dir(path.parent().unwrap()).unwrap(), Path::new(path.file_name().unwrap()))
}

pub(crate) fn inode(path: &Path) -> Box<dyn VfsInode> {
    let (dir, name) = parent(path);
    dir.open_inode(name).unwrap()
}

/// Returns false if this user or this file system cannot have the attribute.
pub(crate) fn set_attribute(path: &Path, name: &str, value: Option<&[u8]>) -> bool {
    inode(path).set_extended_attribute(OsStr::new(name), value).is_ok()
}

/// Returns false if this user cannot create the file.
pub(crate) fn make_special(path: &Path, kind: SpecialFile) -> bool {
    let (dir, name) = parent(path);
    dir.create_special(name, kind).is_ok()
}

pub(crate) fn set_time(path: &Path, seconds: i64) {
    inode(path).set_modified(Timestamp { seconds, nanoseconds: 7 }).unwrap();
}

/// Encodes an ACL that lets one further user read.
pub(crate) fn acl(user: u32) -> Vec<u8> {
    let entries = [
        (1u16, 7u16, u32::MAX),
        (2, 4, user),
        (4, 5, u32::MAX),
        (16, 5, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let encode = |(tag, bits, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    [2u32.to_le_bytes().to_vec(), entries.map(encode).concat()].concat()
}

impl Node {
    /// Sends the tree as an archive with removal. `adjust` changes the plan.
    pub(crate) async fn send_archive(
        &self,
        to: &Node,
        adjust: impl FnOnce(TransferPlan) -> TransferPlan,
    ) -> Result<TreeReport, TransferError> {
        let plan = tree_plan("tree").with(|it| it.set_delete(true).set_archive(true));
        self.transfer.send_tree(to.addr(), self.tree(), adjust(plan)).await
    }
}
