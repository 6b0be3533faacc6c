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
const ANY_SENDER: ResumeKey = ResumeKey([0; ResumeKey::LEN]);

/// The name of a partial file, and the header of its journal.
#[derive(Debug, Clone)]
pub(crate) struct PartialIdentity {
    pub(crate) name: PartialName,
    pub(crate) naming: PartialNaming,
    pub(crate) header: JournalHeader,
    pub(crate) is_for_any_sender: bool,
}

/// Where the name of a partial file comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PartialNaming {
    /// A resume key, or chance.
    Secret,
    /// Other users can guess this name, and create the file first.
    Destination,
    /// The same name in a staging directory. The journal stays after the rename, until the file is
    /// at its destination.
    Staging,
}

/// Returns the header with which any transfer of this user can continue the `offered` content.
pub(crate) fn for_any_sender(offered: JournalHeader) -> JournalHeader {
    // A transfer to several hosts has smaller blocks than one to a single host.
    let divides = MAX_BLOCK.is_multiple_of(offered.block_size);
    let block_size = if divides { MAX_BLOCK } else { offered.block_size };
    JournalHeader { key: ANY_SENDER, block_size, ..offered }
}
