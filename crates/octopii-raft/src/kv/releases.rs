//! Records of releases in the map of the store. Their content never passes the log.
//!
//! | key | value |
//! |---|---|
//! | `hr`, name | a [`Record`] |
//! | `hf`, name, `/`, node id, follower id | a [`Follower`] |
//! | `hl`, lease | what ends with the lease |
//! | `hb`, lease | nothing: a backup keeps all versions |
//! | `hg`, node id | the revision at which an operator has given up the content of this member; ends with a lease |
//!
//! The log and the store contain these types, so their variants and fields keep their order.
//!
//! Records are outside the keys of users. Otherwise, every writer could choose the code that followers run.

mod apply;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use octopii_transport::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::apply::{apply, end_lease, refuse_revocation};
use crate::kv::message::KeyRange;
use crate::protocol::wire;
use crate::store::state::StateView;

/// Maximum length of a label or an error, in bytes.
pub const MAX_TEXT: usize = 400;

/// Maximum value of [`Record::keep`].
pub const MAX_KEEP: u16 = 100;

/// A name with its versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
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
    /// Revision that has set the head or the staged version.
    pub ordered: u64,
    /// Revision of the latest change of this record.
    pub changed: u64,
    /// Number of the newest versions that stay.
    pub keep: u16,
    /// The versions, by the revisions that have begun them.
    pub versions: BTreeMap<u64, Version>,
}

/// What a publisher knows about a directory before its upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// SHA-256 of the entries of the manifest, without their times.
    pub digest: [u8; 32],
    /// Number of files and links.
    pub files: u64,
    /// Total size of the files.
    pub bytes: u64,
}

/// One version of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Its content.
    pub content: Content,
    /// Time of the publisher, in seconds since 1970.
    pub created: u64,
    /// Whether a majority has held it. Until then, it ends with the lease that has its number.
    pub is_committed: bool,
    /// Members with a verified and durable copy, with their incarnations, in the order of their copies.
    pub holders: Vec<(NodeId, u64)>,
    /// Members that cannot get a copy, with the reason.
    pub troubles: BTreeMap<NodeId, String>,
}

impl Version {
    /// Returns whether `node` is a holder.
    pub fn is_held_by(&self, node: NodeId) -> bool {
        self.holders.iter().any(|(holder, _)| *holder == node)
    }

    /// Returns whether `node` lacks this version, and nothing is known to keep it from getting a copy.
    pub fn is_available_to(&self, node: NodeId) -> bool {
        !self.is_held_by(node) && !self.holders.is_empty() && !self.troubles.contains_key(&node)
    }

    /// Returns whether the holders are a majority of `voters`.
    pub fn has_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        2 * self.holders.iter().filter(|(node, _)| voters.contains(node)).count() > voters.len()
    }
}

impl Record {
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
pub struct Report {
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
    /// The latest [`Record::ordered`] that it knows.
    pub ordered: u64,
    /// Versions that it has given up until the next order.
    pub refused: Vec<u64>,
    /// Why it has not reached a version.
    pub error: Option<String>,
    /// Whether it has stopped. Until its lease ends, it only keeps its version, as it must during a restart.
    pub has_stopped: bool,
}

/// A running follower.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// The entry ends with this lease.
    pub lease: u64,
    /// Its latest report.
    pub report: Report,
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
    /// Commits a version if necessary, and makes it the head or the staged one. `ordered` is the value that the caller has
    /// read, so neither a rival nor a late copy can pass unnoticed.
    Use { version: u64, ordered: u64, is_staged: bool, keep: Option<u16> },
    /// Removes a version, or all of them.
    Remove(Option<u64>),
    /// Stores the state of a follower, and renews its lease.
    Report(Report),
    /// Renews the lease of a `Begin` or a `Pin`.
    Renew(u64),
    /// Ends such a lease.
    End(u64),
    /// Keeps all versions of all releases until its lease ends. The name is empty.
    Pin,
    /// Lets this member leave during one lease, even if that loses versions that exist now. The name is empty.
    Waive(NodeId),
}

/// Fails unless `name` can name a release. It is also the name of a directory, and a part of URLs.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid = name.len() <= 64
        && name.bytes().next().is_some_and(is_plain)
        && name.bytes().all(|byte| is_plain(byte) || b"._-".contains(&byte));
    is_valid.then_some(()).ok_or_else(|| {
        format!("{name:?} cannot name a release: use up to 64 of a-z, 0-9, '.', '_' and '-', and begin with a-z or 0-9")
    })
}

fn get<T: DeserializeOwned>(state: &StateView, key: &[u8]) -> io::Result<Option<T>> {
    state.get(key)?.map(|bytes| wire::decode(&bytes)).transpose()
}

fn list<T: DeserializeOwned>(state: &StateView, prefix: &[u8]) -> io::Result<Vec<T>> {
    state
        .range(prefix, KeyRange::prefix(prefix).end.as_deref())
        .map(|entry| wire::decode(&entry?.1))
        .collect()
}

fn record_key(name: &str) -> Vec<u8> {
    [b"hr", name.as_bytes()].concat()
}

fn followers_key(name: &str) -> Vec<u8> {
    [b"hf", name.as_bytes(), b"/"].concat()
}

fn follower_key(name: &str, report: &Report) -> Vec<u8> {
    [&followers_key(name)[..], &report.node.to_be_bytes(), &report.id.to_be_bytes()].concat()
}

fn numbered(prefix: &[u8], number: u64) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// Returns the record with this name, or all records.
pub(super) fn records(state: &StateView, name: Option<&str>) -> io::Result<Vec<Record>> {
    name.map_or_else(|| list(state, b"hr"), |name| get(state, &record_key(name)).map(Vec::from_iter))
}

pub(super) fn followers(state: &StateView, name: &str) -> io::Result<Vec<Follower>> {
    list(state, &followers_key(name))
}

pub(super) fn follower(state: &StateView, name: &str, report: &Report) -> io::Result<Option<Follower>> {
    get(state, &follower_key(name, report))
}

/// Returns the reason why the cluster must not have these `voters` yet.
///
/// A version counts from its first holder on, because its commit can precede the change. A version without holders is lost
/// already, and must not prevent the repair of the cluster.
pub(super) fn check_voters(
    state: &StateView,
    members: &BTreeMap<NodeId, u64>,
    voters: &BTreeSet<NodeId>,
    removed: Option<NodeId>,
) -> io::Result<Option<String>> {
    let waived = removed.map(|node| get::<u64>(state, &numbered(b"hg", node))).transpose()?.flatten();
    for Record { name, versions, .. } in records(state, None)?.into_iter().map(|it| it.among(members)) {
        let mut held = versions.range(waived.unwrap_or(0)..).filter(|(_, it)| !it.holders.is_empty());
        if let Some((number, version)) = held.find(|(_, version)| !version.has_majority(voters)) {
            if let [(only, _)] = version.holders[..]
                && removed == Some(only)
            {
                return Ok(Some(format!(
                    "only node {only} holds version {number} of the release {name}: let it run until `octopii release \
                     status {name}` shows other holders. If it is gone for good, --force gives that version up"
                )));
            }
            let force = if removed.is_some() { ", or use --force" } else { "" };
            return Ok(Some(format!(
                "no majority of the new voters holds version {number} of the release {name}: wait until \
                 `octopii release status {name}` shows them as its holders{force}"
            )));
        }
    }
    Ok(None)
}
