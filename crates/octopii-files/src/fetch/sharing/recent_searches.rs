//! What the latest search of each large share has learned about it.
//!
//! Without this, each request for a missing chunk would look at every chunk again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_vfs::Attributes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time from the start of a search, for which later ones rely on it.
const MAX_AGE: Duration = Duration::from_secs(60);

/// From this age on, one request repeats the search, while the others still rely on it.
const REPEAT_AGE: Duration = Duration::from_secs(45);

/// A share with at most this number of entries is searched each time.
const SMALL_SHARE: usize = 1000;

/// The entries of a share, as a search has met them.
#[derive(Debug, Clone, Default)]
pub(super) struct ShareLayout {
    /// The directories that can have chunks under their digests, apart from those of fan-outs.
    pub(super) chunk_dirs: Vec<PathBuf>,
    pub(super) fan_outs: BTreeSet<FanOut>,
    /// Each directory with its attributes before it was listed. `None` if it was so new that a
    /// further change could leave them equal.
    pub(super) dirs: BTreeMap<PathBuf, Option<Attributes>>,
    /// The files that are not named after their digest. A program can rewrite them in place, which
    /// does not change their directory.
    pub(super) ordinary_files: BTreeSet<PathBuf>,
    pub(super) entries: usize,
}

impl ShareLayout {
    /// Adds what a later search has found in the directories that have changed.
    pub(super) fn extend(&mut self, later: Self) {
        self.chunk_dirs.extend(later.chunk_dirs);
        self.fan_outs.extend(later.fan_outs);
        self.dirs.extend(later.dirs);
        self.ordinary_files.extend(later.ordinary_files);
    }

    /// Returns the number of paths that take memory.
    pub(super) fn paths(&self) -> usize {
        self.chunk_dirs.len() + self.dirs.len() + self.ordinary_files.len()
    }
}

/// A directory that spreads its chunks by the first digits of their digests, as in `ab/cd/abcd…`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FanOut {
    pub(super) dir: PathBuf,
    /// Number of digits in the name of each level.
    pub(super) levels: Vec<usize>,
}

impl FanOut {
    /// Returns the path of the chunk with this digest, unless the levels need more digits.
    pub(super) fn path_of(&self, hex: &str) -> Option<PathBuf> {
        let mut path = self.dir.clone();
        let mut rest = hex;
        for digits in &self.levels {
            let (name, behind) = rest.split_at_checked(*digits)?;
            path.push(name);
            rest = behind;
        }
        Some(path.join(hex))
    }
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
    /// Returns the layout from a recent search. After `None`, the caller must search the whole
    /// share, and call [`end`](Self::end).
    pub(super) fn reuse(&self, share: &Path, now: Instant) -> Option<Arc<ShareLayout>> {
        let mut searches = self.0.lock();
        let search = searches.get_mut(share)?;
        let usable_for = if search.is_being_repeated { MAX_AGE } else { REPEAT_AGE };
        if now < search.begun + usable_for {
            return Some(Arc::clone(&search.layout));
        }
        search.is_being_repeated = true;
        None
    }

    /// Replaces the layout of a share, unless another search has replaced the `earlier` one.
    pub(super) fn update(&self, share: &Path, earlier: &Arc<ShareLayout>, layout: ShareLayout) {
        if let Some(search) = self.0.lock().get_mut(share)
            && Arc::ptr_eq(&search.layout, earlier)
        {
            search.layout = Arc::new(layout);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_search_is_not_reused_while_it_is_repeated() {
        let searches = RecentSearches::default();
        let share = Path::new("share");
        let begun = Instant::now();
        let layout = ShareLayout { entries: SMALL_SHARE + 1, ..ShareLayout::default() };
        searches.end(share, begun, Some(layout));

        let reuses = [44, 45, 59, 60]
            .map(|age| searches.reuse(share, begun + Duration::from_secs(age)).is_some());
        assert_eq!(reuses, [true, false, true, false]);
    }
}
