//! What a job tells its caller while it runs. A source host sends the same values to its command.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use octopii_files::internal::direct::HostVersion;
use octopii_ssh::internal::Error;
use octopii_transfer::Progress;
use serde::{Deserialize, Serialize};

use crate::outcome::Outcome;
use crate::outcome::fields;
use crate::outcome::summary::Summary;

/// Gets the events of a job. Entries and progress arrive in any thread.
pub type Events = Arc<dyn Fn(Event) + Send + Sync>;

/// News of a job. A `peer` is named as the user has typed it.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// The next item of the peer at `position` in the command has its outcome. Outcomes follow the
    /// order of the command, unless one is late by more than a second. The job has reached this
    /// number of `peers`, and has this number of `items`.
    Outcome { position: usize, peers: usize, items: usize, outcome: Box<Outcome> },
    /// An entry of a directory has changed, or the metadata of a file.
    Entry(EntryChange),
    /// The transfer with this `number` has news for a display of its progress.
    Transfer { number: u64, event: TransferEvent },
    /// A directory is locked at a peer. The lock may end soon, so the peer waits.
    Locked {
        #[serde(flatten, with = "fields::source")]
        source: PathBuf,
        peer: String,
    },
    /// Only `good` of `all` peers have a file, but they are its `quorum`.
    Quorum { good: usize, all: usize, quorum: usize },
    /// The user should know this, although nothing has failed.
    Warning(String),
    /// Some sources of `get` have failed before they had items. The job goes on with the others.
    SourceFailed(Error),
    /// The results of all items. A ticket for many machines has a summary for each.
    Summary(Summary),
    /// A watch has made a transfer. It `is_in_sync` if no entry has failed, and no further change
    /// waits. It `is_back` after an interruption.
    Watched { outcome: Box<Outcome>, is_in_sync: bool, is_back: bool },
    /// A watch has lost a peer, and tries again.
    WatchInterrupted { peer: String, error: String },
    /// A watch cannot see its directory for this reason, and waits for it.
    Unwatched(String),
    /// A host of a release has its result.
    Release { peer: String, event: ReleaseEvent },
}

/// A change at a receiver.
#[derive(Serialize, Deserialize)]
pub struct EntryChange {
    /// The other side of the transfer.
    pub peer: String,
    /// The path of the entry inside its directory.
    #[serde(flatten, with = "fields::path")]
    pub path: PathBuf,
    /// What has happened, or would happen in a dry run.
    pub action: EntryAction,
    /// The size of a stored file.
    pub bytes: u64,
    /// Whether nothing has really changed.
    pub is_dry_run: bool,
}

/// What a receiver does with an entry.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum EntryAction {
    /// Stores its content.
    Store,
    /// Updates only its metadata.
    Correct,
    /// Removes it.
    Remove,
}

/// The life of one transfer.
#[derive(Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum TransferEvent {
    /// The transfer of `source` begins with these `peers`.
    Began {
        #[serde(flatten, with = "fields::source")]
        source: PathBuf,
        peers: Vec<(String, SocketAddr)>,
        kind: TransferKind,
    },
    /// The latest progress with one peer.
    Progress(Progress),
    /// This file of a directory is in transfer.
    Current {
        peer: SocketAddr,
        #[serde(flatten, with = "fields::path")]
        path: PathBuf,
    },
    /// A peer has its outcome. It has a `size` if the whole source has arrived.
    Ended { peer: SocketAddr, size: Option<u64> },
    /// No further event follows.
    Closed,
}

/// What a transfer carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferKind {
    /// One item.
    Item,
    /// A dry run, or one of several concurrent transfers of small items.
    Brief,
    /// Many small files. The `source` is the directory of the first one.
    Bundle,
    /// A directory, again after each change.
    Watch,
    /// A version of a release.
    Release,
}

/// The results of one host of a release.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ReleaseEvent {
    /// The `target` is current. Unless the host `has_switched` now, it was current before.
    Current { target: HostVersion, has_switched: bool, sent_bytes: u64 },
    /// This version was current before, and the host has run its command again.
    Repeated(HostVersion),
    /// The `target` of an undo is current. Unless the host `has_switched` now, it has run nothing.
    Undone { target: HostVersion, has_switched: bool },
    /// The upload, the switch or the rollback has failed for this reason.
    Failed(String),
    /// The turn of the host has not come. An earlier command can have switched it.
    Waiting { has_switched_before: bool },
    /// The host is back at this version.
    RolledBack(u64),
}
