//! The directories that Octopii itself creates in a home, which can be the destination.

use std::env::var_os;
use std::path::{Path, PathBuf};

/// Returns the state and the cache of uploads (`ssh/bootstrap.rs`), as far as they lie below the
/// real path `destination`. Blocks.
pub(super) fn below(destination: &Path) -> Vec<PathBuf> {
    let variable = |name| var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let caches = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let own = [caches.map(|caches| caches.join("octopii")), octopii::identity::state_dir().ok()];
    let inside = own
        .iter()
        .flatten()
        .filter_map(|dir| Some(real(dir)?.strip_prefix(destination).ok()?.to_owned()));
    inside.filter(|dir| dir != Path::new("")).collect()
}

/// The directory can still appear during the run.
fn real(dir: &Path) -> Option<PathBuf> {
    dir.ancestors()
        .find_map(|above| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?)))
}
