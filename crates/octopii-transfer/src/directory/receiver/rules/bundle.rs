//! The rules for a bundle of single files. They permit no more than a transfer of each file would.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, EntryKind};

use super::mirror::MirrorRules;
use super::{AcceptedNames, Action, Decision, EntryPlace, ReceiveRules, RuleSettings};
use crate::FailureReason;
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::hidden_files::kind::SharedRoot;
use crate::directory::receiver::manifest::{IncomingEntry, ListedKind};
use crate::directory::receiver::publisher::Publisher;

#[derive(Debug)]
pub(crate) struct BundleRules {
    pub(crate) mirror: MirrorRules,
    pub(crate) names: Arc<dyn AcceptedNames>,
}

/// The directory that gets the files of a bundle, as it gets single files.
#[derive(Debug)]
pub(crate) struct BundleRoot;

impl ReceiveRules for BundleRules {
    fn conventions(&self) -> RuleSettings {
        self.mirror.conventions()
    }

    fn decide<'a>(
        &'a self,
        listed: &'a IncomingEntry,
        place: &'a EntryPlace<'a>,
    ) -> Result<Box<dyn Decision + 'a>, EntryFailure> {
        let is_file = matches!(listed.content, ListedKind::File { .. });
        let name = OsStr::from_bytes(&listed.name);
        let is_accepted = |digest| is_file && self.names.accepts(name, listed.size(), digest);
        if !listed.digest().is_some_and(is_accepted) {
            let why = "the receiver has not asked for this entry";
            return Err(EntryFailure::new(FailureReason::UnsupportedType, why));
        }
        let Some(found) = place.found()? else { return self.mirror.decide(listed, place) };
        let conflict = |why| Err(EntryFailure::new(FailureReason::NameConflict, why));
        if found.attributes.kind != EntryKind::File {
            return conflict("a file replaces only a regular file");
        }
        if matches!(place.root.publisher, Publisher::Overwrites) {
            return self.mirror.decide(listed, place);
        }

        // No policy refuses an identical file. The transfer of any other one applies the policy.
        if found.attributes.len == listed.size() && place.has_digest(place.base(), &listed.path) {
            return Ok(Box::new(Action::Keep { correction: None }));
        }
        conflict("the name exists")
    }

    /// The sender must learn nothing about the other files of the destination.
    fn is_searched(&self, _: &Path, _: bool) -> bool {
        false
    }
}

impl SharedRoot for BundleRoot {
    fn is_new(&self) -> bool {
        false
    }

    /// Any later bundle removes the hidden files of an interrupted one.
    fn key(&self) -> u32 {
        0
    }

    fn requests_files(&self) -> bool {
        true
    }

    fn open(&self, base: DirHandle, _: &Path) -> io::Result<DirHandle> {
        Ok(base)
    }

    fn behind_link(&self, _: &Path) -> Option<PathBuf> {
        None
    }
}
