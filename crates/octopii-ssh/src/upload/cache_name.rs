//! The name of this installation in the cache of a host. All functions block.
//!
//! The name is the SHA-256 of the command, followed by the `octopii-host` beside it, if there is one.
//! So a damaged copy of either file cannot spoil the cache for an intact installation.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;

use data_encoding::HEXLOWER;
use octopii_files::internal::state_dir;
use octopii_transfer::Digest;

use super::binary::{measure, open_own_binary};
use super::host_program;

/// File in the state directory with the name.
const DIGEST_FILE: &str = "program-sha256";

/// Returns the name. Each login needs it, and hashing would delay the login by about a round trip,
/// so the state directory remembers it.
///
/// A wrong name can only select another program from the cache of a host, or cause an upload. That
/// upload corrects it.
pub(crate) fn recall_or_compute() -> io::Result<Digest> {
    recall(&stamp(&open_files()?)?).map_or_else(compute, Ok)
}

/// Hashes the files, and remembers the result. Without a state directory, each command does that.
pub(super) fn compute() -> io::Result<Digest> {
    let files = open_files()?;
    let stamp = stamp(&files)?;
    let nothing: Box<dyn Read> = Box::new(io::empty());
    let content = files.into_iter().fold(nothing, |before, file| Box::new(before.chain(file)));

    let digest = measure(content)?.digest;
    if let Err(e) = remember(&stamp, digest) {
        tracing::debug!(target: "octopii::ssh::binary", "cannot store the digest: {e}");
    }
    Ok(digest)
}

fn open_files() -> io::Result<Vec<File>> {
    let mut files = vec![open_own_binary()?];
    // Without a usable neighbour, the command uploads itself.
    files.extend(host_program::open_beside());
    Ok(files)
}

/// Returns a text that changes with the content of the files.
fn stamp(files: &[File]) -> io::Result<String> {
    let mut stamp = format!("{} ", env!("CARGO_PKG_VERSION"));
    for file in files {
        let status = file.metadata()?;
        stamp += &format!(
            "{} {} {} {}.{} ",
            status.dev(),
            status.ino(),
            status.size(),
            status.ctime(),
            status.ctime_nsec()
        );
    }
    Ok(stamp)
}

fn recall(stamp: &str) -> Option<Digest> {
    let line = std::fs::read_to_string(state_dir()?.join(DIGEST_FILE)).ok()?;
    let hex = line.strip_prefix(stamp)?.trim_end();
    let bytes = HEXLOWER.decode(hex.as_bytes()).ok()?;
    Some(Digest(bytes.try_into().ok()?))
}

fn remember(stamp: &str, digest: Digest) -> io::Result<()> {
    // The node of the command has created the directory.
    let dir = state_dir().ok_or_else(|| io::Error::other("the user has no state directory"))?;
    let mut file = tempfile::NamedTempFile::new_in(&dir)?;
    writeln!(file, "{stamp}{digest}")?;
    file.persist(dir.join(DIGEST_FILE))?;
    Ok(())
}
