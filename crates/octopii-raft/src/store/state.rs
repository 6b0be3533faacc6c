//! The map of a state machine on disk.
//!
//! Commands change a map in memory, on top of the store. A *checkpoint* moves these changes to the
//! store in one atomic write, together with the log position and the sessions. Until then, the
//! consensus log makes them durable. Commands therefore do not wait for the writes and compactions
//! of the store.

mod search;

use std::io;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};

pub(super) use self::search::Values;
use crate::protocol::types::StoredMembership;
use crate::state_machine::Rejected;
use crate::store::descriptors::{DescriptorWait, WaitingView};
use crate::store::gaps::{GapReports, KeyGaps};
use crate::store::{Entries, StoreChanges, StoreKey, StoreView, ValueHead, damaged};

/// First byte of a key in the store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum KeyNamespace {
    /// Log position, revision and sessions.
    Header = 0,
    Application = 1,
    /// Events, by the revision of the last one in each record.
    History = 2,
    HistoryBounds = 3,
    /// Timers, by the revision that has set them.
    Timers = 4,
    /// Name of the kind of state machine. Only a backup or a repair brings it into a store.
    Kind = 5,
}

impl KeyNamespace {
    pub(crate) fn key(self, rest: &[u8]) -> StoreKey {
        // A short key needs no allocation this way.
        StoreKey::from_reader(&mut io::Read::chain(&[self as u8][..], rest), 1 + rest.len())
            .expect("the length is right")
    }

    pub(super) fn end(self) -> StoreKey {
        StoreKey::new(&[self as u8 + 1])
    }
}

/// The map of a [`DiskStateMachine`](crate::DiskStateMachine) at one revision.
#[derive(Clone)]
pub struct StateView {
    /// Changes since the latest checkpoint began.
    recent: StoreChanges,
    /// Changes that a checkpoint is writing.
    writing: StoreChanges,
    stored: Arc<dyn StoreView>,
    /// Ranges of the map without keys.
    gaps: KeyGaps,
    /// Reports about `stored`, for further gaps.
    reports: GapReports,
    revision: u64,
    /// Approximate memory of `recent`, in bytes.
    recent_bytes: u64,
    /// Revision that has set the latest timer since the store was opened.
    pub(crate) latest_timer: u64,
    /// Approximate size of the entries that commands have deleted since then.
    pub(crate) deleted_bytes: u64,
    /// Whether the copy for renewals is outdated: a timer, a token or the view of the store has
    /// changed.
    pub(crate) concerns_renewals: bool,
    /// Whether the machine has signalled, or the state was replaced, since the latest notification.
    pub(crate) has_signalled: bool,
    /// First error of the store during the current command or query. The state machine may hide it,
    /// or return others.
    pub(super) failure: Arc<OnceLock<io::Error>>,
}

/// Records a copy of an error in `failure`.
fn record(failure: &OnceLock<io::Error>, error: &io::Error) {
    failure.get_or_init(|| io::Error::new(error.kind(), error.to_string()));
}

/// Approximate memory of a change without its key and value, in bytes.
const CHANGE_OVERHEAD: usize = 128;

/// A command that the leader proposes after a delay.
#[derive(Debug)]
pub(crate) struct Timer {
    pub(crate) revision: u64,
    pub(crate) delay: Duration,
    pub(crate) command: Bytes,
}

impl StateView {
    /// Maximum length of a key in bytes.
    pub const MAX_KEY: usize = 65_500;

    /// Returns the revision: the number of the latest command. During a command, this is its own
    /// number.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.read(&Self::stored_key(key)).inspect_err(|error| self.record_failure(error))
    }

    /// Returns the entries from `start` up to, but without, `end`. Later changes do not affect the
    /// result.
    pub fn range(&self, start: &[u8], end: Option<&[u8]>) -> Entries<'static> {
        let failure = Arc::clone(&self.failure);
        Box::new(self.search(Self::stored_range(start, end), Values::Included).map(move |entry| {
            entry
                .map(|(key, value)| (key.slice(1..), value))
                .inspect_err(|error| record(&failure, error))
        }))
    }

    /// Marks an error as one of the store, so that it cannot become a rejection.
    pub(crate) fn record_failure(&self, error: &io::Error) {
        record(&self.failure, error);
    }

    /// Returns whether the store has failed during the latest command.
    pub(crate) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Like [`range`](Self::range), but does not read long values from the disk.
    pub(crate) fn keys(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = io::Result<Bytes>> + use<> {
        let entries = self.search(Self::stored_range(start, end), Values::Omitted);
        entries.map(|entry| entry.map(|(key, _)| key.slice(1..)))
    }

    fn stored_range(start: &[u8], end: Option<&[u8]>) -> (StoreKey, StoreKey) {
        (
            Self::stored_key(start),
            end.map_or_else(|| KeyNamespace::Application.end(), Self::stored_key),
        )
    }

    /// Shortens a key that is too long to exist. The rest has no effect on its order.
    fn stored_key(key: &[u8]) -> StoreKey {
        KeyNamespace::Application.key(&key[..key.len().min(Self::MAX_KEY + 1)])
    }

    pub(crate) fn new(stored: Arc<dyn StoreView>, revision: u64) -> Self {
        Self {
            recent: StoreChanges::new(),
            writing: StoreChanges::new(),
            stored,
            gaps: KeyGaps::default(),
            reports: GapReports::default(),
            revision,
            recent_bytes: 0,
            latest_timer: 0,
            deleted_bytes: 0,
            concerns_renewals: true,
            has_signalled: true,
            failure: Arc::default(),
        }
    }

    /// Lets the reads of this view wait for file descriptors, until the next checkpoint has ended.
    /// A command cannot fail without stopping its node.
    pub(crate) fn wait_for_descriptors(&mut self, wait: &DescriptorWait) {
        self.stored = Arc::new(WaitingView { view: Arc::clone(&self.stored), wait: wait.clone() });
    }

    pub(crate) fn read(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.unsaved(key).map_or_else(|| self.stored.get(key), Ok)
    }

    /// Like [`get`](Self::get), for a key that the command is about to change.
    pub(crate) fn get_once(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let key = Self::stored_key(key);
        self.unsaved(&key).map_or_else(|| self.stored.get_once(&key), Ok)
    }

    /// Like [`get`](Self::get), but does not read a long value from the disk.
    pub(crate) fn head(&self, key: &[u8]) -> io::Result<Option<ValueHead>> {
        self.read_head(&Self::stored_key(key))
    }

    pub(super) fn read_head(&self, key: &[u8]) -> io::Result<Option<ValueHead>> {
        self.unsaved(key)
            .map_or_else(|| self.stored.head(key), |value| Ok(value.as_deref().map(ValueHead::of)))
    }

    fn unsaved(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.recent.get(key).or_else(|| self.writing.get(key)).cloned()
    }

    /// Changes a key, and returns its previous change.
    pub(super) fn write(&mut self, key: StoreKey, value: Option<Bytes>) -> Option<Option<Bytes>> {
        self.recent_bytes +=
            (CHANGE_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        if value.is_some() {
            self.gaps.split(&key);
        }
        self.recent.insert(key, value)
    }

    /// Returns the values of a space with revisions as its keys, from the revision `from` on.
    pub(super) fn by_revision(
        &self,
        space: KeyNamespace,
        from: u64,
    ) -> impl Iterator<Item = io::Result<(u64, Bytes)>> + use<> {
        self.scan(space.key(&from.to_be_bytes()), space.end(), Values::Included).map(|entry| {
            let (key, value) = entry?;
            Ok((key.slice(1..).try_get_u64()?, value))
        })
    }

    /// Returns the entries of all spaces except the header.
    pub(crate) fn content(&self) -> Entries<'static> {
        self.scan(KeyNamespace::Header.end(), KeyNamespace::Timers.end(), Values::Once)
    }

    /// Returns the timers that were set at the revision `from` or later.
    pub(crate) fn timers(&self, from: u64) -> impl Iterator<Item = io::Result<Timer>> + use<> {
        self.by_revision(KeyNamespace::Timers, from).map(|entry| {
            let (revision, value) = entry?;
            let (delay, command) =
                value.split_first_chunk().ok_or_else(|| damaged("a timer is too short"))?;
            let delay = Duration::from_millis(u64::from_le_bytes(*delay));
            Ok(Timer { revision, delay, command: Bytes::copy_from_slice(command) })
        })
    }

    pub(crate) fn has_timer(&self, revision: u64) -> io::Result<bool> {
        Ok(self.read(&KeyNamespace::Timers.key(&revision.to_be_bytes()))?.is_some())
    }

    pub(super) fn set_revision(&mut self, revision: u64) {
        self.revision = revision;
    }

    /// Returns the approximate size of the next checkpoint in bytes.
    pub(crate) fn unsaved_bytes(&self) -> u64 {
        self.recent_bytes
    }

    /// Returns the changes for a checkpoint. The previous checkpoint must have ended.
    pub(crate) fn begin_checkpoint(&mut self) -> StoreChanges {
        self.writing = std::mem::take(&mut self.recent);
        self.recent_bytes = 0;
        self.writing.clone()
    }

    /// Continues on `stored`, which contains the changes of the checkpoint.
    pub(crate) fn end_checkpoint(&mut self, stored: Arc<dyn StoreView>) {
        self.learn_gaps();
        // Later reports about the previous view would miss the keys of the checkpoint.
        self.reports = GapReports::default();
        self.writing = StoreChanges::new();
        self.stored = stored;
        self.concerns_renewals = true;
    }
}

/// The map of a [`DiskStateMachine`](crate::DiskStateMachine) during a command. Reads include its
/// changes.
pub struct StateWriter<'a> {
    state: &'a mut StateView,
    events: &'a mut Vec<u8>,
    /// The changed keys with their previous changes.
    undo: Vec<(StoreKey, Option<Option<Bytes>>)>,
    revision_before: u64,
    events_before: usize,
    /// Version that every member supports at this position of the log.
    pub(crate) cluster_version: u32,
    pub(crate) membership: Option<&'a StoredMembership>,
}

impl<'a> StateWriter<'a> {
    /// Sets `key`. Fails if it is longer than [`StateView::MAX_KEY`].
    pub fn put(&mut self, key: &[u8], value: impl Into<Bytes>) -> Result<(), Rejected> {
        check_key(key, StateView::MAX_KEY)?;
        self.change(KeyNamespace::Application.key(key), Some(value.into()));
        Ok(())
    }

    /// Removes `key` if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        if key.len() <= StateView::MAX_KEY {
            self.change(KeyNamespace::Application.key(key), None);
            self.count_deleted(key.len());
        }
    }

    /// Reports that the command has removed all keys of a range, so that no search has to find that
    /// out.
    pub(crate) fn report_gap(&mut self, start: &[u8], end: &[u8]) {
        self.reports.push(StateView::stored_key(start), StateView::stored_key(end));
    }

    /// Marks a change that renewals must see.
    pub(crate) fn notify_renewals(&mut self) {
        self.state.concerns_renewals = true;
    }

    /// Wakes the tasks that follow a part of the state outside the keys, after this command.
    pub(crate) fn signal(&mut self) {
        self.state.has_signalled = true;
    }

    /// Adds the size of a deleted key or value.
    pub(crate) fn count_deleted(&mut self, bytes: usize) {
        self.state.deleted_bytes += bytes as u64;
    }

    pub(super) fn new(
        state: &'a mut StateView,
        revision: u64,
        cluster_version: u32,
        events: &'a mut Vec<u8>,
    ) -> Self {
        state.learn_gaps();
        let revision_before = std::mem::replace(&mut state.revision, revision);
        Self {
            state,
            undo: Vec::new(),
            revision_before,
            events_before: events.len(),
            events,
            cluster_version,
            membership: None,
        }
    }

    /// Adds one event, which consists of `parts`, to the history.
    pub(crate) fn record(&mut self, parts: &[&[u8]]) {
        self.events.put_u64_le(self.state.revision);
        self.events.put_u32_le(parts.iter().map(|part| part.len() as u32).sum());
        parts.iter().for_each(|part| self.events.put_slice(part));
    }

    /// Returns the events of this command.
    pub(crate) fn recorded(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.events[self.events_before..];
        std::iter::from_fn(move || {
            let _revision = rest.try_get_u64_le().ok()?;
            let len = rest.try_get_u32_le().ok()?;
            rest.split_off(..len as usize)
        })
    }

    /// Lets the leader propose `command` after `delay`, or later. The current revision identifies
    /// the timer.
    ///
    /// The command must cancel the timer. It can also arrive after another command has cancelled
    /// it.
    pub(crate) fn set_timer(&mut self, delay: Duration, command: &[u8]) {
        let value = [&(delay.as_millis() as u64).to_le_bytes(), command].concat();
        self.state.latest_timer = self.revision;
        self.notify_renewals();
        self.change(KeyNamespace::Timers.key(&self.revision.to_be_bytes()), Some(value.into()));
    }

    pub(crate) fn cancel_timer(&mut self, revision: u64) {
        self.notify_renewals();
        self.change(KeyNamespace::Timers.key(&revision.to_be_bytes()), None);
    }

    fn change(&mut self, key: StoreKey, value: Option<Bytes>) {
        let before = self.state.write(key.clone(), value);
        self.undo.push((key, before));
    }

    pub(super) fn roll_back(self) {
        // A report can depend on a removal by this command.
        if !self.undo.is_empty() {
            self.state.reports = GapReports::default();
        }
        for (key, before) in self.undo.into_iter().rev() {
            match before {
                Some(change) => self.state.recent.insert(key, change),
                None => self.state.recent.remove(&key[..]),
            };
        }
        self.state.revision = self.revision_before;
        self.events.truncate(self.events_before);
    }
}

impl Deref for StateWriter<'_> {
    type Target = StateView;

    fn deref(&self) -> &StateView {
        self.state
    }
}

pub(crate) fn check_key(key: &[u8], limit: usize) -> Result<(), Rejected> {
    if key.len() > limit {
        return Err(Rejected::new(format_args!(
            "the key is {} bytes long; the limit is {limit}",
            key.len()
        )));
    }
    Ok(())
}
