//! Owner of a received directory: a record of the node that created it.

use std::io;
use std::path::Path;

use octopii_transport::{NodeId, PeerIdentity, PeerRole};
use octopii_vfs::{Timestamp, Vfs, read_file, write_file_durable};

use crate::{FailureCode, TransferError, TransferId};

const NAME: &str = "owner";
const VERSION: u8 = 2;
/// Version without the id of the transfer.
const VERSION_1: u8 = 1;
const LEN: usize = 1 + 1 + 8 + 12 + 32 + 8 + 16;

/// Record of a received directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::directory) struct Owner {
    /// Inode of the directory. It differs if the directory was replaced.
    pub(in crate::directory) inode: u64,
    /// Creation time of the directory. It also differs if a new directory has the same inode. The default if
    /// the file system does not record it.
    pub(in crate::directory) created: Timestamp,
    pub(in crate::directory) source: [u8; 32],
    /// Node that created the directory. Unlike the source, its identity is verified.
    pub(in crate::directory) node: NodeId,
    pub(in crate::directory) complete: bool,
    /// Id of the latest transfer. If the sender loses the last acknowledgement, it repeats the transfer with
    /// this id.
    pub(in crate::directory) transfer: Option<TransferId>,
}

/// Request of a sender to write to a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteRequest {
    /// Id of the transfer, the same for each attempt.
    pub(crate) transfer: TransferId,
    /// Source of the directory, chosen by the sender.
    pub(crate) source: [u8; 32],
    /// Identity of the sender, from its verified certificate.
    pub(crate) peer: PeerIdentity,
    /// Whether the receiver removes files that the source does not have.
    pub(crate) delete: bool,
    /// Whether the receiver only reports what it would write.
    pub(crate) dry_run: bool,
    /// Whether the receiver's policy keeps a complete directory of the same source.
    pub(crate) is_fresh: bool,
    /// Whether the receiver's policy treats an empty directory like a missing one.
    pub(crate) uses_empty: bool,
}

impl Owner {
    /// Reads the record in `dir`. Returns `None` if it is missing or invalid. Blocks.
    pub(in crate::directory) fn read(vfs: &dyn Vfs, dir: &Path) -> Option<Self> {
        decode(&read_file(vfs, &dir.join(NAME), LEN as u64).ok()?)
    }

    /// Writes the record to `dir`. Durable when this returns. Blocks.
    pub(in crate::directory) fn write(&self, vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
        let Self { inode, created, source, node, complete, transfer } = *self;
        let mut out = vec![if transfer.is_some() { VERSION } else { VERSION_1 }, u8::from(complete)];
        out.extend_from_slice(&inode.to_le_bytes());
        out.extend_from_slice(&created.seconds.to_le_bytes());
        out.extend_from_slice(&created.nanoseconds.to_le_bytes());
        out.extend_from_slice(&source);
        out.extend_from_slice(&node.to_le_bytes());
        out.extend(transfer.iter().flat_map(|transfer| transfer.0.to_le_bytes()));
        write_file_durable(vfs, &dir.join(NAME), &out)
    }

    /// Returns whether the sender may update the directory. The source must be the same, and the sender must
    /// be the node that created the directory, or an operator.
    pub(in crate::directory) fn may_write(&self, claim: &WriteRequest) -> bool {
        let is_trusted = self.node == claim.peer.node_id || claim.peer.role == PeerRole::Operator;
        self.source == claim.source && is_trusted
    }

    /// Fails if the file system does not record creation times. The directory could then be a different one
    /// with the same inode, so nothing may be removed from it.
    pub(in crate::directory) fn check_removal(&self) -> Result<(), TransferError> {
        if self.created != Timestamp::default() {
            return Ok(());
        }
        let message = "the receiver's file system has no creation times, so the directory may be a new one: nothing is \
            removed from it, unless the receiver lets every peer update it";
        Err(TransferError::unacceptable(FailureCode::Rejected, message))
    }
}

fn decode(bytes: &[u8]) -> Option<Owner> {
    let (version, rest) = bytes.split_first()?;
    let (complete, rest) = rest.split_first()?;
    let (inode, rest) = rest.split_first_chunk()?;
    let (seconds, rest) = rest.split_first_chunk()?;
    let (nanoseconds, rest) = rest.split_first_chunk()?;
    let (source, rest) = rest.split_first_chunk()?;
    let (node, rest) = rest.split_first_chunk()?;
    let transfer = match *version {
        VERSION_1 if rest.is_empty() => None,
        VERSION => Some(TransferId(u128::from_le_bytes(rest.try_into().ok()?))),
        _ => return None,
    };
    if *complete > 1 {
        return None;
    }
    Some(Owner {
        inode: u64::from_le_bytes(*inode),
        created: Timestamp {
            seconds: i64::from_le_bytes(*seconds),
            nanoseconds: u32::from_le_bytes(*nanoseconds),
        },
        source: *source,
        node: NodeId::from_le_bytes(*node),
        complete: *complete == 1,
        transfer,
    })
}
