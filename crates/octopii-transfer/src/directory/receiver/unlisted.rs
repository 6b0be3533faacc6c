//! The entries that the receiver removes at the end of a transfer.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::{FailureCode, TransferError};

/// Maximum memory for the paths to remove, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Limits of [`UnlistedPaths::may_cover`], which runs for each moved file.
const SEARCHED_GROUPS: usize = 256;
const SEARCHED_BYTES: usize = 16 << 10;

/// Estimated memory for a group beyond its bytes.
const GROUP_COST: usize = 96;

/// Paths in the received directory that the manifest does not contain, relative to the base. For a
/// subdirectory, this has only its own path. Iterating takes them out, in their order.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnlistedPaths {
    groups: VecDeque<SiblingNames>,
    bytes: usize,
}

/// Consecutive names in one directory.
#[derive(Debug, Clone)]
struct SiblingNames {
    dir: PathBuf,
    /// Each name has a slash at its end.
    names: Vec<u8>,
    /// Start of the next name.
    at: usize,
}

impl UnlistedPaths {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the number of groups. A path in another directory than the last one begins a new
    /// group.
    pub(crate) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns false if neither `path` nor a directory above it is among these. Long lists are not
    /// searched.
    pub(crate) fn may_cover(&self, path: &Path) -> bool {
        self.groups.len() > SEARCHED_GROUPS || self.groups.iter().any(|group| group.may_cover(path))
    }

    /// Drops the paths in the directories that `stays` selects, except those in the first `earlier`
    /// groups.
    pub(crate) fn spare(&mut self, earlier: usize, stays: impl Fn(&Path) -> bool) {
        for group in self.groups.split_off(earlier) {
            if stays(&group.dir) {
                self.bytes -= GROUP_COST + group.dir.as_os_str().len() + group.names.len();
            } else {
                self.groups.push_back(group);
            }
        }
    }

    /// Adds names in `dir` behind the first `earlier` groups.
    pub(crate) fn insert(
        &mut self,
        earlier: usize,
        dir: &Path,
        names: Vec<OsString>,
    ) -> Result<(), TransferError> {
        let mut later = self.groups.split_off(earlier);
        for name in names {
            self.add(&dir.join(name))?;
        }
        self.groups.append(&mut later);
        Ok(())
    }

    pub(crate) fn add(&mut self, path: &Path) -> Result<(), TransferError> {
        let dir = path.parent().unwrap_or(Path::new(""));
        let name = path.file_name().unwrap_or_default();
        let last = self.groups.back_mut().filter(|group| group.dir.as_os_str() == dir.as_os_str());

        self.bytes += name.len() + 1;
        if last.is_none() {
            self.bytes += GROUP_COST + dir.as_os_str().len();
        }
        if self.bytes > MAX_BYTES {
            let message = "there are too many files and directories to remove in one transfer; \
                remove some of them by hand at the receiver, then send again";
            return Err(TransferError::unacceptable(FailureCode::TooLarge, message));
        }

        let name = [name.as_bytes(), b"/"].concat();
        match last {
            Some(group) => group.names.extend(name),
            None => self.groups.push_back(SiblingNames { dir: dir.to_owned(), names: name, at: 0 }),
        }
        Ok(())
    }
}

impl SiblingNames {
    fn may_cover(&self, path: &Path) -> bool {
        let Ok(below) = path.strip_prefix(&self.dir) else { return false };
        let Some(name) = below.iter().next() else { return false };
        if self.names.len() > SEARCHED_BYTES {
            return true;
        }
        self.names.split(|byte| *byte == b'/').any(|own| own == name.as_bytes())
    }
}

impl Iterator for UnlistedPaths {
    type Item = PathBuf;

    fn next(&mut self) -> Option<PathBuf> {
        let group = self.groups.front_mut()?;
        let name = group.names[group.at..].split(|byte| *byte == b'/').next()?;
        let path = group.dir.join(OsStr::from_bytes(name));
        group.at += name.len() + 1;
        if group.at == group.names.len() {
            self.groups.pop_front();
        }
        Some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_to_be_removed_is_remembered_within_bounds() {
        let mut extras = UnlistedPaths::default();
        let path = PathBuf::from("x".repeat(4000));
        let fit = (MAX_BYTES - GROUP_COST) / 4001;
        (0..fit).for_each(|_| extras.add(&path).unwrap());
        let error = extras.add(&path).unwrap_err();
        let is_refused =
            matches!(&error, TransferError::Unacceptable(why) if why.code == FailureCode::TooLarge);
        assert!(is_refused && extras.count() == fit, "{error}");
    }
}
