//! Transfer of one file, stream or directory of `octopii send`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use octopii_files::internal::Source;
use octopii_ssh::internal::{Error, PeerName};
use octopii_transfer::{Phase, Progress, TransferPlan};
use parking_lot::Mutex;
use std::cell::RefCell;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::event::{Event, ProgressFn, TransferKind, TransferStart};
use crate::job::SendJob;
use crate::outcome::summary::ItemResult;
use crate::outcome::tally::ItemTally;
use crate::outcome::{ByteCounts, PeerAnswer, PeerOutcome};
use crate::plan::{SendItem, SendItemKind};

/// Whom one transfer goes to.
#[derive(Clone, Copy)]
pub(crate) struct ItemReceivers<'a> {
    /// Their names in the output, with their addresses.
    pub(crate) peers: &'a [(PeerName, SocketAddr)],
    pub(crate) kind: TransferKind,
}

/// Counts the bytes of each peer of a transfer.
#[derive(Clone, Default)]
struct ByteCounter(Arc<Mutex<BTreeMap<SocketAddr, ByteCounts>>>);

impl SendJob<'_> {
    /// Sends the item, and passes each outcome on as it arrives, with the position of its peer. The
    /// future is large.
    pub(crate) async fn send(
        self,
        item: &SendItem,
        to: ItemReceivers<'_>,
        on_outcome: &dyn Fn(usize, PeerOutcome),
    ) {
        let started = Instant::now();
        let mut options = item.options.clone();
        // The job counts the peers of all transfers of an item.
        options.set_quorum(None);
        let start = TransferStart { source: &item.path, peers: to.peers, kind: to.kind };
        let view = self.observer.on_transfer(start, &mut options);
        let counter = ByteCounter::default();
        if !options.dry_run() {
            options.on_progress(counter.before(view.callback()));
        }

        let mut is_open = vec![true; to.peers.len()];
        let mut on_answer = |addr, answer: PeerAnswer| {
            let size = answer.size_if_complete();
            // A command can name one peer twice.
            let is_awaited = |at: &usize| to.peers[*at].1 == addr && is_open[*at];
            let Some(at) = (0..to.peers.len()).find(is_awaited) else { return };
            is_open[at] = false;

            view.end(addr, size);
            let tally = counter.of(addr);
            let duration = started.elapsed();
            on_outcome(at, PeerOutcome { answer, addr: Some(addr), tally, duration });
        };
        if let Err(failure) = self.transfer(item, to, options, &mut on_answer).await {
            for (_, addr) in to.peers {
                on_answer(*addr, PeerAnswer::NotTried(failure.clone()));
            }
        }
    }

    /// Can pass the answer of a peer on twice. Fails if the source cannot be used.
    async fn transfer(
        self,
        item: &SendItem,
        to: ItemReceivers<'_>,
        mut options: TransferPlan,
        on_answer: &mut dyn FnMut(SocketAddr, PeerAnswer),
    ) -> Result<(), Error> {
        let source = match &item.kind {
            SendItemKind::Unusable(why) => return Err(Error::failed(why)),
            SendItemKind::Stream(stream) => stream.open()?,
            SendItemKind::File | SendItemKind::Directory => Source::from(&item.path),
        };
        let transfer = self.node.transfer_to_all(source, to.peers.iter().map(|peer| peer.1));

        if options.dry_run() && !item.is_directory() {
            let answers = transfer.plan(options).would_send().await;
            let size = item.path.metadata().map_err(|e| Error::at(&item.path, e))?.len();
            for (addr, is_needed) in answers {
                on_answer(addr, PeerAnswer::IsNeeded(is_needed, size));
            }
            return Ok(());
        }

        // It takes at most one result for each peer.
        let (early, mut early_results) = mpsc::unbounded_channel();
        if to.peers.len() > 1 {
            // An error means that the command has stopped.
            options.on_result(Arc::new(move |addr, result| drop(early.send((addr, result)))));
        }
        let mut sending = pin!(transfer.plan(options).into_future());
        let results = loop {
            tokio::select! {
                biased;
                Some((addr, result)) = early_results.recv() => {
                    on_answer(addr, PeerAnswer::of(item, result));
                }
                results = &mut sending => break results,
            }
        };
        for (addr, result) in results {
            on_answer(addr, PeerAnswer::of(item, result));
        }
        Ok(())
    }
}

impl ByteCounter {
    /// Returns a callback that counts, and then calls `next`.
    fn before(&self, next: ProgressFn) -> ProgressFn {
        let counter = self.clone();
        Arc::new(move |progress| {
            counter.update(&progress);
            next(progress);
        })
    }

    fn update(&self, progress: &Progress) {
        // The receiver's answer contains `resumed`, so skip the phases before it.
        if matches!(progress.phase, Phase::Connecting | Phase::Queued) {
            return;
        }
        // Only the first value counts: later ones include bytes that this job has sent.
        let first = ByteCounts::after(progress.resumed);
        self.0.lock().entry(progress.peer).or_insert(first).update(progress);
    }

    /// Returns the counts of a peer, or zeroes if nothing was sent to it.
    fn of(&self, peer: SocketAddr) -> ByteCounts {
        self.0.lock().get(&peer).copied().unwrap_or_default()
    }
}

impl SendJob<'_> {
    /// Sends an item to one machine, and reports the result.
    pub async fn send_to_one(self, item: &SendItem, addr: SocketAddr) -> ItemResult {
        let label = PeerName::node(&addr.into());
        let peers = [(label.clone(), addr)];
        let to = ItemReceivers { peers: &peers, kind: TransferKind::Item };
        let tally = RefCell::new(ItemTally::default());
        let on_outcome = |_, outcome: PeerOutcome| {
            self.emit(Event::Outcome { item, peer: &label, peers: 1, outcome: &outcome });
            tally.borrow_mut().add(&label, &outcome.answer);
        };
        self.send(item, to, &on_outcome).boxed_local().await;
        tally.into_inner().result(item)
    }
}
