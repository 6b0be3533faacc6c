//! Fetches many small files in a single transfer, and gives each its own result.
//!
//! A bundle is only a shortcut. The caller fetches a file without a result by itself, and so learns
//! what is wrong with it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;

use octopii_macros::compile_once;
use octopii_transfer::{Exclude, Existing};

use super::bundle::{BundleFiles, FileState};
use super::error::FetchError;
use super::request::{Fetch, Fetched};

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
        let files = Arc::new(BundleFiles::new(paths));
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
        let arrived = files.take_states().into_iter().filter_map(fetched).collect();
        Ok((whole, arrived))
    }
}
