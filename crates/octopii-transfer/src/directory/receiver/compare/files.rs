//! Requests the files that the receiver lacks, within its limits.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::{Checker, PageResult};
use crate::directory::protocol::Verdict;
use crate::directory::receiver::requested::RequestedFile;
use crate::directory::receiver::target_dir::Root;
use crate::directory::report::failed;
use crate::{EntryError, FailureReason};

impl Checker {
    pub(super) fn file(
        &mut self,
        root: &Root,
        wanted: RequestedFile,
        free: &mut Option<(Option<PathBuf>, u64)>,
        checked: &mut PageResult,
    ) -> Result<Verdict, EntryError> {
        if let Some(found) = self.existing(root, &wanted.path, checked)?
            && self.is_unchanged(root, &wanted, &found)?
        {
            return Ok(Verdict::Unchanged);
        }
        self.request(root, self.next, wanted, free).map(|()| Verdict::Wanted)
    }

    /// Requests a file again, with another length. It keeps the listed time, so the next transfer compares it.
    pub(crate) fn grow(
        &mut self,
        root: &Root,
        entry: u64,
        listed: RequestedFile,
        size: u64,
    ) -> Result<(), EntryError> {
        self.wanted_bytes -= listed.size;
        self.request(root, entry, RequestedFile { size, digest: None, has_grown: true, ..listed }, &mut None)
    }

    /// Requests a file, if the limits of the policy and the free space allow it.
    fn request(
        &mut self,
        root: &Root,
        entry: u64,
        wanted: RequestedFile,
        free: &mut Option<(Option<PathBuf>, u64)>,
    ) -> Result<(), EntryError> {
        let total = self.wanted_bytes.checked_add(wanted.size).filter(|sum| *sum <= self.to.limits.bytes);
        let Some(total) = total else {
            let why = format!("the receiver accepts at most {} bytes", self.to.limits.bytes);
            return Err(EntryError::new(FailureReason::Limit, why));
        };
        let mount = root.staging.mount_of(&wanted.path);
        let free = match free {
            Some((asked, free)) if *asked == mount => *free,
            _ => {
                let dir = root.base_path.join(mount.as_deref().unwrap_or(Path::new("")));
                free.insert((
                    mount,
                    self.service.vfs.free_space(&dir).map_err(failed("asking the free space"))?,
                ))
                .1
            }
        };
        // With several file systems, the requested files can be for another one.
        let requested_bytes = self.awaited.requested_bytes.load(Ordering::Relaxed);
        let requested_bytes = if root.staging.has_inner_mounts() { 0 } else { requested_bytes };
        let reserve = self.service.options.min_free_space;
        let room = free.saturating_sub(reserve).saturating_sub(requested_bytes);
        if wanted.size > room {
            let why = crate::error::lack_of_space(wanted.size, room, reserve);
            return Err(EntryError::new(FailureReason::StorageFull, why));
        }
        self.wanted_bytes = total;
        match self.open.dry_run {
            true => drop(self.awaited.requested_bytes.fetch_add(wanted.size, Ordering::Relaxed)),
            false => self.awaited.add(entry, wanted),
        }
        Ok(())
    }
}
