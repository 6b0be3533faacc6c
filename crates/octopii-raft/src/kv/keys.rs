//! Keys in the map of the key-value store, and their changes in its history.
//!
//! A key is stored behind a `k`. Its value follows three numbers: the revisions of its creation and
//! of its last change, and its lease or 0. An event has the length of the key (2 bytes), the key,
//! and unless it was removed, a 1 and the value.

use std::io;

use bytes::{Buf, Bytes};

use crate::kv::leases::{Lease, TransactionWeight, weight};
use crate::kv::message::{Condition, KeyRange, KvChange, KvEntry, KvEvent, KvResponse};
use crate::snapshot::header::FIRST_REVISION;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter, check_key};
use crate::store::{ValueHead, damaged};

pub(crate) const KEY_LIMIT: usize = 65_000;

/// Size after which a page of entries or changes ends, in bytes.
pub(super) const PAGE: usize = 1 << 20;

/// Weight of the keys plus size of the values from which a removed range becomes a gap at once.
const MIN_GAP: usize = 16 << 10;

pub(super) fn stored_key(key: &[u8]) -> Vec<u8> {
    [b"k", key].concat()
}

pub(super) fn stored_value(created: u64, modified: u64, lease: Option<u64>, value: &[u8]) -> Bytes {
    [[created, modified, lease.unwrap_or(0)].map(u64::to_le_bytes).as_flattened(), value]
        .concat()
        .into()
}

/// An existing key without its value. For a removal, the revisions can be 0.
#[derive(Clone, Copy, Default)]
pub(super) struct KeyMetadata {
    created: u64,
    modified: u64,
    pub(super) lease: Option<u64>,
    len: usize,
}

fn decode(key: &[u8], mut stored: &[u8]) -> io::Result<KvEntry> {
    let created = stored.try_get_u64_le()?;
    let modified = stored.try_get_u64_le()?;
    let lease = Some(stored.try_get_u64_le()?).filter(|lease| *lease != 0);
    Ok(KvEntry { key: key.to_vec(), value: stored.to_vec(), created, modified, lease })
}

pub(super) fn get(state: &StateView, key: &[u8]) -> io::Result<Option<KvEntry>> {
    state.get(&stored_key(key))?.map(|stored| decode(key, &stored)).transpose()
}

/// Returns the three numbers of a key, and the length of its value. Reads the value only if `head`
/// lacks the numbers.
fn complete(state: &StateView, key: &[u8], head: ValueHead) -> io::Result<KeyMetadata> {
    let read = || {
        Ok::<_, io::Error>(
            state.get_once(&stored_key(key))?.and_then(|value| ValueHead::of(&value).numbers),
        )
    };
    let numbers = head.numbers.map_or_else(read, |numbers| Ok(Some(numbers)))?;
    let [created, modified, lease] = numbers.ok_or_else(|| damaged("a value is too short"))?;
    Ok(KeyMetadata {
        created,
        modified,
        lease: Some(lease).filter(|lease| *lease != 0),
        len: head.len,
    })
}

fn find(state: &StateView, key: &[u8]) -> io::Result<Option<KeyMetadata>> {
    state.head(&stored_key(key))?.map(|head| complete(state, key, head)).transpose()
}

pub(super) fn range(
    state: &StateView,
    keys: &KeyRange,
) -> Box<dyn Iterator<Item = io::Result<KvEntry>> + Send> {
    // A lookup uses the filters of the store, and a search does not.
    if keys.is_one_key() {
        return Box::new(get(state, &keys.start).transpose().into_iter());
    }
    let entries = state.range(&stored_key(&keys.start), Some(&stored_end(keys)));
    Box::new(entries.map(|entry| entry.and_then(|(key, stored)| decode(&key[1..], &stored))))
}

/// Returns the keys in a range. Its cost does not grow with the size of their values.
fn names(state: &StateView, keys: &KeyRange) -> Box<dyn Iterator<Item = io::Result<Vec<u8>>>> {
    if keys.is_one_key() {
        let found =
            state.head(&stored_key(&keys.start)).map(|head| head.map(|_| keys.start.clone()));
        return Box::new(found.transpose().into_iter());
    }
    Box::new(
        state
            .keys(&stored_key(&keys.start), Some(&stored_end(keys)))
            .map(|key| Ok(key?[1..].to_vec())),
    )
}

/// Returns the keys in a range with what their removal needs, and adds them to `total`.
pub(super) fn removable(
    state: &StateView,
    keys: &KeyRange,
    total: &mut TransactionWeight,
) -> Result<Vec<(Vec<u8>, KeyMetadata)>, MachineError> {
    // A range that is too large is rejected before any further work.
    let mut found = Vec::new();
    let mut heads = Vec::new();
    let mut unread = 0;
    for key in names(state, keys) {
        let key = key?;
        total.add(weight(&key))?;
        found.push(key);
    }
    for key in &found {
        let head =
            state.head(&stored_key(key))?.ok_or_else(|| damaged("a listed key is missing"))?;
        unread += if head.numbers.is_none() { head.len } else { 0 };
        heads.push(head);
    }
    // An earlier release has left the lease of a key only in its value, but each lease also lists
    // its keys.
    let leases = Lease::by_key(state, keys, unread)?;
    let describe = |(key, head): (Vec<u8>, ValueHead)| {
        let stored = match &leases {
            Some(leases) if head.numbers.is_none() => KeyMetadata {
                lease: leases.get(&key[..]).copied(),
                len: head.len,
                ..KeyMetadata::default()
            },
            _ => complete(state, &key, head)?,
        };
        Ok((key, stored))
    };
    found.into_iter().zip(heads).map(describe).collect()
}

/// Returns the first key of a range behind one [`page`], without reading the values.
pub(super) fn page_end(state: &StateView, keys: &KeyRange) -> io::Result<Option<Vec<u8>>> {
    let mut names = names(state, keys);
    let mut bytes = 0;
    while bytes < PAGE
        && let Some(key) = names.next().transpose()?
    {
        bytes += size_of::<KvEntry>()
            + key.len()
            + state.head(&stored_key(&key))?.map_or(0, |head| head.len);
    }
    names.next().transpose()
}

fn stored_end(keys: &KeyRange) -> Vec<u8> {
    keys.end.as_deref().map_or_else(|| vec![b'k' + 1], stored_key)
}

/// Returns the next entries, up to about [`PAGE`] bytes.
pub(super) fn page(
    mut entries: impl Iterator<Item = io::Result<KvEntry>>,
) -> io::Result<Vec<KvEntry>> {
    let mut page = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE
        && let Some(entry) = entries.next().transpose()?
    {
        bytes += size_of::<KvEntry>() + entry.key.len() + entry.value.len();
        page.push(entry);
    }
    Ok(page)
}

/// Returns whether all conditions of a transaction hold.
pub(super) fn all_hold(state: &StateView, conditions: &[Condition]) -> io::Result<bool> {
    let mut holds = true;
    for condition in conditions {
        holds &= match condition {
            Condition::Revision { key, revision } => {
                find(state, key)?.map_or(0, |stored| stored.modified) == *revision
            }
            Condition::Value { key, value } => {
                get(state, key)?.is_some_and(|entry| entry.value == *value)
            }
        };
    }
    Ok(holds)
}

/// Sets or removes a key.
pub(super) fn set(
    state: &mut StateWriter<'_>,
    key: &[u8],
    value: Option<&[u8]>,
    lease: Option<u64>,
) -> Result<(), MachineError> {
    change(state, key, find(state, key)?, value, lease)
}

/// Sets a key without a lease or removes it, and returns its previous value.
pub(super) fn replace(
    state: &mut StateWriter<'_>,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<Option<Vec<u8>>, MachineError> {
    let previous = state.get_once(&stored_key(key))?;
    let stored =
        previous.as_ref().map(|value| complete(state, key, ValueHead::of(value))).transpose()?;
    change(state, key, stored, value, None)?;
    Ok(previous.map(|previous| decode(key, &previous)).transpose()?.map(|entry| entry.value))
}

/// Removes the keys in a range, adds them to `total`, and returns their number.
pub(super) fn remove(
    state: &mut StateWriter<'_>,
    keys: &KeyRange,
    total: &mut TransactionWeight,
) -> Result<u64, MachineError> {
    let found = removable(state, keys, total)?;
    let mut bytes = 0;
    for (key, stored) in &found {
        change(state, key, Some(*stored), None, None)?;
        bytes += weight(key) + stored.len;
    }
    if bytes >= MIN_GAP && !keys.is_one_key() {
        state.report_gap(&stored_key(&keys.start), &stored_end(keys));
    }
    Ok(found.len() as u64)
}

/// Removes a key that belongs to `lease`.
pub(super) fn remove_leased(
    state: &mut StateWriter<'_>,
    key: &[u8],
    lease: u64,
) -> Result<(), MachineError> {
    let stored = |head: ValueHead| KeyMetadata {
        lease: Some(lease),
        len: head.len,
        ..KeyMetadata::default()
    };
    change(state, key, state.head(&stored_key(key))?.map(stored), None, None)
}

fn change(
    state: &mut StateWriter<'_>,
    key: &[u8],
    previous: Option<KeyMetadata>,
    value: Option<&[u8]>,
    lease: Option<u64>,
) -> Result<(), MachineError> {
    // Earlier versions have acknowledged keys of up to 64 KiB. A rejection would drop them
    // silently.
    if state.revision() == FIRST_REVISION && (KEY_LIMIT + 1..=64 << 10).contains(&key.len()) {
        return Err(damaged(format!(
            "the Raft log, written by an earlier version of Octopii, has a key of more than \
             {KEY_LIMIT} bytes"
        ))
        .into());
    }
    check_key(key, KEY_LIMIT)?;
    let revision = state.revision();
    if let Some(old) = previous.as_ref().and_then(|previous| previous.lease) {
        Lease::require(state, old)?.detach(state, key)?;
    }
    if let Some(new) = lease {
        Lease::require(state, new)?.attach(state, key)?;
    }
    let key_len = (key.len() as u16).to_le_bytes();
    if let Some(value) = value {
        let created = previous.as_ref().map_or(revision, |previous| previous.created);
        state.put(&stored_key(key), stored_value(created, revision, lease, value))?;
        state.record(&[&key_len, key, &[1], value]);
    } else if let Some(previous) = &previous {
        state.count_deleted(previous.len);
        state.delete(&stored_key(key));
        state.record(&[&key_len, key]);
    }
    Ok(())
}

/// Returns the keys that the current command has removed.
pub(super) fn removed<'a>(state: &'a StateWriter<'_>) -> impl Iterator<Item = &'a [u8]> {
    state.recorded().filter_map(|event| {
        let (key_len, rest) = event.split_first_chunk()?;
        (rest.len() == usize::from(u16::from_le_bytes(*key_len))).then_some(rest)
    })
}

/// Returns the key of an event, and its new value.
pub(crate) fn split_event(mut event: &[u8]) -> io::Result<(&[u8], Option<&[u8]>)> {
    let key_len = usize::from(event.try_get_u16_le()?);
    let (key, rest) =
        event.split_at_checked(key_len).ok_or_else(|| damaged("an event is too short"))?;
    Ok((key, rest.get(1..)))
}

/// Returns the changes of `keys` in about `max_bytes` of the history, from the revision `from` on.
pub(crate) fn changes(
    state: &StateView,
    keys: &KeyRange,
    from: u64,
    max_bytes: usize,
) -> io::Result<KvResponse> {
    let first = state.history_start()?;
    if from < first {
        return Ok(KvResponse::Compacted { first });
    }
    let mut changes: Vec<KvChange> = Vec::new();
    let next = state.read_history(from, max_bytes, |revision, event| {
        let (key, value) = split_event(event)?;
        if keys.contains(key) {
            let event = KvEvent { key: key.to_vec(), value: value.map(<[u8]>::to_vec) };
            match changes.last_mut() {
                Some(last) if last.revision == revision => last.events.push(event),
                _ => changes.push(KvChange { revision, events: vec![event] }),
            }
        }
        Ok(())
    })?;
    Ok(KvResponse::Changes { changes, next })
}
