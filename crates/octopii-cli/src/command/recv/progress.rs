//! Progress bars and the number of incoming transfers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii::NodeId;
use octopii::transfer::{
    AckLevel, Destination, EntryOutcome, FailureCode, Offer, Pipe, ReceivePolicy, ReceivedChunk,
    ReceivedTree, Refusal, TransferError, TransferId, TreeDestination, TreeOffer, TreePolicy,
    decode_name, display_path,
};
use parking_lot::Mutex;

use crate::output::Output;
use crate::output::log::ADVICE;
use crate::output::progress::{Bar, ProgressBars};

/// Identifies a transfer: the sender chooses the second part.
type TransferKey = (NodeId, TransferId);

/// Progress bars of the transfers in progress, one per file or directory.
#[derive(Clone)]
pub(super) struct ReceiveBars {
    all: Arc<ProgressBars>,
    output: Output,
    active: Arc<Mutex<BTreeMap<TransferKey, IncomingProgress>>>,
    /// Number of files and directories that have arrived.
    pub(super) arrivals: Arc<AtomicU64>,
    limit: Option<u64>,
}

struct IncomingProgress {
    bar: Bar,
    files: u64,
    bytes: u64,
    /// Verified bytes of the large files that have no outcome yet.
    partial: BTreeMap<PathBuf, u64>,
}

impl IncomingProgress {
    fn show_directory(&self, current: &Path) {
        let size = self.partial.values().copied().fold(self.bytes, u64::saturating_add);
        self.bar.set_current(current);
        self.bar.set_open_ended(size, Some(self.files));
    }
}

impl ReceiveBars {
    pub(super) fn new(output: Output, limit: Option<u64>) -> Self {
        Self {
            all: Arc::new(ProgressBars::new(output)),
            output,
            active: Arc::default(),
            arrivals: Arc::default(),
            limit,
        }
    }

    /// Refuses an offer after the last arrival. The sender can be faster than the shutdown.
    fn admit(&self) -> Result<(), Refusal> {
        match self.limit.is_some_and(|limit| self.arrivals.load(Ordering::Relaxed) >= limit) {
            true => Err(Refusal::new(
                FailureCode::ShuttingDown,
                "`recv` has reached its --count, and accepts no more transfers",
            )),
            false => Ok(()),
        }
    }

    /// Returns the number of transfers in progress.
    pub(super) fn count(&self) -> usize {
        self.active.lock().len()
    }

    /// Returns a policy that shows the transfers of `policy`.
    pub(super) fn watch<P: ?Sized>(&self, policy: Box<P>) -> PolicyWithBars<P> {
        PolicyWithBars { policy, bars: self.clone() }
    }

    /// Updates the bar of a transfer. The first call adds it, at `position`.
    fn update(
        &self,
        key: TransferKey,
        name: &Path,
        position: u64,
        update: impl FnOnce(&mut IncomingProgress),
    ) {
        let start = || {
            let bar = self.all.add(display_path(name));
            bar.start_at(position);
            bar.set_current(name);
            IncomingProgress { bar, files: 0, bytes: 0, partial: BTreeMap::new() }
        };
        update(self.active.lock().entry(key).or_insert_with(start));
    }

    /// Names a transfer that this machine could not store. The sender resumes or reports the
    /// others.
    fn report(&self, name: &Path, error: &TransferError) {
        match error {
            TransferError::Store { .. } | TransferError::StorageFull(_) => {
                self.output.name_failure(format_args!("{}: {error}", display_path(name)));
            }
            TransferError::Unacceptable(refusal) => report_refusal(name, refusal),
            _ => {}
        }
    }

    fn remove(&self, key: TransferKey) {
        if let Some(incoming) = self.active.lock().remove(&key) {
            incoming.bar.clear();
        }
    }
}

/// A policy with progress bars.
pub(super) struct PolicyWithBars<P: ?Sized> {
    policy: Box<P>,
    bars: ReceiveBars,
}

impl ReceivePolicy for PolicyWithBars<dyn ReceivePolicy> {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        self.bars.admit()?;
        self.policy.accept(offer)
    }

    fn progress(&self, offer: &Offer, verified: u64) {
        // The last report can follow the end of the transfer.
        if offer.size == Some(verified) {
            return;
        }
        let key = (offer.peer.node_id, offer.id);
        self.bars.update(key, &name_of(offer), verified, |incoming| {
            incoming.bar.set_file(verified, offer.size, "");
        });
    }

    fn received(&self, received: ReceivedChunk) {
        self.bars.remove((received.offer.peer.node_id, received.offer.id));
        self.policy.received(received);
    }

    fn failed(&self, offer: &Offer, error: &TransferError) {
        self.bars.report(&name_of(offer), error);
        self.bars.remove((offer.peer.node_id, offer.id));
        self.policy.failed(offer, error);
    }

    fn refused(&self, offer: &Offer, refusal: &Refusal) {
        report_refusal(&name_of(offer), refusal);
    }

    fn pipe(&self, offer: &Offer) -> Option<Pipe> {
        self.policy.pipe(offer)
    }

    fn least_ack(&self) -> AckLevel {
        self.policy.least_ack()
    }

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.policy.is_privileged(offer)
    }

    fn min_free_space(&self) -> Option<u64> {
        self.policy.min_free_space()
    }

    fn directories(&self) -> Vec<PathBuf> {
        self.policy.directories()
    }
}

impl TreePolicy for PolicyWithBars<dyn TreePolicy> {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        self.bars.admit()?;
        self.policy.accept(offer)
    }

    fn receiving(&self, offer: &TreeOffer, path: &Path, verified: u64) {
        self.bars.update((offer.peer.node_id, offer.id), &offer.name, 0, |incoming| {
            incoming.partial.insert(path.to_owned(), verified);
            incoming.show_directory(path);
        });
    }

    fn entry(&self, offer: &TreeOffer, path: &Path, outcome: &EntryOutcome) {
        self.bars.update((offer.peer.node_id, offer.id), &offer.name, 0, |incoming| {
            if let EntryOutcome::Stored { bytes } = outcome {
                incoming.files += 1;
                incoming.bytes += bytes;
            }
            incoming.partial.remove(path);
            incoming.show_directory(path);
        });
        self.policy.entry(offer, path, outcome);
    }

    fn received(&self, received: ReceivedTree) {
        self.bars.remove((received.offer.peer.node_id, received.offer.id));
        self.policy.received(received);
    }

    fn failed(&self, offer: &TreeOffer, error: &TransferError) {
        self.bars.report(&offer.name, error);
        self.bars.remove((offer.peer.node_id, offer.id));
        self.policy.failed(offer, error);
    }

    fn refused(&self, offer: &TreeOffer, refusal: &Refusal) {
        if !offer.dry_run {
            report_refusal(&offer.name, refusal);
        }
    }

    fn directories(&self) -> Vec<PathBuf> {
        self.policy.directories()
    }

    fn is_fresh(&self) -> bool {
        self.policy.is_fresh()
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.policy.is_privileged(offer)
    }
}

/// Names what this machine has skipped or refused, unless the sender offers it again.
fn report_refusal(name: &Path, refusal: &Refusal) {
    let name = display_path(name);
    match refusal.code {
        FailureCode::Busy | FailureCode::DuplicateId | FailureCode::Cancelled => {}
        FailureCode::Skipped => {
            tracing::warn!(target: ADVICE, "skipped {name}, because the name exists");
        }
        _ => tracing::warn!(target: ADVICE, "refused {name}: {}", refusal.message),
    }
}

fn name_of(offer: &Offer) -> PathBuf {
    decode_name(offer.name.as_deref().unwrap_or("unnamed")).into()
}
