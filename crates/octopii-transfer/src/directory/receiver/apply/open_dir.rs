//! What the receiver knows about a directory until its end arrives.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::iter::{self, Peekable};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, Names, Timestamp};

use super::removal::in_removal_order;
use crate::TransferError;
use crate::directory::path::MAX_NAME;
use crate::directory::receiver::hidden_files::probe::SimilarNames;
use crate::directory::receiver::manifest::ManifestOrder;
use crate::directory::receiver::metadata::{Metadata, SetMetadata};
use crate::directory::receiver::target_dir::TargetDir;
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::protocol::name::is_own_name;

/// An open directory. Its end has not arrived yet.
#[derive(Debug)]
pub(super) struct OpenDir {
    pub(super) path: PathBuf,

    pub(super) state: DirState,
    present: ExistingNames,
    /// Number of groups of paths to remove when the directory began.
    earlier_extras: usize,
    /// Whether a listed entry exists under a name that `present` lacks.
    pub(super) has_alias: bool,
    /// Its set-group-id and sticky bits, and the sticky bit of its source. An archive has its own.
    pub(super) special: u32,
    /// Permission bits that its entries must lack, because it is more open than its source.
    pub(super) withheld: u32,
    /// Its mode before the transfer. `None` for a new directory.
    pub(super) found_mode: Option<u32>,
    /// Its time before the transfer. `None` once an entry changes, which explains another time.
    pub(super) found_time: Option<Timestamp>,
    pub(super) similar: SimilarNames,
    pub(super) setter: Option<Arc<dyn SetMetadata>>,
}

/// The names of an existing directory that the sender has not listed so far.
#[derive(Debug)]
enum ExistingNames {
    /// Nothing is removed in this directory.
    Unknown,
    /// The manifest has the same order, so a name that it passes is absent at the source.
    InOrder(Peekable<Names>),
    /// Only the end of the directory shows which names are absent.
    Unordered(BTreeSet<OsString>),
}

impl OpenDir {
    pub(super) fn new(path: PathBuf, state: DirState, extras: &UnlistedPaths) -> Self {
        Self {
            path,
            state,
            present: ExistingNames::Unknown,
            earlier_extras: extras.groups(),
            has_alias: false,
            special: 0,
            withheld: 0,
            found_mode: None,
            found_time: None,
            similar: SimilarNames::default(),
            setter: None,
        }
    }

    /// Returns whether the directory has existed with other metadata.
    pub(super) fn is_corrected(&self, root: &TargetDir, wanted: &Metadata) -> bool {
        let Metadata { mode, modified, .. } = *wanted;
        let Some(mut found_mode) = self.found_mode else { return false };
        let has_other_time = self.found_time.is_some_and(|time| time != modified);
        if has_other_time && (wanted.archived.is_some() || !root.only_compares()) {
            return true;
        }
        if self.path == root.path {
            // The receiver has given itself access to the root before it has looked at it.
            found_mode &= mode | !0o700;
        }
        let Some(archived) = &wanted.archived else { return found_mode != mode };
        let (Ok(mut found), Ok(all)) =
            (root.base.status(&self.path), root.base.extended_attributes(&self.path))
        else {
            return false;
        };
        found.attributes.mode = found_mode;
        found.attributes.modified = modified;
        archived.corrects(&found, &all)
    }

    /// Marks the existing `names` for removal, unless the sender lists them.
    pub(super) fn begin_pruning(&mut self, names: Names, order: ManifestOrder) {
        self.present = match order {
            ManifestOrder::ByName => ExistingNames::InOrder(names.peekable()),
            ManifestOrder::DirectoriesLast => {
                ExistingNames::Unordered(names.filter(|name| can_be_listed(name)).collect())
            }
        };
    }

    /// Takes a `listed` name out of those to remove. Returns whether the directory is known to lack
    /// it.
    pub(super) fn tick_off(
        &mut self,
        listed: &[u8],
        extras: &mut UnlistedPaths,
    ) -> Result<bool, TransferError> {
        let listed = OsStr::from_bytes(listed);
        match &mut self.present {
            ExistingNames::Unknown => Ok(false),
            ExistingNames::Unordered(names) => Ok(!names.remove(listed)),
            ExistingNames::InOrder(names) => {
                let passed =
                    iter::from_fn(|| names.next_if(|name| name.as_bytes() < listed.as_bytes()));
                add_unlisted(&self.path, passed, extras)?;
                Ok(names.next_if(|name| name == listed).is_none())
            }
        }
    }

    /// Adds the remaining names to `extras`, and takes back those that the source can have after
    /// all.
    pub(super) fn end_pruning(
        &mut self,
        base: &DirHandle,
        is_incomplete: bool,
        extras: &mut UnlistedPaths,
    ) -> Result<(), TransferError> {
        match std::mem::replace(&mut self.present, ExistingNames::Unknown) {
            ExistingNames::InOrder(names) => add_unlisted(&self.path, names, extras)?,
            ExistingNames::Unordered(names) if !is_incomplete && !self.has_alias => {
                extras.insert(
                    self.earlier_extras,
                    &self.path,
                    in_removal_order(base, &self.path, names),
                )?;
            }
            ExistingNames::Unordered(_) | ExistingNames::Unknown => {}
        }
        if extras.groups() != self.earlier_extras {
            self.found_time = None;
        }
        if is_incomplete {
            extras.spare(self.earlier_extras, |_| true);
        } else if self.has_alias {
            extras.spare(self.earlier_extras, |dir| dir == self.path);
        }
        Ok(())
    }
}

fn add_unlisted(
    dir: &Path,
    names: impl Iterator<Item = OsString>,
    extras: &mut UnlistedPaths,
) -> Result<(), TransferError> {
    names.filter(|name| can_be_listed(name)).try_for_each(|name| extras.add(&dir.join(name)))
}

/// A manifest contains no longer names, so the source may have them. Hidden files are Octopii's
/// own.
fn can_be_listed(name: &OsStr) -> bool {
    name.len() <= MAX_NAME && !is_own_name(name.as_bytes())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirState {
    /// Created by this transfer, so it contains no other files.
    Fresh,
    Existing,
    /// Not entered, but the rules see its entries as if it were fresh.
    Imagined,
    /// Failed or skipped.
    Refused,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::name::TEMPORARY_PREFIX;

    /// A unit test, because many file systems do not support names over 255 bytes.
    #[test]
    fn names_over_the_limit_are_not_removed() {
        let names = [
            "a".repeat(MAX_NAME + 1),
            "a".repeat(MAX_NAME),
            "b".into(),
            format!("{TEMPORARY_PREFIX}1.new"),
        ];
        let present: Names = names.iter().map(Into::into).collect();
        let mut extras = UnlistedPaths::default();
        let mut level = OpenDir::new(PathBuf::from("t"), DirState::Existing, &extras);
        level.begin_pruning(present, ManifestOrder::ByName);
        level.tick_off(b"z", &mut extras).unwrap();
        assert_eq!(extras.collect::<Vec<_>>(), [PathBuf::from("t").join(&names[1]), "t/b".into()]);
    }
}
