//! Counts the outcomes of `octopii send`, by item and by destination.

use octopii::TransferError;
use octopii::transfer::{Digest, TransferId, display_path};

use super::item::{PeerAnswer, advice_after_stop};
use super::print_queue::OutputPosition;
use super::summary::{self, DestinationResult, ItemResult};
use crate::delivery::EntryFailures;
use crate::delivery::printer::{is_host, is_skipped};
use crate::exit::{Failure, FailureKind};
use crate::output::Output;
use crate::output::log::ADVICE;
use crate::plan::{Plan, PushContent, SendItem, SendItemKind};

/// Items in a row that do not reach a peer before the others are given up. Each costs the timeout
/// of a connection.
const MAX_UNREACHABLE: usize = 3;

/// Links a source host with its command, which outlives it.
#[derive(Default)]
pub(super) struct SourceHostResumption<'a> {
    /// The results of the first items, from earlier logins.
    pub(super) finished: Vec<ItemResult>,
    /// The destinations that have been offered all of those. The others start at the first item.
    pub(super) served: Vec<String>,
    pub(super) on_result: Option<&'a dyn Fn(CompletedItem<'_>)>,
    /// Gets the number of items that a destination has passed, if it is ahead of all others.
    pub(super) on_progress: Option<&'a dyn Fn(usize)>,
}

/// An item has an outcome at each destination.
pub(super) struct CompletedItem<'a> {
    pub(super) position: usize,
    pub(super) result: &'a ItemResult,
    /// The destinations that have been offered this item, and all before it.
    pub(super) served: Vec<String>,
}

pub(super) struct OutcomeLedger<'a> {
    output: Output,
    plan: &'a Plan<PushContent>,
    resumption: SourceHostResumption<'a>,
    accounts: Vec<DestinationAccount>,
    tallies: Vec<ItemTally>,
    /// The results of the first items.
    results: Vec<ItemResult>,
    /// Number of items from the first on that have their quorum.
    with_quorum: usize,
}

/// The outcomes at one destination.
struct DestinationAccount {
    result: DestinationResult,
    first_item: usize,
    next_item: usize,
    unreachable_in_a_row: usize,
}

/// The outcomes of one item.
#[derive(Default)]
pub(super) struct ItemTally {
    answers: usize,
    skipped: usize,
    unchanged: usize,
    failed: usize,
    /// The failed ones by their cause.
    not_tried: usize,
    unreachable: usize,
    unknown: usize,
    refused: usize,
    first_failure: Option<Failure>,
    entries: EntryFailures,
    digest: Option<Digest>,
    directory_transfer: Option<TransferId>,
}

impl<'a> OutcomeLedger<'a> {
    pub(super) fn new(
        output: Output,
        plan: &'a Plan<PushContent>,
        labels: Vec<String>,
        resumption: SourceHostResumption<'a>,
    ) -> Self {
        let account = |label: String| {
            let is_served = resumption.served.contains(&label);
            let earlier = if is_served { &resumption.finished[..] } else { &[] };
            DestinationAccount {
                result: DestinationResult::after(label, earlier),
                first_item: earlier.len(),
                next_item: earlier.len(),
                unreachable_in_a_row: 0,
            }
        };
        let mut ledger = Self {
            output,
            plan,
            accounts: labels.into_iter().map(account).collect(),
            tallies: plan.items().iter().map(|_| ItemTally::default()).collect(),
            results: Vec::new(),
            with_quorum: resumption.finished.len(),
            resumption,
        };
        ledger.collect_results();
        ledger
    }

    /// Returns the position of the first item that has no outcome at a destination.
    pub(super) fn next_item(&self, destination: usize) -> usize {
        self.accounts[destination].next_item
    }

    /// Notes that the first login to a destination has failed. No item waits for it.
    pub(super) fn mark_absent(&mut self, destination: usize) {
        let account = &mut self.accounts[destination];
        account.result.is_absent = true;
        account.next_item = self.tallies.len();
    }

    pub(super) fn absent(&self) -> usize {
        self.accounts.len() - self.present().count()
    }

    pub(super) fn record(&mut self, destination: usize, item: usize, answer: &PeerAnswer) {
        let account = &mut self.accounts[destination];
        let mut own = ItemTally::default();
        own.add(&account.result.label, answer);
        account.result.add(&own.result(&self.plan.items()[item]));
        account.next_item = item + 1;
        if own.unreachable > 0 {
            account.unreachable_in_a_row += 1;
        } else {
            account.unreachable_in_a_row = 0;
        }

        let tally = &mut self.tallies[item];
        if tally.digest.zip(own.digest).is_some_and(|(other, own)| other != own) {
            let path = display_path(&self.plan.items()[item].path);
            tracing::warn!(target: ADVICE, "{path} has changed between its transfers, so the \
                peers have different versions: send it again");
        }
        tally.add(&account.result.label, answer);
        let is_first_arrival = tally.good() == 1 && own.good() == 1;
        if let Some(on_progress) = self.resumption.on_progress
            && is_first_arrival
            && item >= self.resumption.finished.len()
            && !self.is_complete(item)
        {
            on_progress(item + 1);
        }
        while self.with_quorum < self.tallies.len()
            && self.missing_for_quorum(self.with_quorum) == Some(0)
        {
            self.with_quorum += 1;
        }
    }

    /// Returns the first outcome that is still to come.
    pub(super) fn first_missing(&self) -> Option<OutputPosition> {
        let next = self.accounts.iter().map(|account| account.next_item).enumerate();
        next.map(|(destination, item)| OutputPosition { item, destination })
            .filter(|position| position.item < self.tallies.len())
            .min()
    }

    /// Returns whether further attempts would only keep the user waiting. While other peers still
    /// work, further attempts cost nothing.
    pub(super) fn has_only_unreachable_left(&self) -> bool {
        let mut working = self.accounts.iter().filter(|it| it.next_item < self.tallies.len());
        working.all(|account| account.unreachable_in_a_row >= MAX_UNREACHABLE)
    }

    /// Returns how many more peers must get an item, if the command has a quorum.
    fn missing_for_quorum(&self, item: usize) -> Option<usize> {
        let quorum = self.plan.options.quorum()?;
        if matches!(self.plan.items()[item].kind, SendItemKind::Unusable(_)) {
            return Some(usize::from(self.tallies[item].answers == 0));
        }
        Some(quorum.saturating_sub(self.tallies[item].good()))
    }

    pub(super) fn has_all_quorums(&self) -> bool {
        let options = &self.plan.options;
        options.quorum().is_some() && !options.dry_run() && self.with_quorum == self.tallies.len()
    }

    /// Gives a result to the items that were under way when the user stopped the command.
    pub(super) fn stop(&mut self) {
        let begun = self.tallies.iter().rposition(|tally| tally.answers > 0).map_or(0, |at| at + 1);
        let next = self.present().map(|account| account.next_item + 1).max().unwrap_or(0);
        for item in self.results.len()..begun.max(next).min(self.tallies.len()) {
            let advice = advice_after_stop(&self.plan.items()[item]);
            let stopped = || ItemResult::failed(Failure::new(FailureKind::Stopped, advice));
            self.results.push(if self.is_complete(item) { self.result(item) } else { stopped() });
        }
    }

    /// Prints the summary, and returns the result of the command.
    pub(super) fn conclude(&self) -> Result<(), Failure> {
        let destinations: Vec<_> = self.accounts.iter().map(|account| &account.result).collect();
        let peers = self.present().count();
        summary::conclude(self.output, self.plan, &self.results, peers, &destinations)
    }

    fn present(&self) -> impl Iterator<Item = &DestinationAccount> {
        self.accounts.iter().filter(|account| !account.result.is_absent)
    }

    fn is_complete(&self, item: usize) -> bool {
        let expected = self.present().filter(|account| account.first_item <= item).count();
        self.present().next().is_some() && self.tallies[item].answers == expected
    }

    /// Concludes the items that have all their outcomes. Call it when those are printed.
    pub(super) fn collect_results(&mut self) {
        while self.results.len() < self.tallies.len() && self.is_complete(self.results.len()) {
            let position = self.results.len();
            let result = self.result(position);
            let tally = &self.tallies[position];
            if let Some(quorum) = self.plan.options.quorum()
                && result.failure.is_none()
                && tally.failed > 0
                && !self.plan.options.dry_run()
            {
                let good = tally.good() - tally.skipped;
                let all = tally.answers;
                self.output.line(format_args!(
                    "success: {good} of {all} peers have the file, and the quorum is {quorum}"
                ));
            }

            if let Some(on_result) = self.resumption.on_result
                && tally.answers > 0
            {
                let served = self.present().map(|it| it.result.label.clone()).collect();
                on_result(CompletedItem { position, result: &result, served });
            }
            self.results.push(result);
        }
    }

    fn result(&self, item: usize) -> ItemResult {
        let tally = &self.tallies[item];
        let now = tally.result(&self.plan.items()[item]);
        match self.resumption.finished.get(item) {
            Some(earlier) if tally.answers == 0 || now.failure.is_none() => earlier.clone(),
            _ => now,
        }
    }
}

impl ItemTally {
    /// Adds the answer of the peer with this name.
    pub(super) fn add(&mut self, peer: &str, answer: &PeerAnswer) {
        self.answers += 1;
        match answer {
            PeerAnswer::File(Ok(receipt)) => self.digest = Some(receipt.digest),
            PeerAnswer::Directory(Ok(report)) => {
                self.directory_transfer = Some(report.id);
                self.entries.add(report);
            }
            PeerAnswer::IsNeeded(Ok(is_needed), _) => self.unchanged += usize::from(!is_needed),
            PeerAnswer::NotTried(failure) => {
                self.failed += 1;
                self.not_tried += 1;
                self.unreachable += usize::from(failure.kind == FailureKind::Unreachable);
                self.first_failure.get_or_insert_with(|| failure.clone());
            }
            PeerAnswer::File(Err(error))
            | PeerAnswer::Directory(Err(error))
            | PeerAnswer::IsNeeded(Err(error), _) => self.add_error(peer, error),
        }
    }

    fn add_error(&mut self, peer: &str, error: &TransferError) {
        if is_skipped(error) {
            self.skipped += 1;
            return;
        }

        self.failed += 1;
        match error {
            TransferError::Connect(_) => self.unreachable += 1,
            TransferError::OutcomeUnknown { .. } => self.unknown += 1,
            TransferError::Refused { .. }
            | TransferError::PeerFailed { .. }
            | TransferError::StorageFull(_) => self.refused += 1,
            _ => {}
        }
        let failure = Failure::from(error.clone());
        self.first_failure.get_or_insert(if is_host(peer) {
            failure.naming(peer)
        } else {
            failure
        });
    }

    fn good(&self) -> usize {
        self.answers - self.failed
    }

    pub(super) fn result(&self, item: &SendItem) -> ItemResult {
        let checked =
            self.check_peers(item).and_then(|()| self.entries.check(item.options.strict()));
        let is_skipped = self.skipped == self.answers;
        let is_needed = self.good() > self.skipped + self.unchanged;
        ItemResult {
            digest: self.digest,
            directory_transfer: self.directory_transfer,
            is_skipped,
            is_unchanged: checked.is_ok() && !is_skipped && !is_needed,
            is_refused: self.answers == 1 && self.refused == 1,
            failure: checked.err(),
        }
    }

    /// Fails if too few peers have the item.
    fn check_peers(&self, item: &SendItem) -> Result<(), Failure> {
        let all = self.answers;
        let good = self.good();
        let quorum = item.options.quorum();
        let Some(first) = &self.first_failure else { return Ok(()) };
        if good >= quorum.unwrap_or(all).min(all) {
            return Ok(());
        }
        if all == 1 || self.not_tried == all {
            return Err(first.clone());
        }

        let noun = if item.kind == SendItemKind::Directory { "directory" } else { "file" };
        let message = match quorum {
            _ if good == 0 => format!("no peer received the {noun}"),
            Some(quorum) => {
                format!("{good} of {all} peers received the {noun}, but the quorum is {quorum}")
            }
            None => format!("{} of {all} peers did not receive the {noun}", self.failed),
        };
        if self.unreachable == all {
            return Err(Failure::unreachable(message));
        }
        if self.unknown == self.failed {
            let message = format!("{message}, or its acknowledgement was lost");
            return Err(Failure::new(FailureKind::Unknown, message));
        }
        Err(Failure::failed(message))
    }
}
