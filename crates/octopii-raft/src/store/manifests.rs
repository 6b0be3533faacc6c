//! The manifests of fjall. Each lists the files of one version of a keyspace.
//!
//! The file `current` has the id of the current manifest (8 bytes), its checksum (16), and a zero.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::Buf;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::file::CURRENT_VERSION_FILE;
use octopii_vfs::internal::{read_file, write_file_durable};
use octopii_vfs::{RealVfs, Vfs};
use rustix::io::Errno;

use super::damaged;
use super::error::mismatch;

/// Returns the path of the marker that says that a manifest of the store at `dir` can be half
/// overwritten. See `interruptions.rs`.
pub(super) fn interruption_marker(dir: &Path) -> PathBuf {
    dir.join("interrupted")
}

/// Verifies the current manifests of the store at `dir`. fjall records their checksums, but does
/// not compare them.
pub(super) fn verify(dir: &Path) -> io::Result<()> {
    let marker = interruption_marker(dir);
    let was_interrupted = marker.try_exists()?;
    let verify = |keyspace: &Path| {
        let mut current = &read_file(&RealVfs, &keyspace.join(CURRENT_VERSION_FILE), 1024)?[..];
        let id = current.try_get_u64_le().unwrap_or(0);
        let manifest = path(keyspace, id);
        if Ok(checksum(&manifest)?) == current.try_get_u128_le() {
            return Ok(());
        }
        match id.checked_sub(1) {
            Some(previous) if was_interrupted && path(keyspace, previous).try_exists()? => {
                set_current(keyspace, previous)
            }
            _ => Err(mismatch(&manifest)),
        }
    };

    // Files are missing in a new store, and after an interrupted replacement. fjall knows which
    // ones it needs.
    let ignore_missing =
        |error: io::Error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    match std::fs::read_dir(dir.join("keyspaces")) {
        Ok(mut all) => {
            all.try_for_each(|keyspace| verify(&keyspace?.path()).or_else(ignore_missing))?;
        }
        Err(error) => ignore_missing(error)?,
    }
    if was_interrupted {
        std::fs::remove_dir(&marker)?;
        RealVfs.sync_dir(dir)?;
    }
    Ok(())
}

/// Makes the manifest `id` the current one of the keyspace in this directory. Durable on return.
pub(super) fn set_current(keyspace: &Path, id: u64) -> io::Result<()> {
    let checksum = checksum(&path(keyspace, id))?;
    let content = [&id.to_le_bytes()[..], &checksum.to_le_bytes(), &[0]].concat();
    write_file_durable(&RealVfs, &keyspace.join(CURRENT_VERSION_FILE), &content)
}

fn path(keyspace: &Path, id: u64) -> PathBuf {
    keyspace.join(format!("v{id}"))
}

/// Returns the checksum that fjall has for a whole file.
#[expect(
    clippy::disallowed_methods,
    reason = "the files of fjall are always on the real file system"
)]
pub(super) fn checksum(path: &Path) -> io::Result<u128> {
    let mut hasher = ChecksummedWriter::new(io::sink());
    match io::copy(&mut BufReader::with_capacity(256 << 10, File::open(path)?), &mut hasher) {
        Ok(_) => Ok(hasher.checksum().into_u128()),
        // A bad sector, or a failed checksum of the file system.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::BADMSG)) => {
            Err(damaged(format!("{} is unreadable: {error}", path.display())))
        }
        Err(error) => Err(error),
    }
}
