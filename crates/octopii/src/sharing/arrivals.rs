//! Accepts the transfers that this node has requested, and no others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use octopii_transfer::{
    Destination, Digest, Existing, Location, Offer, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal,
    Transfer, TransferError, TransferId, TreeDestination, TreeOffer, TreePolicy, TreeReport, decode_name,
    encode_name,
};
use octopii_transport::{NodeId, PeerIdentity};
use octopii_vfs::{FileKind, Vfs};
use tokio::sync::watch;

use super::message::PURPOSE;

/// Requested transfers of a node, by their ids.
#[derive(Debug, Clone)]
pub(crate) struct Arrivals {
    expected: Arc<Mutex<BTreeMap<TransferId, Expected>>>,
    vfs: Arc<dyn Vfs>,
}

/// A requested transfer.
#[derive(Debug, Clone)]
struct Expected {
    /// Node that sends it.
    from: NodeId,
    to: Target,
    /// SHA-256 that the content must have.
    digest: Option<Digest>,
    state: watch::Sender<ArrivalState>,
}

/// Destination of a fetch.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// Path as given. A trailing slash means a directory.
    pub(crate) path: PathBuf,
    /// Name of the content in a directory.
    pub(crate) name: String,
    /// Treatment of an existing file or directory with the name.
    pub(crate) existing: Existing,
}

#[derive(Debug, Clone, Default)]
pub(crate) enum ArrivalState {
    #[default]
    Awaited,
    Stored(Arrived),
    Failed(TransferError),
}

/// Content that is verified and stored.
#[derive(Debug, Clone)]
pub(crate) struct Arrived {
    pub(crate) path: PathBuf,
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    pub(crate) tree: Option<Box<TreeReport>>,
}

/// Permission for one transfer. Dropping it ends the permission.
#[derive(Debug)]
pub(crate) struct Expectation {
    pub(crate) id: TransferId,
    pub(crate) state: watch::Receiver<ArrivalState>,
    arrivals: Arrivals,
}

impl Drop for Expectation {
    fn drop(&mut self) {
        self.arrivals.lock().remove(&self.id);
    }
}

impl Arrivals {
    /// Installs the policies for requested transfers.
    pub(crate) fn install(transfer: &Transfer, vfs: &Arc<dyn Vfs>) -> Self {
        let arrivals = Self { expected: Arc::default(), vfs: Arc::clone(vfs) };
        transfer.receive(PURPOSE, arrivals.clone());
        transfer.receive_trees(PURPOSE, arrivals.clone());
        arrivals
    }

    /// Permits one transfer from the node `from`.
    pub(crate) fn expect(&self, from: NodeId, to: Target, digest: Option<Digest>) -> Expectation {
        let (id, state) = (TransferId::random(), watch::Sender::default());
        let expectation = Expectation { id, state: state.subscribe(), arrivals: self.clone() };
        self.lock().insert(id, Expected { from, to, digest, state });
        expectation
    }

    fn find(&self, id: TransferId, peer: &PeerIdentity) -> Option<Expected> {
        self.lock().get(&id).filter(|expected| expected.from == peer.node_id).cloned()
    }

    fn set(&self, id: TransferId, peer: &PeerIdentity, state: ArrivalState) {
        if let Some(expected) = self.find(id, peer) {
            expected.state.send_replace(state);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<TransferId, Expected>> {
        self.expected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_directory(&self, path: &Path) -> bool {
        let found = self.vfs.canonicalize(path).and_then(|path| self.vfs.metadata(&path));
        found.is_ok_and(|found| found.kind == FileKind::Directory)
    }
}

impl Target {
    /// Returns the directory and the name for the content. `is_directory` tells whether the whole path is a
    /// directory for it.
    fn split(&self, is_directory: impl FnOnce(&Path) -> bool) -> (PathBuf, String) {
        let ends_with_slash = self.path.as_os_str().as_encoded_bytes().ends_with(b"/");
        match self.path.file_name().map(encode_name) {
            Some(name) if !ends_with_slash && !is_directory(&self.path) => {
                let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
                (parent.unwrap_or(Path::new(".")).to_owned(), name)
            }
            _ => (self.path.clone(), self.name.clone()),
        }
    }
}

fn not_requested() -> Refusal {
    Refusal::rejected("this node has not requested the transfer")
}

impl ReceivePolicy for Arrivals {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let expected = self.find(offer.id, &offer.peer).ok_or_else(not_requested)?;
        let (dir, name) = expected.to.split(|path| self.is_directory(path));
        expected.state.send_replace(ArrivalState::Awaited);
        Ok(Destination::File { dir, name, existing: expected.to.existing })
    }

    fn required_digest(&self, offer: &Offer) -> Option<Digest> {
        self.find(offer.id, &offer.peer)?.digest
    }

    fn received(&self, received: ReceivedChunk) {
        let ReceivedChunk { offer, location, digest, size: bytes, .. } = received;
        if let Location::File(path) = location {
            let arrived = Arrived { path, digest, bytes, tree: None };
            self.set(offer.id, &offer.peer, ArrivalState::Stored(arrived));
        }
    }

    fn failed(&self, offer: &Offer, error: &TransferError) {
        self.set(offer.id, &offer.peer, ArrivalState::Failed(error.clone()));
    }
}

impl TreePolicy for Arrivals {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let expected = self.find(offer.id, &offer.peer).filter(|expected| expected.digest.is_none());
        let expected = expected.ok_or_else(not_requested)?;
        // An existing directory is the copy of an earlier fetch, which this one continues or updates.
        let (dir, name) = expected.to.split(|_| false);
        expected.state.send_replace(ArrivalState::Awaited);
        // The peer decides whether it sends a file or a directory. It must not replace files in a directory that
        // was named as the place for a file.
        let is_place = expected.to.split(|_| true) != (dir.clone(), name.clone());
        let existing = match expected.to.existing {
            Existing::Replace if is_place => Existing::KeepBoth,
            existing => existing,
        };
        Ok(TreeDestination { existing, links: true, ..TreeDestination::new(dir, decode_name(&name)) })
    }

    fn received(&self, received: ReceivedTree) {
        let ReceivedTree { offer, path, report } = received;
        let (digest, bytes) = (report.manifest, report.stored_bytes);
        let arrived = Arrived { path, digest, bytes, tree: Some(Box::new(report)) };
        self.set(offer.id, &offer.peer, ArrivalState::Stored(arrived));
    }

    fn failed(&self, offer: &TreeOffer, error: &TransferError) {
        self.set(offer.id, &offer.peer, ArrivalState::Failed(error.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_goes_into_a_directory_or_gets_the_last_name() {
        let split = |path: &str, is_directory: bool| {
            let to = Target { path: path.into(), name: "own".to_owned(), existing: Existing::default() };
            let (dir, name) = to.split(|_| is_directory);
            format!("{} {name}", dir.display())
        };
        assert_eq!(split("copies/", false), "copies/ own");
        assert_eq!(split("copies", true), "copies own");
        assert_eq!(split("copies/new", false), "copies new");
        assert_eq!(split("new", false), ". new");
        assert_eq!(split(".", false), ". own");
        assert_eq!(split("..", false), ".. own");
    }
}
