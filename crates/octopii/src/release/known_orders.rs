//! Lets a waiting follower sleep through the turns of all other followers.

use std::collections::BTreeSet;

use octopii_raft::internal::releases::{ReleaseLedger, ReleaseRecord};
use octopii_rpc::{Bincode, Codec, Metadata, Status};
use octopii_sha256::internal::sha256;
use octopii_transport::NodeId;
use serde::{Deserialize, Serialize};

/// Name of the metadata entry with [`KnownOrders`]. The request itself cannot gain a field.
const ENTRY: &str = "octopii.known-orders";

/// What a follower knows about its release. A member holds its read until that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownOrders {
    /// Distinguishes the followers with one certificate.
    pub(super) follower: u64,
    common: [u8; 32],
    has_turn: bool,
    has_taken_turn: bool,
}

/// The state of a release, split by whom it concerns. Followers are pairs of node id and own id.
pub(super) struct ReleaseOrders {
    /// Digest of all that concerns every follower.
    pub(super) common: [u8; 32],
    turns: BTreeSet<(NodeId, u64)>,
    taken: BTreeSet<(NodeId, u64)>,
}

impl KnownOrders {
    /// Returns `None` if the caller is no follower, or does not say what it knows.
    pub(super) fn of_request(metadata: &Metadata) -> Result<Option<Self>, Status> {
        Ok(metadata.get(ENTRY).map(|entry| Bincode::decode(entry)).transpose()?)
    }

    pub(super) fn to_metadata(self) -> Result<Metadata, Status> {
        let mut metadata = Metadata::new();
        metadata.set(ENTRY, Bincode::encode(&self)?)?;
        Ok(metadata)
    }
}

impl ReleaseOrders {
    pub(super) fn new(
        mut record: ReleaseRecord,
        mut ledger: ReleaseLedger,
    ) -> Result<Self, Status> {
        record.changed = 0;
        let mut tracking = std::mem::take(&mut ledger.tracking);
        // Only the members need these.
        tracking.stopped.clear();
        ledger.leftovers.clear();

        let taken = std::mem::take(&mut tracking.taken);
        let mut turns = BTreeSet::new();
        for rollout in ledger.rollout.iter_mut().chain(&mut tracking.rollback) {
            turns.append(&mut rollout.turns);
        }
        let common = sha256(&Bincode::encode(&(record, ledger, tracking))?);
        Ok(Self { common, turns, taken })
    }

    pub(super) fn known_to(&self, node: NodeId, follower: u64) -> KnownOrders {
        KnownOrders {
            follower,
            common: self.common,
            has_turn: self.turns.contains(&(node, follower)),
            has_taken_turn: self.taken.contains(&(node, follower)),
        }
    }

    /// Returns the ids of the followers whose turn has begun, was taken or has ended.
    pub(super) fn changed_turns<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = u64> {
        let turns = self.turns.symmetric_difference(&earlier.turns);
        let taken = self.taken.symmetric_difference(&earlier.taken);
        turns.chain(taken).map(|(_, follower)| *follower)
    }
}
