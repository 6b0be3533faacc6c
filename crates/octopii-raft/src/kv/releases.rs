//! Records of releases in the map of the store. Their content never passes the log.
//!
//! | key | value |
//! |---|---|
//! | `hr`, name | a [`ReleaseRecord`] |
//! | `hx`, name | its [`ReleaseLedger`] |
//! | `ho`, name, `/`, version | the [`VersionOrigin`] of that version |
//! | `hf`, name, `/`, node id, follower id | a [`FollowerRecord`] |
//! | `hl`, lease | what ends with the lease |
//! | `hb`, lease | nothing: a backup keeps all versions |
//! | `hg`, node id | the revision at which an operator has given up the content of this member; ends with a lease |
//!
//! The log and the store contain these types, so their variants and fields keep their order.
//! Reflection shows their names to callers, so `serde(rename)` keeps the released names.
//!
//! Records are outside the keys of users. Otherwise, every writer could choose the code that
//! followers run.

mod apply;
mod ledger;
mod orders;
mod rollback;
mod rollout;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use octopii_rpc::internal::Cause;
pub use octopii_transfer::internal::{Batch, Content, check_name};
use octopii_transport::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::apply::{apply, end_lease, halt_rollouts, refuse_revocation};
pub use self::ledger::{
    FollowerActivity, FollowerDetail, FollowerPhase, FollowerProgress, ReleaseLedger,
    RolloutOptions, RolloutRecord, RolloutState, RolloutTracking, VersionOrigin,
};
use crate::kv::message::KeyRange;
use crate::protocol::{version, wire};
use crate::state_machine::Rejected;
use crate::store::disk_machine::Objection;
use crate::store::state::StateView;

/// Maximum length of a label, a note or an error, in bytes.
pub const MAX_TEXT: usize = 400;

/// Maximum value of [`ReleaseRecord::keep`].
pub const MAX_KEEP: u16 = 100;

/// A name with its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Record")]
pub struct ReleaseRecord {
    /// The name.
    pub name: String,
    /// The version for the followers.
    pub head: Option<u64>,
    /// The head before that, unless the followers have refused it.
    pub previous: Option<u64>,
    /// The version that followers only check.
    pub staged: Option<u64>,
    /// Revision that has set the head. Followers ignore an earlier one, as after a restore.
    pub moved: u64,
    /// Revision that has set the head or the staged version, or has begun or ended a rollout.
    pub ordered: u64,
    /// Revision of the latest change of this record.
    pub changed: u64,
    /// Number of the newest versions that stay.
    pub keep: u16,
    /// The versions, by the revisions that have begun them.
    pub versions: BTreeMap<u64, VersionRecord>,
}

/// One version of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Version")]
pub struct VersionRecord {
    /// Its content.
    pub content: Content,
    /// Time of the publisher, in seconds since 1970.
    pub created: u64,
    /// Whether a majority has held it. Until then, it ends with the lease that has its number.
    pub is_committed: bool,
    /// Members with a verified and durable copy, with their incarnations, in the order of their
    /// copies.
    pub holders: Vec<(NodeId, u64)>,
    /// Members that cannot get a copy, with the reason.
    pub troubles: BTreeMap<NodeId, String>,
}

impl VersionRecord {
    /// Returns whether `node` is a holder.
    pub fn is_held_by(&self, node: NodeId) -> bool {
        self.holders.iter().any(|(holder, _)| *holder == node)
    }

    /// Returns whether `node` lacks this version, and nothing is known to keep it from getting a
    /// copy.
    pub fn is_available_to(&self, node: NodeId) -> bool {
        !self.is_held_by(node) && !self.holders.is_empty() && !self.troubles.contains_key(&node)
    }

    /// Returns whether the holders are a majority of `voters`.
    pub fn has_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        2 * self.holders.iter().filter(|(node, _)| voters.contains(node)).count() > voters.len()
    }
}

impl ReleaseRecord {
    /// Drops the holders that are no longer members, or have another log now.
    pub(super) fn among(mut self, members: &BTreeMap<NodeId, u64>) -> Self {
        for version in self.versions.values_mut() {
            version.holders.retain(|(node, incarnation)| members.get(node) == Some(incarnation));
            version.troubles.retain(|node, _| members.contains_key(node));
        }
        self
    }
}

/// What a follower says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Report")]
pub struct FollowerReport {
    /// Node id in its certificate.
    pub node: NodeId,
    /// Distinguishes the followers with one certificate.
    pub id: u64,
    /// Name for people.
    pub label: String,
    /// Version of its link.
    pub current: Option<u64>,
    /// Whether its command has succeeded for that version.
    pub is_announced: bool,
    /// The staged version, if it has passed the check.
    pub staged: Option<u64>,
    /// The latest [`ReleaseRecord::ordered`] that it knows.
    pub ordered: u64,
    /// Versions that it has given up until the next order.
    pub refused: Vec<u64>,
    /// Why it has not reached a version.
    pub error: Option<String>,
    /// Whether it has stopped. Until its lease ends, it only keeps its version, as it must during a
    /// restart.
    pub has_stopped: bool,
}

impl FollowerReport {
    /// Returns what distinguishes this follower from all others of its release.
    pub fn key(&self) -> (NodeId, u64) {
        (self.node, self.id)
    }
}

/// A running follower.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Follower")]
pub struct FollowerRecord {
    /// The entry ends with this lease.
    pub lease: u64,
    /// Its latest report.
    pub report: FollowerReport,
    /// `None` after a [`Change::FollowerStatusV1`]. Such a follower gets no turns.
    pub progress: Option<FollowerProgress>,
    /// `None` unless its latest report was a [`Change::FollowerStatusV3`].
    #[serde(skip)]
    pub detail: Option<FollowerDetail>,
}

impl FollowerRecord {
    /// Returns how far it has come in a rollout. `None` if it has not reported on that rollout.
    pub fn phase_in(&self, rollout: &RolloutRecord) -> Option<FollowerPhase> {
        let progress = self.progress.filter(|progress| progress.rollout == rollout.id);
        progress.map(|progress| progress.phase)
    }

    /// Cluster version 4 stores no progress.
    fn encode(&self, has_progress: bool) -> Vec<u8> {
        match self.detail {
            Some(detail) => wire::encode(&(self, detail)),
            None if has_progress => wire::encode(self),
            None => wire::encode(&(self.lease, &self.report)),
        }
    }

    /// An entry of cluster version 4 does not say whether its follower takes turns. A rollout must
    /// wait for its next report.
    fn decode(bytes: &[u8]) -> io::Result<Self> {
        if let Ok((follower, detail)) = wire::decode(bytes) {
            return Ok(Self { detail: Some(detail), ..follower });
        }
        wire::decode(bytes).or_else(|_| {
            let (lease, report) = wire::decode(bytes)?;
            Ok(Self { lease, report, progress: Some(FollowerProgress::default()), detail: None })
        })
    }
}

/// A put, use or undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Order")]
pub struct ReleaseOrder {
    /// The order commits this version if necessary.
    pub version: u64,
    /// The [`ReleaseRecord::ordered`] that the caller has read, so neither a rival nor a late copy
    /// can pass unnoticed.
    pub ordered: u64,
    /// What happens to the version.
    pub action: OrderAction,
    /// A new [`ReleaseRecord::keep`].
    pub keep: Option<u16>,
    /// Whether followers end the commands that they run for other versions.
    pub interrupts: bool,
}

/// What a [`ReleaseOrder`] does with its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Action")]
pub enum OrderAction {
    /// Makes it the staged one.
    Stage,
    /// Makes it the head, and ends any rollout.
    Switch,
    /// Begins its rollout, in the place of any other one.
    RollOut(RolloutOptions),
}

/// All that a member stores about one release, or about all.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Stored")]
pub struct StoredReleases {
    /// The records.
    pub records: Vec<ReleaseRecord>,
    /// The ledger of each record, by its name.
    pub ledgers: BTreeMap<String, ReleaseLedger>,
    /// The origins of versions, by the name of their release and their number.
    pub origins: BTreeMap<String, BTreeMap<u64, VersionOrigin>>,
    /// The running followers of the one release, if the caller has asked for them.
    pub followers: Vec<FollowerRecord>,
    /// Whether the cluster has version 6, and so stores rollout tracking and follower details.
    #[serde(skip)]
    pub tracks_rollouts: bool,
}

/// A change of the release with a given name. It replies with its revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Change {
    /// Adds a version and its lease, both with the revision as their number.
    Begin { content: Content, created: u64 },
    /// Records a holder.
    Hold { version: u64, node: NodeId },
    /// Withdraws a holder, or records why a member cannot become one.
    Lack { version: u64, node: NodeId, trouble: String },
    /// The [`ReleaseOrder`] of cluster version 4.
    Use { version: u64, ordered: u64, is_staged: bool, keep: Option<u16> },
    /// Removes a version, or all of them.
    Remove(Option<u64>),
    /// Stores the state of a follower, and renews its lease. Callers send the later forms.
    #[serde(rename = "Report")]
    FollowerStatusV1(FollowerReport),
    /// Renews the lease of a `Begin` or a `Pin`.
    Renew(u64),
    /// Ends such a lease.
    End(u64),
    /// Keeps all versions of all releases until its lease ends. The name is empty.
    Pin,
    /// Lets this member leave during one lease, even if that loses versions that exist now. The
    /// name is empty.
    Waive(NodeId),
    /// Like `Begin`, with the origin of the version. Without `needs_ledger`, a member of 0.1.6
    /// drops the origin below cluster version 5.
    Publish { content: Content, created: u64, origin: VersionOrigin, needs_ledger: bool },
    /// Like `FollowerStatusV1`, for a follower that takes turns. Also removes the follower with
    /// this id and the same certificate.
    #[serde(rename = "Follow")]
    FollowerStatusV2 { report: FollowerReport, progress: FollowerProgress, replaces: Option<u64> },
    /// Gives an order.
    Order(ReleaseOrder),
    /// Ends the open rollout, unless [`ReleaseRecord::ordered`] has changed. From cluster version 6
    /// on, it also completes a rollback at once, or records the first `undo` after an automatic
    /// one.
    Cancel { ordered: u64 },
    /// Records the leftovers of a member.
    Leftovers { node: NodeId, bytes: u64 },
    /// Like `FollowerStatusV2`, with a detail.
    #[serde(rename = "Attend")]
    FollowerStatusV3 {
        report: FollowerReport,
        progress: FollowerProgress,
        detail: FollowerDetail,
        replaces: Option<u64>,
    },
    /// Like `Order`, but its rollout moves the head only after a follower has passed its turn.
    TestedOrder(ReleaseOrder),
    /// Like `Cancel`, but the followers go back in batches.
    RollBack { ordered: u64, batch: Batch },
    /// Tells the followers to stop the commands that they run for other versions.
    Interrupt,
}

impl Change {
    /// Returns the cluster version that this change needs.
    pub(crate) fn since(&self) -> u32 {
        match self {
            Self::Publish { .. }
            | Self::FollowerStatusV2 { .. }
            | Self::Order(_)
            | Self::Cancel { .. }
            | Self::Leftovers { .. } => version::FIFTH,
            Self::FollowerStatusV3 { .. } | Self::TestedOrder(_) | Self::RollBack { .. } => {
                version::SIXTH
            }
            Self::Interrupt => version::SEVENTH,
            _ => version::FOURTH,
        }
    }
}

fn require(holds: bool, reason: impl FnOnce() -> String) -> Result<(), Rejected> {
    if holds { Ok(()) } else { Err(Rejected::new(reason())) }
}

fn get<T: DeserializeOwned>(state: &StateView, key: &[u8]) -> io::Result<Option<T>> {
    state.get(key)?.map(|bytes| wire::decode(&bytes)).transpose()
}

fn list<T>(
    state: &StateView,
    prefix: &[u8],
    decode: fn(&[u8]) -> io::Result<T>,
) -> io::Result<Vec<T>> {
    state
        .range(prefix, KeyRange::prefix(prefix).end.as_deref())
        .map(|entry| decode(&entry?.1))
        .collect()
}

pub(super) fn record_key(name: &str) -> Vec<u8> {
    [b"hr", name.as_bytes()].concat()
}

fn ledger_key(name: &str) -> Vec<u8> {
    [b"hx", name.as_bytes()].concat()
}

fn origin_key(name: &str, version: u64) -> Vec<u8> {
    numbered(&[b"ho", name.as_bytes(), b"/"].concat(), version)
}

fn followers_key(name: &str) -> Vec<u8> {
    [b"hf", name.as_bytes(), b"/"].concat()
}

pub(super) fn follower_key(name: &str, key: (NodeId, u64)) -> Vec<u8> {
    let (node, id) = key;
    [&followers_key(name)[..], &node.to_be_bytes(), &id.to_be_bytes()].concat()
}

fn numbered(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// Returns the record with this name, or all records.
pub(super) fn records(state: &StateView, name: Option<&str>) -> io::Result<Vec<ReleaseRecord>> {
    name.map_or_else(
        || list(state, b"hr", wire::decode),
        |name| get(state, &record_key(name)).map(Vec::from_iter),
    )
}

pub(super) fn followers(state: &StateView, name: &str) -> io::Result<Vec<FollowerRecord>> {
    list(state, &followers_key(name), FollowerRecord::decode)
}

pub(super) fn follower(state: &StateView, key: &[u8]) -> io::Result<Option<FollowerRecord>> {
    state.get(key)?.map(|bytes| FollowerRecord::decode(&bytes)).transpose()
}

fn ledger(state: &StateView, name: &str) -> io::Result<ReleaseLedger> {
    state
        .get(&ledger_key(name))?
        .map_or_else(|| Ok(ReleaseLedger::default()), |it| ReleaseLedger::decode(&it))
}

/// Returns one release or all. Only with its followers does a release have the origins of all
/// versions. Otherwise, it has those of the head and of the rollout, so that all releases fit into
/// one response.
pub(super) fn stored(
    state: &StateView,
    name: Option<&str>,
    has_followers: bool,
) -> io::Result<StoredReleases> {
    let mut stored = StoredReleases { records: records(state, name)?, ..StoredReleases::default() };
    let followed = if has_followers { name } else { None };
    for ReleaseRecord { name, head, versions, .. } in &stored.records {
        let ledger = ledger(state, name)?;
        let named = [*head, ledger.rollout.as_ref().map(|rollout| rollout.version)];
        let mut origins = BTreeMap::new();
        for &version in
            versions.keys().filter(|it| followed.is_some() || named.contains(&Some(**it)))
        {
            origins.extend(get(state, &origin_key(name, version))?.map(|origin| (version, origin)));
        }
        stored.origins.insert(name.clone(), origins);
        stored.ledgers.insert(name.clone(), ledger);
    }
    if let Some(name) = followed {
        stored.followers = followers(state, name)?;
        stored.followers.retain(|it| !it.report.has_stopped);
    }
    Ok(stored)
}

/// Returns the reason why the cluster must not have these `voters` yet.
///
/// A version counts from its first holder on, because its commit can precede the change. A version
/// without holders is lost already, and must not prevent the repair of the cluster.
pub(super) fn check_voters(
    state: &StateView,
    members: &BTreeMap<NodeId, u64>,
    voters: &BTreeSet<NodeId>,
    removed: Option<NodeId>,
) -> io::Result<Option<Objection>> {
    let waived =
        removed.map(|node| get::<u64>(state, &numbered(b"hg", node))).transpose()?.flatten();
    for ReleaseRecord { name, versions, .. } in
        records(state, None)?.into_iter().map(|it| it.among(members))
    {
        let mut held =
            versions.range(waived.unwrap_or(0)..).filter(|(_, it)| !it.holders.is_empty());
        if let Some((number, version)) = held.find(|(_, version)| !version.has_majority(voters)) {
            if let [(only, _)] = version.holders[..]
                && removed == Some(only)
            {
                return Ok(Some(Objection::Lasting(format!(
                    "only node {only} holds version {number} of the release {name}: keep the node \
                     running until `octopii release status {name}` shows a copy on another node. \
                     If node {only} is gone for good, use --force to give up that version"
                ))));
            }
            let force = if removed.is_some() { ", or use --force" } else { "" };
            // Commands of 0.1.6 match "no majority of the new voters holds version".
            let reason = format!(
                "no majority of the new voters holds version {number} of the release {name}: wait \
                 until `octopii release status {name}` shows that they have a copy{force}"
            );
            return Ok(Some(Objection::ForNow(Cause::MissingCopies, reason)));
        }
    }
    Ok(None)
}
