//! Directories that a node shares.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_rpc::{Code, Status};
use octopii_transfer::{SharedDir, decode_name, encode_name};
use octopii_transport::PeerIdentity;
use octopii_vfs::Vfs;

/// Decides whether a peer can read a shared directory.
pub(crate) type Permits = Arc<dyn Fn(&PeerIdentity) -> bool + Send + Sync>;

/// A shared directory. Peers see it under the last component of its path.
#[derive(Clone)]
pub(crate) struct Share {
    pub(super) name: String,
    pub(super) path: PathBuf,
    permits: Permits,
}

/// All directories that a node shares.
#[derive(Debug, Default)]
pub(crate) struct Shares(Vec<Share>);

impl Shares {
    /// Checks the directories. Returns the first one that cannot be shared, with the reason. Blocks.
    pub(crate) fn open(
        vfs: &Arc<dyn Vfs>,
        shared: Vec<(PathBuf, Permits)>,
    ) -> Result<Self, (PathBuf, String)> {
        let mut shares = Self::default();
        for (path, permits) in shared {
            shares.add(vfs, &path, permits).map_err(|reason| (path, reason))?;
        }
        Ok(shares)
    }

    /// Adds a directory. Fails if it cannot be opened, or if its name is not unique. Blocks.
    fn add(&mut self, vfs: &Arc<dyn Vfs>, path: &Path, permits: Permits) -> Result<(), String> {
        SharedDir::open(vfs, path).map_err(|e| e.to_string())?;
        let path = match path.file_name() {
            Some(_) => path.to_owned(),
            // Such as `.`, whose name is in its canonical form.
            None => vfs.canonicalize(path).map_err(|e| e.to_string())?,
        };
        let name = path.file_name().ok_or("it has no name: share a directory in it")?;
        let name = encode_name(name);
        if let Some(other) = self.0.iter().find(|other| other.name == name) {
            return Err(format!("{} has the same name: share it through a link", other.path.display()));
        }
        self.0.push(Share { name, path, permits });
        Ok(())
    }

    /// Returns the directories that a peer can read.
    pub(super) fn permitted(&self, peer: &PeerIdentity) -> Vec<Share> {
        self.0.iter().filter(|share| (share.permits)(peer)).cloned().collect()
    }

    /// Returns the directory that `path` begins with, and the rest of the path.
    pub(super) fn find(&self, peer: &PeerIdentity, path: &str) -> Result<(Share, PathBuf), Status> {
        let path = path.trim_matches('/');
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        match self.0.iter().find(|share| share.name == name) {
            Some(share) if (share.permits)(peer) => Ok((share.clone(), decode_name(rest).into())),
            Some(_) => {
                let message = format!("node {} is not permitted to read {name}", peer.node_id);
                Err(Status::new(Code::PermissionDenied, message))
            }
            None if self.permitted(peer).is_empty() => Err(nothing_shared(peer)),
            None => Err(missing(path)),
        }
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Share").field("path", &self.path).finish_non_exhaustive()
    }
}

pub(super) fn nothing_shared(peer: &PeerIdentity) -> Status {
    let message = format!(
        "nothing is shared with node {}: `octopii share DIR` on that machine shares a directory",
        peer.node_id
    );
    Status::new(Code::FailedPrecondition, message)
}

pub(super) fn missing(path: &str) -> Status {
    Status::new(Code::NotFound, format!("there is no {path:?}: `octopii ls` lists the shared files"))
}
