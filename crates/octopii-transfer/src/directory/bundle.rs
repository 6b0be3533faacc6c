//! Sends many small files in a single transfer, and gives each its own receipt.
//!
//! A bundle is only a shortcut. The caller sends a file without a receipt by itself, and so learns
//! what is wrong with it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, DirLayer, Names, Vfs, VfsDir};
use parking_lot::Mutex;

use super::shared_dir::SharedDir;
use crate::plan::{ArrivedFile, BUNDLE};
use crate::{AckLevel, Receipt, SourceError, TransferPlan};

/// Some regular files with different names.
#[derive(Debug)]
pub struct Bundle {
    view: Arc<BundleView>,
    arrived: Arc<Mutex<BTreeMap<PathBuf, ArrivedFile>>>,
}

/// A directory that has only the files of the bundle.
#[derive(Debug)]
struct BundleView {
    /// Stands for the directory itself.
    first: DirHandle,
    /// The place of each file, by its name.
    files: BTreeMap<OsString, (DirHandle, PathBuf)>,
}

impl Bundle {
    /// Maximum number of files.
    pub const MAX_FILES: usize = 4096;
    /// Maximum number of directories that they come from. Each stays open.
    pub const MAX_DIRECTORIES: usize = 256;

    /// Opens the directories of these files. Blocks.
    pub fn of_files<'a>(
        vfs: &Arc<dyn Vfs>,
        paths: impl Iterator<Item = &'a Path>,
    ) -> Result<Self, SourceError> {
        let mut dirs = BTreeMap::new();
        let mut files = Vec::new();
        for path in paths {
            let dir = match dirs.entry(path.parent().unwrap_or(path)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let opened = SharedDir::open(vfs, Path::new(".").join(new.key()))?;
                    new.insert(opened)
                }
            };
            files.extend(path.file_name().map(|name| (dir.clone(), name.into())));
        }
        Self::of_shared(files).ok_or_else(|| SourceError::NotFound(BUNDLE.into()))
    }

    /// Takes each file below its directory, and leaves out the paths that cannot be sent. Returns
    /// `None` if none is left.
    pub fn of_shared(files: Vec<(SharedDir, PathBuf)>) -> Option<Self> {
        let locate = |(dir, path): (SharedDir, PathBuf)| {
            let name = path.file_name().filter(|_| SharedDir::can_send(&path))?.to_owned();
            Some((name, (dir.0.root, path)))
        };
        let files: BTreeMap<_, _> = files.into_iter().filter_map(locate).collect();
        let first = Arc::clone(&files.values().next()?.0);
        Some(Self { view: Arc::new(BundleView { first, files }), arrived: Arc::default() })
    }

    /// Returns the directory to send.
    pub fn view(&self) -> DirHandle {
        Arc::clone(&self.view) as _
    }

    /// Returns the plan for the bundle, from the `plan` for one of its files.
    pub fn plan(&self, mut plan: TransferPlan) -> TransferPlan {
        // Each file is read for the manifest, and again for its pack.
        plan.hash_cache.enable();
        let arrived = Arc::clone(&self.arrived);
        let note = move |path: &Path, file| {
            arrived.lock().insert(path.to_owned(), file);
        };
        TransferPlan {
            purpose: BUNDLE.to_owned(),
            name: Some(BUNDLE.to_owned()),
            source_id: Some(BUNDLE.to_owned()),
            // A single file is compared by its content too, and its receipt needs the digest.
            checksum: true,
            links: false,
            timeout: plan.timeout,
            rate_limit: plan.rate_limit,
            compress: plan.compress,
            archive: plan.archive,
            source_modes: plan.source_modes,
            retries: plan.retries,
            idle_timeout: plan.idle_timeout,
            hash_cache: plan.hash_cache,
            on_progress: plan.on_progress,
            on_corrected: plan.on_corrected,
            on_arrived: Some(Arc::new(note)),
            ..TransferPlan::push()
        }
    }

    /// Returns the receipts of the files that the receiver has, by their names. They share the
    /// bytes that the `whole` bundle has sent.
    pub fn receipts(self, whole: &Receipt) -> BTreeMap<PathBuf, Receipt> {
        let sent_share = (whole.sent_bytes as f64 / whole.bytes.max(1) as f64).min(1.0);
        let receipt = |(name, file): (PathBuf, ArrivedFile)| {
            let resumed = if file.was_there { file.size } else { 0 };
            let receipt = Receipt {
                id: whole.id,
                digest: file.digest,
                bytes: file.size,
                name: Some(name.clone()),
                resumed,
                sent_bytes: ((file.size - resumed) as f64 * sent_share).ceil() as u64,
                level: AckLevel::Durable,
                duration: whole.duration,
                tree: None,
            };
            (name, receipt)
        };
        std::mem::take(&mut *self.arrived.lock()).into_iter().map(receipt).collect()
    }
}

impl DirLayer for BundleView {
    fn inner(&self) -> &dyn VfsDir {
        &*self.first
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        match self.files.get(path.as_os_str()) {
            Some((dir, path)) => (&**dir, path.into()),
            None => (self.inner(), path.into()),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Names> {
        // A file can have become a directory.
        Ok(if dir == Path::new("") {
            self.files.keys().cloned().collect()
        } else {
            Names::default()
        })
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        DirLayer::list(self, dir).map(Vec::from_iter)
    }
}
