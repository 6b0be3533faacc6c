//! Atomic changes to several topics.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::format::record::RecordKind;
use crate::log::cursor::{Cursor, OpenCursor};
use crate::log::handle::LogHandle;
use crate::log::limits::{check_index, check_metadata};
use crate::log::topic::Topic;
use crate::state::backpressure::SpaceRequest;
use crate::state::{LogState, Operation};

/// Largest stored size of a batch, in bytes.
const MAX_BATCH: usize = 1 << 30;

/// Changes to topics of one log that take effect together. After a crash either all of them survive
/// or none.
///
/// Filling a batch does not change the log; [`WriteAheadLog::commit`](crate::WriteAheadLog::commit)
/// applies it. Changes take effect in the order in which they were added.
#[derive(Debug, Default)]
pub struct Batch {
    pub(crate) operations: Vec<(Topic, Operation)>,
    /// Readers of the acknowledged cursors, in the order of the cursor records in `operations`.
    pub(crate) acknowledging: Vec<AcknowledgingReader>,
    pub(crate) bytes: usize,
    /// The first invalid argument. The commit returns it.
    pub(crate) first_error: Option<Error>,
}

/// A reader, with the generation in which a batch has acknowledged its entries.
#[derive(Debug)]
pub(crate) struct AcknowledgingReader {
    reader: Arc<OpenCursor>,
    generation: u64,
    /// End of the acknowledged entries. `None` once the acknowledgement is queued.
    unqueued: Option<u64>,
    /// Whether the application has tried to commit the batch.
    pub(crate) is_submitted: bool,
}

impl Drop for AcknowledgingReader {
    fn drop(&mut self) {
        if let Some(upto) = self.unqueued {
            self.reader.abandon(upto, self.generation, self.is_submitted);
        }
    }
}

impl Batch {
    /// Appends an entry to `topic`.
    pub fn append(&mut self, topic: &Topic, entry: impl Into<Bytes>) -> &mut Self {
        let entry = entry.into();
        let limit = topic.max_entry();
        if entry.len() > limit {
            self.first_error.get_or_insert(Error::EntryTooLarge { len: entry.len(), limit });
            return self;
        }
        self.push(topic, RecordKind::Append, 0, entry)
    }

    /// Removes the entries of `topic` from index `from` on. See [`Topic::truncate`].
    pub fn truncate(&mut self, topic: &Topic, from: u64) -> &mut Self {
        self.push(topic, RecordKind::Truncate, from, Bytes::new())
    }

    /// Removes the entries of `topic` before index `to`. See [`Topic::purge`].
    pub fn purge(&mut self, topic: &Topic, to: u64) -> &mut Self {
        if let Err(error) = check_index(to) {
            self.first_error.get_or_insert(error);
            return self;
        }
        self.push(topic, RecordKind::Purge, to, Bytes::new())
    }

    /// Sets a metadata value of `topic`. See [`Topic::set_metadata`].
    pub fn set_metadata(&mut self, topic: &Topic, key: &str, value: impl Into<Bytes>) -> &mut Self {
        let value = value.into();
        if let Err(error) = check_metadata(key, &value) {
            self.first_error.get_or_insert(error);
            return self;
        }
        let payload = Bytes::from([key.as_bytes(), value.as_ref()].concat());
        self.push(topic, RecordKind::Metadata, key.len() as u64, payload)
    }

    /// Acknowledges the entries before index `upto` that `cursor` has returned, like
    /// [`Cursor::ack`].
    ///
    /// The acknowledgement is atomic with the other changes of the batch. A consumer that stores
    /// its results in the same log therefore processes each entry exactly once.
    pub fn ack(&mut self, cursor: &Cursor, upto: u64) -> &mut Self {
        let reader = Arc::clone(cursor.reader());
        self.push(cursor.topic(), RecordKind::Cursor, upto, cursor.name_bytes().clone());
        let generation = reader.generation();
        self.acknowledging.push(AcknowledgingReader {
            reader,
            generation,
            unqueued: Some(upto),
            is_submitted: false,
        });
        self
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Checks that `log` can commit the batch.
    pub(crate) fn check(&self, log: &Arc<LogHandle>) -> Result<(), Error> {
        if let Some(error) = &self.first_error {
            return Err(error.clone());
        }
        if self.bytes > MAX_BATCH {
            return Err(Error::BatchTooLarge { len: self.bytes, limit: MAX_BATCH });
        }
        match self.operations.iter().find(|(topic, _)| !Arc::ptr_eq(topic.handle(), log)) {
            Some((topic, _)) => Err(Error::ForeignTopic { topic: topic.name().to_owned() }),
            None => Ok(()),
        }
    }

    pub(crate) fn space_request(&self) -> SpaceRequest {
        let has_entries = self.operations.iter().any(|(_, o)| o.kind == RecordKind::Append);
        SpaceRequest::of_topics(
            self.operations.iter().map(|(topic, o)| (topic.id(), o.len())),
            has_entries,
        )
    }

    /// Queues the changes and returns the index of the last entry. Must be called only once.
    ///
    /// Keeps the readers in `self`: dropping one locks the state, which the caller has already
    /// locked.
    pub(crate) fn run(&mut self, state: &mut LogState) -> Result<Option<u64>, Error> {
        for (topic, _) in &self.operations {
            topic.find(state)?;
        }
        let records =
            self.operations.iter().filter(|(_, operation)| operation.kind == RecordKind::Cursor);
        for (ack, (_, record)) in self.acknowledging.iter().zip(records) {
            ack.reader.check_acknowledge(state, record.index, Some(ack.generation))?;
        }
        let mut acknowledging = self.acknowledging.iter_mut();
        let mut last = None;
        for (_, operation) in self.operations.drain(..) {
            match operation.kind {
                RecordKind::Append => last = Some(state.enqueue(operation)),
                RecordKind::Cursor => {
                    // Only `Batch::ack` adds cursor records, and it adds a reader for each.
                    let ack = acknowledging.next().expect("each cursor record has its reader");
                    state.acknowledge(ack.reader.id(), operation, Some(ack.generation));
                    ack.unqueued = None;
                }
                _ => {
                    state.enqueue(operation);
                }
            }
        }
        Ok(last)
    }

    fn push(&mut self, topic: &Topic, kind: RecordKind, index: u64, payload: Bytes) -> &mut Self {
        if kind != RecordKind::Cursor
            && let Err(error) = topic.check_unprotected()
        {
            self.first_error.get_or_insert(error);
        }
        let operation = Operation::new(kind, topic.id(), index, payload);
        self.bytes += operation.len();
        self.operations.push((topic.clone(), operation));
        self
    }
}
