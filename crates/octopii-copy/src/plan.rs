//! What a job copies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_ssh::internal::{Error, PeerName};
use octopii_transfer::internal::Batch;
use octopii_transfer::{Digest, TransferPlan, encode_name};
use serde::{Deserialize, Serialize};

/// The sources of a job, and what happens with them.
pub struct CopyPlan {
    /// At least one item. A watch and a release have exactly one. Only the status and the undo of
    /// a release have none.
    pub items: Vec<Item>,
    /// The options that all items share.
    pub options: TransferPlan,
    /// The kind of the job.
    pub mode: Mode,
    /// What the job reports, beyond its outcomes.
    pub reporting: Reporting,
}

/// What a job does with its items.
#[derive(Clone, Copy)]
pub enum Mode {
    /// Copies each item once.
    Copy,
    /// Copies a directory and its changes, until the user stops the job.
    Watch,
    /// Makes the item the current version on all hosts.
    Release(ReleaseOptions),
}

/// The reports that the user has asked for.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Reporting {
    /// Whether each changed entry of a directory is an event.
    pub entries: bool,
    /// Whether transfers report their progress.
    pub progress: bool,
    /// Whether a dry run fails if it finds something to change.
    pub differences: bool,
}

/// The options of `send --release` and `release undo` that the command acts on.
#[derive(Clone, Copy, Default)]
pub struct ReleaseOptions {
    /// How many hosts switch at a time. All do by default.
    pub batch: Option<Batch>,
    /// Whether a failed switch rolls the hosts back.
    pub undoes_on_failure: bool,
    /// With `--force`: a random number, by which a host recognizes a repeated order.
    pub forced_run: Option<u64>,
    /// Whether the user has given a command to run after a switch.
    pub has_hook: bool,
    /// Time limit for the user's command after a switch.
    pub hook_timeout: Duration,
}

/// Something to copy.
pub struct Item {
    /// Its path at the source. For a stream, its name at the peer.
    pub path: PathBuf,
    /// What the path is.
    pub kind: ItemKind,
    /// Size of a file, or of all files in a small directory. An item without a size is sent alone.
    pub size: Option<u64>,
    /// The options of the plan, as they apply to this item.
    pub options: TransferPlan,
    /// Where the copy lands on this machine. `None` if this machine sends the item.
    pub landing: Option<Landing>,
}

/// The types of sources.
pub enum ItemKind {
    /// A regular file.
    File,
    /// Bytes of unknown length.
    Stream(Box<dyn StreamSource>),
    /// A directory with its entries.
    Directory,
    /// A path that a peer shares. Only its transfer tells what it is.
    Unknown,
    /// The file with this SHA-256, at any of the peers.
    Digest(Digest),
    /// One of several paths, which cannot be copied for this reason.
    Unusable(Error),
}

/// The local end of a fetched item.
#[derive(Clone)]
pub struct Landing {
    /// The argument that has named the item, which stands for its peer in the output.
    pub argument: PeerName,
    /// The destination as typed. `None` for standard output.
    pub destination: Option<PathBuf>,
    /// Whether the user has typed `--existing replace`, and so allows the update of a directory
    /// from another source.
    pub restores: bool,
    /// Whether a wildcard has matched the item, so that the user has given it no order.
    pub is_match: bool,
}

/// The origin of a stream.
pub trait StreamSource: Send + Sync {
    /// Starts the stream.
    fn open(&self) -> Result<octopii_transfer::Source, Error>;

    /// Returns whether a second stream has the content again. Standard input does not.
    fn is_repeatable(&self) -> bool;
}

impl Item {
    /// Returns an item to send, with those of the `options` that apply to its kind.
    pub fn new(path: PathBuf, kind: ItemKind, size: Option<u64>, options: &TransferPlan) -> Self {
        let mut item = Self { path, kind, size, options: options.clone(), landing: None };
        if item.is_directory() {
            // --no-resume and --ack are only for the files on the command line.
            item.options.set_only_directory(true).set_resume(true).set_ack(None);
        }
        item
    }

    /// Returns whether the item is known to be a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, ItemKind::Directory)
    }

    pub(crate) fn is_file(&self) -> bool {
        matches!(self.kind, ItemKind::File)
    }

    /// Returns whether a `copy` has a name such as `site (1)`, because another entry has its own.
    pub(crate) fn is_numbered(&self, copy: &Path) -> bool {
        let own = self.options.name().clone();
        let own = own.unwrap_or_else(|| encode_name(self.path.file_name().unwrap_or_default()));
        encode_name(copy).strip_prefix(&own).is_some_and(|suffix| suffix.starts_with(" ("))
    }

    pub(crate) fn is_match(&self) -> bool {
        self.landing.as_ref().is_some_and(|landing| landing.is_match)
    }

    /// Returns what remains if the user stops the transfer of this item.
    pub(crate) fn advice_after_stop(&self) -> &'static str {
        let is_dry_run = self.options.dry_run();
        if let Some(landing) = &self.landing {
            return match landing.destination {
                None => "stopped; standard output is incomplete",
                Some(_) if is_dry_run || !self.options.resume() => {
                    "stopped before the transfer was complete"
                }
                Some(_) => "stopped; repeat the command to continue",
            };
        }

        match self.kind {
            ItemKind::Directory if is_dry_run => "stopped; a dry run changes nothing",
            _ if is_dry_run => "stopped; nothing was sent",
            ItemKind::Directory => {
                "stopped; the peers keep the received files, so send the directory again to \
                 continue"
            }
            ItemKind::File if self.options.resume() => "stopped; send the file again to continue",
            _ => "stopped before every peer had the file; send it again",
        }
    }
}
