//! The results of all items, and with them that of the job.

use octopii_ssh::internal::{Error, ErrorKind, PeerName};
use octopii_transfer::{Digest, TransferId};

use crate::plan::SendPlan;

/// The results of a job that has ended.
#[derive(Clone, Copy)]
pub struct Summary<'a> {
    /// What the job was to send.
    pub plan: SendPlan<'a>,
    /// In the order of the items. There are fewer if the user has stopped the job.
    pub results: &'a [ItemResult],
    /// Number of destinations that were reached.
    pub peers: usize,
    /// Empty if the sender does not know them.
    pub destinations: &'a [DestinationResult],
}

/// Result of sending one item to all peers.
#[derive(Debug, Clone, Default)]
pub struct ItemResult {
    /// Digest of the file, if a peer has received it.
    pub digest: Option<Digest>,
    /// Id of the transfer of the directory, for a peer that has received it.
    pub directory_transfer: Option<TransferId>,
    /// Whether every peer keeps what it has under this name.
    pub is_skipped: bool,
    /// Whether a dry run has found the file at every peer.
    pub is_unchanged: bool,
    /// Whether the item was sent to some of the peers, and is missing at others.
    pub is_partial: bool,
    /// Why too few peers have the item.
    pub failure: Option<Error>,
    /// Whether the failure is the answer of the only peer, which does not name the item.
    pub is_refused: bool,
}

/// Result of sending all items to one destination.
#[derive(Debug, Clone)]
pub struct DestinationResult {
    /// Its name in the output.
    pub label: PeerName,
    /// Whether the first login has failed.
    pub is_absent: bool,
    /// Number of items without a failure. Includes the skipped and the unchanged ones.
    pub good: usize,
    /// Number of items whose name the destination keeps.
    pub skipped: usize,
    /// Number of items that a dry run has found there.
    pub unchanged: usize,
    /// Number of items with a failure.
    pub failed: usize,
}

impl Summary<'_> {
    /// Returns the number of items that at least one peer has got from the job.
    pub fn sent(self) -> usize {
        let is_everywhere =
            |item: &ItemResult| item.failure.is_none() && !item.is_skipped && !item.is_unchanged;
        self.results.iter().filter(|item| item.is_partial || is_everywhere(item)).count()
    }

    /// Returns how many of those are missing at other peers.
    pub fn partial(self) -> usize {
        self.results.iter().filter(|item| item.is_partial).count()
    }

    /// Returns the result of the whole job.
    pub fn check(self) -> Result<(), Error> {
        let failures: Vec<_> = self.results.iter().filter_map(|it| it.failure.as_ref()).collect();
        let count = |kind| failures.iter().filter(|failure| failure.kind() == kind).count();
        let Some(&last) = failures.last() else { return Ok(()) };
        if let Some(&stopped) = failures.iter().find(|it| it.kind() == ErrorKind::Stopped) {
            return Err(stopped.clone());
        }

        let failed = failures.len();
        Err(match self.results.len() {
            1 if self.results[0].is_refused => Error::at(&self.plan.items[0].path, last),
            1 => last.clone(),
            all if count(ErrorKind::Unreachable) == all => {
                Error::unreachable("no peer could be reached")
            }
            _ if count(ErrorKind::Unknown) == failed => last.clone(),
            all => Error::failed(format!("{failed} of {all} did not reach all peers")),
        })
    }
}

impl ItemResult {
    /// Returns the result of an item that no peer has received.
    pub fn failed(failure: Error) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }
}

impl DestinationResult {
    /// Begins with the `earlier` items, for a destination that has each one which any other has.
    pub(crate) fn after(label: PeerName, earlier: &[ItemResult]) -> Self {
        let mut result =
            Self { label, is_absent: false, good: 0, skipped: 0, unchanged: 0, failed: 0 };
        for item in earlier {
            if item.is_partial {
                result.good += 1;
            } else {
                result.add(item);
            }
        }
        result
    }

    pub(crate) fn add(&mut self, item: &ItemResult) {
        if item.failure.is_some() {
            self.failed += 1;
        } else {
            self.good += 1;
        }
        self.skipped += usize::from(item.is_skipped);
        self.unchanged += usize::from(item.is_unchanged);
    }
}
