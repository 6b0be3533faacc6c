//! Combines the answers of the peers for one item.

use octopii_ssh::internal::{Error, ErrorKind, PeerName};
use octopii_transfer::{Digest, TransferError, TransferId};

use crate::outcome::summary::ItemResult;
use crate::outcome::{EntryFailures, PeerAnswer, has_arrived, is_skipped};
use crate::plan::SendItem;

/// The outcomes of one item.
#[derive(Default)]
pub(crate) struct ItemTally {
    pub(crate) answers: usize,
    pub(crate) skipped: usize,
    unchanged: usize,
    /// The peers that have got a directory without some of its entries.
    incomplete: usize,
    pub(crate) failed: usize,
    /// The failed ones by their cause.
    not_tried: usize,
    pub(crate) unreachable: usize,
    unknown: usize,
    refused: usize,
    first_failure: Option<Error>,
    entries: EntryFailures,
    digest: Option<Digest>,
    directory_transfer: Option<TransferId>,
}

impl ItemTally {
    /// Adds the answer of the peer with this name.
    pub(crate) fn add(&mut self, peer: &PeerName, answer: &PeerAnswer) {
        self.answers += 1;
        match answer {
            PeerAnswer::File(Ok(receipt)) => self.digest = Some(receipt.digest),
            PeerAnswer::Directory(Ok(report)) => {
                self.directory_transfer = Some(report.id);
                self.incomplete += usize::from(!has_arrived(Some(report)));
                self.entries.add(report);
            }
            PeerAnswer::IsNeeded(Ok(is_needed), _) => self.unchanged += usize::from(!is_needed),
            PeerAnswer::NotTried(failure) => {
                self.failed += 1;
                self.not_tried += 1;
                self.unreachable += usize::from(failure.kind() == ErrorKind::Unreachable);
                self.first_failure.get_or_insert_with(|| failure.clone());
            }
            PeerAnswer::File(Err(error))
            | PeerAnswer::Directory(Err(error))
            | PeerAnswer::IsNeeded(Err(error), _) => self.add_error(peer, error),
        }
    }

    fn add_error(&mut self, peer: &PeerName, error: &TransferError) {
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
        self.first_failure.get_or_insert_with(|| Error::of_peer(peer, error.clone()));
    }

    pub(crate) fn good(&self) -> usize {
        self.answers - self.failed
    }

    /// Returns whether any peer has got the whole item from this job.
    pub(crate) fn has_receiver(&self) -> bool {
        self.good() > self.skipped + self.unchanged + self.incomplete
    }

    pub(crate) fn result(&self, item: &SendItem) -> ItemResult {
        let checked =
            self.check_peers(item).and_then(|()| self.entries.check(item.options.strict()));
        let is_skipped = self.skipped == self.answers;
        let is_needed = self.good() > self.skipped + self.unchanged;
        ItemResult {
            digest: self.digest,
            directory_transfer: self.directory_transfer,
            is_skipped,
            is_unchanged: checked.is_ok() && !is_skipped && !is_needed,
            is_partial: self.has_receiver() && self.failed + self.incomplete > 0,
            is_refused: self.answers == 1 && self.refused == 1,
            failure: checked.err(),
        }
    }

    /// Fails if too few peers have the item.
    fn check_peers(&self, item: &SendItem) -> Result<(), Error> {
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
}
