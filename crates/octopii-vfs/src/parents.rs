//! Paths on the real file system whose parent directories may be missing. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use crate::Vfs;
use crate::real::RealVfs;

/// Creates a directory like `mkdir -p`. Received files are durable only if the names of the
/// directories above them are.
pub fn create_dir_durable(dir: &Path) -> io::Result<()> {
    let is_new = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let new: Vec<_> = dir.ancestors().take_while(is_new).collect();
    std::fs::create_dir_all(dir)?;
    new.iter().try_for_each(|dir| RealVfs.sync_dir(&dir.join("..")))
}

/// Fails if this user is known to lack the right to create `path` and the missing directories above
/// it.
pub fn check_creatable(path: &Path) -> io::Result<()> {
    let path = Path::new(".").join(path);
    let existing = path.ancestors().skip(1).find_map(|dir| dir.canonicalize().ok());
    let opened = existing.and_then(|dir| RealVfs.open_dir(&dir).ok());
    opened.map_or(Ok(()), |dir| dir.check_writable(Path::new("")))
}

/// Resolves the symbolic links in the part of `path` that exists, and appends the rest. Returns
/// `None` if no part exists.
pub fn real_path(path: &Path) -> Option<PathBuf> {
    for above in path.ancestors() {
        if let Ok(real) = above.canonicalize() {
            return Some(real.join(path.strip_prefix(above).ok()?));
        }
    }
    None
}
