//! Accepts the transfers that this node has requested, and no others.
//!
//! The peer is not trusted to follow the options of the request. This side enforces all that
//! protect its files.

use std::convert::Infallible;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_transfer::internal::{BUNDLE, Precedence, check_replaceable};
use octopii_transfer::{
    Destination, Digest, EntryOutcome, Existing, FailureCode, Location, Offer, Pipe, ReceivePolicy,
    ReceivedChunk, ReceivedTree, Refusal, Transfer, TransferError, TransferId, TransferPlan,
    TreeDestination, TreeOffer, TreePolicy, TreeReport, TreeTerms, encode_name,
};
use octopii_transport::{Monitor, NodeId, PeerIdentity, Rights};
use octopii_vfs::{FileKind, OpenMode, Vfs};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::claims::FetchClaims;
use super::destination::{CopyPlace, FetchDestination, is_directory};
use super::message::PURPOSE;
use super::sharing::shares::OpenedShare;
use crate::expected_transfers::{ExpectedTransferGuard, ExpectedTransfers};
use crate::slots::{PeerSlots, RequestSlot};

/// Requested transfers of a node, by their ids.
#[derive(Debug, Clone)]
pub(crate) struct FetchReceiver {
    expected: ExpectedTransfers<TransferId, ExpectedFetch>,
    pub(super) claims: Arc<FetchClaims>,
    /// The running fetches. Neither this node nor its peer must refuse one because of the others.
    pub(super) turns: Arc<PeerSlots>,
    vfs: Arc<dyn Vfs>,
}

/// A requested transfer.
#[derive(Debug)]
struct ExpectedFetch {
    /// Node that sends it.
    from: NodeId,
    to: FetchDestination,
    /// The changes that the caller allows at the destination.
    plan: TransferPlan,
    history: Arc<SharedFetchTotals>,
    /// SHA-256 that the content must have.
    digest: Option<Digest>,
    state: watch::Sender<FetchReceiveState>,
    /// Whether the offered file has other metadata than the one that it replaces.
    is_corrected: AtomicBool,
}

/// Changes by all attempts to fetch a directory.
pub(super) type SharedFetchTotals = Mutex<FetchTotals>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FetchTotals {
    interruptions: u32,
    stored: u64,
    stored_bytes: u64,
    removed: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) enum FetchReceiveState {
    #[default]
    Awaited,
    Stored(FetchedContent),
    Failed(TransferError),
}

/// Content that is verified and stored.
#[derive(Debug, Clone)]
pub(crate) struct FetchedContent {
    pub(crate) path: PathBuf,
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    pub(crate) tree: Option<Box<TreeReport>>,
}

/// What a fetch would find at the destination of a file.
#[derive(Debug)]
pub(super) struct PredictedFile {
    pub(super) path: PathBuf,
    pub(super) existing: Existing,
    /// Whether the path already has the content.
    pub(super) is_equal: bool,
}

/// Permission for one transfer. Dropping it ends the permission.
#[derive(Debug)]
pub(crate) struct ExpectedFetchGuard {
    pub(crate) id: TransferId,
    expected: ExpectedTransferGuard<TransferId, ExpectedFetch>,
    receiver: FetchReceiver,
}

impl ExpectedFetchGuard {
    pub(super) fn state(&self) -> watch::Receiver<FetchReceiveState> {
        self.expected.state.subscribe()
    }

    /// Keeps `turn` until the content is stored, and never returns. The peer's slot is free at
    /// about that time, a round trip before the end of the call.
    pub(super) async fn hold_until_stored(&self, turn: RequestSlot) -> Infallible {
        let is_stored = |state: &FetchReceiveState| matches!(state, FetchReceiveState::Stored(_));
        // Cannot fail, because this guard owns the sender.
        let _ = self.state().wait_for(is_stored).await;
        drop(turn);
        std::future::pending().await
    }

    /// Reports the file at `path`, which had the content already, if the offer has other metadata.
    pub(super) fn report_corrected(&self, peer: SocketAddr, path: &Path) {
        if let Some(name) = path.file_name()
            && self.expected.is_corrected.load(Ordering::Relaxed)
        {
            self.expected.plan.report_corrected(peer, name.as_ref());
        }
    }

    /// Compares a file with this content to its destination, for a dry run. Blocks.
    pub(super) fn compare(&self, size: u64, digest: Digest) -> Result<PredictedFile, Refusal> {
        let ExpectedFetch { to, plan, .. } = &*self.expected;

        let place = self.receiver.place(to, plan);
        let path = place.path();
        let existing = place.existing_file(plan);
        let Ok(found) = self.receiver.vfs.metadata(&path) else {
            return Ok(PredictedFile { path, existing, is_equal: false });
        };

        // An unreadable file would not be kept either.
        let file = Path::new(".").join(&path);
        let is_equal =
            found.len == size && self.receiver.hash(&file, &|| true) == Some((size, digest));
        match existing {
            Existing::Skip if !is_equal => {
                Err(Refusal::new(FailureCode::Skipped, "the name exists"))
            }
            Existing::Refuse if !is_equal => {
                Err(Refusal::new(FailureCode::Exists, "the name exists"))
            }
            Existing::Replace if found.kind != FileKind::File => {
                Err(Refusal::new(FailureCode::Exists, "only regular files are replaced"))
            }
            Existing::Replace if !is_equal && !plan.archive() => {
                let refusal = |error: TransferError| Refusal::rejected(error.to_string());
                check_replaceable(&*self.receiver.vfs, &file).map_err(refusal)?;
                Ok(PredictedFile { path, existing, is_equal })
            }
            _ => Ok(PredictedFile { path, existing, is_equal }),
        }
    }
}

impl FetchReceiver {
    /// Installs the policies for requested transfers. `slots` is the number that the service
    /// receives at once, and `per_peer` the number that a peer serves at once.
    pub(crate) fn install(
        transfer: &Transfer,
        vfs: &Arc<dyn Vfs>,
        slots: usize,
        per_peer: usize,
        monitor: &Arc<Monitor>,
    ) -> Self {
        let receiver = Self {
            expected: ExpectedTransfers::default(),
            claims: Arc::default(),
            turns: Arc::new(PeerSlots::new(slots.max(1), per_peer, monitor, "fetches")),
            vfs: Arc::clone(vfs),
        };
        transfer.receive(PURPOSE, receiver.clone());
        transfer.receive_trees(PURPOSE, receiver.clone());
        receiver
    }

    /// Permits one transfer from the node `from`.
    pub(super) fn expect(
        &self,
        from: NodeId,
        to: &FetchDestination,
        plan: &TransferPlan,
        history: &Arc<SharedFetchTotals>,
        digest: Option<Digest>,
    ) -> ExpectedFetchGuard {
        let id = TransferId::random();
        let expected = ExpectedFetch {
            from,
            to: to.clone(),
            plan: plan.clone(),
            history: Arc::clone(history),
            digest,
            state: watch::Sender::default(),
            is_corrected: AtomicBool::new(false),
        };
        let expected = self.expected.register(id, expected).expect("a random id is unique");
        ExpectedFetchGuard { id, expected, receiver: self.clone() }
    }

    /// Returns the place that the content would get. Blocks.
    pub(super) fn place(&self, to: &FetchDestination, plan: &TransferPlan) -> CopyPlace {
        to.place(&*self.vfs, plan)
    }

    /// Returns the size of a file if it has this digest, and is durable. After any error, a
    /// transfer decides. Blocks.
    pub(super) fn holds(
        &self,
        path: &Path,
        digest: Digest,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Option<u64> {
        let vfs = &self.vfs;
        let path = Path::new(".").join(path);
        if vfs.metadata(&path).ok()?.kind != FileKind::File {
            return None;
        }
        let (size, found) = self.hash(&path, is_wanted)?;
        if found != digest {
            return None;
        }

        vfs.open(&path, OpenMode::Read).and_then(|file| file.sync_all()).ok()?;
        vfs.sync_dir(path.parent()?).ok()?;
        Some(size)
    }

    /// Returns the size and the SHA-256 of a regular file, if it is readable. Blocks.
    fn hash(&self, path: &Path, is_wanted: &dyn Fn() -> bool) -> Option<(u64, Digest)> {
        OpenedShare::File(path.to_owned()).hash(&self.vfs, is_wanted).ok().flatten()
    }

    fn find(&self, id: TransferId, peer: &PeerIdentity) -> Option<Arc<ExpectedFetch>> {
        self.expected.get(&id).filter(|expected| expected.from == peer.node_id)
    }

    /// Starts an attempt. After a successful one, the permission is used up.
    fn begin(&self, id: TransferId, peer: &PeerIdentity) -> Result<Arc<ExpectedFetch>, Refusal> {
        let expected = self.find(id, peer).ok_or_else(not_requested)?;
        let is_open = expected.advance(FetchReceiveState::Awaited);
        if is_open { Ok(expected) } else { Err(not_requested()) }
    }

    fn set(&self, id: TransferId, peer: &PeerIdentity, state: FetchReceiveState) {
        if let Some(expected) = self.find(id, peer) {
            expected.advance(state);
        }
    }

    /// Returns the destination of a directory, with the options of `plan`.
    fn tree_at(dir: PathBuf, name: OsString, plan: &TransferPlan) -> TreeDestination {
        TreeDestination {
            existing: plan.existing(),
            links: plan.links(),
            delete: plan.delete(),
            ..TreeDestination::new(dir, name)
        }
    }
}

impl ExpectedFetch {
    /// Sets the state, unless the content is stored. Returns whether it has set it.
    fn advance(&self, next: FetchReceiveState) -> bool {
        self.state.send_if_modified(|state| {
            let is_open = !matches!(state, FetchReceiveState::Stored(_));
            if is_open {
                *state = next;
            }
            is_open
        })
    }
}

impl FetchTotals {
    fn count(&mut self, outcome: &EntryOutcome) {
        match outcome {
            EntryOutcome::Stored { bytes } => {
                self.stored += 1;
                self.stored_bytes += bytes;
            }
            EntryOutcome::Removed => self.removed += 1,
            _ => {}
        }
    }
}

fn not_requested() -> Refusal {
    Refusal::rejected("the receiver has not requested this transfer")
}

impl ReceivePolicy for FetchReceiver {
    fn admits_limited(&self, offer: &Offer, _: &Rights) -> bool {
        self.find(offer.id, &offer.peer).is_some()
    }

    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let ExpectedFetch { to, plan, .. } = &*self.begin(offer.id, &offer.peer)?;
        if plan.dry_run() || to.bundle.is_some() {
            return Err(not_requested());
        }
        if to.pipe.is_some() {
            return Ok(Destination::Memory { limit: u64::MAX });
        }
        let place = self.place(to, plan);
        let existing = place.existing_file(plan);
        Ok(Destination::File { dir: place.dir, name: encode_name(&place.name), existing })
    }

    fn compare(&self, offer: &Offer, would_correct: &dyn Fn(&Path) -> bool) {
        let Some(expected) = self.find(offer.id, &offer.peer) else { return };
        let ExpectedFetch { to, plan, is_corrected, .. } = &*expected;
        if to.pipe.is_some() {
            return;
        }

        let place = self.place(to, plan);
        if place.existing_file(plan) == Existing::Replace {
            is_corrected.store(would_correct(&place.path()), Ordering::Relaxed);
        }
    }

    fn pipe(&self, offer: &Offer) -> Option<Pipe> {
        self.find(offer.id, &offer.peer)?.to.pipe.clone()
    }

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.find(offer.id, &offer.peer).is_some_and(|expected| expected.plan.archive())
    }

    fn precedence(&self, offer: &Offer) -> Option<Precedence> {
        Some(self.find(offer.id, &offer.peer)?.plan.precedence())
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
        let arrived = FetchedContent { path, digest, bytes, tree: None };
        self.set(offer.id, &offer.peer, FetchReceiveState::Stored(arrived));
    }

    fn failed(&self, offer: &Offer, error: &TransferError) {
        self.set(offer.id, &offer.peer, FetchReceiveState::Failed(error.clone()));
    }
}

impl TreePolicy for FetchReceiver {
    fn admits_limited(&self, offer: &TreeOffer, _: &Rights) -> bool {
        self.find(offer.id, &offer.peer).is_some()
    }

    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let ExpectedFetch { to, plan, digest, .. } = &*self.begin(offer.id, &offer.peer)?;
        if digest.is_some() || offer.dry_run != plan.dry_run() {
            return Err(not_requested());
        }
        if to.pipe.is_some() {
            return Err(Refusal::rejected(
                "a directory cannot be written to a pipe: fetch one of its files, or specify a \
                 destination path",
            ));
        }

        if to.bundle.is_some() {
            return Ok(Self::tree_at(to.path.clone(), BUNDLE.into(), plan));
        }

        let CopyPlace { mut dir, mut name, .. } = self.place(to, plan);
        // A dry run creates no parent. Any other missing directory has the same outcome.
        while offer.dry_run
            && self.vfs.metadata(&dir).is_err()
            && let (Some(parent), Some(missing)) = (dir.parent(), dir.file_name())
        {
            name = missing.to_owned();
            dir = Path::new(".").join(parent);
        }

        Ok(Self::tree_at(dir, name, plan))
    }

    fn terms(&self, offer: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        match self.find(offer.id, &offer.peer).as_deref() {
            Some(ExpectedFetch {
                to: FetchDestination { bundle: Some(files), .. }, plan, ..
            }) => {
                terms = TreeTerms::for_bundle(files.clone());
                terms.precedence = Some(plan.precedence());
            }
            Some(ExpectedFetch { to, plan, history, .. }) => {
                terms.needs_exact_name = self.place(to, plan).needs_exact_name(plan);
                let possible_copy = to.possible_copy(&*self.vfs, plan);
                terms.earlier_copy =
                    possible_copy.map(|(dir, name)| Self::tree_at(dir, name, plan));
                terms.stored_files.clone_from(&to.stored_files);
                terms.precedence = Some(plan.precedence());
                terms.exclude = plan.exclude().clone();
                terms.refuses_empty_source = !plan.force();
                terms.link_dest.clone_from(plan.link_dest());
                terms.max_delete =
                    plan.max_delete().map(|most| most.saturating_sub(history.lock().removed));
            }
            // The fetch was cancelled.
            None => terms.max_delete = Some(0),
        }
        terms.refuses_archive = !TreePolicy::is_privileged(self, offer);
        terms.reports_dry_run = true;
        terms.uses_empty_directory = true;
        terms
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.find(offer.id, &offer.peer).is_some_and(|expected| expected.plan.archive())
    }

    fn entry(&self, offer: &TreeOffer, path: &Path, outcome: &EntryOutcome) {
        let Some(expected) = self.find(offer.id, &offer.peer) else { return };
        expected.history.lock().count(outcome);
        if matches!(outcome, EntryOutcome::Stored { .. }) {
            expected.plan.report_current(offer.remote_addr, path);
        }
        expected.plan.report_entry(offer.remote_addr, path, outcome);
    }

    fn receiving(&self, offer: &TreeOffer, path: &Path, _: u64) {
        if let Some(expected) = self.find(offer.id, &offer.peer) {
            expected.plan.report_current(offer.remote_addr, path);
        }
    }

    fn corrected(&self, offer: &TreeOffer, path: &Path) {
        if let Some(expected) = self.find(offer.id, &offer.peer) {
            expected.plan.report_corrected(offer.remote_addr, path);
        }
    }

    fn received(&self, received: ReceivedTree) {
        let ReceivedTree { offer, mut path, mut report } = received;
        let Some(expected) = self.find(offer.id, &offer.peer) else { return };
        let totals = *expected.history.lock();

        // `accept` has put another directory in the place of a missing parent.
        let place = self.place(&expected.to, &expected.plan);
        if offer.dry_run && !is_directory(&*self.vfs, &place.dir) {
            path = place.path();
            report.name = place.name.into();
        }

        report.retries = totals.interruptions;
        report.stored_before = totals.stored.saturating_sub(report.stored);
        report.stored_bytes_before = totals.stored_bytes.saturating_sub(report.stored_bytes);
        report.removed_before = totals.removed.saturating_sub(report.removed);

        let digest = report.manifest;
        let bytes = report.stored_bytes;
        let arrived = FetchedContent { path, digest, bytes, tree: Some(Box::new(report)) };
        expected.advance(FetchReceiveState::Stored(arrived));
    }

    fn failed(&self, offer: &TreeOffer, error: &TransferError) {
        if let Some(expected) = self.find(offer.id, &offer.peer) {
            expected.history.lock().interruptions += 1;
            expected.advance(FetchReceiveState::Failed(error.clone()));
        }
    }
}
