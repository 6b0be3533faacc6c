//! Accepts the transfers that this node has requested, and no others.
//!
//! The peer is not trusted to follow the options of the request. This side enforces all that protect its files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::{
    Destination, Digest, EntryFn, EntryOutcome, Existing, FailureCode, Location, Offer, Pipe, ReceivePolicy,
    ReceivedChunk, ReceivedTree, Refusal, Transfer, TransferError, TransferId, TreeDestination, TreeOffer,
    TreePolicy, TreeReport, TreeTerms, encode_name,
};
use octopii_transport::{NodeId, PeerIdentity};
use octopii_vfs::{FileKind, Vfs};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::message::PURPOSE;
use super::pull::PullOptions;
use super::shares::Opened;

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
    to: Arc<Target>,
    history: Arc<History>,
    /// SHA-256 that the content must have.
    digest: Option<Digest>,
    state: watch::Sender<ArrivalState>,
}

/// Destination of a fetch, and the changes that the caller allows there.
#[derive(Clone, Default)]
pub(crate) struct Target {
    /// Path as given. A trailing slash means a directory.
    pub(crate) path: PathBuf,
    /// Name of the content in a directory.
    pub(crate) name: OsString,
    /// Whether the caller has chosen `name`. `path` is then always a directory.
    pub(crate) is_named: bool,
    /// Replaces the path.
    pub(crate) pipe: Option<Pipe>,
    /// Treatment of an existing file or directory with the name.
    pub(crate) existing: Existing,
    pub(crate) options: PullOptions,
    pub(crate) terms: TreeTerms,
    pub(crate) on_entry: Option<EntryFn>,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target")
            .field("path", &self.path)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// Changes by all attempts to fetch a directory.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Totals>);

#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    interruptions: u32,
    stored: u64,
    stored_bytes: u64,
    removed: u64,
}

impl History {}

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
        self.arrivals.expected.lock().remove(&self.id);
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
    pub(crate) fn expect(
        &self,
        from: NodeId,
        to: Target,
        history: Arc<History>,
        digest: Option<Digest>,
    ) -> Expectation {
        let (id, state) = (TransferId::random(), watch::Sender::default());
        let expectation = Expectation { id, state: state.subscribe(), arrivals: self.clone() };
        self.expected.lock().insert(id, Expected { from, to: Arc::new(to), history, digest, state });
        expectation
    }

    /// Returns the path of a file in a dry run, and whether it already has this content. Blocks.
    pub(crate) fn compare(&self, to: &Target, size: u64, digest: Digest) -> Result<(PathBuf, bool), Refusal> {
        let (dir, name) = to.split(|path| self.is_directory(path));
        let path = dir.join(name);
        let Ok(found) = self.vfs.metadata(&path) else { return Ok((path, false)) };
        // An unreadable file would not be kept either.
        let hashed = || Opened::File(Path::new(".").join(&path)).hash(&self.vfs, &|| true).ok().flatten();
        let is_equal = found.len == size && hashed() == Some((size, digest));
        match to.existing {
            Existing::Skip if !is_equal => Err(Refusal::new(FailureCode::Skipped, "the name exists")),
            Existing::Refuse if !is_equal => Err(Refusal::new(FailureCode::Exists, "the name exists")),
            _ => Ok((path, is_equal)),
        }
    }

    fn find(&self, id: TransferId, peer: &PeerIdentity) -> Option<Expected> {
        self.expected.lock().get(&id).filter(|expected| expected.from == peer.node_id).cloned()
    }

    /// Starts an attempt. After a successful one, the permission is used up.
    fn begin(&self, id: TransferId, peer: &PeerIdentity) -> Result<Expected, Refusal> {
        let expected = self.find(id, peer).ok_or_else(not_requested)?;
        match expected.advance(ArrivalState::Awaited) {
            true => Ok(expected),
            false => Err(not_requested()),
        }
    }

    fn set(&self, id: TransferId, peer: &PeerIdentity, state: ArrivalState) {
        if let Some(expected) = self.find(id, peer) {
            expected.advance(state);
        }
    }

    fn is_directory(&self, path: &Path) -> bool {
        let found = self.vfs.canonicalize(path).and_then(|path| self.vfs.metadata(&path));
        found.is_ok_and(|found| found.kind == FileKind::Directory)
    }
}

impl Expected {
    /// Sets the state, unless the content is stored. Returns whether it has set it.
    fn advance(&self, next: ArrivalState) -> bool {
        self.state.send_if_modified(|state| {
            let is_open = !matches!(state, ArrivalState::Stored(_));
            if is_open {
                *state = next;
            }
            is_open
        })
    }
}

impl Target {
    /// Returns the directory and the name for the content. `is_directory` tells whether the whole path is a
    /// directory for it.
    fn split(&self, is_directory: impl FnOnce(&Path) -> bool) -> (PathBuf, OsString) {
        let ends_with_slash = self.path.as_os_str().as_encoded_bytes().ends_with(b"/");
        match self.path.file_name() {
            Some(name) if !self.is_named && !ends_with_slash && !is_directory(&self.path) => {
                let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
                (parent.unwrap_or(Path::new(".")).to_owned(), name.to_owned())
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
        let Expected { to, .. } = self.begin(offer.id, &offer.peer)?;
        if to.options.dry_run {
            return Err(not_requested());
        }
        if to.pipe.is_some() {
            return Ok(Destination::Memory { limit: u64::MAX });
        }
        let (dir, name) = to.split(|path| self.is_directory(path));
        let name = encode_name(&name);
        Ok(Destination::File { dir, name, existing: to.existing })
    }

    fn pipe(&self, offer: &Offer) -> Option<Pipe> {
        self.find(offer.id, &offer.peer)?.to.pipe.clone()
    }

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.find(offer.id, &offer.peer).is_some_and(|expected| expected.to.options.archive)
    }

    fn required_digest(&self, offer: &Offer) -> Option<Digest> {
        self.find(offer.id, &offer.peer)?.digest
    }

    fn received(&self, received: ReceivedChunk) {
        let ReceivedChunk { offer, location, digest, size: bytes, .. } = received;
        let path = match location {
            Location::File(path) => path,
            Location::Memory(_) => PathBuf::new(),
        };
        self.set(offer.id, &offer.peer, ArrivalState::Stored(Arrived { path, digest, bytes, tree: None }));
    }

    fn failed(&self, offer: &Offer, error: &TransferError) {
        self.set(offer.id, &offer.peer, ArrivalState::Failed(error.clone()));
    }
}

impl TreePolicy for Arrivals {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let Expected { to, digest, .. } = self.begin(offer.id, &offer.peer)?;
        if digest.is_some() || offer.dry_run != to.options.dry_run {
            return Err(not_requested());
        }
        if to.pipe.is_some() {
            return Err(Refusal::rejected(
                "a directory cannot be written to a pipe: fetch one of its files, or name a destination",
            ));
        }
        // An existing directory is the copy of an earlier fetch, which this one continues or updates.
        let (mut dir, mut name) = to.split(|_| false);
        // The peer decides whether it sends a file or a directory. It must not replace files in a directory that
        // was named as the place for a file.
        let is_place = to.split(|_| true) != (dir.clone(), name.clone());
        let existing = match to.existing {
            Existing::Replace if is_place => Existing::KeepBoth,
            existing => existing,
        };
        // A dry run creates no parent. Any other missing directory has the same outcome.
        while offer.dry_run
            && self.vfs.metadata(&dir).is_err()
            && let (Some(parent), Some(missing)) = (dir.parent(), dir.file_name())
        {
            (dir, name) = (Path::new(".").join(parent), missing.to_owned());
        }
        let PullOptions { no_links, delete, .. } = to.options;
        Ok(TreeDestination { existing, links: !no_links, delete, ..TreeDestination::new(dir, name) })
    }

    fn terms(&self, offer: &TreeOffer) -> TreeTerms {
        let expected = self.find(offer.id, &offer.peer);
        let mut terms = expected.as_ref().map(|expected| expected.to.terms.clone()).unwrap_or_default();
        terms.max_delete = match expected {
            Some(expected) => {
                terms.max_delete.map(|most| most.saturating_sub(expected.history.0.lock().removed))
            }
            // The fetch was cancelled.
            None => Some(0),
        };
        terms.refuses_archive = !TreePolicy::is_privileged(self, offer);
        (terms.reports_dry_run, terms.uses_empty_directory) = (true, true);
        terms
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.find(offer.id, &offer.peer).is_some_and(|expected| expected.to.options.archive)
    }

    fn entry(&self, offer: &TreeOffer, path: &Path, outcome: &EntryOutcome) {
        let Some(Expected { to, history, .. }) = self.find(offer.id, &offer.peer) else { return };
        match (outcome, history.0.lock()) {
            (EntryOutcome::Stored { bytes }, mut totals) => {
                totals.stored += 1;
                totals.stored_bytes += bytes;
            }
            (EntryOutcome::Removed, mut totals) => totals.removed += 1,
            _ => {}
        }
        if let Some(on_entry) = &to.on_entry {
            on_entry(path, outcome);
        }
    }

    fn received(&self, received: ReceivedTree) {
        let ReceivedTree { offer, mut path, mut report } = received;
        let Some(expected) = self.find(offer.id, &offer.peer) else { return };
        let (totals, (dir, name)) = (*expected.history.0.lock(), expected.to.split(|_| false));
        if offer.dry_run && !self.is_directory(&dir) {
            (path, report.name) = (dir.join(&name), name.into());
        }
        report.retries = totals.interruptions;
        report.stored_before = totals.stored.saturating_sub(report.stored);
        report.stored_bytes_before = totals.stored_bytes.saturating_sub(report.stored_bytes);
        report.removed_before = totals.removed.saturating_sub(report.removed);
        let (digest, bytes) = (report.manifest, report.stored_bytes);
        expected.advance(ArrivalState::Stored(Arrived { path, digest, bytes, tree: Some(Box::new(report)) }));
    }

    fn failed(&self, offer: &TreeOffer, error: &TransferError) {
        if let Some(expected) = self.find(offer.id, &offer.peer) {
            expected.history.0.lock().interruptions += 1;
            expected.advance(ArrivalState::Failed(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_goes_into_a_directory_or_gets_the_last_name() {
        let split = |path: &str, is_directory: bool| {
            let to = Target { path: path.into(), name: "own".into(), ..Target::default() };
            let (dir, name) = to.split(|_| is_directory);
            format!("{} {}", dir.display(), name.display())
        };
        assert_eq!(split("copies/", false), "copies/ own");
        assert_eq!(split("copies", true), "copies own");
        assert_eq!(split("copies/new", false), "copies new");
        assert_eq!(split("new", false), ". new");
        assert_eq!(split(".", false), ". own");
        assert_eq!(split("..", false), ".. own");
    }
}
