//! Start of a snapshot: the part of the replicated state that belongs to consensus.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use octopii_transport::NodeId;

use crate::error::SnapshotError;
use crate::protocol::session::SessionTable;
use crate::protocol::types::{Membership, SnapshotMeta};
use crate::protocol::version::{self, ClusterVersion};
use crate::protocol::wire::{self, WireSnapshotMeta, read_array, read_bytes};

const MAGIC: &[u8; 8] = b"OCTOSNAP";

/// Maximum length of the metadata in bytes. The metadata of thousands of nodes is far shorter.
const META_LIMIT: u32 = 4 << 20;

/// Revision before the first command, and of all keys from versions without revisions.
pub(crate) const FIRST_REVISION: u64 = 1;

/// Log position, membership, cluster version, revision and sessions of a state. Cloning is cheap.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotHeader {
    pub(crate) meta: SnapshotMeta,
    /// Its number is also the format version of the snapshot, so every member can read it.
    pub(crate) version: Arc<ClusterVersion>,
    pub(crate) revision: u64,
    /// Whether the state consists of the entries of a store. Otherwise, the state machine defines
    /// its format.
    pub(crate) is_store: bool,
    pub(crate) sessions: SessionTable,
    /// Distinguishes this cluster from others of the same authority. 0 before cluster version 4.
    pub(crate) formation: u64,
    /// Nodes that have been removed, and not added again. Empty before cluster version 7.
    pub(crate) removed: Arc<BTreeSet<NodeId>>,
}

impl Default for SnapshotHeader {
    fn default() -> Self {
        Self {
            meta: SnapshotMeta::default(),
            version: Arc::default(),
            revision: FIRST_REVISION,
            is_store: false,
            sessions: SessionTable::default(),
            formation: 0,
            removed: Arc::default(),
        }
    }
}

impl SnapshotHeader {
    /// Returns the index of the last log entry that the state contains.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|id| id.index)
    }

    /// Records who leaves or returns with the `next` membership.
    pub(crate) fn record_removals(&mut self, next: &Membership) {
        if self.version.number < version::SEVENTH {
            return;
        }
        let before = &self.meta.last_membership;
        // A restore keeps no member, but nobody has withdrawn their access.
        let is_restore = before.nodes().all(|(id, member)| {
            next.get_node(id).is_none_or(|it| it.incarnation != member.incarnation)
        });

        let mut removed = BTreeSet::clone(&self.removed);
        if !is_restore {
            removed.extend(before.nodes().map(|(id, _)| *id));
        }
        removed.retain(|id| next.get_node(id).is_none());
        self.removed = Arc::new(removed);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let meta = wire::encode(&WireSnapshotMeta::from(&self.meta));
        let mut out = [
            &MAGIC[..],
            &self.version.number.to_le_bytes(),
            &(meta.len() as u32).to_le_bytes(),
            &meta,
        ]
        .concat();
        out.extend(self.revision.to_le_bytes());
        out.push(self.is_store.into());
        if self.version.number > version::FIRST {
            let version = wire::encode(&*self.version);
            out.extend((version.len() as u64).to_le_bytes());
            out.extend(version);
        }
        self.sessions.write_to(&mut out).expect("writing to memory cannot fail");
        if self.version.number >= version::FOURTH {
            self.sessions.write_positions(&mut out);
            out.extend(self.formation.to_le_bytes());
        }
        if self.version.number >= version::SEVENTH {
            let removed = wire::encode(&*self.removed);
            out.extend((removed.len() as u64).to_le_bytes());
            out.extend(removed);
        }
        out
    }

    /// Reads a header of any version. `path` is for errors.
    pub(crate) fn read(path: &Path, from: &mut dyn Read) -> Result<Self, SnapshotError> {
        let io = |source| SnapshotError::Io { path: path.to_owned(), source };
        let (version, meta) = read_meta(path, from)?;
        let invalid =
            |_| SnapshotError::Damaged { path: path.to_owned(), what: "its membership is invalid" };
        let mut header = Self { meta: meta.try_into().map_err(invalid)?, ..Self::default() };
        if version >= 2 {
            header.revision = u64::from_le_bytes(read_array(from).map_err(io)?);
            header.is_store = read_array(from).map_err(io)? == [1];
        }
        if version > version::FIRST {
            header.version =
                Arc::new(read_bytes(from).and_then(|bytes| wire::decode(&bytes)).map_err(io)?);
            // The next snapshot would get the other number as its format version.
            if header.version.number != version {
                let what = "its cluster version differs from its format version";
                return Err(SnapshotError::Damaged { path: path.to_owned(), what });
            }
        }
        header.sessions = SessionTable::read_from(from).map_err(io)?;
        if version >= version::FOURTH {
            header.sessions.read_positions(from).map_err(io)?;
            header.formation = u64::from_le_bytes(read_array(from).map_err(io)?);
        }
        if version >= version::SEVENTH {
            header.removed =
                Arc::new(read_bytes(from).and_then(|bytes| wire::decode(&bytes)).map_err(io)?);
        }
        Ok(header)
    }
}

/// Reads the start of a header: the version and the metadata.
pub(super) fn read_meta(
    path: &Path,
    from: &mut dyn Read,
) -> Result<(u32, WireSnapshotMeta), SnapshotError> {
    let damaged = |what| SnapshotError::Damaged { path: path.to_owned(), what };
    let io = |source: std::io::Error| match source.kind() {
        std::io::ErrorKind::UnexpectedEof => damaged("it is too short"),
        _ => SnapshotError::Io { path: path.to_owned(), source },
    };
    if read_array(from).map_err(io)? != *MAGIC {
        return Err(damaged("it is not a snapshot"));
    }
    let version = u32::from_le_bytes(read_array(from).map_err(io)?);
    if !(1..=version::LATEST).contains(&version) {
        return Err(SnapshotError::Version {
            path: path.to_owned(),
            found: version,
            supported: version::LATEST,
        });
    }
    let len = u32::from_le_bytes(read_array(from).map_err(io)?);
    if len > META_LIMIT {
        return Err(damaged("its metadata is too long"));
    }
    let mut meta = vec![0; len as usize];
    from.read_exact(&mut meta).map_err(io)?;
    Ok((version, wire::decode(&meta).map_err(|_| damaged("its metadata cannot be decoded"))?))
}

/// Returns whether `head` begins like a snapshot.
pub(crate) fn has_magic(head: &[u8]) -> bool {
    head.starts_with(MAGIC)
}
