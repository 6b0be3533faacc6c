//! The types that openraft is instantiated with, and aliases for them.

use std::collections::BTreeSet;

use octopii_transport::NodeId;
use openraft::type_config::alias;

use crate::protocol::member::Member;
use crate::protocol::muting::MutedRuntime;
use crate::protocol::proposal::{CommandOutcome, EntryContent};

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = EntryContent,
        R = Vec<CommandOutcome>,
        Node = Member,
        AsyncRuntime = MutedRuntime,
);

pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
// A `From` for an associated type of `TypeConfig` would conflict with every
// `impl<T: Trait> From<T>` of the application.
pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(crate) type Vote = openraft::impls::Vote<LeaderId>;
pub(crate) type Membership = openraft::Membership<u64, Member>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type ServerMetrics =
    alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;
pub(crate) type DataMetrics =
    alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftDataMetrics<TypeConfig>>;

/// During a change of voters, both the old and the new voters need a majority.
pub(crate) fn is_majority(membership: &StoredMembership, nodes: &BTreeSet<NodeId>) -> bool {
    membership
        .get_joint_config()
        .iter()
        .all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}
