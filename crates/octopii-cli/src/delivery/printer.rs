//! Turns the events of a job into text, JSON and progress bars.

pub(crate) mod directory;
mod outcome;
pub(crate) mod release;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use octopii::transfer::display_path;
use octopii_copy::internal::{
    EntryAction, EntryChange, Event, Events, TransferEvent, TransferKind,
};
use parking_lot::Mutex;
use serde_json::json;

use self::release::ReleasePrinter;
use crate::exit::one_line;
use crate::output::log::ADVICE;
use crate::output::progress::TransferBars;
use crate::output::{Output, WithFileName};

pub(crate) struct EventPrinter {
    output: Output,
    direction: Direction,
    /// The running transfers, by their numbers.
    transfers: Mutex<BTreeMap<u64, Arc<TransferBars>>>,
    /// The printed errors of lost peers, so that each appears once.
    lost: Mutex<BTreeSet<String>>,
    releases: Mutex<ReleasePrinter>,
}

/// Selects the wording of the output, such as "sent" or "fetched".
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Send,
    Get { has_several_sources: bool, is_by_host: bool },
}

impl EventPrinter {
    pub(crate) fn new(output: Output, direction: Direction) -> Arc<Self> {
        Arc::new(Self {
            output,
            direction,
            transfers: Mutex::default(),
            lost: Mutex::default(),
            releases: Mutex::new(ReleasePrinter::new(output)),
        })
    }

    pub(crate) fn events(self: &Arc<Self>) -> Events {
        let printer = Arc::clone(self);
        Arc::new(move |event| printer.print(event))
    }

    /// Prints what has waited for its reader, and removes all bars. Call it when the job has ended.
    pub(crate) fn finish(&self) {
        std::mem::take(&mut *self.transfers.lock()).values().for_each(|bars| bars.clear());
        self.releases.lock().flush();
    }

    fn print(&self, event: Event) {
        let output = self.output;
        match event {
            Event::Outcome { peers, items, outcome, .. } => {
                self.print_outcome(&outcome, peers, items);
            }
            Event::Entry(change) => print_entry(output, &change),
            Event::Transfer { number, event } => self.show_progress(number, event),
            Event::Locked { source, peer } => output.line(format_args!(
                "{peer}  {} is locked by another transfer: waiting for it",
                display_path(&source)
            )),
            Event::Quorum { good, all, quorum } => output.line(format_args!(
                "success: {good} of {all} peers have the file, and the quorum is {quorum}"
            )),
            Event::Warning(warning) => tracing::warn!(target: ADVICE, "{}", one_line(warning)),
            Event::SourceFailed(error) => output.failure(&error),
            Event::Summary(results) => summary::print(output, self.direction, &results),
            Event::Watched { outcome, is_in_sync, is_back } => {
                directory::print_changes(output, self.direction, &outcome, is_in_sync, is_back);
            }
            Event::WatchInterrupted { peer, error } => {
                output.repeat_failure(format_args!("{peer}  {error}; trying again"));
                output.quiet(false).result(
                    format_args!(
                        "{peer}  interrupted: {}; trying again until it succeeds",
                        one_line(&error)
                    ),
                    &json!({ "event": "interrupted", "peer": peer, "error": error }),
                );
            }
            Event::Unwatched(error) => output.quiet(false).result(
                format_args!("not watched: {}; waiting for the directory", one_line(&error)),
                &json!({ "event": "unwatched", "error": error }),
            ),
            Event::Release { peer, event } => self.releases.lock().print(&peer, event),
        }
    }

    fn show_progress(&self, number: u64, event: TransferEvent) {
        let known = self.transfers.lock().get(&number).cloned();
        match (event, known) {
            (TransferEvent::Began { source, peers, kind }, _) => {
                let has_bars = !matches!(kind, TransferKind::Brief | TransferKind::Watch);
                let bars = TransferBars::new(self.output, if has_bars { &peers } else { &[] });
                if kind == TransferKind::Item {
                    peers.iter().for_each(|(_, addr)| bars.name_file(*addr, &source));
                }
                let bars = Arc::new(bars.with_events(self.output, &source, &peers));
                self.transfers.lock().insert(number, bars);
            }
            (TransferEvent::Progress(progress), Some(bars)) => bars.update(&progress),
            (TransferEvent::Current { peer, path }, Some(bars)) => bars.name_file(peer, &path),
            (TransferEvent::Ended { peer, size }, Some(bars)) => bars.end(peer, size),
            (TransferEvent::Closed, Some(bars)) => {
                self.transfers.lock().remove(&number);
                bars.clear();
            }
            (_, None) => {}
        }
    }
}

impl Direction {
    fn verb(self) -> &'static str {
        if self == Self::Send { "sent" } else { "fetched" }
    }
}

fn print_entry(output: Output, change: &EntryChange) {
    let EntryChange { peer, path, action, bytes, is_dry_run } = change;
    let (done, planned) = match action {
        EntryAction::Store => ("stored", "send"),
        EntryAction::Correct => ("corrected", "correct"),
        EntryAction::Remove => ("removed", "remove"),
    };
    let (field, prefix, word) =
        if *is_dry_run { ("would", "would ", planned) } else { ("event", "", done) };
    let object = json!({ field: word, "peer": peer, "bytes": bytes }).with_name("path", path);
    output.result(format_args!("{peer}  {prefix}{word} {}", display_path(path)), &object);
}

/// Returns an addition to a list of counts, which is empty for 0.
fn also(count: u64, what: &str) -> String {
    if count == 0 { String::new() } else { format!(", {count} {what}") }
}

/// Formats seconds, which can come from a source host.
fn duration(seconds: f64) -> String {
    format!("{:.2?}", std::time::Duration::try_from_secs_f64(seconds).unwrap_or_default())
}
