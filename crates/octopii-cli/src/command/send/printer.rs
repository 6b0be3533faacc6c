//! Turns the events of a job into text, JSON and progress bars.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;

use octopii::transfer::{TransferPlan, display_path};
use octopii_copy::internal::{
    Event, Observer, PeerAnswer, PeerOutcome, ProgressFn, ProgressView, RelayedLine, SendItem,
    TransferKind, TransferStart, WatchReport,
};
use octopii_files::internal::FileNode;
use octopii_ssh::internal::PeerName;
use serde_json::json;

use super::release::ReleasePrinter;
use super::summary;
use crate::delivery::printer::{self, ResultPrinter};
use crate::exit::one_line;
use crate::output::Output;
use crate::output::log::ADVICE;
use crate::output::progress::TransferBars;
use crate::output::progress::mirror::MirroredBars;
use crate::plan::{Plan, PushContent};

pub(super) struct EventPrinter<'a> {
    output: Output,
    /// `None` if a source host sends.
    node: Option<&'a FileNode>,
    has_several_items: bool,
    lists_entries: bool,
    mirrored: RefCell<MirroredBars>,
    releases: RefCell<ReleasePrinter>,
}

impl<'a> EventPrinter<'a> {
    pub(super) fn new(output: Output, node: &'a FileNode, plan: &Plan<PushContent>) -> Self {
        Self {
            node: Some(node),
            has_several_items: plan.items().len() > 1,
            lists_entries: plan.lists_entries,
            ..Self::for_source_host(output)
        }
    }

    /// Returns the printer for a job whose source host renders the outcomes.
    pub(super) fn for_source_host(output: Output) -> Self {
        Self {
            output,
            node: None,
            has_several_items: false,
            lists_entries: false,
            mirrored: RefCell::new(MirroredBars::new(output)),
            releases: RefCell::new(ReleasePrinter::new(output)),
        }
    }

    /// Prints the outcome at one of the `peers`.
    fn print_outcome(&self, item: &SendItem, peer: &PeerName, peers: usize, outcome: &PeerOutcome) {
        let printer = ResultPrinter {
            output: self.output,
            connection: self.node.zip(outcome.addr),
            path: &item.path,
            has_several: self.has_several_items,
            has_one_peer: peers == 1,
            duration: outcome.duration,
        };
        match &outcome.answer {
            PeerAnswer::File(result) => printer.file(peer, result, outcome.tally),
            PeerAnswer::Directory(report) => {
                printer.directory(peer, report.as_deref(), item.options.dry_run());
            }
            PeerAnswer::IsNeeded(is_needed, size) => printer.dry_run_file(peer, is_needed, *size),
            PeerAnswer::NotTried(_) => {}
        }
    }

    fn print_changes(&self, changes: WatchReport<'_>) {
        let WatchReport { peer, report, is_in_sync, is_back } = changes;
        printer::changes(self.output, peer, "sent", report, is_in_sync, is_back);
    }

    fn list_entries(&self, peers: &[(PeerName, SocketAddr)], options: &mut TransferPlan) {
        let peers = peers.to_vec();
        let label = move |addr| {
            let found = peers.iter().find(|peer| peer.1 == addr);
            found.map_or_else(|| PeerName::node(&addr.into()), |peer| peer.0.clone())
        };
        printer::list_entries(self.output, options, label);
    }
}

impl Observer for EventPrinter<'_> {
    fn on_event(&self, event: Event<'_>) {
        let output = self.output;
        match event {
            Event::Outcome { item, peer, peers, outcome } => {
                self.print_outcome(item, peer, peers, outcome);
            }
            Event::Locked { item, peer } => output.line(format_args!(
                "{peer}  {} is locked by another transfer: waiting for it",
                display_path(&item.path)
            )),
            Event::Quorum { good, all, quorum } => output.line(format_args!(
                "success: {good} of {all} peers have the file, and the quorum is {quorum}"
            )),
            Event::Warning(warning) => tracing::warn!(target: ADVICE, "{warning}"),
            Event::Summary(results) => summary::print(output, results),
            Event::MachineFailed(error) => output.failure(error),
            Event::WatchSent(changes) => self.print_changes(changes),
            Event::WatchInterrupted { peer, error } => {
                printer::interruption(output, peer, error.clone());
            }
            Event::Unwatched(error) => output.quiet(false).result(
                format_args!("not watched: {}; waiting for the directory", one_line(error)),
                &json!({ "event": "unwatched", "error": error }),
            ),
            Event::Release { peer, event } => {
                self.releases.borrow_mut().print(peer.as_str(), event);
            }
            Event::Relayed(RelayedLine::Result(line)) => output.repeat(line),
            Event::Relayed(RelayedLine::Failure(text)) => output.name_failure(text),
            Event::RelayedBars(states) => self.mirrored.borrow_mut().show(states),
        }
    }

    fn on_transfer(
        &self,
        TransferStart { source, peers, kind }: TransferStart<'_>,
        options: &mut TransferPlan,
    ) -> Box<dyn ProgressView> {
        let is_brief = options.dry_run() || kind == TransferKind::SmallFile;
        let shown = if is_brief || kind == TransferKind::Watch { &[] } else { peers };
        let bars = TransferBars::new(self.output, shown).with_events(self.output, source, peers);
        if kind == TransferKind::Item {
            bars.name_files(source, options);
        }
        if self.lists_entries && kind != TransferKind::Release {
            self.list_entries(peers, options);
        }
        Box::new(bars)
    }
}

impl ProgressView for TransferBars {
    fn callback(&self) -> ProgressFn {
        Arc::new(self.callback())
    }

    fn end(&self, peer: SocketAddr, size: Option<u64>) {
        self.remove(peer);
        if let Some(size) = size {
            self.finish(peer, size);
        }
    }
}
