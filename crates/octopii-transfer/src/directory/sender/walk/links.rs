//! Entries without content: symbolic links, hard links and special files.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use octopii_vfs::{EntryKind, FileKind, Status};

use super::{SourceWalk, WalkError, failed};
use crate::directory::overlap::{NestedDestination, UNKNOWN, marks};
use crate::directory::path::{direct_target, stays_inside};
use crate::directory::protocol::{MAX_TARGET, ManifestEntry, encode_special};
use crate::directory::sender::followed_links::FollowedLinks;
use crate::plan::RELEASE;
use crate::plan::copy_links::CopyLinks;
use crate::{EntryError, FailureReason};

/// The options that would transfer an omitted link.
#[derive(Clone, Copy)]
struct SuggestedOptions {
    as_link: Option<&'static str>,
    as_content: &'static str,
}

impl SuggestedOptions {
    const ALL_CONTENT: Self = Self { as_link: None, as_content: "`--copy-links`" };
}

impl SourceWalk {
    /// Fails if the entry at `path` is a followed link whose target lies in the destination.
    pub(super) fn check_link_target(&self, path: &Path) -> Result<(), WalkError> {
        let NestedDestination::Marked(destination) = self.nested_destination else { return Ok(()) };
        // In a dry run, the mark can be that of a directory above a missing destination.
        if destination == UNKNOWN || self.plan.dry_run {
            return Ok(());
        }
        let link = self.at.join(path);
        let is_link = self.vfs.metadata(&link).is_ok_and(|found| found.kind == FileKind::Other);
        let is_followed =
            is_link && self.root.attributes(path).is_ok_and(|found| found.kind != EntryKind::Link);
        if is_followed
            && let Ok(target) = self.vfs.canonicalize(&link)
            && marks(&*self.vfs, &target).contains(&destination)
        {
            return Err(WalkError::InDestination);
        }
        Ok(())
    }

    pub(super) fn link(
        &self,
        path: &Path,
        name: Vec<u8>,
        status: &Status,
    ) -> Result<ManifestEntry, WalkError> {
        let target = self.root.read_link(path).map_err(|e| failed(&name, e))?.into_vec();
        let omit = |name, what: &str, suggested| {
            let why = format!("{what}: {}", self.advice(path, suggested));
            Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Link, why)))
        };
        if target.len() > MAX_TARGET {
            return omit(
                name,
                "a symbolic link whose target is too long",
                SuggestedOptions::ALL_CONTENT,
            );
        }

        let is_inside = stays_inside(&target, self.levels.len() - 1);
        let is_direct = !is_inside && self.is_direct(&target);
        let takes_any = self.plan.archive || self.plan.purpose == RELEASE;
        if !is_inside && !is_direct && !takes_any {
            let suggested = SuggestedOptions {
                as_link: Some("`--archive`"),
                as_content: "`--copy-unsafe-links`",
            };
            return omit(name, "a symbolic link that may point outside the directory", suggested);
        }
        if !self.plan.links && !self.plan.archive {
            let option =
                if self.plan.is_for_fetch() { "leaving out `--no-links`" } else { "`--links`" };
            return omit(
                name,
                "a symbolic link",
                SuggestedOptions { as_link: Some(option), ..SuggestedOptions::ALL_CONTENT },
            );
        }

        // Receivers of version 0.1.0 refuse `a/../b`, `a//b` and `a/`.
        let is_plain = is_inside && !target.split(|byte| *byte == b'/').any(<[u8]>::is_empty);
        if !self.is_extended && !is_plain && !takes_any {
            return omit(
                name,
                "a symbolic link that the receiver's older Octopii refuses",
                SuggestedOptions::ALL_CONTENT,
            );
        }
        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        Ok(ManifestEntry::Link { name, target, is_direct: is_direct && self.is_extended, inode })
    }

    /// Returns the `suggested` options that work for the link at `path`.
    fn advice(&self, path: &Path, suggested: SuggestedOptions) -> String {
        let SuggestedOptions { as_link, as_content } = suggested;
        // The caller of a share must not learn whether a target outside it exists.
        if self.plan.copy_links == CopyLinks::Forbidden {
            return match as_link {
                Some(option) => {
                    format!(
                        "a share never follows symlinks; {option} copies the link itself; to get \
                         the content, use ssh and {as_content}"
                    )
                }
                None => format!(
                    "a share never follows symlinks; to get the content, use ssh and {as_content}"
                ),
            };
        }
        match (self.has_content(path), as_link) {
            (true, Some(option)) => {
                format!("{as_content} copies its target, and {option} copies the link itself")
            }
            (true, None) => format!("{as_content} copies its target"),
            (false, Some(option)) => {
                format!("its target cannot be copied, but {option} copies the link itself")
            }
            (false, None) => "its target cannot be copied".to_owned(),
        }
    }

    /// Returns whether the link at `path` leads to a file, or to a directory that is not above it.
    fn has_content(&self, path: &Path) -> bool {
        let plain = self.vfs.open_dir(&self.at);
        let view = plain
            .and_then(|dir| FollowedLinks::for_transfer(&self.vfs, dir, &self.at, CopyLinks::All));
        view.and_then(|view| view.attributes(path))
            .is_ok_and(|found| found.kind != EntryKind::Special)
    }

    /// Returns whether a target such as `a/../b` stays inside, and has the same meaning without
    /// `a/..`.
    fn is_direct(&self, target: &[u8]) -> bool {
        let mut at = self.path.clone();
        for name in target.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => {
                    // The lookup fails for links on the way.
                    if !self
                        .root
                        .attributes(&at)
                        .is_ok_and(|found| found.kind == EntryKind::Directory)
                    {
                        return false;
                    }
                    at.pop();
                }
                _ => at.push(OsStr::from_bytes(name)),
            }
        }
        stays_inside(&direct_target(target), self.levels.len() - 1)
    }

    pub(super) fn special(
        &self,
        path: &Path,
        name: Vec<u8>,
        status: &Status,
    ) -> Result<ManifestEntry, WalkError> {
        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        match (status.special.filter(|kind| encode_special(*kind).is_some()), inode) {
            (Some(kind), Some(inode)) => Ok(ManifestEntry::Special { name, kind, inode }),
            _ => {
                let why = "a device, a pipe or a socket";
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::UnsupportedType, why)))
            }
        }
    }

    /// Returns a hard link, if an earlier entry is the same file.
    pub(super) fn hard_link(&mut self, name: &[u8], status: &Status) -> Option<ManifestEntry> {
        let (first, path) = self.hard_links.take(status)?;
        // If the first name was removed meanwhile, another file can have its inode number now.
        if self.root.attributes(&path).ok()?.id != status.attributes.id {
            return None;
        }
        Some(ManifestEntry::HardLink {
            name: name.to_owned(),
            first,
            first_path: path.into_os_string().into_vec(),
        })
    }

    /// Records that the next entry is the first name of a file with several.
    pub(super) fn record_first_name(&mut self, path: &Path, status: &Status) {
        if !self.hard_links.insert(status, self.next, path) {
            let message =
                "too many files have hard links: some hard links may arrive as separate copies";
            self.warnings.add(path, message);
        }
    }
}
