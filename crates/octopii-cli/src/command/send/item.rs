//! Transfer of one file, stream or directory of `octopii send`.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use octopii::transfer::{Receipt, Source, SourceError, TransferPlan, TreeReport};
use octopii::{OctopiiNode, TransferError};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::delivery::has_arrived;
use crate::delivery::printer::{self, ResultPrinter};
use crate::exit::Failure;
use crate::output::Output;
use crate::output::progress::{ByteCounts, TransferBars};
use crate::plan::{Plan, PushContent, SendItem, SendItemKind};

/// Sends the items of a plan, and prints their outcomes.
#[derive(Clone, Copy)]
pub(super) struct ItemSender<'a> {
    pub(super) node: &'a OctopiiNode,
    pub(super) output: Output,
    pub(super) plan: &'a Plan<PushContent>,
}

/// Whom one transfer goes to.
#[derive(Clone, Copy)]
pub(super) struct ItemReceivers<'a> {
    /// Their names in the output, with their addresses.
    pub(super) peers: &'a [(String, SocketAddr)],
    pub(super) have_bars: bool,
}

/// What has become of one item at one peer.
pub(super) struct PeerOutcome {
    pub(super) answer: PeerAnswer,
    /// `None` if the peer has no address.
    addr: Option<SocketAddr>,
    tally: ByteCounts,
    duration: Duration,
}

pub(super) enum PeerAnswer {
    File(Result<Receipt, TransferError>),
    Directory(Result<Box<TreeReport>, TransferError>),
    /// Whether the peer lacks a file of this size, in a dry run.
    IsNeeded(Result<bool, TransferError>, u64),
    /// The command has not tried. Only the summary gives the reason.
    NotTried(Failure),
}

impl<'a> ItemSender<'a> {
    pub(super) fn items(self) -> &'a [SendItem] {
        self.plan.items()
    }

    /// Sends the item, and passes each outcome on as it arrives, with the position of its peer. The
    /// future is large.
    pub(super) async fn send(
        self,
        item: &SendItem,
        to: ItemReceivers<'_>,
        on_outcome: &dyn Fn(usize, PeerOutcome),
    ) {
        let started = Instant::now();
        let shown = if to.have_bars && !item.options.dry_run() { to.peers } else { &[] };
        let bars =
            TransferBars::new(self.output, shown).with_events(self.output, &item.path, to.peers);

        let mut is_open = vec![true; to.peers.len()];
        let mut on_answer = |addr, answer: PeerAnswer| {
            let size = answer.size_if_complete();
            // A command can name one peer twice.
            let is_awaited = |at: &usize| to.peers[*at].1 == addr && is_open[*at];
            let Some(at) = (0..to.peers.len()).find(is_awaited) else { return };
            is_open[at] = false;

            bars.remove(addr);
            if let Some(size) = size {
                bars.finish(addr, size);
            }
            let duration = started.elapsed();
            on_outcome(
                at,
                PeerOutcome { answer, addr: Some(addr), tally: bars.tally(addr), duration },
            );
        };
        if let Err(failure) = self.transfer(item, to, &bars, &mut on_answer).await {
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
        bars: &TransferBars,
        on_answer: &mut dyn FnMut(SocketAddr, PeerAnswer),
    ) -> Result<(), Failure> {
        let source = match &item.kind {
            SendItemKind::Unusable(why) => return Err(Failure::failed(why)),
            SendItemKind::Stream(producer) => Source::stream(producer.clone().start()?),
            SendItemKind::File | SendItemKind::Directory => Source::from(&item.path),
        };
        let mut options = self.options(item, to, bars);
        let transfer = self.node.transfer_to_all(source, to.peers.iter().map(|peer| peer.1));

        if options.dry_run() && item.kind != SendItemKind::Directory {
            let answers = transfer.plan(options).would_send().await;
            let size = item.path.metadata().map_err(|e| Failure::at(&item.path, e))?.len();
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

    fn options(self, item: &SendItem, to: ItemReceivers<'_>, bars: &TransferBars) -> TransferPlan {
        let mut options = item.options.clone();
        // The command counts the peers of all transfers of an item.
        options.set_quorum(None);
        if !options.dry_run() {
            options.on_progress(Arc::new(bars.callback()));
            bars.name_files(&item.path, &mut options);
        }
        self.list_entries(to.peers, &mut options);
        options
    }

    /// Lets a transfer with these options print its entries, if the user wants that.
    pub(super) fn list_entries(self, peers: &[(String, SocketAddr)], options: &mut TransferPlan) {
        if self.plan.lists_entries {
            let peers = peers.to_vec();
            let label = move |addr| {
                let found = peers.iter().find(|peer| peer.1 == addr);
                found.map_or_else(|| addr.to_string(), |peer| peer.0.clone())
            };
            printer::list_entries(self.output, options, label);
        }
    }

    /// Prints the outcome at one of the `peers`.
    pub(super) fn print(self, item: &SendItem, peer: &str, peers: usize, outcome: &PeerOutcome) {
        let printer = ResultPrinter {
            output: self.output,
            node: self.node,
            addr: outcome.addr,
            path: &item.path,
            has_several: self.plan.items().len() > 1,
            has_one_peer: peers == 1,
            duration: outcome.duration,
        };
        match &outcome.answer {
            PeerAnswer::File(result) => printer.file(peer, result, outcome.tally),
            PeerAnswer::Directory(report) => {
                printer.directory(peer, report.as_deref(), item.options.dry_run());
                if let Ok(report) = report {
                    printer::warn_if_emptied(peer, report, &item.options);
                }
            }
            PeerAnswer::IsNeeded(is_needed, size) => printer.dry_run_file(peer, is_needed, *size),
            PeerAnswer::NotTried(_) => {}
        }
    }
}

impl PeerOutcome {
    /// Returns the outcome of a file that has arrived in a bundle.
    pub(super) fn of_receipt(addr: SocketAddr, receipt: Receipt) -> Self {
        let mut tally = ByteCounts::default();
        tally.resumed = receipt.resumed;
        Self {
            duration: receipt.duration,
            answer: PeerAnswer::File(Ok(receipt)),
            addr: Some(addr),
            tally,
        }
    }

    /// Returns an outcome for which no transfer has begun.
    pub(super) fn without_transfer(answer: PeerAnswer) -> Self {
        Self { answer, addr: None, tally: ByteCounts::default(), duration: Duration::ZERO }
    }
}

impl PeerAnswer {
    fn of(item: &SendItem, result: Result<Receipt, TransferError>) -> Self {
        if item.kind != SendItemKind::Directory {
            return Self::File(result);
        }
        let not_a_directory = || SourceError::NotADirectory(item.path.clone()).into();
        Self::Directory(result.and_then(|receipt| receipt.tree.ok_or_else(not_a_directory)))
    }

    pub(super) fn failed(item: &SendItem, error: TransferError) -> Self {
        if item.options.dry_run() && item.kind != SendItemKind::Directory {
            return Self::IsNeeded(Err(error), 0);
        }
        Self::of(item, Err(error))
    }

    pub(super) fn error(&self) -> Option<&TransferError> {
        match self {
            Self::File(Err(error))
            | Self::Directory(Err(error))
            | Self::IsNeeded(Err(error), _) => Some(error),
            _ => None,
        }
    }

    /// Returns the stored bytes if the peer has the whole item.
    fn size_if_complete(&self) -> Option<u64> {
        match self {
            Self::File(Ok(receipt)) => Some(receipt.bytes),
            Self::Directory(Ok(report)) if has_arrived(Some(report)) => Some(report.stored_bytes),
            _ => None,
        }
    }
}

/// Returns what remains if the user stops the transfer of this item.
pub(super) fn advice_after_stop(SendItem { kind, options, .. }: &SendItem) -> &'static str {
    match kind {
        SendItemKind::Directory if options.dry_run() => "stopped; a dry run changes nothing",
        _ if options.dry_run() => "stopped; nothing was sent",
        SendItemKind::Directory => {
            "stopped; the peers keep the received files, so send the directory again to continue"
        }
        SendItemKind::File if options.resume() => "stopped; send the file again to continue",
        _ => "stopped before every peer had the file; send it again",
    }
}
