//! Octopii's own encodings of consensus data, on disk and on the wire. Only this module converts
//! openraft's types, so that a release of openraft cannot change these bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use bytes::Bytes;
use octopii_rpc::{Bincode, Codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::protocol::member::Member;
use crate::protocol::types;

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    Bincode::encode(value).expect("wire types always encode")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    Bincode::decode(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

pub(crate) fn read_array<const N: usize>(from: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut out = [0; N];
    from.read_exact(&mut out)?;
    Ok(out)
}

/// Reads a length (8 bytes) and this number of bytes.
pub(crate) fn read_bytes(from: &mut dyn Read) -> io::Result<Bytes> {
    let len = u64::from_le_bytes(read_array(from)?);
    // Beyond this capacity, the buffer grows only with bytes that arrive. A false length cannot
    // exhaust the memory.
    let mut bytes = Vec::with_capacity(len.min(64 << 10) as usize);
    if from.take(len).read_to_end(&mut bytes)? as u64 != len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.into())
}

/// A leader, identified by its term and its node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireLeader {
    pub(crate) term: u64,
    pub(crate) node: u64,
}

/// Position of an entry, with the leader that wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireLogId {
    pub(crate) leader: WireLeader,
    pub(crate) index: u64,
}

/// A vote for a leader. `committed` means that a quorum has granted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireVote {
    pub(crate) leader: WireLeader,
    pub(crate) committed: bool,
}

/// A membership: the voters, and the address and incarnation of every node. It has two sets of
/// voters during a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireMembership {
    pub(crate) voters: Vec<BTreeSet<u64>>,
    pub(crate) nodes: BTreeMap<u64, Member>,
}

/// Position and membership of a snapshot. The snapshot contains the state up to entry `last`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireSnapshotMeta {
    pub(crate) last: Option<WireLogId>,
    pub(crate) membership_at: Option<WireLogId>,
    pub(crate) membership: WireMembership,
}

impl From<types::LeaderId> for WireLeader {
    fn from(id: types::LeaderId) -> Self {
        Self { term: id.term, node: id.node_id }
    }
}

impl From<WireLeader> for types::LeaderId {
    fn from(id: WireLeader) -> Self {
        Self { term: id.term, node_id: id.node }
    }
}

impl From<types::LogId> for WireLogId {
    fn from(id: types::LogId) -> Self {
        Self { leader: id.leader_id.into(), index: id.index }
    }
}

impl From<WireLogId> for types::LogId {
    fn from(id: WireLogId) -> Self {
        Self { leader_id: id.leader.into(), index: id.index }
    }
}

impl From<types::Vote> for WireVote {
    fn from(vote: types::Vote) -> Self {
        Self { leader: vote.leader_id.into(), committed: vote.committed }
    }
}

impl From<WireVote> for types::Vote {
    fn from(vote: WireVote) -> Self {
        Self { leader_id: vote.leader.into(), committed: vote.committed }
    }
}

impl From<&types::Membership> for WireMembership {
    fn from(membership: &types::Membership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
        }
    }
}

impl TryFrom<WireMembership> for types::Membership {
    type Error = io::Error;

    fn try_from(membership: WireMembership) -> io::Result<Self> {
        if membership.voters.is_empty() && membership.nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(membership.voters, membership.nodes)
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
    }
}

impl From<&types::SnapshotMeta> for WireSnapshotMeta {
    fn from(meta: &types::SnapshotMeta) -> Self {
        Self {
            last: meta.last_log_id.map(Into::into),
            membership_at: (*meta.last_membership.log_id()).map(Into::into),
            membership: meta.last_membership.membership().into(),
        }
    }
}

impl TryFrom<WireSnapshotMeta> for types::SnapshotMeta {
    type Error = io::Error;

    fn try_from(meta: WireSnapshotMeta) -> io::Result<Self> {
        Ok(Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: types::StoredMembership::new(
                meta.membership_at.map(Into::into),
                meta.membership.try_into()?,
            ),
        })
    }
}
