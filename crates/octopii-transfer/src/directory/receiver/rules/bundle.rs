//! The rules for a bundle of single files. They permit no more than a transfer of each file would.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::EntryKind;

use super::mirror::MirrorRules;
use super::{AcceptedNames, Decision, EntryPlace, ReceiveRules, RuleSettings};
use crate::FailureReason;
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::manifest::{IncomingEntry, ListedKind};

#[derive(Debug)]
pub(crate) struct BundleRules {
    pub(crate) mirror: MirrorRules,
    pub(crate) names: Arc<dyn AcceptedNames>,
}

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
        if !is_file || !self.names.accepts(OsStr::from_bytes(&listed.name)) {
            let why = "the receiver has not asked for this entry";
            return Err(EntryFailure::new(FailureReason::UnsupportedType, why));
        }
        if place.found()?.is_some_and(|found| found.attributes.kind != EntryKind::File) {
            let why = "a file replaces only a regular file";
            return Err(EntryFailure::new(FailureReason::NameConflict, why));
        }
        self.mirror.decide(listed, place)
    }

    /// The sender must learn nothing about the other files of the destination.
    fn is_searched(&self, _: &Path, _: bool) -> bool {
        false
    }
}
