//! Decides which partial file a resumable transfer continues.
//!
//! Between nodes, a partial file belongs to the sender's secret resume key, because the senders to
//! an inbox do not trust each other. Over ssh and locally, the sender is the receiving user. A
//! partial file then belongs to its destination, and only the digest of its content decides whether
//! the transfer continues it.

use super::journal::JournalHeader;
use super::name::PartialName;
use crate::protocol::{MAX_BLOCK, ResumeKey};

/// The key in the journal of a partial file that belongs to its destination.
pub(crate) const ANY_SENDER: ResumeKey = ResumeKey([0; ResumeKey::LEN]);

/// The name of a partial file, and the header of its journal.
#[derive(Debug, Clone)]
pub(crate) struct PartialIdentity {
    pub(super) name: PartialName,
    pub(super) naming: PartialNaming,
    pub(super) header: JournalHeader,
    pub(super) is_for_any_sender: bool,
}

/// Where the name of a partial file comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartialNaming {
    Key,
    /// Other users can guess this name, and create the file first.
    Destination,
    /// A directory has named the file. It removes the journal when the file is at its destination.
    Staging,
}

impl PartialIdentity {
    /// Returns the identity that belongs to the resume key of an offer.
    pub(crate) fn of_key(offered: JournalHeader) -> Self {
        let name = PartialName::of_key(offered.key);
        Self { name, naming: PartialNaming::Key, header: offered, is_for_any_sender: false }
    }

    /// Uses the name that a directory has chosen in its staging directory.
    pub(crate) fn in_staging(self, name: PartialName) -> Self {
        Self { name, naming: PartialNaming::Staging, ..self }
    }

    /// Lets any transfer of this user to `file_name` continue the partial file. `key` is that of
    /// [`ANY_SENDER`] in the layout of the file.
    pub(crate) fn for_any_sender(mut self, file_name: &str, key: ResumeKey) -> Self {
        self.is_for_any_sender = true;
        self.header.key = key;
        // A transfer to several hosts has smaller blocks than one to a single host.
        if MAX_BLOCK.is_multiple_of(self.header.block_size) {
            self.header.block_size = MAX_BLOCK;
        }

        if self.naming == PartialNaming::Key {
            self.name = PartialName::of_single_file(file_name);
            self.naming = PartialNaming::Destination;
        }
        self
    }
}
