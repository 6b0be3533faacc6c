//! Enters and leaves directories, and notices if one is replaced in between.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::Status;

use super::hidden_changes::DirMoves;
use super::{ListedEntry, SourceWalk, WalkLevel};
use crate::directory::overlap::UNKNOWN;
use crate::directory::protocol::ManifestEntry;
use crate::plan::copy_links::CopyLinks;
use crate::{EntryError, FailureReason, SourceError, TransferError};

/// Maximum number of listings of a directory that changes during each of them.
const LISTINGS: usize = 4;

impl SourceWalk {
    /// Lists a directory, and makes it the current one.
    pub(super) fn enter(&mut self, path: &Path, status: &Status) -> io::Result<()> {
        let inode = self.inode(path, status)?;
        let mode = self.mode_of_copy(path, status)?;
        let mut moves = DirMoves::of(status, self.levels.last().map(|parent| parent.moves));
        // A mount moves no ctime, and neither does a change on the way to the target of a link.
        let follows_links = matches!(self.plan.copy_links, CopyLinks::Unsafe | CopyLinks::All);
        if follows_links || self.root.crosses_mount(path)? {
            moves = moves.untraceable();
        }
        let mut names = self.root.list(path)?;
        // On btrfs, a listing misses a file that a rename replaces meanwhile.
        let mut modified = status.attributes.modified;
        for _ in 1..LISTINGS {
            let now = self.root.attributes(path)?.modified;
            if std::mem::replace(&mut modified, now) == now {
                break;
            }
            names = names.chain(self.root.list(path)?).collect();
        }
        self.levels.push(WalkLevel {
            names,
            later: BTreeSet::new(),
            attributes: status.attributes,
            mode,
            moves,
            inode,
            is_incomplete: false,
        });
        self.path = path.to_owned();
        Ok(())
    }

    /// Returns the end of the current directory.
    pub(super) fn leave(&mut self) -> Result<Option<ListedEntry>, TransferError> {
        self.check_current();
        let Some(WalkLevel { attributes, mode, inode, is_incomplete, .. }) = self.levels.pop()
        else {
            return Ok(None);
        };
        if self.levels.is_empty() {
            self.check_root(attributes.id)?;
        }
        // A removed directory is no failure, but a replaced one has content that was not sent.
        if is_incomplete && self.root.attributes(&self.path).is_ok() {
            let why = "was removed or replaced while it was read, so nothing in it is removed at the receiver";
            self.unlisted.push((self.path.clone(), EntryError::new(FailureReason::Changed, why)));
        }
        let modified = attributes.modified;
        // Without the sticky bit, whoever can write could also replace the entries of others.
        let loses_sticky_bit = mode & 0o1000 != 0 && self.description.is_none() && inode.is_none();
        let mode = mode & if loses_sticky_bit { 0o755 } else { 0o777 };
        let entry = ManifestEntry::End { mode, modified, is_incomplete, inode };
        let end = ListedEntry { entry, path: self.path.clone(), left_out: None, mark: UNKNOWN };
        self.path.pop();
        Ok(Some(end))
    }

    /// Checks that the path of the current directory still refers to the listed one. If not, the
    /// source can have names that appear to have vanished.
    pub(super) fn check_current(&mut self) {
        if self.plan.delete
            && let [_, .., level] = &mut self.levels[..]
        {
            level.is_incomplete |= self.root.attributes(&self.path).ok().map(|now| now.id)
                != Some(level.attributes.id);
        }
    }

    /// Checks that the path of the root still refers to the same directory. A removed or replaced
    /// one can appear empty.
    fn check_root(&self, id: (u64, u64)) -> Result<(), SourceError> {
        let dir =
            if self.is_view { Ok(Arc::clone(&self.root)) } else { self.vfs.open_dir(&self.at) };
        let now = dir.and_then(|dir| dir.attributes(Path::new("")));
        match now {
            Ok(now) if now.id == id => Ok(()),
            Err(error)
                if !matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Err(SourceError::Unreadable { path: self.at.clone(), error: Arc::new(error) })
            }
            Ok(_) | Err(_) => Err(SourceError::Replaced(self.at.clone())),
        }
    }
}
