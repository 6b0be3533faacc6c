//! What a job tells its caller while it runs.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use octopii_ssh::internal::{Error, PeerName};
use octopii_transfer::{Progress, TransferError, TransferPlan, TreeReport};

use crate::outcome::PeerOutcome;
use crate::outcome::summary::Summary;
use crate::plan::SendItem;
use crate::source_host::message::{BarState, RelayedLine};

/// Gets the progress of a transfer.
pub type ProgressFn = Arc<dyn Fn(Progress) + Send + Sync>;

/// Follows a job. Its methods run in the task of the job.
pub trait Observer {
    /// Gets each event.
    fn on_event(&self, event: Event<'_>);

    /// Returns the view of a transfer that is about to begin. It can add callbacks for entries to
    /// the `options`.
    fn on_transfer(
        &self,
        transfer: TransferStart<'_>,
        options: &mut TransferPlan,
    ) -> Box<dyn ProgressView>;
}

/// Follows one transfer. It is dropped at the end of the transfer.
pub trait ProgressView {
    /// Returns the callback for the progress of all peers. It runs in any thread.
    fn callback(&self) -> ProgressFn;

    /// Notes that a peer has its outcome. It has a `size` if the peer has the whole source.
    fn end(&self, peer: SocketAddr, size: Option<u64>);
}

/// A transfer that is about to begin.
#[derive(Clone, Copy)]
pub struct TransferStart<'a> {
    /// The file or directory.
    pub source: &'a Path,
    /// The names of the receivers, with their addresses.
    pub peers: &'a [(PeerName, SocketAddr)],
    /// What the transfer carries.
    pub kind: TransferKind,
}

/// What a transfer carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferKind {
    /// One item.
    Item,
    /// One of several small files that are sent at the same time.
    SmallFile,
    /// Many small files of the directory `source`.
    Bundle,
    /// A directory, again after each change.
    Watch,
    /// A version of a release.
    Release,
}

/// News of a job. A `peer` is the name of a destination, as the user has typed it.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event<'a> {
    /// An item has its outcome at one of the `peers` destinations that were reached. Outcomes
    /// follow the order of the command, unless one is late by more than a second.
    Outcome { item: &'a SendItem, peer: &'a PeerName, peers: usize, outcome: &'a PeerOutcome },
    /// A directory is locked at a peer. The lock may end soon, so the peer waits.
    Locked { item: &'a SendItem, peer: &'a PeerName },
    /// Only `good` of `all` peers have a file, but they are its `quorum`.
    Quorum { good: usize, all: usize, quorum: usize },
    /// The user should know this, although nothing has failed.
    Warning(&'a str),
    /// The results of all items. A ticket for many machines has a summary for each.
    Summary(Summary<'a>),
    /// One of the machines of a ticket has failed. The job goes on with the others.
    MachineFailed(&'a Error),
    /// A watch has made a transfer to a peer.
    WatchSent(WatchReport<'a>),
    /// A watch has lost a peer, and tries again.
    WatchInterrupted { peer: &'a PeerName, error: &'a TransferError },
    /// A watch cannot see its directory for this reason, and waits for it.
    Unwatched(&'a str),
    /// A host of a release has its result.
    Release { peer: &'a PeerName, event: ReleaseEvent<'a> },
    /// The source host of `send --from` has printed a line.
    Relayed(&'a RelayedLine),
    /// Its progress bars show this from now on.
    RelayedBars(&'a [BarState]),
}

/// One transfer of a watch.
#[derive(Clone, Copy)]
pub struct WatchReport<'a> {
    /// The name of the receiver.
    pub peer: &'a PeerName,
    /// What the transfer has changed.
    pub report: &'a TreeReport,
    /// Whether no entry has failed, and no further change waits.
    pub is_in_sync: bool,
    /// Whether it is the first transfer after an interruption.
    pub is_back: bool,
}

/// The results of one host of a release.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ReleaseEvent<'a> {
    /// The `version`, with this number of `files` and `bytes`, is current. Unless the host
    /// `has_switched` now, it was current before.
    Current { version: u64, has_switched: bool, files: u64, bytes: u64, sent_bytes: u64 },
    /// The upload, the switch or the rollback has failed for this reason.
    Failed(&'a str),
    /// The turn of the host has not come. An earlier command can have switched it.
    Waiting { has_switched_before: bool },
    /// The host is back at this version.
    RolledBack(u64),
}
