//! The directories that Octopii itself creates in a home, which can be the destination.

use std::path::{Path, PathBuf};

use octopii_files::internal::xdg_dir;
use octopii_vfs::internal::real_path;

/// Returns the state and the cache of uploads (`login/bootstrap.rs` in `octopii-ssh`), as far as
/// they lie below the real path `destination`. They can still appear during the run. Blocks.
pub(super) fn below(destination: &Path) -> Vec<PathBuf> {
    let own = [xdg_dir("XDG_CACHE_HOME", ".cache"), octopii_files::internal::state_dir()];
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
