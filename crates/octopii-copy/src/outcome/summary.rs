//! The results of all items, and with them that of the job. `--json` prints these types.

use std::path::PathBuf;

use octopii_ssh::internal::{Error, ErrorKind};
use octopii_transfer::Digest;
use serde::{Deserialize, Serialize};

use super::fields;
use crate::plan::Reporting;

/// The results of a job that has ended.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Number of items in the plan.
    pub paths: usize,
    /// Number of items without a failure. Includes the skipped and the unchanged ones.
    #[serde(rename = "sent")]
    pub good: usize,
    /// Number of peers that were reached.
    pub peers: usize,
    /// Whether nothing has really changed.
    pub dry_run: bool,
    /// In the order of the plan. There are fewer than `paths` if the user has stopped the job.
    pub items: Vec<ItemResult>,
    /// Each peer of the command, also if it was not reached.
    #[serde(rename = "destinations")]
    pub by_peer: Vec<PeerResult>,
}

/// Result of one item at all its peers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ItemResult {
    /// The path at the source.
    #[serde(flatten, with = "fields::path")]
    pub path: PathBuf,
    /// For `get`, the argument that has named the item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Digest of the file, if it has arrived anywhere.
    pub sha256: Option<Digest>,
    /// Whether every receiver keeps what it has under this name.
    pub skipped: bool,
    /// Whether a dry run has found nothing to change at any receiver.
    pub unchanged: bool,
    /// Whether the item has arrived at some receivers, and is missing at others.
    pub partial: bool,
    /// Whether the user has stopped its transfer.
    pub stopped: bool,
    /// Why too few receivers have the item.
    #[serde(with = "fields::message")]
    pub error: Option<Error>,
    /// Whether the error is the answer of the only peer, which does not name the item.
    #[serde(skip)]
    pub(crate) is_refused: bool,
}

/// Result of all items at one peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PeerResult {
    /// Its name in the output.
    pub peer: String,
    /// Whether the first login has worked.
    pub reached: bool,
    /// Number of its items in the plan.
    pub paths: usize,
    /// Number of items without a failure. Includes the skipped and the unchanged ones.
    #[serde(rename = "sent")]
    pub good: usize,
    /// Number of items that the receiver has skipped, because their names exist.
    pub skipped: usize,
    /// Number of items in which a dry run has found nothing to change.
    pub unchanged: usize,
    /// Number of items with a failure.
    pub failed: usize,
}

impl Summary {
    /// Returns the number of items that at least one receiver has got from the job.
    pub fn sent(&self) -> usize {
        let is_everywhere =
            |item: &ItemResult| item.error.is_none() && !item.skipped && !item.unchanged;
        self.items.iter().filter(|item| item.partial || is_everywhere(item)).count()
    }

    /// Returns how many of those are missing at other receivers.
    pub fn partial(&self) -> usize {
        self.items.iter().filter(|item| item.partial).count()
    }

    /// Adds the results of other items, at other peers.
    pub(crate) fn append(&mut self, mut other: Self) {
        self.paths += other.paths;
        self.good += other.good;
        self.dry_run |= other.dry_run;
        self.items.append(&mut other.items);
        for result in other.by_peer {
            match self.by_peer.iter_mut().find(|known| known.peer == result.peer) {
                Some(known) => known.append(&result),
                None => self.by_peer.push(result),
            }
        }
        self.peers = self.by_peer.iter().filter(|result| result.reached).count();
    }

    /// Fails if an item has failed. `verb` says what that means for several items.
    pub(crate) fn check(&self, verb: &str) -> Result<(), Error> {
        let failures: Vec<_> = self.items.iter().filter_map(|it| it.error.as_ref()).collect();
        let count = |kind| failures.iter().filter(|failure| failure.kind() == kind).count();
        let Some(&last) = failures.last() else { return Ok(()) };
        if let Some(&stopped) = failures.iter().find(|it| it.kind() == ErrorKind::Stopped) {
            return Err(stopped.clone());
        }

        let failed = failures.len();
        Err(match &self.items[..] {
            [only] if only.is_refused => Error::at(&only.path, last),
            [_] => last.clone(),
            all if count(ErrorKind::Unreachable) == all.len() => {
                Error::unreachable("no peer could be reached")
            }
            _ if count(ErrorKind::Unknown) == failed => last.clone(),
            all => Error::failed(format!("{failed} of {} {verb}", all.len())),
        })
    }

    /// Fails if the user has asked whether the copies are right, and one is not.
    pub(crate) fn check_differences(&self, reporting: Reporting) -> Result<(), Error> {
        let differing = self.by_peer.iter().filter(|result| result.unchanged < result.good);
        let names: Vec<_> = differing.map(|result| result.peer.as_str()).collect();
        if !reporting.differences || names.is_empty() {
            return Ok(());
        }
        let message = format!(
            "the copy for {} differs from its source: to repair it, copy again. If the difference \
             stays, add --perms, and let the receiver replace existing files",
            names.join(", ")
        );
        Err(Error::new(ErrorKind::Differs, message))
    }
}

impl PeerResult {
    pub(crate) fn add(&mut self, item: &ItemResult) {
        if item.error.is_some() {
            self.failed += 1;
        } else {
            self.good += 1;
        }
        self.skipped += usize::from(item.skipped);
        self.unchanged += usize::from(item.unchanged);
    }

    fn append(&mut self, other: &Self) {
        self.reached |= other.reached;
        self.paths += other.paths;
        self.good += other.good;
        self.skipped += other.skipped;
        self.unchanged += other.unchanged;
        self.failed += other.failed;
    }
}
