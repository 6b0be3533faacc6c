//! Files that the user names. All of these functions block.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use octopii::transfer::Digest;
use octopii::vfs::{RealVfs, Vfs};
use sha2::{Digest as _, Sha256};

/// Characters that make a remote path a pattern, unless it exists.
pub(crate) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The SHA-256 and the size of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Measured {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
}

pub(crate) fn measure(mut file: File) -> io::Result<Measured> {
    let mut hasher = Sha256::new();
    let mut size = 0;
    let mut piece = vec![0; 256 << 10];
    while let len @ 1.. = file.read(&mut piece)? {
        hasher.update(&piece[..len]);
        size += len as u64;
    }
    Ok(Measured { digest: Digest(hasher.finalize().into()), size })
}

/// Reads a file or a pipe, or else standard input. Stops one byte after `limit`.
pub(crate) fn read_limited(file: Option<&Path>, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = limit as u64 + 1;
    match file {
        Some(path) => File::open(path)?.take(limit).read_to_end(&mut bytes)?,
        None => io::stdin().take(limit).read_to_end(&mut bytes)?,
    };
    Ok(bytes)
}

/// Creates a directory like `mkdir -p`. Received files are durable only if the names of the
/// directories above them are.
pub(crate) fn create_dir_durable(dir: &Path) -> io::Result<()> {
    let is_new = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let new: Vec<_> = dir.ancestors().take_while(is_new).collect();
    std::fs::create_dir_all(dir)?;
    new.iter().try_for_each(|dir| RealVfs.sync_dir(&dir.join("..")))
}

/// Fails if this user is known to lack the right to create `path` and the missing directories above
/// it.
pub(crate) fn check_creatable(path: &Path) -> io::Result<()> {
    let path = Path::new(".").join(path);
    let existing = path.ancestors().skip(1).find_map(|dir| dir.canonicalize().ok());
    let opened = existing.and_then(|dir| RealVfs.open_dir(&dir).ok());
    opened.map_or(Ok(()), |dir| dir.check_writable(Path::new("")))
}
