//! Reads the copy that this member holds of a version, for the HTTP gateway.

use std::ffi::OsStr;
use std::io;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, try_unfold};
use octopii_files::internal::releases::{
    FILES, MANIFEST, ManifestEntry, installed, manifest_entries, summarize,
};
use octopii_files::internal::{ContentCheck, Download, RequestSlot};
use octopii_macros::compile_once;
use octopii_raft::internal::releases::Content;
use octopii_rpc::{Code, Status};
use octopii_transfer::{Digest, display_path};
use octopii_transport::Executor;
use octopii_transport::internal::WorkClass;
use octopii_vfs::{DirHandle, FileHandle, OpenMode};

use super::handle::find;
use crate::internal::Guest;
use crate::release::replicator::ReleaseReplicator;

/// Maximum number of entries in one page of a list.
const PAGE: usize = 64;

/// Limits for the files that follow another file in one response. They are read before it begins.
const MAX_FOLLOWING: usize = 4096;
const MAX_FOLLOWING_BYTES: u64 = 1 << 20;
const MAX_FOLLOWING_TIME: Duration = Duration::from_secs(1);

/// The client gets them in pieces of this size, so the fetch lasts until it has read most of them.
const FOLLOWING_PIECE: usize = 64 << 10;

/// An open, committed version. It counts as a fetch of its reader.
pub struct HeldVersion {
    name: String,
    replicator: Arc<ReleaseReplicator>,
    version: u64,
    content: Content,
    manifest: FileHandle,
    files: DirHandle,
    executor: Executor,
    slot: RequestSlot,
}

impl std::fmt::Debug for HeldVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HeldVersion").field("version", &self.version).finish_non_exhaustive()
    }
}

impl Guest {
    /// Opens a version, by default the current one, after a linearizable read of its record.
    /// `Unavailable` means that another member can have it, and `DataLoss` that none has. The
    /// caller checks the right to read it. Cancel-safe.
    #[doc(hidden)]
    #[compile_once]
    pub async fn open_version(
        &self,
        name: &str,
        version: Option<u64>,
    ) -> Result<HeldVersion, Status> {
        let parts = &self.node.parts;
        let own = self.node.node_id();
        let alone = || {
            Status::new(
                Code::FailedPrecondition,
                "this node is not a member of a cluster, so it has no releases",
            )
        };
        let (replicator, _) = parts.replicator.as_ref().ok_or_else(alone)?;
        let (_, mut record) = replicator.read(name).await?;
        name.clone_into(&mut record.name);
        let (version, known) = find(&record, version)?;
        // After a recovery or a restore, a member can still be reading its copy.
        let members = || replicator.consensus.status().members;
        if known.holders.is_empty()
            && members().iter().all(|it| known.troubles.contains_key(&it.id))
        {
            let message = format!(
                "no member has an intact copy of version {version} of {name}: publish it again"
            );
            return Err(Status::new(Code::DataLoss, message));
        }
        if known.holders.iter().all(|(holder, _)| *holder != own) {
            let message = format!(
                "node {own} does not hold version {version} of {name}: try again, or use one of \
                 the nodes that /v1/releases/{name} lists under `holders` for this version"
            );
            return Err(Status::new(Code::Unavailable, message));
        }
        let slot = parts.files.shares.fetches.acquire(self.peer.node_id).await?;
        let vfs = Arc::clone(&parts.vfs);
        let repository = replicator.root.join(name);
        let executor = self.node.executor().for_class(WorkClass::Serving).holding(&slot);
        let open = move || {
            let place = repository.join(installed(version));
            let manifest = vfs.open_dir(&place)?.open(Path::new(MANIFEST), OpenMode::Read)?;
            Ok((manifest, vfs.open_dir(&place.join(FILES))?))
        };
        let (manifest, files) = executor.blocking(open).await.map_err(unreadable)?;
        Ok(HeldVersion {
            name: name.to_owned(),
            replicator: Arc::clone(replicator),
            version,
            content: known.content,
            manifest,
            files,
            executor,
            slot,
        })
    }
}

impl HeldVersion {
    /// Returns the number of the version.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the digest of its content.
    pub fn digest(&self) -> Digest {
        Digest(self.content.digest)
    }

    /// Checks the manifest against the record, and returns its entries page by page. A directory
    /// precedes its entries.
    #[compile_once]
    pub async fn list(
        self,
    ) -> Result<BoxStream<'static, Result<Vec<ManifestEntry>, Status>>, Status> {
        let manifest = self.manifest.clone();
        let executor = self.executor.clone();
        if executor.blocking(move || summarize(&manifest)).await.map_err(unreadable)?
            != self.content
        {
            return Err(unreadable(io::ErrorKind::InvalidData.into()));
        }
        let pages =
            try_unfold((manifest_entries(&self.manifest), self), move |(mut entries, held)| {
                let executor = executor.clone();
                let read = move || {
                    let page = entries.by_ref().take(PAGE).collect::<io::Result<Vec<_>>>();
                    let page = page.map_err(unreadable)?;
                    Ok((!page.is_empty()).then_some((page, (entries, held))))
                };
                async move { executor.blocking(read).await }
            });
        Ok(pages.boxed())
    }

    /// Reads a regular file, and then up to `count` regular files whose paths sort after it. Also
    /// returns their total length.
    #[compile_once]
    pub async fn file_and_following(
        self,
        path: Vec<u8>,
        count: usize,
    ) -> Result<(u64, BoxStream<'static, Result<Bytes, Status>>), Status> {
        let following = self.files_after(path.clone(), count).await?;
        let slot = self.slot.clone();
        let first = self.file(path).await?;

        let size = first.size();
        let total = size + following.len() as u64;
        let pieces = Vec::from_iter(following.chunks(FOLLOWING_PIECE).map(Bytes::copy_from_slice));
        let pieces = stream::iter(pieces).map(move |piece| {
            let _counts_as_fetch = &slot;
            Ok(piece)
        });
        Ok((total, first.read(0..size).chain(pieces).boxed()))
    }

    /// Returns the verified contents of the files. Stops at a limit, and before a damaged file: its
    /// own download then reports it.
    async fn files_after(&self, path: Vec<u8>, count: usize) -> Result<Vec<u8>, Status> {
        let executor = self.executor.clone();
        let replicator = Arc::clone(&self.replicator);
        let manifest = self.manifest.clone();
        let files = self.files.clone();
        let content = self.content;
        let read = move || {
            let list = replicator.file_lists.get(content, &manifest).map_err(unreadable)?;
            let later = list.range((Bound::Excluded(path), Bound::Unbounded));
            let regular = later.filter_map(|(path, expected)| Some((path, expected.as_ref()?)));

            let end = executor.now() + MAX_FOLLOWING_TIME;
            let mut contents = Vec::new();
            for (path, expected) in regular.take(count.min(MAX_FOLLOWING)) {
                let open = || files.open(Path::new(OsStr::from_bytes(path)), OpenMode::Read);
                let fits = expected.size <= MAX_FOLLOWING_BYTES - contents.len() as u64
                    && executor.now() < end;
                if !(fits && open().is_ok_and(|file| expected.append(&file, &mut contents))) {
                    break;
                }
            }
            Ok(contents)
        };
        self.executor.blocking(read).await
    }

    /// Opens a regular file. Follows no links, not even on the way. The download fails before its
    /// end if the file is damaged.
    #[compile_once]
    pub async fn file(self, path: Vec<u8>) -> Result<Download, Status> {
        let Self { name, version, content, manifest, files, replicator, executor, slot } = self;
        let open = move |executor| {
            let at = Path::new(OsStr::from_bytes(&path));
            let shown = display_path(at).to_string();
            let list = replicator.file_lists.get(content, &manifest).map_err(unreadable)?;
            let Some(entry) = list.get(&path) else {
                let message = format!(
                    "version {version} of the release has no {shown}: see the version's file list \
                     for the available paths"
                );
                return Err(Status::new(Code::NotFound, message));
            };
            let Some(expected) = entry.clone() else {
                let message = format!(
                    "{shown} is a directory or a symlink, so it cannot be downloaded: choose a \
                     regular file from the file list of this release version"
                );
                return Err(Status::new(Code::FailedPrecondition, message));
            };

            let why = format!("{shown} is damaged; use another node");
            let on_damage = Box::new(move || replicator.suspect(&name, version, content, &why));
            let file = files.open(at, OpenMode::Read).map_err(unreadable)?;
            let version = file.version().map_err(unreadable)?;
            if version.len != expected.size {
                return Err(on_damage());
            }
            let check = Some(ContentCheck { expected, on_damage });
            Ok(Download { file, version, path: shown, executor, check, _slot: slot })
        };
        let own = executor.clone();
        executor.blocking(move || open(own)).await
    }
}

/// Converts an error without the paths of this node. The version can also have been removed a
/// moment ago.
fn unreadable(error: io::Error) -> Status {
    let message = format!(
        "this node cannot read its copy of this release version: {}; use another node, and run \
         `octopii release verify`",
        error.kind()
    );
    Status::new(Code::Unavailable, message)
}
