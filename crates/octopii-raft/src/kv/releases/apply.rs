//! Applies the changes of releases.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Change, Follower, MAX_KEEP, MAX_TEXT, Record, Report, Version, check_name, follower, follower_key,
    followers, followers_key, get, numbered, record_key,
};
use crate::kv::leases::Lease;
use crate::kv::message::KeyRange;
use crate::protocol::types::{StoredMembership, is_majority};
use crate::protocol::wire;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// Time to live of an unfinished version, a pin and a follower.
const TTL: Duration = Duration::from_secs(30);

const DEFAULT_KEEP: u16 = 5;

// With these limits, all records fit into one response, and so do the followers of a release.
const MAX_RELEASES: usize = 512;
const MAX_UNFINISHED: usize = 8;
const MAX_SERVED: usize = 8;
const MAX_FOLLOWERS: usize = 4096;

/// What ends with a lease.
#[derive(PartialEq, Serialize, Deserialize)]
enum Leased {
    /// The unfinished version of this release that has the number of the lease. With an empty name, a pin.
    Version(String),
    /// The follower or the waiver with this key.
    Key(Vec<u8>),
}

type Applied = Result<(), MachineError>;

fn require(holds: bool, reason: impl FnOnce() -> String) -> Result<(), Rejected> {
    if holds { Ok(()) } else { Err(Rejected::new(reason())) }
}

pub(in crate::kv) fn apply(state: &mut StateWriter<'_>, name: &str, change: Change) -> Applied {
    let revision = state.revision();
    let membership = state.membership.cloned().unwrap_or_default();
    match change {
        Change::Waive(node) => {
            state.put(&numbered(b"hg", node), wire::encode(&revision))?;
            grant(state, &Leased::Key(numbered(b"hg", node)))
        }
        Change::Pin => {
            state.put(&numbered(b"hb", revision), Vec::new())?;
            grant(state, &Leased::Version(String::new()))
        }
        Change::Renew(lease) | Change::End(lease) => {
            let is_own = get(state, &numbered(b"hl", lease))? == Some(Leased::Version(name.to_owned()));
            require(is_own, || format!("the pin {lease} has ended: repeat the command"))?;
            match change {
                Change::Renew(_) => Ok(Lease::require(state, lease)?.renew(state)?),
                _ => end_lease(state, lease),
            }
        }
        Change::Report(report) => store_report(state, name, report),
        Change::Begin { content, created } => edit(state, name, |state, record| {
            let is_new = record.versions.is_empty();
            require(!is_new || count(state, b"hr") < MAX_RELEASES, || {
                format!("a cluster has at most {MAX_RELEASES} releases: remove one")
            })?;
            require(record.versions.values().filter(|it| !it.is_committed).count() < MAX_UNFINISHED, || {
                format!(
                    "{MAX_UNFINISHED} versions of {name} are being published: try again when one has ended"
                )
            })?;
            record.versions.insert(revision, Version { content, created, ..Version::default() });
            grant(state, &Leased::Version(name.to_owned()))
        }),
        Change::Hold { version, node } => {
            edit(state, name, |_, record| add_holder(find(record, version)?, node, &membership))
        }
        Change::Lack { version, node, trouble } => edit(state, name, |_, record| {
            let version = find(record, version)?;
            version.holders.retain(|(other, _)| *other != node);
            version.troubles.insert(node, trouble);
            Ok(())
        }),
        Change::Use { version, ordered, is_staged, keep } => edit(state, name, |state, record| {
            require(record.ordered == ordered, || {
                format!("{name} has changed meanwhile: repeat the command")
            })?;
            commit(record, version, &membership)?;
            let reports: Vec<_> = followers(state, name)?.into_iter().map(|it| it.report).collect();
            if !is_staged {
                move_head(record, version, &reports);
                record.moved = revision;
                record.staged.take_if(|staged| *staged == version);
            } else if record.head != Some(version) {
                record.staged = Some(version);
            }
            record.ordered = revision;
            record.keep = keep.unwrap_or(record.keep);
            require((1..=MAX_KEEP).contains(&record.keep), || format!("--keep must be 1 to {MAX_KEEP}"))?;
            if count(state, b"hb") == 0 {
                collect(record, &reports.iter().filter_map(|it| it.current).collect());
            }
            Ok(())
        }),
        Change::Remove(version) => edit(state, name, |state, record| remove(state, name, record, version)),
    }
}

/// Records that `node` holds a version, and forgets the holders that have left or lost their data.
fn add_holder(version: &mut Version, node: u64, membership: &StoredMembership) -> Applied {
    let member = membership.get_node(&node);
    let member = member.ok_or_else(|| Rejected::new(format_args!("node {node} is not a member")))?;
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

/// Removes one version of the release `name`, or all.
fn remove(state: &StateView, name: &str, record: &mut Record, version: Option<u64>) -> Applied {
    require(count(state, b"hb") == 0, || "a backup copies the releases: wait for its end".to_owned())?;
    let Some(version) = version else {
        record.versions.clear();
        return Ok(());
    };
    require(record.head != Some(version), || {
        format!("version {version} is the current one of {name}: first use another one")
    })?;
    record.versions.remove(&version);
    record.previous.take_if(|previous| *previous == version);
    record.staged.take_if(|staged| *staged == version);
    Ok(())
}

/// Fails for a lease of releases, because the right to write keys must not end a pin.
pub(in crate::kv) fn refuse_revocation(state: &StateView, lease: u64) -> Applied {
    let is_free = state.get(&numbered(b"hl", lease))?.is_none();
    Ok(require(is_free, || format!("the lease {lease} belongs to a release, and ends with its command"))?)
}

/// Removes what ends with this lease.
pub(in crate::kv) fn end_lease(state: &mut StateWriter<'_>, lease: u64) -> Applied {
    let Some(leased) = get(state, &numbered(b"hl", lease))? else { return Ok(()) };
    state.delete(&numbered(b"hl", lease));
    match leased {
        Leased::Key(key) => state.delete(&key),
        Leased::Version(name) if name.is_empty() => state.delete(&numbered(b"hb", lease)),
        Leased::Version(name) => edit(state, &name, |_, record| {
            record.versions.retain(|number, version| *number != lease || version.is_committed);
            Ok(())
        })?,
    }
    Ok(())
}

/// Changes a record. It exists as long as it has a version.
fn edit(
    state: &mut StateWriter<'_>,
    name: &str,
    change: impl FnOnce(&mut StateWriter<'_>, &mut Record) -> Applied,
) -> Applied {
    check_name(name).map_err(Rejected::new)?;
    let new = || Record { name: name.to_owned(), keep: DEFAULT_KEEP, ..Record::default() };
    let mut record = get(state, &record_key(name))?.unwrap_or_else(new);
    change(state, &mut record)?;
    record.changed = state.revision();
    state.signal();
    if record.versions.is_empty() {
        state.delete(&record_key(name));
        return Ok(());
    }
    Ok(state.put(&record_key(name), wire::encode(&record))?)
}

fn find(record: &mut Record, version: u64) -> Result<&mut Version, Rejected> {
    let gone = format!("version {version} of {} no longer exists: repeat the command", record.name);
    record.versions.get_mut(&version).ok_or_else(|| Rejected::new(gone))
}

/// A new version needs a majority of the voters at this position of the log. An older one needs one holder.
fn commit(record: &mut Record, number: u64, membership: &StoredMembership) -> Result<(), Rejected> {
    let version = find(record, number)?;
    version.holders.retain(|(node, own)| membership.get_node(node).is_some_and(|it| it.incarnation == *own));
    let holders = version.holders.iter().map(|(node, _)| *node).collect();
    match std::mem::replace(&mut version.is_committed, true) {
        true => require(!version.holders.is_empty(), || {
            format!("no member holds version {number}: publish it again, or restore it from a backup")
        }),
        false => require(is_majority(membership, &holders), || {
            format!("no majority of the voters holds version {number} yet")
        }),
    }
}

/// A head that followers have refused, and none serves, is no way back. The version before it stays the previous one.
fn move_head(record: &mut Record, version: u64, reports: &[Report]) {
    let Some(old) = record.head.replace(version).filter(|old| *old != version) else { return };
    // After a restore, a follower with a later version that the backup lacks refuses a good head too.
    let is_informed =
        |it: &&Report| it.current.is_none_or(|own| own < old || record.versions.contains_key(&own));
    let is_refused = reports.iter().filter(is_informed).any(|it| it.refused.contains(&old))
        && reports.iter().all(|it| it.current != Some(old));
    record.previous = record.previous.filter(|it| is_refused && *it != version).or(Some(old));
}

/// A version that followers still serve can be the last good one, because the later ones fail their checks.
fn collect(record: &mut Record, served: &BTreeSet<u64>) {
    let committed = record.versions.iter().rev().filter(|(_, version)| version.is_committed);
    let mut older: Vec<u64> = committed.skip(record.keep.into()).map(|(number, _)| *number).collect();
    older.extract_if(.., |number| served.contains(number)).take(MAX_SERVED).for_each(drop);
    let is_needed = |number: &u64| [record.head, record.previous, record.staged].contains(&Some(*number));
    record.versions.retain(|number, _| !older.contains(number) || is_needed(number));
}

fn store_report(state: &mut StateWriter<'_>, name: &str, report: Report) -> Applied {
    check_name(name).map_err(Rejected::new)?;
    let lengths =
        [report.label.len(), report.error.as_ref().map_or(0, String::len), 8 * report.refused.len()];
    require(lengths.iter().all(|len| *len <= MAX_TEXT), || format!("a label has at most {MAX_TEXT} bytes"))?;
    let key = follower_key(name, &report);
    let lease = match follower(state, name, &report)? {
        Some(Follower { lease, .. }) => Lease::require(state, lease)?.renew(state).map(|()| lease)?,
        None => {
            require(count(state, &followers_key(name)) < MAX_FOLLOWERS, || {
                format!("a release has at most {MAX_FOLLOWERS} followers: publish it under a second name")
            })?;
            grant(state, &Leased::Key(key.clone())).map(|()| state.revision())?
        }
    };
    Ok(state.put(&key, wire::encode(&Follower { lease, report }))?)
}

fn grant(state: &mut StateWriter<'_>, leased: &Leased) -> Applied {
    state.put(&numbered(b"hl", state.revision()), wire::encode(leased))?;
    Ok(Lease::grant(state, TTL)?)
}

/// An error of the store fails the command in any case, because the view records it.
fn count(state: &StateView, prefix: &[u8]) -> usize {
    state.range(prefix, KeyRange::prefix(prefix).end.as_deref()).take_while(Result::is_ok).count()
}
