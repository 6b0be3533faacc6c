//! Counts the outcomes of `octopii send`, by item and by destination.

use std::collections::BTreeSet;

use octopii_ssh::internal::{Error, ErrorKind, PeerName};

use super::outcome_queue::OutputPosition;
use super::versions::SentVersions;
use crate::event::Event;
use crate::job::SendJob;
use crate::outcome::PeerAnswer;
use crate::outcome::summary::{DestinationResult, ItemResult, Summary};
use crate::outcome::tally::ItemTally;
use crate::plan::SendItemKind;
use crate::source_host::resumption::SourceHostResumption;

/// Items in a row that do not reach a peer before the others are given up. Each costs the timeout
/// of a connection.
const MAX_UNREACHABLE: usize = 3;

pub(super) struct OutcomeLedger<'a> {
    job: SendJob<'a>,
    resumption: SourceHostResumption<'a>,
    accounts: Vec<DestinationAccount>,
    tallies: Vec<ItemTally>,
    versions: Vec<SentVersions>,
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
    /// The items that have failed there.
    failed_items: BTreeSet<usize>,
    /// Whether it lacks a concluded item that another destination has.
    is_behind: bool,
}

impl<'a> OutcomeLedger<'a> {
    pub(super) fn new(
        job: SendJob<'a>,
        labels: Vec<PeerName>,
        resumption: SourceHostResumption<'a>,
    ) -> Self {
        let account = |label: PeerName| {
            let is_served = resumption.served.contains(&label.to_string());
            let earlier = if is_served { &resumption.finished[..] } else { &[] };
            DestinationAccount {
                result: DestinationResult::after(label, earlier),
                first_item: earlier.len(),
                next_item: earlier.len(),
                unreachable_in_a_row: 0,
                failed_items: BTreeSet::new(),
                is_behind: false,
            }
        };
        let mut ledger = Self {
            job,
            accounts: labels.into_iter().map(account).collect(),
            tallies: job.plan.items.iter().map(|_| ItemTally::default()).collect(),
            versions: vec![SentVersions::default(); job.plan.items.len()],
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
        let result = own.result(&self.job.plan.items[item]);
        account.result.add(&result);
        if result.failure.is_some() {
            account.failed_items.insert(item);
        }
        account.next_item = item + 1;
        if own.unreachable > 0 {
            account.unreachable_in_a_row += 1;
        } else {
            account.unreachable_in_a_row = 0;
        }

        if let PeerAnswer::File(Ok(receipt)) = answer {
            self.versions[item].add(receipt);
        }
        let tally = &mut self.tallies[item];
        tally.add(&account.result.label, answer);
        let is_first_arrival = tally.good() == 1 && own.good() == 1;
        if is_first_arrival && item >= self.resumption.finished.len() && !self.is_complete(item) {
            self.resumption.report_progress(item + 1);
        }
        while self.with_quorum < self.tallies.len()
            && self.missing_for_quorum(self.with_quorum) == Some(0)
        {
            self.with_quorum += 1;
        }
    }

    /// Returns the files of which the peers have got different versions, with their positions.
    pub(super) fn changed_files(&self) -> Vec<(usize, SentVersions)> {
        let versions = self.versions.iter().enumerate();
        versions.filter(|(_, it)| it.differ()).map(|(item, it)| (item, it.clone())).collect()
    }

    /// Lets a concluded item fail, unless it has failed already.
    pub(super) fn fail(&mut self, item: usize, failure: Error) {
        if let Some(result) = self.results.get_mut(item) {
            result.failure.get_or_insert(failure);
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
        let quorum = self.job.plan.options.quorum()?;
        if matches!(self.job.plan.items[item].kind, SendItemKind::Unusable(_)) {
            return Some(usize::from(self.tallies[item].answers == 0));
        }
        Some(quorum.saturating_sub(self.tallies[item].good()))
    }

    pub(super) fn has_all_quorums(&self) -> bool {
        let options = &self.job.plan.options;
        options.quorum().is_some() && !options.dry_run() && self.with_quorum == self.tallies.len()
    }

    /// Gives a result to the items that were under way when the user stopped the command.
    pub(super) fn stop(&mut self) {
        let begun = self.tallies.iter().rposition(|tally| tally.answers > 0).map_or(0, |at| at + 1);
        let next = self.present().map(|account| account.next_item + 1).max().unwrap_or(0);
        for item in self.results.len()..begun.max(next).min(self.tallies.len()) {
            if self.is_complete(item) {
                self.results.push(self.result(item));
                continue;
            }
            let advice = self.job.plan.items[item].advice_after_stop();
            let stopped = ItemResult::failed(Error::new(ErrorKind::Stopped, advice));
            let is_partial = self.tallies[item].has_receiver();
            self.results.push(ItemResult { is_partial, ..stopped });
        }
    }

    /// Reports the summary, and returns the result of the job.
    pub(super) fn conclude(&self) -> Result<(), Error> {
        let destinations: Vec<_> = self.accounts.iter().map(|it| it.result.clone()).collect();
        let summary = Summary {
            plan: self.job.plan,
            results: &self.results,
            peers: self.present().count(),
            destinations: &destinations,
        };
        self.job.emit(Event::Summary(summary));
        summary.check()
    }

    fn present(&self) -> impl Iterator<Item = &DestinationAccount> {
        self.accounts.iter().filter(|account| !account.result.is_absent)
    }

    fn is_complete(&self, item: usize) -> bool {
        let expected = self.present().filter(|account| account.first_item <= item).count();
        self.present().next().is_some() && self.tallies[item].answers == expected
    }

    /// Concludes the items that have all their outcomes. Call it when those are reported.
    pub(super) fn collect_results(&mut self) {
        while self.results.len() < self.tallies.len() && self.is_complete(self.results.len()) {
            let position = self.results.len();
            let result = self.result(position);
            let tally = &self.tallies[position];
            if let Some(quorum) = self.job.plan.options.quorum()
                && result.failure.is_none()
                && tally.failed > 0
                && !self.job.plan.options.dry_run()
            {
                let good = tally.good() - tally.skipped;
                self.job.emit(Event::Quorum { good, all: tally.answers, quorum });
            }

            if tally.answers > 0 {
                self.report_to_command(position, &result);
            }
            self.results.push(result);
        }
    }

    /// Lets the next login to a source host continue after this item. A destination that lacks an
    /// item of the others starts again then, because a result does not say who has failed.
    fn report_to_command(&mut self, item: usize, result: &ItemResult) {
        for account in &mut self.accounts {
            account.is_behind |= result.is_partial && account.failed_items.contains(&item);
        }
        let served = self.present().filter(|account| !account.is_behind);
        let served = served.map(|account| account.result.label.to_string()).collect();
        self.resumption.report_result(item, result, served);
    }

    fn result(&self, item: usize) -> ItemResult {
        let tally = &self.tallies[item];
        let now = tally.result(&self.job.plan.items[item]);
        let Some(earlier) = self.resumption.finished.get(item) else { return now };
        if tally.answers == 0 {
            return earlier.clone();
        }

        // Only the destinations that were behind have answered now.
        let is_elsewhere = earlier.failure.is_none() || earlier.is_partial;
        let has_quorum = earlier.failure.is_none() && self.job.plan.options.quorum().is_some();
        match (&now.failure, &earlier.failure) {
            (None, None) => earlier.clone(),
            (None, Some(_)) if earlier.is_partial => now,
            (None, Some(_)) => ItemResult { is_partial: tally.has_receiver(), ..earlier.clone() },
            (Some(_), _) if has_quorum => ItemResult { is_partial: true, ..earlier.clone() },
            (Some(_), _) => ItemResult { is_partial: now.is_partial || is_elsewhere, ..now },
        }
    }
}
