//! Fetches many small files in a single transfer, and gives each its own result.
//!
//! A bundle is only a shortcut. The caller fetches a file without a result by itself, and so learns
//! what is wrong with it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;

use octopii_macros::compile_once;
use octopii_transfer::internal::rules::AcceptedNames;
use octopii_transfer::{Digest, EntryOutcome, Exclude, Existing, decode_name};
use parking_lot::Mutex;

use super::error::FetchError;
use super::request::{Fetch, Fetched};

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
enum FileState {
    Requested,
    Listed { size: u64, digest: Digest },
    Arrived { size: u64, digest: Digest, was_there: bool },
}

impl Fetch {
    /// Fetches files with different names in place of the requested content, into the destination,
    /// which is an existing directory. Returns the result of the whole transfer, and by their names
    /// those of the files that have arrived.
    #[doc(hidden)]
    #[compile_once]
    pub async fn bundle(
        mut self,
        paths: Vec<String>,
    ) -> Result<(Fetched, BTreeMap<OsString, Fetched>), FetchError> {
        let name_of = |path: &String| Some(Path::new(&decode_name(path)).file_name()?.to_owned());
        let by_name = paths.iter().filter_map(name_of).map(|name| (name, FileState::Requested));
        let files = Arc::new(BundleFiles { by_name: Mutex::new(by_name.collect()), paths });

        let plan = &mut self.plan;
        if plan.existing() != Existing::Replace {
            plan.set_existing(Existing::Refuse);
        }
        plan.set_exclude(Exclude::default());
        plan.set_delete(false).set_link_dest(Vec::new()).set_allow_changing(false);
        let own = Arc::clone(&files);
        plan.on_entry(Arc::new(move |_, name, outcome| own.settle(name.as_os_str(), outcome)));
        self.to.bundle = Some(Arc::clone(&files));
        let dir = self.to.path.clone();
        let whole = self.await.or_else(FetchError::into_fetched)?;

        let fetched = |(name, state): (OsString, FileState)| {
            let FileState::Arrived { size: bytes, digest, was_there } = state else { return None };
            let resumed = if was_there { bytes } else { 0 };
            let Fetched { peer, duration, .. } = whole;
            let path = dir.join(&name);
            Some((name, Fetched { path, peer, digest, bytes, resumed, duration, tree: None }))
        };
        let states = std::mem::take(&mut *files.by_name.lock());
        let arrived = states.into_iter().filter_map(fetched).collect();
        Ok((whole, arrived))
    }
}

impl BundleFiles {
    fn settle(&self, name: &OsStr, outcome: &EntryOutcome) {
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
