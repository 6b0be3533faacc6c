//! The directories that Octopii itself creates in a home, which can be the destination.

use std::env::var_os;
use std::path::{Path, PathBuf};

use octopii::internal::real_path;

/// Returns the state and the cache of uploads (`login/bootstrap.rs` in `octopii-ssh`), as far as
/// they lie below the real path `destination`. They can still appear during the run. Blocks.
pub(super) fn below(destination: &Path) -> Vec<PathBuf> {
    let own = [upload_cache(), octopii::identity::state_dir().ok()];
    let mut inside = Vec::new();
    for real in own.iter().flatten().filter_map(|dir| real_path(dir)) {
        if let Ok(below) = real.strip_prefix(destination)
            && below != Path::new("")
        {
            inside.push(below.to_owned());
        }
    }
    inside
}

fn upload_cache() -> Option<PathBuf> {
    let caches = match variable("XDG_CACHE_HOME") {
        Some(caches) => caches,
        None => variable("HOME")?.join(".cache"),
    };
    Some(caches.join("octopii"))
}

/// As in the script that fills the cache, an empty variable counts as unset.
fn variable(name: &str) -> Option<PathBuf> {
    var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
