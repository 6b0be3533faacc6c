//! Counts the outcomes of a job, by item and by peer.

use octopii_ssh::internal::{Error, ErrorKind};

use super::outcome_queue::OutputPosition;
use super::versions::SentVersions;
use crate::event::Event;
use crate::outcome::summary::{ItemResult, PeerResult, Summary};
use crate::outcome::tally::ItemTally;
use crate::outcome::{Cause, Content, Outcome};
use crate::plan::{CopyPlan, ItemKind};

/// Items in a row that do not reach a peer before the others are given up. Each costs the timeout
/// of a connection.
const MAX_UNREACHABLE: usize = 3;

pub(crate) struct OutcomeLedger<'a> {
    plan: &'a CopyPlan,
    accounts: Vec<PeerAccount>,
    tallies: Vec<ItemTally>,
    versions: Vec<SentVersions>,
    /// The results of the first items.
    results: Vec<ItemResult>,
    /// Number of items from the first on that have their quorum.
    with_quorum: usize,
}

/// The outcomes at one peer.
struct PeerAccount {
    result: PeerResult,
    next_item: usize,
    unreachable_in_a_row: usize,
}

impl<'a> OutcomeLedger<'a> {
    pub(crate) fn new(plan: &'a CopyPlan, peers: Vec<String>) -> Self {
        let paths = plan.items.len();
        let account = |peer| PeerAccount {
            result: PeerResult { peer, reached: true, paths, ..PeerResult::default() },
            next_item: 0,
            unreachable_in_a_row: 0,
        };
        Self {
            plan,
            accounts: peers.into_iter().map(account).collect(),
            tallies: plan.items.iter().map(|_| ItemTally::default()).collect(),
            versions: vec![SentVersions::default(); plan.items.len()],
            results: Vec::new(),
            with_quorum: 0,
        }
    }

    /// Counts the `earlier` outcomes of each peer, which the user has seen already.
    pub(crate) fn replay(&mut self, earlier: &[Vec<Outcome>]) {
        for (peer, outcomes) in earlier.iter().enumerate().take(self.accounts.len()) {
            for (item, outcome) in outcomes.iter().enumerate().take(self.tallies.len()) {
                self.record(peer, item, outcome);
            }
        }
        drop(self.collect_results());
    }

    /// Lets the only peer begin at the item `first`.
    pub(crate) fn skip_to(&mut self, first: usize) {
        self.accounts[0].next_item = first;
    }

    /// Returns the position of the first item that has no outcome at a peer.
    pub(super) fn next_item(&self, peer: usize) -> usize {
        self.accounts[peer].next_item
    }

    /// Notes that the first login to a peer has failed. No item waits for it.
    pub(crate) fn mark_absent(&mut self, peer: usize) {
        let account = &mut self.accounts[peer];
        account.result.reached = false;
        account.next_item = self.tallies.len();
    }

    /// Returns the number of peers that are not absent.
    pub(super) fn present(&self) -> usize {
        self.present_accounts().count()
    }

    pub(super) fn record(&mut self, peer: usize, item: usize, outcome: &Outcome) {
        let mut own = ItemTally::default();
        own.add(&self.plan.items[item], outcome);
        let account = &mut self.accounts[peer];
        account.result.add(&own.result(&self.plan.items[item]));
        account.next_item = item + 1;
        match outcome.cause {
            Some(Cause::Unusable) => {}
            _ if own.unreachable > 0 => account.unreachable_in_a_row += 1,
            _ => account.unreachable_in_a_row = 0,
        }

        if let Content::File(file) = &outcome.content
            && let Some(digest) = file.sha256
        {
            self.versions[item].add(file.bytes, digest);
        }
        self.tallies[item].add(&self.plan.items[item], outcome);
        while self.with_quorum < self.tallies.len() && self.has_quorum(self.with_quorum) {
            self.with_quorum += 1;
        }
    }

    /// Returns the files of which the peers have got different versions, with their positions.
    pub(super) fn changed_files(&self) -> Vec<(usize, SentVersions)> {
        let versions = self.versions.iter().enumerate();
        versions.filter(|(_, it)| it.differ()).map(|(item, it)| (item, it.clone())).collect()
    }

    /// Lets a concluded item fail, unless it has failed already.
    pub(super) fn fail(&mut self, item: usize, error: Error) {
        if let Some(result) = self.results.get_mut(item) {
            result.error.get_or_insert(error);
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

    fn has_quorum(&self, item: usize) -> bool {
        let Some(quorum) = self.plan.options.quorum() else { return false };
        match self.plan.items[item].kind {
            ItemKind::Unusable(_) => self.tallies[item].answers > 0,
            _ => self.tallies[item].good() >= quorum,
        }
    }

    pub(super) fn has_all_quorums(&self) -> bool {
        !self.plan.options.dry_run() && self.with_quorum == self.tallies.len()
    }

    /// Gives a result to the items that were under way when the job has ended early. Without
    /// another `cause`, the user has stopped it.
    pub(crate) fn stop(&mut self, cause: Option<&Error>) {
        let begun = self.tallies.iter().rposition(|tally| tally.answers > 0).map_or(0, |at| at + 1);
        let next = self.present_accounts().map(|it| it.next_item + 1).max().unwrap_or(0);
        for at in self.results.len()..begun.max(next).min(self.tallies.len()) {
            let (item, tally) = (&self.plan.items[at], &self.tallies[at]);
            if self.is_complete(at) {
                self.results.push(tally.result(item));
                continue;
            }
            let stopped = Error::new(ErrorKind::Stopped, item.advice_after_stop());
            self.results.push(ItemResult {
                path: item.path.clone(),
                peer: item.landing.as_ref().map(|landing| landing.argument.to_string()),
                partial: tally.has_receiver(),
                stopped: cause.is_none(),
                error: Some(cause.cloned().unwrap_or(stopped)),
                ..ItemResult::default()
            });
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            paths: self.plan.items.len(),
            good: self.results.iter().filter(|result| result.error.is_none()).count(),
            peers: self.present(),
            dry_run: self.plan.options.dry_run(),
            items: self.results.clone(),
            by_peer: self.accounts.iter().map(|account| account.result.clone()).collect(),
        }
    }

    fn present_accounts(&self) -> impl Iterator<Item = &PeerAccount> {
        self.accounts.iter().filter(|account| account.result.reached)
    }

    fn is_complete(&self, item: usize) -> bool {
        self.tallies[item].answers >= self.present().max(1)
            && self.present_accounts().all(|account| account.next_item > item)
    }

    /// Concludes the items that have all their outcomes. Call it when those are reported. Returns
    /// an event for each item that only its quorum has saved.
    pub(super) fn collect_results(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while self.results.len() < self.tallies.len() && self.is_complete(self.results.len()) {
            let position = self.results.len();
            let tally = &self.tallies[position];
            let result = tally.result(&self.plan.items[position]);
            if let Some(quorum) = self.plan.options.quorum()
                && result.error.is_none()
                && tally.failed > 0
                && !self.plan.options.dry_run()
            {
                let good = tally.good() - tally.skipped;
                events.push(Event::Quorum { good, all: tally.answers, quorum });
            }
            self.results.push(result);
        }
        events
    }
}
