//! Options for sending a directory.

use std::fmt;
use std::path::PathBuf;

use octopii_vfs::ChangedDirs;

use super::exclude::Exclude;
use super::path::MAX_NAME;
use super::report::EntryFn;
use crate::{SendOptions, TransferError};

/// Treatment of symbolic links by the sender.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Links {
    /// Omits links and reports them.
    #[default]
    Skip,
    /// Sends links that cannot lead out of the directory. Omits and reports the others. The policy of the
    /// receiver must also allow links.
    KeepInside,
}

/// Options for sending a directory.
#[derive(Clone)]
pub struct TreeOptions {
    /// Options that files and directories share.
    pub send: SendOptions,
    /// Identifies the source. By default, a receiver updates an existing directory only if it came from the
    /// same source and the same node. Operators can name the source of another node.
    ///
    /// Default: this machine and the path of the directory, with or without its symbolic links.
    pub source: Option<String>,
    /// Compares files by their SHA-256 instead of their size and modification time. Both sides then read all
    /// files, even unchanged ones. Default: no.
    pub checksum: bool,
    /// Removes everything from the receiver's directory that the source does not have. Default: no.
    ///
    /// The receiver removes files last. It keeps its version of an entry that is omitted or fails, with everything
    /// below it. A receiver of version 0.1.0 removes nothing then. If the directory itself is removed or replaced,
    /// the transfer fails with [`SourceError::Replaced`](crate::SourceError::Replaced).
    ///
    /// The receiver removes symbolic links without following them, and keeps mount points. It refuses the
    /// transfer if its policy does not allow removal
    /// ([`TreeDestination::delete`](crate::TreeDestination::delete)).
    pub delete: bool,
    /// Patterns for files and directories to leave out. They are neither sent nor removed from the receiver's
    /// directory. At most [`Exclude::MAX_LEN`] bytes. Default: none.
    pub exclude: Exclude,
    /// Sends only these directories. Default: all.
    ///
    /// All others must not have changed since the last complete transfer to this receiver. The receiver keeps
    /// them with their content, even if the transfer removes files. If it lacks one, or if it runs a version
    /// without this option, the transfer fails. Send all directories then.
    pub changed: ChangedDirs,
    /// Device of the file system that must contain the directory. Default: any.
    ///
    /// If that file system is unmounted, its mount point is an empty directory. With `delete`, the receiver
    /// would then remove everything.
    pub device: Option<u64>,
    /// Reports the files that a transfer would store and remove now, but changes nothing. Default: no.
    ///
    /// Fails if the mode of a directory at the receiver does not let its owner read it. A real transfer
    /// changes that mode.
    pub dry_run: bool,
    /// Treatment of symbolic links. Default: omitted and reported.
    pub links: Links,
    /// Fails at the first unreadable entry. Otherwise, the sender reports the entry and continues. Default:
    /// no.
    pub strict: bool,
    /// Callback for the outcome of every entry. It runs on Octopii's threads and must return quickly.
    pub on_entry: Option<EntryFn>,
}

/// [`TreeOptions`] with further settings, for [`Transfer::send_tree_with`](crate::Transfer::send_tree_with).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TreeRequest {
    /// The other options.
    pub options: TreeOptions,
    /// Maximum number of files, links and directories that [`TreeOptions::delete`] removes. Default: no limit.
    ///
    /// If there are more, the receiver stores the new files, removes nothing, and fails with
    /// [`FailureCode::TooLarge`](crate::FailureCode::TooLarge). A receiver of version 0.1.0 refuses the transfer.
    pub max_delete: Option<u64>,
    /// Whether this node has another id in each run. Its id is then no part of the default
    /// [`source`](TreeOptions::source). Default: no.
    pub is_node_id_temporary: bool,
    /// Path that the user has named, if the caller has resolved its symbolic links. It is a part of the default
    /// [`source`](TreeOptions::source). Default: the path of the transfer.
    pub typed_path: Option<PathBuf>,
    /// Also keeps all symbolic links, hard links, special files, numeric owners, set-id and sticky bits, extended
    /// attributes, ACLs and the times of links. Default: no.
    ///
    /// Some of these need a [privileged](crate::TreePolicy::is_privileged) receiver. Links and devices that it
    /// refuses are failed entries. Metadata that it cannot set causes [warnings](crate::TreeReport::warnings).
    /// A receiver of version 0.1.0 refuses the transfer.
    pub archive: bool,
}

impl From<TreeOptions> for TreeRequest {
    fn from(options: TreeOptions) -> Self {
        Self { options, max_delete: None, is_node_id_temporary: false, typed_path: None, archive: false }
    }
}

impl TreeOptions {
    /// Creates options for a purpose, with default values for all others.
    pub fn new(purpose: impl Into<String>) -> Self {
        SendOptions::new(purpose).into()
    }

    pub(crate) fn check(&self) -> Result<(), TransferError> {
        if self.send.name.as_ref().is_some_and(|name| name.is_empty() || name.len() > MAX_NAME) {
            return Err(TransferError::InvalidOptions("the name of a directory must be 1 to 255 bytes long"));
        }
        self.exclude.check()?;
        if self.delete {
            self.exclude.protected()?;
        }
        self.send.check()
    }
}

impl From<SendOptions> for TreeOptions {
    fn from(send: SendOptions) -> Self {
        Self {
            send,
            source: None,
            checksum: false,
            delete: false,
            exclude: Exclude::default(),
            changed: ChangedDirs::all(),
            device: None,
            dry_run: false,
            links: Links::Skip,
            strict: false,
            on_entry: None,
        }
    }
}

impl fmt::Debug for TreeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TreeOptions")
            .field("send", &self.send)
            .field("source", &self.source)
            .field("checksum", &self.checksum)
            .field("delete", &self.delete)
            .field("exclude", &self.exclude.as_text())
            .field("dry_run", &self.dry_run)
            .field("links", &self.links)
            .field("strict", &self.strict)
            .finish_non_exhaustive()
    }
}
