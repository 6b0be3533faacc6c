//! Tests of directory transfers.

mod any_tree;
mod archive;
mod changed;
mod claims;
mod compressed;
mod custom_rules;
mod depth;
mod dry_run;
mod durability;
mod excluding;
mod file_systems;
mod hostile;
mod limited_dir;
mod link_dest;
mod listings;
mod many;
mod max_delete;
mod metadata;
mod missing_disks;
mod moved;
mod other_type;
mod owners;
mod proof;
pub(crate) mod raw_tree;
pub(crate) mod recording;
mod removal;
mod retry;
mod roundtrip;
mod single_syncs;
mod snapshot;
mod source;
mod space;
mod staging;
mod time_limits;
mod together;
mod unpacking;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use octopii_transfer::{ReceivedTree, TransferError, TreeInbox, TreeReport};
use octopii_vfs::internal::staging_name;
use octopii_vfs::{LockGuard, RealVfs, Vfs};

use crate::nodes::Node;
use crate::sending::{Sending, tree_plan};

/// Content of a directory by path: type, permission bits, modification time, and content or target.
pub(crate) type TreeContent = BTreeMap<PathBuf, (char, u32, (i64, i64), Vec<u8>)>;

/// Reads everything below `root`. Omits the times of links, which are not transferred.
pub(crate) fn read_tree(root: &Path) -> TreeContent {
    let mut out = TreeContent::new();
    let mut todo = vec![PathBuf::new()];
    while let Some(path) = todo.pop() {
        let at = root.join(&path);
        let seen = read_tree_entry(&at);
        if seen.0 == 'd' {
            todo.extend(fs::read_dir(&at).unwrap().map(|e| path.join(e.unwrap().file_name())));
        }
        out.insert(path, seen);
    }
    out
}

pub(crate) fn read_tree_entry(at: &Path) -> (char, u32, (i64, i64), Vec<u8>) {
    let m = fs::symlink_metadata(at).unwrap();
    let time = (m.mtime(), m.mtime_nsec());
    let mode = m.permissions().mode() & 0o7777;
    if m.is_dir() {
        ('d', mode, time, Vec::new())
    } else if m.is_symlink() {
        ('l', 0, (0, 0), fs::read_link(at).unwrap().into_os_string().into_encoded_bytes())
    } else {
        ('f', mode, time, fs::read(at).unwrap())
    }
}

/// Writes a file and creates its parent directories.
pub(crate) fn put(root: &Path, path: &str, content: &[u8]) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

pub(crate) fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

impl Node {
    /// Receives directories with the purpose "tree" into the inbox. `adjust` changes the options of
    /// the inbox.
    pub(crate) fn open_trees(
        &self,
        adjust: impl FnOnce(TreeInbox) -> TreeInbox,
    ) -> Receiver<ReceivedTree> {
        let (tx, rx) = channel();
        let inbox = adjust(TreeInbox::new(self.inbox())).on_received(move |tree| {
            let _ = tx.send(tree);
        });
        self.transfer.receive_trees("tree", inbox);
        rx
    }

    /// Returns the staging directory in the root of the received directory.
    pub(crate) fn staging(&self) -> PathBuf {
        self.inbox().join("tree").join(staging_name())
    }

    /// Takes the lock of the received directory, unless a transfer has it.
    pub(crate) fn lock_tree(&self) -> Option<Box<dyn LockGuard>> {
        RealVfs.open_dir(&self.inbox()).unwrap().lock_dir(Path::new("tree")).ok()?
    }

    /// Returns the names of Octopii's own files and directories in the inbox, at any depth. Omits
    /// the staging directories themselves unless `with_dirs` is set.
    pub(crate) fn hidden(&self, with_dirs: bool) -> Vec<String> {
        let (mut todo, mut found) = (vec![(self.inbox(), false)], Vec::new());
        while let Some((dir, is_inside)) = todo.pop() {
            for entry in RealVfs.read_dir(&dir).unwrap_or_default() {
                let name = entry.name.to_string_lossy().into_owned();
                let is_own = is_inside || name.starts_with(".octopii-");
                if entry.metadata.kind == octopii_vfs::FileKind::Directory {
                    todo.push((dir.join(&entry.name), is_own));
                }
                found.extend(
                    Some(name).filter(|name| is_own && (with_dirs || *name != staging_name())),
                );
            }
        }
        found.sort();
        found
    }

    pub(crate) fn tree(&self) -> PathBuf {
        let tree = self.dir.path().join("tree");
        fs::create_dir_all(&tree).unwrap();
        tree
    }

    pub(crate) async fn send_tree(&self, to: &Node) -> Result<TreeReport, TransferError> {
        self.transfer.send_tree(to.addr(), self.tree(), tree_plan("tree")).await
    }
}

/// Returns the counts of stored, unchanged, directories and failed entries.
pub(crate) fn counts(report: &TreeReport) -> (u64, u64, u64, u64) {
    (report.stored, report.unchanged, report.directories, report.failed)
}

/// Returns the paths and reasons of failed entries.
pub(crate) fn failures(report: &TreeReport) -> Vec<(String, octopii_transfer::FailureReason)> {
    assert_eq!(report.warnings, []);
    report
        .failures
        .iter()
        .map(|u| (octopii_transfer::display_path(&u.path), u.error.reason))
        .collect()
}
