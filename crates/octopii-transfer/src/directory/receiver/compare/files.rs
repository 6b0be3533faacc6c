//! Requests the files that the receiver lacks, within its limits and its disk space.

use std::path::Path;
use std::sync::atomic::Ordering;

use octopii_vfs::EntryKind;

use super::{Checker, PageResult};
use crate::directory::protocol::chunk::is_small;
use crate::directory::protocol::{Packed, Verdict};
use crate::directory::receiver::requested::RequestedFile;
use crate::directory::receiver::target_dir::Root;
use crate::directory::report::failed;
use crate::{EntryError, FailureReason};

/// Disk space that a small file can take beyond its size, for its last block and its name.
const OVERHEAD: u64 = 8 << 10;

impl Checker {
    pub(super) fn file(
        &mut self,
        root: &Root,
        mut wanted: RequestedFile,
        checked: &mut PageResult,
    ) -> Result<Verdict, EntryError> {
        let mut freed = 0;
        if let Some(found) = self.existing(root, &wanted.path, checked)? {
            root.warnings.advise_of_mode(&wanted.path, &found.attributes, wanted.mode);
            if self.is_unchanged(root, &wanted, &found)? {
                return Ok(Verdict::Unchanged);
            }
            if let Some(archived) =
                wanted.archived.as_ref().filter(|_| found.attributes.kind == EntryKind::File)
            {
                archived.advise_of_acls(
                    &wanted.path,
                    &root.base.extended_attributes(&wanted.path).unwrap_or_default(),
                );
            }
            freed = if found.links > 1 { 0 } else { found.attributes.len };
        }
        let has_room = checked.in_the_way.last().is_none_or(|(entry, _)| *entry != self.next);
        if has_room && self.link_older(root, &mut wanted) {
            return Ok(Verdict::Unchanged);
        }
        self.request(root, self.next, wanted, freed).map(|()| Verdict::Wanted)
    }

    /// Requests a file again, with the length of its new version.
    pub(crate) fn grow(
        &mut self,
        root: &Root,
        entry: u64,
        listed: RequestedFile,
        size: u64,
    ) -> Result<(), EntryError> {
        self.wanted_bytes -= listed.size;
        let counted = if is_small(listed.size) { listed.size } else { 0 };
        self.request(root, entry, RequestedFile { size, digest: None, has_grown: true, ..listed }, counted)
    }

    /// Requests a file, if the limits of the policy allow it and it can fit. It will free `freed` bytes.
    pub(super) fn request(
        &mut self,
        root: &Root,
        entry: u64,
        wanted: RequestedFile,
        freed: u64,
    ) -> Result<(), EntryError> {
        let total = self.wanted_bytes.checked_add(wanted.size).filter(|sum| *sum <= self.to.limits.bytes);
        let Some(total) = total else {
            let why = format!("the receiver accepts at most {} bytes", self.to.limits.bytes);
            return Err(EntryError::new(FailureReason::Limit, why));
        };
        // A large file can have holes, or a partial file. Its offer shows how much space it needs.
        if is_small(wanted.size) || self.open.dry_run || wanted.size > self.service.options.max_sparse_size {
            let mount = root.staging.mount_of(&wanted.path);
            let may_free = self.awaited.are_in_progress();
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
                if self.open.dry_run && !is_small(wanted.size) {
                    why.message += " (a dry run counts holes as content)";
                }
                return Err(why);
            }
            self.rooms.insert(mount, room.saturating_sub(wanted.size).saturating_add(freed));
        }
        self.wanted_bytes = total;
        self.has_bases |= wanted.basis.is_some();
        match self.open.dry_run {
            true => drop(self.awaited.requested_bytes.fetch_add(wanted.size, Ordering::Relaxed)),
            false => self.awaited.add(entry, wanted),
        }
        Ok(())
    }

    /// Takes those files out of `pack` that must wait until earlier ones have replaced their older versions. Fails
    /// a file that does not fit, if no space can become free.
    pub(crate) fn postpone(&self, root: &Root, pack: &mut Vec<Packed>) -> Vec<Packed> {
        let mut may_free = self.awaited.are_in_progress();
        let mut measured = None;
        for (at, Packed { entry, content }) in pack.iter_mut().enumerate() {
            let Some(wanted) = self.awaited.get(*entry).filter(|it| content.is_ok() && is_small(it.size))
            else {
                continue;
            };
            let mount = root.staging.mount_of(&wanted.path);
            measured.take_if(|(known, _)| *known != mount);
            match &mut measured.get_or_insert_with(|| (mount.clone(), self.room(root, mount.as_deref()))).1 {
                Ok(room) if may_free && wanted.size + OVERHEAD > *room => return pack.split_off(at),
                Ok(room) if wanted.size > *room => *content = Err(self.lack_of_space(wanted.size, *room)),
                Ok(room) => {
                    *room = room.saturating_sub(wanted.size + OVERHEAD);
                    may_free = true;
                }
                Err(why) => *content = Err(why.clone()),
            }
        }
        Vec::new()
    }

    /// Returns the free space of a mount beyond the reserve, in bytes.
    pub(crate) fn room(&self, root: &Root, mount: Option<&Path>) -> Result<u64, EntryError> {
        let free = self.service.vfs.free_space(&root.base_path.join(mount.unwrap_or(Path::new(""))));
        Ok(free.map_err(failed("asking the free space"))?.saturating_sub(self.service.options.min_free_space))
    }

    fn lack_of_space(&self, size: u64, room: u64) -> EntryError {
        let why = crate::error::lack_of_space(size, room, self.service.options.min_free_space);
        EntryError::new(FailureReason::StorageFull, why)
    }
}
