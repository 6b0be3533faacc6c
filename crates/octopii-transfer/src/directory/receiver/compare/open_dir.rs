//! What the receiver knows about a directory until its end arrives.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::iter::Peekable;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use octopii_vfs::{Names, Timestamp};

use crate::TransferError;
use crate::directory::judge::Setter;
use crate::directory::path::MAX_NAME;
use crate::directory::receiver::place::probe::SimilarNames;
use crate::directory::receiver::target_dir::Root;
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::protocol::name::TEMPORARY_PREFIX;
use crate::receiver::write::archived::Archived;

/// An open directory. Its end has not arrived yet.
#[derive(Debug)]
pub(super) struct OpenDir {
    pub(super) path: PathBuf,
    /// Latest name received for it.
    pub(super) last: Vec<u8>,
    pub(super) state: DirState,
    /// Remaining names of the existing directory, in order. Only set if unlisted files are removed.
    pub(super) present: Option<Peekable<Names>>,
    /// Number of groups of paths to remove when the directory began.
    pub(super) earlier_extras: usize,
    /// Whether a failed entry exists under a name that `present` lacks.
    pub(super) has_alias: bool,
    /// Its set-group-id and sticky bits. They stay, unless the manifest has such bits too.
    pub(super) special: u32,
    /// Its mode before the transfer. `None` for a new directory.
    pub(super) found_mode: Option<u32>,
    /// Its time before the transfer. `None` once an entry changes, which explains another time.
    pub(super) found_time: Option<Timestamp>,
    pub(super) similar: SimilarNames,
    pub(super) judged: Option<JudgedDir>,
}

/// What the judge has decided about an open directory.
#[derive(Debug)]
pub(super) struct JudgedDir {
    pub(super) setter: Setter,
    /// Existing names that the sender has not listed so far. `None` if nothing is removed here.
    pub(super) unlisted: Option<BTreeSet<OsString>>,
    /// Names of the listed symbolic links. The order does not show if a directory has one of them too.
    pub(super) links: BTreeSet<Vec<u8>>,
}

impl OpenDir {
    pub(super) fn new(
        path: PathBuf,
        state: DirState,
        present: Option<Names>,
        extras: &UnlistedPaths,
    ) -> Self {
        let present = present.map(Iterator::peekable);
        let earlier_extras = extras.groups();
        let similar = SimilarNames::default();
        Self {
            path,
            last: Vec::new(),
            state,
            present,
            earlier_extras,
            has_alias: false,
            special: 0,
            found_mode: None,
            found_time: None,
            similar,
            judged: None,
        }
    }

    /// Returns whether the directory has existed with other metadata.
    pub(super) fn is_corrected(
        &self,
        root: &Root,
        mode: u32,
        modified: Timestamp,
        archived: Option<&Archived>,
    ) -> bool {
        let Some(mut found_mode) = self.found_mode else { return false };
        if self.found_time.is_some_and(|time| time != modified) {
            return true;
        }
        if self.path == root.path {
            // The receiver has given itself access to the root before it has looked at it.
            found_mode &= mode | !0o700;
        }
        let Some(archived) = archived else { return found_mode != mode };
        let (Ok(mut found), Ok(all)) =
            (root.base.status(&self.path), root.base.extended_attributes(&self.path))
        else {
            return false;
        };
        found.attributes.mode = found_mode;
        found.attributes.modified = modified;
        archived.corrects(&found, &all)
    }

    /// Adds all existing names before `listed` to `extras`, because the source does not have them. Without
    /// `listed`, adds all remaining names.
    ///
    /// Returns whether `listed` exists. Without a list of names, returns true.
    pub(super) fn collect_unlisted(
        &mut self,
        listed: Option<&[u8]>,
        extras: &mut UnlistedPaths,
    ) -> Result<bool, TransferError> {
        let Some(present) = &mut self.present else { return Ok(true) };
        while let Some(name) = present.next_if(|name| listed.is_none_or(|listed| name.as_bytes() < listed)) {
            // The manifest cannot contain names of this length, so the source may have the file.
            let untold = name.len() > MAX_NAME;
            if !untold && !name.as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()) {
                extras.add(&self.path.join(name))?;
            }
        }
        Ok(listed.is_some_and(|listed| present.next_if(|name| name.as_bytes() == listed).is_some()))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirState {
    /// Created by this transfer, so it contains no other files.
    Fresh,
    Existing,
    Refused,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A unit test, because many file systems do not support names over 255 bytes.
    #[test]
    fn names_over_the_limit_are_not_removed() {
        let names =
            ["a".repeat(MAX_NAME + 1), "a".repeat(MAX_NAME), "b".into(), format!("{TEMPORARY_PREFIX}x")];
        let present: Names = names.iter().map(Into::into).collect();
        let mut extras = UnlistedPaths::default();
        let mut level = OpenDir::new(PathBuf::from("t"), DirState::Existing, Some(present), &extras);
        level.collect_unlisted(None, &mut extras).unwrap();
        assert_eq!(extras.collect::<Vec<_>>(), [PathBuf::from("t").join(&names[1]), "t/b".into()]);
    }
}
