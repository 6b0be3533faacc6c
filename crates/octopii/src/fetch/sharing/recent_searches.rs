//! What the latest search of each large share has learned about its directories.
//!
//! Without this, each request for a missing chunk would look at every file again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time from the start of a search, for which later ones rely on it.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A share with at most this number of entries is searched each time.
const SMALL_SHARE: usize = 1000;

/// The directories of a share, as a search has met them.
#[derive(Debug, Default)]
pub(super) struct ShareLayout {
    /// The directories that can have chunks under their digests, without the `ab` and `ab/cd` in
    /// them.
    pub(super) chunk_dirs: Vec<PathBuf>,
    /// The directories that are too expensive to list for each request.
    pub(super) crowded_dirs: BTreeSet<PathBuf>,
    pub(super) entries: usize,
}

/// The latest complete searches, by the path of the share.
#[derive(Debug, Default)]
pub(super) struct RecentSearches(Mutex<BTreeMap<PathBuf, RecentSearch>>);

#[derive(Debug)]
struct RecentSearch {
    begun: Instant,
    layout: Arc<ShareLayout>,
    is_being_repeated: bool,
}

impl RecentSearches {
    /// Returns the layout from a search that is recent, or that another request is repeating. After
    /// `None`, the caller must search the whole share, and call [`end`](Self::end).
    pub(super) fn reuse(&self, share: &Path, now: Instant) -> Option<Arc<ShareLayout>> {
        let mut searches = self.0.lock();
        let search = searches.get_mut(share)?;
        if now < search.begun + MAX_AGE || search.is_being_repeated {
            return Some(Arc::clone(&search.layout));
        }
        search.is_being_repeated = true;
        None
    }

    /// Records the end of a search of the whole share. It has no layout if it has ended early.
    pub(super) fn end(&self, share: &Path, begun: Instant, layout: Option<ShareLayout>) {
        let mut searches = self.0.lock();
        match layout {
            Some(layout) if layout.entries > SMALL_SHARE => {
                let layout = Arc::new(layout);
                let search = RecentSearch { begun, layout, is_being_repeated: false };
                searches.insert(share.to_owned(), search);
            }
            Some(_) => drop(searches.remove(share)),
            None => {
                if let Some(search) = searches.get_mut(share) {
                    search.is_being_repeated = false;
                }
            }
        }
    }
}
