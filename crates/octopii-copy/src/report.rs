//! Turns the callbacks of one transfer into events and counts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_ssh::internal::PeerName;
use octopii_transfer::{EntryOutcome, Phase, Progress, TransferPlan};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::event::{EntryAction, EntryChange, Event, Events, TransferEvent, TransferKind};
use crate::job::CopyJob;
use crate::outcome::{Content, Outcome};
use crate::plan::Reporting;

/// The name of a peer in the output, with its address.
pub(crate) type Reached = (PeerName, SocketAddr);

/// Follows one transfer. Dropping it closes the display of its progress.
pub(crate) struct TransferReporter<'a> {
    job: CopyJob<'a>,
    started: Instant,
    shared: Arc<SharedReporter>,
}

/// The part that the threads of the transfer use.
struct SharedReporter {
    number: u64,
    events: Events,
    reporting: Reporting,
    is_dry_run: bool,
    names: Vec<(String, SocketAddr)>,
    counts: Mutex<BTreeMap<SocketAddr, PeerCounts>>,
}

/// What only the callbacks tell about the transfer with one peer.
#[derive(Debug, Clone, Copy, Default)]
struct PeerCounts {
    /// Bytes that the peer had at the start. Later values include bytes that this job has sent.
    resumed: Option<u64>,
    /// Bytes that were sent again after a lost connection.
    resent: u64,
    verified: u64,
    /// Progress of the current attempt in bytes.
    sent: u64,
    corrected: u64,
}

impl<'a> TransferReporter<'a> {
    /// Reports that the transfer of `source` begins, and adds the callbacks to its `options`.
    pub(crate) fn begin(
        job: CopyJob<'a>,
        source: &Path,
        peers: &[Reached],
        kind: TransferKind,
        options: &mut TransferPlan,
    ) -> Self {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

        let mut reporting = job.plan.reporting;
        reporting.progress &= !options.dry_run();
        let shared = Arc::new(SharedReporter {
            number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
            events: Arc::clone(job.events),
            reporting,
            is_dry_run: options.dry_run(),
            names: peers.iter().map(|(name, addr)| (name.to_string(), *addr)).collect(),
            counts: Mutex::default(),
        });
        let peers = shared.names.clone();
        shared.report(TransferEvent::Began { source: source.to_owned(), peers, kind });

        let own = Arc::clone(&shared);
        options.on_progress(Arc::new(move |progress| own.update(progress)));
        if reporting.progress && kind == TransferKind::Item {
            let own = Arc::clone(&shared);
            options.on_current(Arc::new(move |peer, path| {
                own.report(TransferEvent::Current { peer, path: path.to_owned() });
            }));
        }
        if kind != TransferKind::Release {
            shared.follow_entries(options);
        }
        Self { job, started: Instant::now(), shared }
    }

    /// Reports that a peer is done. It has a `size` if the whole source has arrived.
    pub(crate) fn end(&self, peer: SocketAddr, size: Option<u64>) {
        self.shared.report(TransferEvent::Ended { peer, size });
    }

    /// Like [`end`](Self::end), and adds the counts of the transfer to the `outcome` of a peer.
    pub(crate) fn complete(&self, peer: SocketAddr, mut outcome: Outcome) -> Outcome {
        self.end(peer, outcome.size_if_complete());

        let counts = self.shared.counts.lock().get(&peer).copied().unwrap_or_default();
        outcome.corrected = counts.corrected;
        outcome.bulk_tcp_bytes = self.job.node.monitor().bulk.take(peer);
        if !outcome.success && !matches!(outcome.content, Content::Directory(_)) {
            outcome.seconds = self.started.elapsed().as_secs_f64();
        }
        if let Content::File(file) = &mut outcome.content {
            file.resumed = counts.resumed.unwrap_or(file.resumed);
            file.resent = counts.resent;
            if file.sha256.is_none() {
                file.bytes = counts.verified;
            }
        }
        outcome
    }
}

impl Drop for TransferReporter<'_> {
    fn drop(&mut self) {
        self.shared.report(TransferEvent::Closed);
    }
}

impl SharedReporter {
    fn report(&self, event: TransferEvent) {
        if self.reporting.progress {
            (self.events)(Event::Transfer { number: self.number, event });
        }
    }

    fn update(&self, now: Progress) {
        // The receiver's answer contains `resumed`, so skip the phases before it.
        if !matches!(now.phase, Phase::Connecting | Phase::Queued) {
            let mut counts = self.counts.lock();
            let counts = counts.entry(now.peer).or_default();
            counts.resumed.get_or_insert(now.resumed);
            // A lower value means that a new attempt has started.
            if now.sent < counts.sent {
                counts.resent += counts.sent.saturating_sub(now.resumed);
            }
            counts.sent = now.sent;
            counts.verified = now.verified;
        }
        self.report(TransferEvent::Progress(now));
    }

    fn follow_entries(self: &Arc<Self>, options: &mut TransferPlan) {
        let own = Arc::clone(self);
        options.on_corrected(Arc::new(move |peer, path| {
            own.counts.lock().entry(peer).or_default().corrected += 1;
            own.list(peer, path, EntryAction::Correct, 0);
        }));
        if !self.reporting.entries {
            return;
        }

        let own = Arc::clone(self);
        options.on_entry(Arc::new(move |peer, path, outcome| match outcome {
            EntryOutcome::Stored { bytes } => own.list(peer, path, EntryAction::Store, *bytes),
            EntryOutcome::Removed => own.list(peer, path, EntryAction::Remove, 0),
            EntryOutcome::Directory | EntryOutcome::Unchanged | EntryOutcome::Failed(_) => {}
        }));
    }

    fn list(&self, addr: SocketAddr, path: &Path, action: EntryAction, bytes: u64) {
        if !self.reporting.entries {
            return;
        }
        let known = self.names.iter().find(|(_, known)| *known == addr);
        let peer = known.map_or_else(|| addr.to_string(), |(name, _)| name.clone());
        let path = if path.is_empty() { ".".into() } else { path.to_owned() };
        let is_dry_run = self.is_dry_run;
        (self.events)(Event::Entry(EntryChange { peer, path, action, bytes, is_dry_run }));
    }
}
