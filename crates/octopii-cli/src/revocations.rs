//! The revocations of `recv` and `share`. Their data directory ends with the command, so the user's
//! state directory keeps them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::NodeBuilder;
use octopii::identity::{Identity, Revocation};
use octopii::internal::{
    RevocationStore, create_dir_durable, read_file, split_revocations, write_file_durable,
};
use octopii::vfs::RealVfs;
use parking_lot::Mutex;

use crate::exit::Failure;

/// An endpoint holds no more revocations.
const MAX_ENTRIES: usize = 4096;

type RevocationEntry = [u8; Revocation::LEN];

/// The file of one node id. A `recv` and a `share` can use it at the same time.
#[derive(Debug)]
struct RevocationFile {
    /// The path, or why there is none.
    path: Result<PathBuf, String>,
    /// The entries that this process has read at its start, or has written last.
    known: Mutex<BTreeSet<RevocationEntry>>,
}

/// The files for the revocations of operators and of rotations.
#[derive(Debug)]
struct RevocationFiles([RevocationFile; 2]);

/// Lets a node with the identity `own` begin with the revocations of its earlier runs, and store
/// further ones.
pub(crate) fn remember(builder: NodeBuilder, own: &Identity) -> Result<NodeBuilder, Failure> {
    let mut stored = Vec::new();
    let mut open = |suffix| {
        let name = format!("{}-{}{suffix}", own.cluster(), own.node_id());
        let path = octopii::identity::state_dir().map(|dir| dir.join("revocations").join(name));
        let path = path.map_err(|e| e.to_string());
        let known = match &path {
            Ok(path) => read_at_start(path)?,
            Err(_) => BTreeSet::new(),
        };
        stored.extend(known.iter().flatten());
        Ok::<_, Failure>(RevocationFile { path, known: Mutex::new(known) })
    };
    let files = RevocationFiles([open("")?, open(".rotations")?]);
    Ok(builder.revocations(stored, Some(Arc::new(files))))
}

fn read_at_start(path: &Path) -> Result<BTreeSet<RevocationEntry>, Failure> {
    match read(path) {
        // A service can have the home of another user, in which it has never stored anything.
        Err(e) if e.kind() != io::ErrorKind::InvalidData && !path.exists() => {
            tracing::warn!(
                "cannot store certificate revocations in {} ({e}): set OCTOPII_STATE_DIR to a \
                 writable directory",
                path.display()
            );
            Ok(BTreeSet::new())
        }
        read => read.map_err(|e| {
            Failure::at(
                path,
                format_args!("{e}: restore the file, or delete it and repeat the revocations"),
            )
        }),
    }
}

fn read(path: &Path) -> io::Result<BTreeSet<RevocationEntry>> {
    let bytes = match read_file(&RealVfs, path, (MAX_ENTRIES * Revocation::LEN) as u64) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let (entries, rest) = bytes.as_chunks();
    if !rest.is_empty()
        || entries.iter().any(|entry: &RevocationEntry| Revocation::from_bytes(entry).is_err())
    {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the revocations are damaged"));
    }
    Ok(entries.iter().copied().collect())
}

impl RevocationStore for RevocationFiles {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        let mut parts = self.0.iter().zip(split_revocations(revocations));
        parts.try_for_each(|(file, part)| file.store(&part))
    }
}

impl RevocationFile {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        let path = self.path.as_ref().map_err(|reason| io::Error::other(reason.clone()))?;
        let merged = self.merge_into(path, revocations.as_chunks().0.iter().copied().collect());
        merged.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
    }

    /// Replaces the entries of this process with `own`, and keeps those that another process has
    /// added.
    fn merge_into(&self, path: &Path, own: BTreeSet<RevocationEntry>) -> io::Result<()> {
        let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        create_dir_durable(dir)?;
        let lock = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("lock"))?;
        lock.lock()?;
        let mut known = self.known.lock();
        let current = read(path)?;
        let foreign =
            current.iter().filter(|entry| !known.contains(*entry) && !own.contains(*entry));
        let bytes: Vec<u8> =
            own.iter().chain(foreign).take(MAX_ENTRIES).flatten().copied().collect();
        write_file_durable(&RealVfs, path, &bytes)?;
        *known = own;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use octopii::identity::{ClusterAuthority, RevocationSubject};

    use super::*;

    #[test]
    fn two_processes_keep_the_revocations_of_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("revocations/file");
        let authority = ClusterAuthority::generate().unwrap();
        let [a, b, c] = [1, 2, 3]
            .map(|id| authority.revoke(RevocationSubject::Node(id), 1).unwrap().to_bytes());
        let [first, second] =
            [(); 2].map(|()| RevocationFile { path: Ok(path.clone()), known: Mutex::default() });
        first.store(&a).unwrap();
        second.store(&b).unwrap();
        assert_eq!(read(&path).unwrap(), [a, b].into());
        // The first revocation has ended with its authority.
        first.store(&c).unwrap();
        assert_eq!(read(&path).unwrap(), [b, c].into());
        write_file_durable(&RealVfs, &path, &a[1..]).unwrap();
        assert!(read_at_start(&path).is_err());
    }
}
