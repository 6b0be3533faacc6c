//! Applies the changes of releases.
//!
//! An old log must give the state that it gave when it was written. Below cluster version 5, no
//! ledger and no progress may therefore reach the store, and below version 6 no rollout tracking.

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ledger::{FollowerDetail, FollowerProgress, VersionOrigin};
use super::orders::ReleaseDraft;
use super::{
    Change, Content, FollowerRecord, FollowerReport, MAX_TEXT, OrderAction, ReleaseOrder,
    ReleaseRecord, VersionRecord, check_name, follower, follower_key, followers, followers_key,
    get, ledger, ledger_key, numbered, origin_key, record_key, records, require,
};
use crate::kv::leases::Lease;
use crate::kv::message::KeyRange;
use crate::protocol::types::StoredMembership;
use crate::protocol::{version, wire};
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// Time to live of an unfinished version, a pin and a follower.
const TTL: Duration = Duration::from_secs(30);

const DEFAULT_KEEP: u16 = 5;

// With these limits, all records fit into one response, and so do the followers of a release.
const MAX_RELEASES: usize = 512;
const MAX_UNFINISHED: usize = 8;
const MAX_FOLLOWERS: usize = 4096;

/// What ends with a lease.
#[derive(PartialEq, Serialize, Deserialize)]
enum LeasedRecord {
    /// The unfinished version of this release that has the number of the lease. With an empty name,
    /// a pin.
    Version(String),
    /// The follower or the waiver with this key.
    Key(Vec<u8>),
}

/// What a follower of any release has sent.
struct FollowerStatus {
    report: FollowerReport,
    progress: Option<FollowerProgress>,
    detail: Option<FollowerDetail>,
    /// Id of the process that had its directory before.
    replaces: Option<u64>,
}

type ApplyResult = Result<(), MachineError>;

pub(in crate::kv) fn apply(state: &mut StateWriter<'_>, name: &str, change: Change) -> ApplyResult {
    let revision = state.revision();
    let membership = state.membership.cloned().unwrap_or_default();
    match change {
        Change::Waive(node) => {
            state.put(&numbered(b"hg", node), wire::encode(&revision))?;
            grant(state, &LeasedRecord::Key(numbered(b"hg", node)))
        }
        Change::Pin => {
            state.put(&numbered(b"hb", revision), Vec::new())?;
            grant(state, &LeasedRecord::Version(String::new()))
        }
        Change::Renew(lease) | Change::End(lease) => {
            let is_own = get(state, &numbered(b"hl", lease))?
                == Some(LeasedRecord::Version(name.to_owned()));
            require(is_own, || {
                format!(
                    "lease {lease}, which protected this command's release files from deletion, \
                     has ended: repeat the command"
                )
            })?;
            match change {
                Change::Renew(_) => Ok(Lease::require(state, lease)?.renew(state)?),
                _ => end_lease(state, lease),
            }
        }
        Change::FollowerStatusV1(report) => follow(
            state,
            name,
            FollowerStatus { report, progress: None, detail: None, replaces: None },
        ),
        Change::FollowerStatusV2 { report, progress, replaces } => follow(
            state,
            name,
            FollowerStatus { report, progress: Some(progress), detail: None, replaces },
        ),
        Change::FollowerStatusV3 { report, progress, detail, replaces } => follow(
            state,
            name,
            FollowerStatus { report, progress: Some(progress), detail: Some(detail), replaces },
        ),
        Change::Begin { content, created } => begin(state, name, content, created),
        Change::Publish { content, created, origin, .. } => {
            begin(state, name, content, created)?;
            store_origin(state, name, &origin)
        }
        Change::Hold { version, node } => {
            edit(state, name, |_, release| add_holder(release.version(version)?, node, &membership))
        }
        Change::Lack { version, node, trouble } => edit(state, name, |_, release| {
            let version = release.version(version)?;
            version.holders.retain(|(other, _)| *other != node);
            version.troubles.insert(node, trouble);
            Ok(())
        }),
        Change::Use { version, ordered, is_staged, keep } => {
            let action = if is_staged { OrderAction::Stage } else { OrderAction::Switch };
            let order = ReleaseOrder { version, ordered, action, keep, interrupts: false };
            give(state, name, order, false, &membership)
        }
        Change::Order(order) => give(state, name, order, false, &membership),
        Change::TestedOrder(order) => give(state, name, order, true, &membership),
        Change::Cancel { ordered } => {
            edit(state, name, |_, release| Ok(release.undo(ordered, None, &[], revision)?))
        }
        Change::RollBack { ordered, batch } => edit(state, name, |state, release| {
            Ok(release.undo(ordered, Some(batch), &followers(state, name)?, revision)?)
        }),
        Change::Interrupt => edit(state, name, |_, release| {
            release.ledger.interrupted = revision;
            Ok(())
        }),
        Change::Leftovers { node, bytes } => edit(state, name, |_, release| {
            let leftovers = &mut release.ledger.leftovers;
            leftovers.insert(node, bytes);
            leftovers.retain(|node, bytes| *bytes > 0 && membership.get_node(node).is_some());
            Ok(())
        }),
        Change::Remove(version) => {
            edit(state, name, |state, release| remove(state, release, version))
        }
    }
}

fn begin(state: &mut StateWriter<'_>, name: &str, content: Content, created: u64) -> ApplyResult {
    edit(state, name, |state, ReleaseDraft { record, .. }| {
        let is_new = record.versions.is_empty();
        require(!is_new || count(state, b"hr") < MAX_RELEASES, || {
            format!("a cluster can have at most {MAX_RELEASES} releases: remove one")
        })?;
        require(
            record.versions.values().filter(|it| !it.is_committed).count() < MAX_UNFINISHED,
            || {
                format!(
                    "{MAX_UNFINISHED} versions of {name} are being published: try again when one \
                     of these uploads has finished"
                )
            },
        )?;
        record.versions.insert(
            state.revision(),
            VersionRecord { content, created, ..VersionRecord::default() },
        );
        grant(state, &LeasedRecord::Version(name.to_owned()))
    })
}

fn store_origin(state: &mut StateWriter<'_>, name: &str, origin: &VersionOrigin) -> ApplyResult {
    let is_short = origin.publisher.iter().chain(&origin.note).all(|text| text.len() <= MAX_TEXT);
    require(is_short, || {
        format!("the note and the publisher's name can each have at most {MAX_TEXT} bytes")
    })?;
    Ok(state.put(&origin_key(name, state.revision()), wire::encode(origin))?)
}

fn give(
    state: &mut StateWriter<'_>,
    name: &str,
    order: ReleaseOrder,
    needs_test: bool,
    membership: &StoredMembership,
) -> ApplyResult {
    edit(state, name, |state, release| {
        let followers = followers(state, name)?;
        release.order(order, needs_test, &followers, membership, state.revision())?;
        if !is_pinned(state) {
            release.collect(&followers);
        }
        Ok(())
    })
}

/// Records that `node` holds a version, and forgets the holders that have left or lost their data.
fn add_holder(
    version: &mut VersionRecord,
    node: u64,
    membership: &StoredMembership,
) -> ApplyResult {
    let member = membership.get_node(&node);
    let member =
        member.ok_or_else(|| Rejected::new(format_args!("node {node} is not a member")))?;
    let is_valid = |other, own| membership.get_node(&other).is_some_and(|it| it.incarnation == own);
    version.holders.retain(|&(other, own)| other != node && is_valid(other, own));
    if version.is_committed && version.holders.is_empty() {
        // The others have only lacked a holder.
        version.troubles.clear();
    }
    version.holders.push((node, member.incarnation));
    version.troubles.remove(&node);
    Ok(())
}

/// Removes one version of a release, or all.
fn remove(
    state: &StateView,
    ReleaseDraft { record, ledger, .. }: &mut ReleaseDraft,
    version: Option<u64>,
) -> ApplyResult {
    require(!is_pinned(state), || {
        "a backup is copying the releases: try again when it has finished".to_owned()
    })?;
    let Some(version) = version else {
        record.versions.clear();
        return Ok(());
    };
    let name = &record.name;
    require(record.head != Some(version), || {
        format!(
            "version {version} is the current one of {name}: first switch to another version with \
             `octopii release use`"
        )
    })?;
    require(ledger.open_rollout().is_none_or(|rollout| rollout.version != version), || {
        format!(
            "version {version} of {name} is being rolled out: first cancel the rollout with \
             `octopii release undo`"
        )
    })?;
    record.versions.remove(&version);
    record.previous.take_if(|previous| *previous == version);
    record.staged.take_if(|staged| *staged == version);
    ledger.good.take_if(|good| *good == version);
    ledger.tracking.before.take_if(|before| *before == version);
    Ok(())
}

/// Halts every rollout of a backup. It can have been cancelled after the backup was taken.
pub(in crate::kv) fn halt_rollouts(state: &mut StateWriter<'_>) -> ApplyResult {
    for ReleaseRecord { name, .. } in records(state, None)? {
        if ledger(state, &name)?.giving_turns().is_some() {
            edit(state, &name, |_, release| {
                release.halt_after_restore();
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Fails for a lease of releases, because the right to write keys must not end a pin.
pub(in crate::kv) fn refuse_revocation(state: &StateView, lease: u64) -> ApplyResult {
    let is_free = state.get(&numbered(b"hl", lease))?.is_none();
    Ok(require(is_free, || {
        format!(
            "the lease {lease} belongs to a release, so it cannot be revoked: it expires after \
             the command that created it has ended"
        )
    })?)
}

/// Removes what ends with this lease.
pub(in crate::kv) fn end_lease(state: &mut StateWriter<'_>, lease: u64) -> ApplyResult {
    let Some(leased) = get(state, &numbered(b"hl", lease))? else { return Ok(()) };
    state.delete(&numbered(b"hl", lease));
    match leased {
        LeasedRecord::Key(key) => match release_of_follower(&key) {
            Some(name) => remove_follower(state, name, &key)?,
            None => state.delete(&key),
        },
        LeasedRecord::Version(name) if name.is_empty() => state.delete(&numbered(b"hb", lease)),
        LeasedRecord::Version(name) => edit(state, &name, |_, release| {
            release
                .record
                .versions
                .retain(|number, version| *number != lease || version.is_committed);
            Ok(())
        })?,
    }
    Ok(())
}

/// Changes a release. It exists as long as it has a version.
fn edit(
    state: &mut StateWriter<'_>,
    name: &str,
    change: impl FnOnce(&mut StateWriter<'_>, &mut ReleaseDraft) -> ApplyResult,
) -> ApplyResult {
    check_name(name).map_err(Rejected::new)?;
    let before = load(state, name)?;
    let mut release = before.clone();
    change(state, &mut release)?;
    store(state, &before, release)
}

fn load(state: &StateWriter<'_>, name: &str) -> io::Result<ReleaseDraft> {
    let new =
        || ReleaseRecord { name: name.to_owned(), keep: DEFAULT_KEEP, ..ReleaseRecord::default() };
    let record = get(state, &record_key(name))?.unwrap_or_else(new);
    let tracks_rollouts = state.cluster_version >= version::SIXTH;
    let spares_commands = state.cluster_version >= version::SEVENTH;
    Ok(ReleaseDraft { record, ledger: ledger(state, name)?, tracks_rollouts, spares_commands })
}

fn store(
    state: &mut StateWriter<'_>,
    before: &ReleaseDraft,
    ReleaseDraft { mut record, ledger, .. }: ReleaseDraft,
) -> ApplyResult {
    let name = &before.record.name;
    record.changed = state.revision();
    state.signal();
    if has_ledgers(state) {
        for removed in before.record.versions.keys().filter(|it| !record.versions.contains_key(it))
        {
            state.delete(&origin_key(name, *removed));
        }
        if record.versions.is_empty() {
            state.delete(&ledger_key(name));
        } else if ledger != before.ledger {
            state.put(&ledger_key(name), ledger.encode())?;
        }
    }
    if record.versions.is_empty() {
        state.delete(&record_key(name));
        return Ok(());
    }
    Ok(state.put(&record_key(name), wire::encode(&record))?)
}

/// Stores the state of a follower, and removes the entry of the process that it replaces.
fn follow(state: &mut StateWriter<'_>, name: &str, status: FollowerStatus) -> ApplyResult {
    let FollowerStatus { report, progress, detail, replaces } = status;
    check_name(name).map_err(Rejected::new)?;
    let lengths = [
        report.label.len(),
        report.error.as_ref().map_or(0, String::len),
        8 * report.refused.len(),
    ];
    require(lengths.iter().all(|len| *len <= MAX_TEXT), || {
        format!(
            "the status report of this release follower is too large: its label, its error text \
             and its list of refused versions can each have at most {MAX_TEXT} bytes"
        )
    })?;
    let key = follower_key(name, report.key());
    let predecessor = match replaces.filter(|id| *id != report.id) {
        Some(id) => follower(state, &follower_key(name, (report.node, id)))?,
        None => None,
    };
    let lease = match follower(state, &key)? {
        Some(FollowerRecord { lease, .. }) => {
            Lease::require(state, lease)?.renew(state).map(|()| lease)?
        }
        None => {
            require(
                predecessor.is_some() || count(state, &followers_key(name)) < MAX_FOLLOWERS,
                || {
                    format!(
                        "a release can have at most {MAX_FOLLOWERS} followers: to add more \
                         followers, also publish the release under a second name"
                    )
                },
            )?;
            grant(state, &LeasedRecord::Key(key.clone())).map(|()| state.revision())?
        }
    };
    let follower = FollowerRecord { lease, report, progress, detail };
    state.put(&key, follower.encode(has_ledgers(state)))?;
    if let Some(FollowerRecord { lease, .. }) = predecessor {
        Lease::require(state, lease)?.remove(state);
        end_lease(state, lease)?;
    }
    observe(state, name, follower, ObservationTrigger::Report { replaces })
}

fn remove_follower(state: &mut StateWriter<'_>, name: &str, key: &[u8]) -> ApplyResult {
    let Some(mut gone) = follower(state, key)? else { return Ok(()) };
    state.delete(key);
    gone.report.has_stopped = true;
    observe(state, name, gone, ObservationTrigger::LeaseEnd)
}

enum ObservationTrigger {
    /// The follower has reported. It can replace the process with the id `replaces`.
    Report {
        replaces: Option<u64>,
    },
    LeaseEnd,
}

/// Draws the conclusions from a follower that has reported or has left.
fn observe(
    state: &mut StateWriter<'_>,
    name: &str,
    follower: FollowerRecord,
    trigger: ObservationTrigger,
) -> ApplyResult {
    if !has_ledgers(state) {
        return Ok(());
    }
    let before = load(state, name)?;
    let mut release = before.clone();
    let FollowerReport { current, is_announced, .. } = follower.report;
    if is_announced && current.is_some() && current == release.record.head {
        release.ledger.good = current;
    }
    if release.ledger.giving_turns().is_some() {
        let others = match trigger {
            ObservationTrigger::Report { replaces } => {
                release.ledger.tracking.track_stops(&follower.report, replaces);
                deciding_followers(state, &release, &follower)?
            }
            ObservationTrigger::LeaseEnd => followers(state, name)?,
        };
        let advance = |mut release: ReleaseDraft, mut followers: Vec<FollowerRecord>| {
            followers.retain(|other| other.lease != follower.lease);
            followers.push(follower.clone());
            release.advance(&followers, state.revision());
            (release, followers)
        };
        let (advanced, others) = advance(release.clone(), others);
        // A member of 0.1.6 looks at the whole fleet, and must get the same state.
        debug_assert!(advanced == advance(release, followers(state, name)?).0);
        release = advanced;
        if release.record.moved != before.record.moved && !is_pinned(state) {
            release.collect(&others);
        }
    }
    if release == before { Ok(()) } else { store(state, &before, release) }
}

/// Returns the followers that decide the next step, after a report of `changed`.
///
/// Earlier steps have drawn their conclusions from all other followers. So while one follower holds
/// up the rollout, that follower and the current batch give the same result as the whole fleet. The
/// fleet is then read only once for each batch.
fn deciding_followers(
    state: &StateView,
    release: &ReleaseDraft,
    changed: &FollowerRecord,
) -> io::Result<Vec<FollowerRecord>> {
    let name = &release.record.name;
    let Some(rollout) = release.steady_rollout(changed) else { return followers(state, name) };
    let mut batch = Vec::new();
    for key in &rollout.turns {
        batch.extend(follower(state, &follower_key(name, *key))?);
    }
    if rollout.waits_for(changed) || batch.iter().any(|it| rollout.waits_for(it)) {
        return Ok(batch);
    }

    let mut fleet = Vec::new();
    let prefix = followers_key(name);
    for entry in state.range(&prefix, KeyRange::prefix(&prefix).end.as_deref()) {
        let other = FollowerRecord::decode(&entry?.1)?;
        if rollout.waits_for(&other) {
            batch.push(other);
            return Ok(batch);
        }
        fleet.push(other);
    }
    Ok(fleet)
}

/// Returns the name of the release, if this is the key of a follower.
fn release_of_follower(key: &[u8]) -> Option<&str> {
    let name = key.strip_prefix(b"hf")?.split(|byte| *byte == b'/').next()?;
    str::from_utf8(name).ok()
}

fn has_ledgers(state: &StateWriter<'_>) -> bool {
    state.cluster_version >= version::FIFTH
}

fn is_pinned(state: &StateView) -> bool {
    count(state, b"hb") > 0
}

fn grant(state: &mut StateWriter<'_>, leased: &LeasedRecord) -> ApplyResult {
    state.put(&numbered(b"hl", state.revision()), wire::encode(leased))?;
    Ok(Lease::grant(state, TTL)?)
}

/// An error of the store fails the command in any case, because the view records it.
fn count(state: &StateView, prefix: &[u8]) -> usize {
    state.range(prefix, KeyRange::prefix(prefix).end.as_deref()).take_while(Result::is_ok).count()
}
