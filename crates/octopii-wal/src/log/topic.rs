//! Operations on one topic.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::commit::read;
use crate::error::Error;
use crate::format::record::RecordKind;
use crate::log::handle::LogHandle;
use crate::log::limits::{check_index, check_metadata};
use crate::log::ticket::Ticket;
use crate::state::backpressure::SpaceRequest;
use crate::state::{LogState, Operation, TopicState};

/// A named sequence of entries in a log. Clones refer to the same topic.
///
/// Entries have consecutive indexes that start at 0. A topic keeps its log open.
#[derive(Debug, Clone)]
pub struct Topic {
    handle: Arc<LogHandle>,
    id: u32,
    name: Arc<str>,
    is_protected: bool,
}

impl Topic {
    pub(crate) fn new(handle: Arc<LogHandle>, id: u32, name: Arc<str>, is_protected: bool) -> Self {
        Self { handle, id, name, is_protected }
    }

    /// Checks that this handle may change the entries and the metadata. Cursors affect neither, so
    /// they need no check.
    pub(crate) fn check_unprotected(&self) -> Result<(), Error> {
        if self.is_protected {
            Err(Error::ProtectedTopic { topic: self.name.to_string() })
        } else {
            Ok(())
        }
    }

    /// Returns the state of this topic, unless it is removed.
    pub(crate) fn find<'a>(&self, state: &'a LogState) -> Result<&'a TopicState, Error> {
        match state.topics.get(&self.id) {
            Some(topic) if self.refers_to(topic) && !topic.is_removed => Ok(topic),
            _ => Err(Error::TopicRemoved { topic: self.name.to_string() }),
        }
    }

    /// Returns the state of this topic until its removal is written. That removal can still fail.
    pub(crate) fn find_mut<'a>(&self, state: &'a mut LogState) -> Option<&'a mut TopicState> {
        state.topics.get_mut(&self.id).filter(|topic| self.refers_to(topic))
    }

    /// A later topic can have the same name and id, but not the same allocation of its name.
    fn refers_to(&self, topic: &TopicState) -> bool {
        Arc::ptr_eq(&self.name, &topic.name)
    }

    /// Reads the state of this topic. Returns the default if the topic is removed.
    pub(crate) fn get<T: Default>(&self, read: impl FnOnce(&TopicState) -> T) -> T {
        self.find(&self.handle.shared.state()).map(read).unwrap_or_default()
    }

    pub(crate) fn id(&self) -> u32 {
        self.id
    }

    pub(crate) fn handle(&self) -> &Arc<LogHandle> {
        &self.handle
    }

    pub(crate) fn max_entry(&self) -> usize {
        self.handle.shared.options.max_entry
    }

    /// Returns the name of the topic.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Appends an entry. Readers can read it when this returns. It is durable when the ticket
    /// completes.
    ///
    /// Blocks only while the pending entries of this topic use up its share of
    /// [`Options::max_pending_bytes`](crate::Options::max_pending_bytes).
    pub fn append(&self, entry: impl Into<Bytes>) -> Result<Ticket, Error> {
        self.submit(self.entry(entry.into())?)
    }

    /// Creates the operation that appends `entry`.
    pub(crate) fn entry(&self, entry: Bytes) -> Result<Operation, Error> {
        let limit = self.max_entry();
        if entry.len() > limit {
            return Err(Error::EntryTooLarge { len: entry.len(), limit });
        }
        Ok(Operation::new(RecordKind::Append, self.id, 0, entry))
    }

    /// Removes the entries from index `from` on. The next entry gets that index.
    ///
    /// Does nothing if `from` is beyond the end. If `from` is before the first entry, the topic
    /// becomes empty.
    pub fn truncate(&self, from: u64) -> Result<Ticket, Error> {
        self.submit(Operation::new(RecordKind::Truncate, self.id, from, Bytes::new()))
    }

    /// Removes the entries before index `to`. If `to` is beyond the end, the topic becomes empty
    /// and continues at `to`.
    ///
    /// Once the purge is durable, the log removes segments without remaining entries.
    ///
    /// # Errors
    /// [`Error::IndexTooLarge`] if `to` exceeds [`MAX_INDEX`](crate::MAX_INDEX).
    pub fn purge(&self, to: u64) -> Result<Ticket, Error> {
        check_index(to)?;
        self.submit(Operation::new(RecordKind::Purge, self.id, to, Bytes::new()))
    }

    /// Sets a metadata value. The key has 1 to 255 bytes, the value up to 64 KiB.
    ///
    /// The log holds all metadata in memory and copies it into every new segment.
    pub fn set_metadata(&self, key: &str, value: impl Into<Bytes>) -> Result<Ticket, Error> {
        let value = value.into();
        check_metadata(key, &value)?;
        let payload = Bytes::from([key.as_bytes(), value.as_ref()].concat());
        self.submit(Operation::new(RecordKind::Metadata, self.id, key.len() as u64, payload))
    }

    /// Returns the latest value of `key`.
    pub fn metadata(&self, key: &str) -> Option<Bytes> {
        self.get(|topic| topic.metadata(key))
    }

    /// Returns the index of the first entry, or [`Self::next_index`] if the topic is empty. A new
    /// topic starts at 0.
    pub fn first_index(&self) -> u64 {
        self.get(TopicState::first)
    }

    /// Returns the index of the next entry to be appended.
    pub fn next_index(&self) -> u64 {
        self.get(TopicState::next)
    }

    /// Returns the entry at `index`, or `None` if it does not exist. Blocks for a disk read, except
    /// for entries that are not written yet.
    pub fn read(&self, index: u64) -> Result<Option<Bytes>, Error> {
        let entries = self.read_range(index..index.saturating_add(1), usize::MAX)?;
        Ok(entries.into_iter().next().map(|(_, entry)| entry))
    }

    /// Returns the entries in `range` with their indexes, in order, up to a total of `max_bytes`.
    /// The first entry is returned even if it is larger. Indexes outside the topic are skipped.
    ///
    /// Adjacent entries may share an allocation of up to 256 KiB. Copy small entries that you keep
    /// for long.
    pub fn read_range(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, Error> {
        let entries = read::range(&self.handle.shared, self.id, range, max_bytes);
        self.find(&self.handle.shared.state())?;
        entries
    }

    fn submit(&self, operation: Operation) -> Result<Ticket, Error> {
        self.check_unprotected()?;
        let has_entry = operation.kind == RecordKind::Append;
        self.handle.submit(&SpaceRequest::of_topic(self.id, operation.len(), has_entry), |state| {
            self.find(state)?;
            let index = state.enqueue(operation);
            Ok(has_entry.then_some(index))
        })
    }
}
