//! Sends many small files of one directory in a single transfer, and gives each its own receipt.
//!
//! A bundle is only a shortcut. The caller sends a file without a receipt by itself, and so learns
//! what is wrong with it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, DirLayer, Names, Vfs, VfsDir};
use parking_lot::Mutex;

use crate::plan::{ArrivedFile, BUNDLE};
use crate::{AckLevel, Receipt, SourceError, TransferPlan};

/// Some regular files of one directory.
#[derive(Debug)]
pub struct Bundle {
    view: Arc<BundleView>,
    arrived: Arc<Mutex<BTreeMap<PathBuf, ArrivedFile>>>,
}

/// A directory that lists only the files of the bundle.
#[derive(Debug)]
struct BundleView {
    dir: DirHandle,
    names: Names,
}

impl Bundle {
    /// Opens the directory that has these names. Blocks.
    pub fn open(
        vfs: &Arc<dyn Vfs>,
        dir: &Path,
        names: impl Iterator<Item = OsString>,
    ) -> Result<Self, SourceError> {
        let opened = vfs.canonicalize(dir).and_then(|real| vfs.open_dir(&real));
        let dir =
            opened.map_err(|e| SourceError::Unreadable { path: dir.into(), error: e.into() })?;
        Ok(Self {
            view: Arc::new(BundleView { dir, names: names.collect() }),
            arrived: Arc::default(),
        })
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
            compress: plan.compress,
            archive: plan.archive,
            source_modes: plan.source_modes,
            retries: plan.retries,
            idle_timeout: plan.idle_timeout,
            hash_cache: plan.hash_cache,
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
        &*self.dir
    }

    fn list(&self, dir: &Path) -> io::Result<Names> {
        // A file can have become a directory.
        Ok(if dir == Path::new("") { self.names.clone() } else { Names::default() })
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        DirLayer::list(self, dir).map(Vec::from_iter)
    }
}
