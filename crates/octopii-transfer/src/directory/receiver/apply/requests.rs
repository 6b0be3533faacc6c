//! Requests the files that the receiver lacks, within its limits and its disk space.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::Digest;
use crate::FailureReason;
use crate::directory::protocol::OpenMessage;
use crate::directory::protocol::chunk::is_small;
use crate::directory::protocol::{OMITTED_DIGEST, PackedFile};
use crate::directory::receiver::failure::{EntryFailure, failed};
use crate::directory::receiver::requested::{RequestedFile, RequestedFiles};
use crate::directory::receiver::target_dir::TargetDir;
use crate::receiver::inodes::{borrowable_inodes, spare_inodes};
use crate::receiver::state::ReceiverState;

/// Disk space that a small file can take beyond its size, for its last block and its name.
const OVERHEAD: u64 = 8 << 10;

/// Maximum number of new entries between two counts of the free inodes, which others take too.
const MAX_UNCHECKED_INODES: u64 = 256;

/// The files that a transfer has requested, and the space that they take. All methods block.
pub(crate) struct FileRequester {
    service: Arc<ReceiverState>,
    /// Limit of the policy for `wanted_bytes`.
    max_bytes: u64,
    is_dry_run: bool,
    /// Whether a moved file can take no space, because the transfer removes its old name.
    may_link: bool,
    wanted_bytes: u64,
    inodes: BTreeMap<Option<PathBuf>, TakenInodes>,
    /// For each mount, the bytes that remain when all requested files have replaced their older
    /// versions.
    rooms: BTreeMap<Option<PathBuf>, u64>,
    pub(crate) awaited: Arc<RequestedFiles>,
    /// Whether a requested file has had a basis in an older snapshot.
    pub(crate) has_bases: bool,
}

/// The new entries on one mount.
#[derive(Clone, Copy, Default)]
struct TakenInodes {
    all: u64,
    /// Number of further entries until the free inodes are counted again.
    unchecked: u64,
}

/// A file of a pack that has arrived, or that has failed.
#[derive(Debug)]
pub(crate) struct UnpackedFile {
    pub(crate) entry: u64,
    pub(crate) content: Result<SmallContent, EntryFailure>,
}

/// The content of a file in a pack.
#[derive(Debug)]
pub(crate) struct SmallContent {
    pub(crate) bytes: Bytes,
    /// The sender's digest, or `None` if the bytes were verified as a part of a chunk.
    pub(crate) digest: Option<Digest>,
}

impl UnpackedFile {
    /// Takes a file out of a chunk that has been verified with the digest of the sender.
    pub(crate) fn of_chunk(packed: PackedFile) -> Self {
        let mut file = Self::from(packed);
        if let Ok(content) = &mut file.content {
            content.digest.take_if(|digest| *digest == OMITTED_DIGEST);
        }
        file
    }
}

impl From<PackedFile> for UnpackedFile {
    fn from(packed: PackedFile) -> Self {
        let content =
            packed.content.map(|(digest, bytes)| SmallContent { bytes, digest: Some(digest) });
        Self { entry: packed.entry, content: content.map_err(EntryFailure::of_sender) }
    }
}

impl FileRequester {
    pub(super) fn new(service: Arc<ReceiverState>, max_bytes: u64, open: &OpenMessage) -> Self {
        let awaited = Arc::new(RequestedFiles::new(service.further_incoming.clone()));
        Self {
            service,
            max_bytes,
            is_dry_run: open.dry_run,
            may_link: open.delete && !open.dry_run,
            wanted_bytes: 0,
            inodes: BTreeMap::new(),
            rooms: BTreeMap::new(),
            awaited,
            has_bases: false,
        }
    }

    /// Requests a file again, with the length of its new version.
    pub(crate) fn grow(
        &mut self,
        root: &TargetDir,
        entry: u64,
        listed: RequestedFile,
        size: u64,
    ) -> Result<(), EntryFailure> {
        self.wanted_bytes -= listed.size;
        let counted = if is_small(listed.size) { listed.size } else { 0 };
        self.request(
            root,
            entry,
            RequestedFile { size, digest: None, has_grown: true, ..listed },
            counted,
        )
    }

    /// Counts the inode for a new `path`. Fails if it would come out of the reserve.
    pub(super) fn take_inode(&mut self, root: &TargetDir, path: &Path) -> Result<(), EntryFailure> {
        let mount = root.staging.mount_of(path);
        let mut taken = self.inodes.get(&mount).copied().unwrap_or_default();
        if taken.unchecked == 0 {
            // The other requested files replace an older version.
            let pending = taken.all.min(self.awaited.count() as u64);
            let dir = mount_dir(root, mount.as_deref());
            let reserve = self.service.options.min_free_space;
            let spare = spare_inodes(&*self.service.vfs, &dir, reserve, pending)
                .map_err(|why| EntryFailure::new(FailureReason::StorageFull, why))?;
            taken.unchecked = spare.min(MAX_UNCHECKED_INODES);
        }
        self.inodes
            .insert(mount, TakenInodes { all: taken.all + 1, unchecked: taken.unchecked - 1 });
        Ok(())
    }

    /// Requests a file, if the limits of the policy allow it and it can fit. It will free `freed`
    /// bytes.
    pub(super) fn request(
        &mut self,
        root: &TargetDir,
        entry: u64,
        wanted: RequestedFile,
        freed: u64,
    ) -> Result<(), EntryFailure> {
        let total = self.wanted_bytes.checked_add(wanted.size).filter(|sum| *sum <= self.max_bytes);
        let Some(total) = total else {
            let why = format!("the receiver accepts at most {} bytes", self.max_bytes);
            return Err(EntryFailure::new(FailureReason::Limit, why));
        };
        // A large file can have holes, or a partial file. Its offer shows how much space it needs.
        if is_small(wanted.size)
            || self.is_dry_run
            || wanted.size > self.service.options.max_sparse_size
        {
            let mount = root.staging.mount_of(&wanted.path);
            let may_free = self.may_link || self.awaited.are_in_progress();
            let mut room = self.rooms.get(&mount).copied().unwrap_or(0);
            if wanted.size > room {
                // With several file systems, the requested files can be for another one.
                let requested = self.awaited.requested_bytes.load(Ordering::Relaxed);
                let requested = if root.staging.has_inner_mounts() { 0 } else { requested };
                room = room.max(self.room(root, mount.as_deref())?.saturating_sub(requested));
            }
            // Files in progress can free more space. `postpone` then decides.
            if wanted.size > room && !(is_small(wanted.size) && may_free) {
                let mut why = self.lack_of_space(wanted.size, room);
                if self.is_dry_run && !is_small(wanted.size) {
                    why.error.message += " (a dry run counts holes too)";
                }
                return Err(why);
            }
            self.rooms.insert(mount, room.saturating_sub(wanted.size).saturating_add(freed));
        }
        self.wanted_bytes = total;
        self.has_bases |= wanted.basis.is_some();
        match self.is_dry_run {
            true => drop(self.awaited.requested_bytes.fetch_add(wanted.size, Ordering::Relaxed)),
            false => self.awaited.add(entry, wanted),
        }
        Ok(())
    }

    /// Takes those files out of `pack` that must wait until earlier ones have replaced their older
    /// versions. Fails a file that does not fit, if no space can become free.
    pub(crate) fn postpone(
        &self,
        root: &TargetDir,
        pack: &mut Vec<UnpackedFile>,
        has_staged_files: bool,
    ) -> Vec<UnpackedFile> {
        let mut may_free = self.awaited.are_in_progress();
        let mut measured = None;
        for (at, UnpackedFile { entry, content }) in pack.iter_mut().enumerate() {
            let Some(wanted) =
                self.awaited.get(*entry).filter(|it| content.is_ok() && is_small(it.size))
            else {
                continue;
            };
            let mount = root.staging.mount_of(&wanted.path);
            measured.take_if(|(known, _, _)| *known != mount);
            let (_, room, inodes) = measured.get_or_insert_with(|| {
                let (vfs, dir) = (&*self.service.vfs, mount_dir(root, mount.as_deref()));
                let reserve = self.service.options.min_free_space;
                let spare = spare_inodes(vfs, &dir, reserve, 0).unwrap_or(0);
                let borrowed = if has_staged_files { 0 } else { borrowable_inodes(vfs, &dir) };
                (mount.clone(), self.room(root, mount.as_deref()), spare.max(borrowed))
            });
            match room {
                Ok(_) if *inodes == 0 => return pack.split_off(at),
                Ok(room) if may_free && wanted.size + OVERHEAD > *room => {
                    return pack.split_off(at);
                }
                Ok(room) if wanted.size > *room => {
                    *content = Err(self.lack_of_space(wanted.size, *room));
                }
                Ok(room) => {
                    *room = room.saturating_sub(wanted.size + OVERHEAD);
                    *inodes -= 1;
                    may_free = true;
                }
                Err(why) => *content = Err(why.clone()),
            }
        }
        Vec::new()
    }

    /// Returns the free space of a mount beyond the reserve, in bytes.
    pub(crate) fn room(&self, root: &TargetDir, mount: Option<&Path>) -> Result<u64, EntryFailure> {
        let vfs = &*self.service.vfs;
        let dir = mount_dir(root, mount);
        let reserve = self.service.options.min_free_space;
        Ok(vfs.free_space(&dir).map_err(failed("checking the free space"))?.saturating_sub(reserve))
    }

    fn lack_of_space(&self, size: u64, room: u64) -> EntryFailure {
        let why = crate::error::lack_of_space(size, room, self.service.options.min_free_space);
        EntryFailure::new(FailureReason::StorageFull, why)
    }
}

fn mount_dir(root: &TargetDir, mount: Option<&Path>) -> PathBuf {
    root.base_path.join(mount.unwrap_or(Path::new("")))
}
