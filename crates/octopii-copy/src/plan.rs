//! What a job sends.

use std::path::PathBuf;
use std::time::Duration;

use octopii_files::internal::Source;
use octopii_ssh::internal::Error;
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::Batch;

/// The sources of a job, and what happens with them.
#[derive(Clone, Copy)]
pub struct SendPlan<'a> {
    /// At least one item. A watch and a release have exactly one.
    pub items: &'a [SendItem],
    /// The options that all items share.
    pub options: &'a TransferPlan,
    /// The kind of the job.
    pub mode: SendMode,
}

/// What a job does with its items.
#[derive(Clone, Copy)]
pub enum SendMode {
    /// Sends each item once.
    Copy,
    /// Sends a directory and its changes, until the user stops the job.
    Watch,
    /// Makes the item the current version on all hosts.
    Release(ReleaseOptions),
}

/// The options of `send --release` that the sender acts on.
#[derive(Clone, Copy)]
pub struct ReleaseOptions {
    /// How many hosts switch at a time. All do by default.
    pub batch: Option<Batch>,
    /// Whether a failed switch rolls the hosts back.
    pub undoes_on_failure: bool,
    /// Time limit for the user's command after a switch.
    pub hook_timeout: Duration,
}

/// Something to send.
pub struct SendItem {
    /// For a stream, its name at the peer.
    pub path: PathBuf,
    /// What the path is.
    pub kind: SendItemKind,
    /// The options of the plan, as they apply to this item.
    pub options: TransferPlan,
}

/// The types of sources.
pub enum SendItemKind {
    /// A regular file.
    File,
    /// Bytes of unknown length.
    Stream(Box<dyn StreamSource>),
    /// A directory with its entries.
    Directory,
    /// One of several paths, which exists but cannot be sent for this reason. A wildcard of the
    /// shell matches such paths.
    Unusable(String),
}

/// The origin of a stream.
pub trait StreamSource: Send + Sync {
    /// Starts the stream.
    fn open(&self) -> Result<Source, Error>;

    /// Returns whether a second stream has the content again. Standard input does not.
    fn is_repeatable(&self) -> bool;
}

impl SendItem {
    /// Returns an item with those of the `options` that apply to its kind.
    pub fn new(path: PathBuf, kind: SendItemKind, options: &TransferPlan) -> Self {
        let mut item = Self { path, kind, options: options.clone() };
        if item.is_directory() {
            // --no-resume and --ack are only for the files on the command line.
            item.options.set_only_directory(true).set_resume(true).set_ack(None);
        }
        item
    }

    /// Returns whether the item is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, SendItemKind::Directory)
    }

    pub(crate) fn is_file(&self) -> bool {
        matches!(self.kind, SendItemKind::File)
    }

    /// Returns what remains if the user stops the transfer of this item.
    pub(crate) fn advice_after_stop(&self) -> &'static str {
        match self.kind {
            SendItemKind::Directory if self.options.dry_run() => {
                "stopped; a dry run changes nothing"
            }
            _ if self.options.dry_run() => "stopped; nothing was sent",
            SendItemKind::Directory => {
                "stopped; the peers keep the received files, so send the directory again to \
                 continue"
            }
            SendItemKind::File if self.options.resume() => {
                "stopped; send the file again to continue"
            }
            _ => "stopped before every peer had the file; send it again",
        }
    }
}
