//! Combines the outcomes of one item at all its peers.

use octopii_ssh::internal::{Error, ErrorKind};
use octopii_transfer::Digest;

use crate::outcome::summary::ItemResult;
use crate::outcome::{Cause, Content, Outcome};
use crate::plan::Item;

/// The outcomes of one item.
#[derive(Default)]
pub(crate) struct ItemTally {
    pub(crate) answers: usize,
    pub(crate) skipped: usize,
    unchanged: usize,
    /// The receivers that have got a directory without some of its entries.
    incomplete: usize,
    pub(crate) failed: usize,
    /// The failed ones by their cause.
    not_tried: usize,
    pub(crate) unreachable: usize,
    unknown: usize,
    refused: usize,
    first_failure: Option<Error>,
    failed_entries: u64,
    omitted_entries: u64,
    digest: Option<Digest>,
}

impl ItemTally {
    pub(crate) fn add(&mut self, item: &Item, outcome: &Outcome) {
        self.answers += 1;
        match (outcome.cause, &outcome.content) {
            (Some(Cause::Skipped), _) => self.skipped += 1,
            (Some(cause), _) => self.add_failure(cause, outcome),
            (None, Content::File(file)) => self.digest = file.sha256,
            (None, Content::Directory(report)) => {
                self.incomplete += usize::from(report.failed > 0);
                self.failed_entries = self.failed_entries.saturating_add(report.failed);
                self.omitted_entries = self.omitted_entries.saturating_add(report.omitted);
            }
            (None, Content::PlannedFile { .. } | Content::Unknown) => {}
        }
        let is_equal = outcome.success && outcome.cause.is_none() && !outcome.may_differ(item);
        self.unchanged += usize::from(outcome.dry_run && is_equal);
    }

    fn add_failure(&mut self, cause: Cause, outcome: &Outcome) {
        self.failed += 1;
        self.not_tried += usize::from(matches!(cause, Cause::Unusable | Cause::NotTried));
        match cause {
            Cause::Unreachable | Cause::NotTried => self.unreachable += 1,
            Cause::Unknown => self.unknown += 1,
            Cause::Refused | Cause::Busy => self.refused += 1,
            _ => {}
        }
        if self.first_failure.is_none() {
            self.first_failure = outcome.failure();
        }
    }

    pub(crate) fn good(&self) -> usize {
        self.answers - self.failed
    }

    /// Returns whether any receiver has got the whole item from this job.
    pub(crate) fn has_receiver(&self) -> bool {
        self.good() > self.skipped + self.unchanged + self.incomplete
    }

    pub(crate) fn result(&self, item: &Item) -> ItemResult {
        let checked = self.check_peers(item).and_then(|()| self.check_entries(item));
        let skipped = self.skipped == self.answers;
        let is_needed = self.good() > self.skipped + self.unchanged;
        ItemResult {
            peer: item.landing.as_ref().map(|landing| landing.argument.to_string()),
            path: item.path.clone(),
            sha256: self.digest,
            skipped,
            unchanged: checked.is_ok() && !skipped && !is_needed,
            partial: self.has_receiver() && self.failed + self.incomplete > 0,
            stopped: false,
            is_refused: self.answers == 1 && self.refused == 1 && item.landing.is_none(),
            error: checked.err(),
        }
    }

    /// Fails if too few peers have the item.
    fn check_peers(&self, item: &Item) -> Result<(), Error> {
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

        let noun = if item.is_directory() { "directory" } else { "file" };
        let message = match quorum {
            _ if good == 0 => format!("no peer received the {noun}"),
            Some(quorum) => {
                format!("{good} of {all} peers received the {noun}, but the quorum is {quorum}")
            }
            None => format!("{} of {all} peers did not receive the {noun}", self.failed),
        };
        if self.unreachable == all {
            return Err(Error::unreachable(message));
        }
        if self.unknown == self.failed {
            let message = format!("{message}, or its acknowledgement was lost");
            return Err(Error::new(ErrorKind::Unknown, message));
        }
        Err(Error::failed(message))
    }

    /// Fails if entries of a directory are missing. Omitted ones count only with `--strict`.
    fn check_entries(&self, item: &Item) -> Result<(), Error> {
        Err(Error::failed(match (self.failed_entries, self.omitted_entries) {
            (1, _) => "1 entry of the directory failed".to_owned(),
            (failed @ 2.., _) => format!("{failed} entries of the directory failed"),
            (0, omitted @ 1..) if item.options.strict() => format!(
                "--strict requires a complete copy, but the transfer omitted {omitted} of the \
                 source's entries (symlinks, special files or files that vanished)"
            ),
            _ => return Ok(()),
        }))
    }
}
