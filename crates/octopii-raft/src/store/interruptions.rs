//! Undoes the writes of fjall that a lack of descriptors has interrupted.
//!
//! Such a write leaves new files that no version uses. It can also have made its manifest the
//! current one on disk, but not in memory. The next write then overwrites that manifest in place,
//! and a crash at that time would damage the store. A marker therefore lets the next start return
//! to the previous manifest. Nothing is lost by that, because the interrupted write has failed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::Keyspace;
use lsm_tree::AbstractTree;
use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};
use octopii_vfs::internal::lacks_descriptors;
use octopii_vfs::{RealVfs, Vfs};
use parking_lot::Mutex;

use super::manifests;

/// The interrupted writes of one keyspace. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Interruptions(Arc<Mutex<Option<FileIds>>>);

/// The lowest ids that the files of an interrupted write can have.
#[derive(Clone, Copy)]
struct FileIds {
    table: u64,
    blob_file: u64,
}

impl Interruptions {
    /// Runs a write to `keyspace`, and records if it is interrupted.
    pub(super) fn watch<T>(
        &self,
        keyspace: &Keyspace,
        write: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let tree = &keyspace.tree;
        let table = tree.next_table_id();
        let newest = tree.current_version().blob_files.iter().map(|file| file.id()).max();
        let blob_file = newest.map_or(0, |id| id + 1);

        let result = marking(keyspace, write);
        if result.as_ref().is_err_and(lacks_descriptors) {
            let mut first = self.0.lock();
            let first = first.get_or_insert(FileIds { table, blob_file });
            first.table = first.table.min(table);
            first.blob_file = first.blob_file.min(blob_file);
        }
        result
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_none()
    }

    /// Makes the files of `keyspace` match its version in memory.
    ///
    /// No compaction may run, and none may have ended after a view that is newer than the
    /// interruption was opened. Such a view could still read a new file that the version lacks.
    pub(super) fn undo(&self, keyspace: &Keyspace) -> io::Result<()> {
        let Some(first) = *self.0.lock() else { return Ok(()) };
        let version = keyspace.tree.current_version();
        manifests::set_current(keyspace.path(), version.id())?;

        for (id, path) in close_files(keyspace, TABLES_FOLDER)? {
            if id >= first.table && version.iter_tables().all(|table| table.id() != id) {
                RealVfs.remove_file(&path)?;
            }
        }
        for (id, path) in close_files(keyspace, BLOBS_FOLDER)? {
            if id >= first.blob_file && !version.blob_files.contains_key(id) {
                RealVfs.remove_file(&path)?;
            }
        }
        *self.0.lock() = None;
        Ok(())
    }
}

/// Runs a write to any keyspace of the store that has `keyspace`, and sets the marker if it is
/// interrupted.
pub(super) fn marking<T>(
    keyspace: &Keyspace,
    write: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let store = keyspace.path().ancestors().nth(2).expect("a keyspace is in `keyspaces/`");
    let marker = manifests::interruption_marker(store);
    // There was no descriptor to sync the marker when it was set.
    if RealVfs.metadata(&marker).is_ok() {
        RealVfs.sync_dir(store)?;
    }

    let result = write();
    if result.as_ref().is_err_and(lacks_descriptors) {
        // Unlike a file, a directory needs no descriptor.
        RealVfs.create_dir_all(&marker)?;
    }
    result
}

/// Closes the files in one folder of a keyspace, and returns their ids and paths. fjall would leave
/// them open after their deletion, and they would keep their disk space.
pub(super) fn close_files(keyspace: &Keyspace, folder: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    if folder == BLOBS_FOLDER && !keyspace.is_kv_separated() {
        return Ok(Vec::new());
    }
    let mut files = Vec::new();
    for file in std::fs::read_dir(keyspace.path().join(folder))? {
        let path = file?.path();
        let Some(number) = number_of(&path) else { continue };
        if let Some(open_files) = &keyspace.tree.tree_config().descriptor_table {
            let id = (keyspace.tree.id(), number).into();
            open_files.remove_for_table(&id);
            open_files.remove_for_blob_file(&id);
        }
        files.push((number, path));
    }
    Ok(files)
}

fn number_of(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.parse().ok()
}
