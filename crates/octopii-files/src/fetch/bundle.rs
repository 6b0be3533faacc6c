//! The files that a fetch has requested as a bundle, and what has become of each.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use octopii_transfer::internal::rules::AcceptedNames;
use octopii_transfer::{Digest, EntryOutcome, decode_name};
use parking_lot::Mutex;

/// Method that sends the listed files as one directory. Its request is a
/// [`PullRequest`](super::pull::PullRequest), whose content is ignored, and their paths.
pub(crate) const PULL_BUNDLE: &str = "octopii.pull_bundle";

/// The files of a requested bundle.
#[derive(Debug)]
pub(super) struct BundleFiles {
    pub(super) paths: Vec<String>,
    by_name: Mutex<BTreeMap<OsString, FileState>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum FileState {
    Requested,
    Listed { size: u64, digest: Digest },
    Arrived { size: u64, digest: Digest, was_there: bool },
}

impl BundleFiles {
    pub(super) fn new(paths: Vec<String>) -> Self {
        let name_of = |path: &String| Some(Path::new(&decode_name(path)).file_name()?.to_owned());
        let by_name = paths.iter().filter_map(name_of).map(|name| (name, FileState::Requested));
        Self { by_name: Mutex::new(by_name.collect()), paths }
    }

    pub(super) fn take_states(&self) -> BTreeMap<OsString, FileState> {
        std::mem::take(&mut *self.by_name.lock())
    }

    pub(super) fn settle(&self, name: &OsStr, outcome: &EntryOutcome) {
        let was_there = match outcome {
            EntryOutcome::Stored { .. } => false,
            EntryOutcome::Unchanged => true,
            _ => return,
        };
        if let Some(state) = self.by_name.lock().get_mut(name)
            && let FileState::Listed { size, digest } = *state
        {
            *state = FileState::Arrived { size, digest, was_there };
        }
    }
}

impl AcceptedNames for BundleFiles {
    fn accepts(&self, name: &OsStr, size: u64, digest: Digest) -> bool {
        let mut by_name = self.by_name.lock();
        let Some(state) = by_name.get_mut(name) else { return false };
        // A retry lists the files of the earlier attempts again.
        if !matches!(*state, FileState::Arrived { digest: stored, .. } if stored == digest) {
            *state = FileState::Listed { size, digest };
        }
        true
    }
}
