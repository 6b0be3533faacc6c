//! Tests of directory transfers.

mod any_tree;
mod archive;
mod changed;
mod claims;
mod compressed;
mod depth;
mod dry_run;
mod durability;
mod excluding;
mod file_systems;
mod hidden_files;
mod hostile;
mod limited_dir;
mod many;
mod max_delete;
mod other_type;
mod raw_tree;
pub(crate) mod recording;
mod removal;
mod retry;
mod roundtrip;
mod single_syncs;
mod snapshot;
mod source;
mod time_limits;
mod unpacking;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};

use octopii_transfer::{ReceivedTree, TransferError, TreeInbox, TreeOptions, TreeReport};

use crate::nodes::Node;

/// Content of a directory by path: type, permission bits, modification time, and content or target.
pub(crate) type TreeContent = BTreeMap<PathBuf, (char, u32, (i64, i64), Vec<u8>)>;

/// Reads everything below `root`. Omits the times of links, which are not transferred.
pub(crate) fn read_tree(root: &Path) -> TreeContent {
    let mut out = TreeContent::new();
    let mut todo = vec![PathBuf::new()];
    while let Some(path) = todo.pop() {
        let at = root.join(&path);
        let m = fs::symlink_metadata(&at).unwrap();
        let time = (m.mtime(), m.mtime_nsec());
        let mode = m.permissions().mode() & 0o7777;
        let seen = if m.is_dir() {
            todo.extend(fs::read_dir(&at).unwrap().map(|e| path.join(e.unwrap().file_name())));
            ('d', mode, time, Vec::new())
        } else if m.is_symlink() {
            ('l', 0, (0, 0), fs::read_link(&at).unwrap().into_os_string().into_encoded_bytes())
        } else {
            ('f', mode, time, fs::read(&at).unwrap())
        };
        out.insert(path, seen);
    }
    out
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
    /// Receives directories with the purpose "tree" into the inbox. `adjust` changes the options of the
    /// inbox.
    pub(crate) fn open_trees(&self, adjust: impl FnOnce(TreeInbox) -> TreeInbox) -> Receiver<ReceivedTree> {
        let (tx, rx) = channel();
        let inbox = adjust(TreeInbox::new(self.inbox())).on_received(move |tree| {
            let _ = tx.send(tree);
        });
        self.transfer.receive_trees("tree", inbox);
        rx
    }

    pub(crate) fn tree(&self) -> PathBuf {
        let tree = self.dir.path().join("tree");
        fs::create_dir_all(&tree).unwrap();
        tree
    }

    pub(crate) async fn send_tree(&self, to: &Node) -> Result<TreeReport, TransferError> {
        self.transfer.send_tree(to.addr(), self.tree(), TreeOptions::new("tree")).await
    }
}

/// Returns the counts of stored, unchanged, directories and failed entries.
pub(crate) fn counts(report: &TreeReport) -> (u64, u64, u64, u64) {
    (report.stored, report.unchanged, report.directories, report.failed)
}

/// Returns the paths and reasons of failed entries.
pub(crate) fn failures(report: &TreeReport) -> Vec<(String, octopii_transfer::FailureReason)> {
    report.failures.iter().map(|u| (octopii_transfer::display_path(&u.path), u.error.reason)).collect()
}
