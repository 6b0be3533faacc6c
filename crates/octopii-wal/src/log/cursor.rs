//! Positions of consumers, stored in the log.

pub(crate) mod wait;

use std::sync::Arc;

use bytes::Bytes;

use crate::commit::read;
use crate::error::Error;
use crate::format::record::{CURSOR_REMOVED, HEADER_LEN, RecordKind};
use crate::log::limits::{NAME_LENGTHS, check_length};
use crate::log::ticket::Ticket;
use crate::log::topic::Topic;
use crate::options::Durability;
use crate::state::backpressure::SpaceRequest;
use crate::state::{LogState, Operation, TopicState};

/// Position of a consumer in a topic. It returns entries in order and records in the log which
/// entries are processed.
///
/// A cursor has two positions:
///
/// - The *read position* is in memory. [`Self::next_batch`] advances it.
/// - The *acknowledged position* is in the log. [`Self::ack`] and [`Batch::ack`](crate::Batch::ack)
///   advance it, and [`Self::reset`] sets it. A newly opened cursor starts reading there.
///
/// The order of processing and acknowledging determines the effect of a crash:
///
/// - **At least once**: process the entries, make the results durable, then acknowledge. After a
///   crash the cursor returns all unacknowledged entries again, even if they were processed.
/// - **Exactly once**: put the results and the acknowledgement into one [`Batch`](crate::Batch).
///   The results can be entries or metadata of any topic in the same log. After a crash either both
///   exist or neither.
/// - **At most once**: acknowledge, wait for the ticket, then process. After a crash the cursor
///   does not return acknowledged entries again, even if they were not processed.
///
/// ```
/// # use octopii_wal::{Options, WriteAheadLog};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// # let log = WriteAheadLog::open(dir.path().join("wal"), Options::default())?;
/// # log.topic("orders")?.append("three pieces")?.wait()?;
/// let (orders, totals) = (log.topic("orders")?, log.topic("totals")?);
/// let mut cursor = orders.cursor("adder")?;
/// loop {
///     let entries = cursor.next_batch(64 << 10)?;
///     let Some((last, _)) = entries.last() else { break };
///     let mut batch = log.batch();
///     batch.append(&totals, format!("{} more", entries.len())).ack(&cursor, last + 1);
///     log.commit(batch)?.wait()?; // the effect and the acknowledgement, both or neither
/// }
/// orders.purge_acknowledged()?.wait()?;
/// # assert_eq!((totals.next_index(), orders.first_index()), (1, 1));
/// # Ok(())
/// # }
/// ```
///
/// With [`Durability::Synced`] a cursor returns only synced entries. With the other levels it
/// returns all appended entries.
///
/// Changes to the topic affect a cursor as follows:
///
/// - **Purge**: the cursor skips purged entries and counts them in [`Self::skipped`]. If the
///   acknowledged position was among them, it moves to the first entry.
/// - **Truncation**: positions beyond the new end move back to it. The cursor returns new entries
///   with the same indexes. An `ack` that a batch got earlier covers only the entries that have
///   stayed. The other changes of that batch still commit.
/// - **Full disk** ([`Error::StorageFull`]): the acknowledged position reverts with the failed
///   operations. Without `Synced`, the cursor may have returned entries that then failed. It also
///   returns their replacements.
///
/// If an acknowledgement fails on a full disk, or its batch is refused or dropped, you can repeat
/// it. Otherwise, the next read returns its entries again, and an acknowledgement of later entries
/// gets [`Error::CursorReset`]. So does that read, if it has returned later entries already.
///
/// Cursors with the same name share the acknowledged position, but each has its own read position.
/// Only one of them can acknowledge an entry: the other gets [`Error::CursorOvertaken`], and its
/// batch has no effect. A cursor keeps its log open.
#[derive(Debug)]
pub struct Cursor {
    reader: Arc<OpenCursor>,
}

/// Registration of an open cursor. Batches with an acknowledgement hold it too.
#[derive(Debug)]
pub(crate) struct OpenCursor {
    topic: Topic,
    name: Bytes,
    id: u64,
}

impl Drop for OpenCursor {
    fn drop(&mut self) {
        if let Some(topic) = self.topic.find_mut(&mut self.topic.handle().shared.state()) {
            topic.close_reader(self.id);
        }
    }
}

impl OpenCursor {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn check_acknowledge(
        &self,
        state: &mut LogState,
        upto: u64,
        generation: Option<u64>,
    ) -> Result<(), Error> {
        self.topic.find(state)?;
        state.topic_mut(self.topic.id()).check_acknowledge(self.id, upto, generation)
    }

    /// Records that an acknowledgement will never be queued. Locks the state.
    pub(crate) fn abandon(&self, upto: u64, generation: u64, is_refused: bool) {
        if let Some(topic) = self.topic.find_mut(&mut self.topic.handle().shared.state()) {
            topic.abandon_acknowledgement(self.id, upto, generation, is_refused);
        }
    }

    /// Returns the [generation](crate::state::cursors::ReadPosition::generation) of the reader.
    pub(crate) fn generation(&self) -> u64 {
        self.topic.get(|topic| topic.reader(self.id).generation)
    }
}

impl Cursor {
    pub(crate) fn open(topic: Topic, name: &str) -> Result<Self, Error> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let shared = &topic.handle().shared;
        let exists = {
            let mut state = shared.state();
            topic.find(&state)?;
            let state = state.topic_mut(topic.id());
            state.cursor(&name).map(|_| state.open_reader(name.clone()))
        };
        if let Some(id) = exists {
            return Ok(Self { reader: Arc::new(OpenCursor { topic, name, id }) });
        }
        let mut id = None;
        let ticket = topic.handle().submit(
            &SpaceRequest::of_topic(topic.id(), HEADER_LEN + name.len(), false),
            |state| {
                topic.find(state)?.check_cursor(&name)?;
                // Another thread may have created the cursor meanwhile.
                if state.topic(topic.id()).cursor(&name).is_none() {
                    let first = state.topic(topic.id()).first();
                    state.enqueue(Operation::new(
                        RecordKind::Cursor,
                        topic.id(),
                        first,
                        name.clone(),
                    ));
                }
                id = Some(state.topic_mut(topic.id()).open_reader(name.clone()));
                Ok(None)
            },
        );
        // Create the reader before checking for errors: an error can follow the registration, and
        // dropping the reader removes it.
        let reader = id.map(|id| Arc::new(OpenCursor { topic, name, id }));
        // Later acknowledgements are durable only after the creation, so no wait is necessary.
        drop(ticket?);
        Ok(Self { reader: reader.ok_or(Error::Closed)? })
    }

    pub(crate) fn reader(&self) -> &Arc<OpenCursor> {
        &self.reader
    }

    pub(crate) fn name_bytes(&self) -> &Bytes {
        &self.reader.name
    }

    /// Returns the name of the cursor.
    pub fn name(&self) -> &str {
        // The name was created from a `str`.
        std::str::from_utf8(&self.reader.name).unwrap_or_default()
    }

    /// Returns the topic that the cursor reads.
    pub fn topic(&self) -> &Topic {
        &self.reader.topic
    }

    /// Returns the next entries with their indexes, in order, up to a total of `max_bytes`. The
    /// first entry is returned even if it is larger.
    ///
    /// Returns an empty list if there are no entries yet; [`Self::wait`] and [`Self::ready`] wait
    /// for them. Blocks only for disk reads.
    ///
    /// # Errors
    /// [`Error::Damaged`] and [`Error::Io`] do not move the read position. A stopped log returns
    /// its remaining entries first, then the reason for the stop. [`Error::CursorReset`] after a
    /// [`reset`](Self::reset) through another cursor.
    pub fn next_batch(&mut self, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, Error> {
        let shared = &self.topic().handle().shared;
        let id = self.topic().id();
        loop {
            let (from, to, removal_count) = {
                let mut state = shared.state();
                self.topic().find(&state)?;
                let topic = state.topic_mut(id);
                topic.begin_read(self.reader.id)?;
                let (from, to) = self.available(topic);
                if from >= to {
                    return state.stopped.clone().map_or(Ok(Vec::new()), Err);
                }
                (from, to, topic.removal_count)
            };
            let entries = read::range(shared, id, from..to, max_bytes)?;
            let mut state = shared.state();
            self.topic().find(&state)?;
            let topic = state.topic_mut(id);
            if topic.removal_count != removal_count || (entries.is_empty() && topic.first() > from)
            {
                continue;
            }
            if let Some((last, _)) = entries.last() {
                topic.advance_reader(self.reader.id, last + 1, entries.len() as u64);
            }
            return Ok(entries);
        }
    }

    /// Returns the next index to read and the end of the readable entries.
    pub(crate) fn available(&self, topic: &TopicState) -> (u64, u64) {
        let to = match self.topic().handle().shared.options.durability {
            // Every commit that writes also syncs before it reports entries as written.
            Durability::Synced => topic.written_end(),
            Durability::Interval(_) | Durability::None => topic.next(),
        };
        (topic.read_position(self.reader.id).max(topic.first()), to)
    }

    /// Acknowledges the entries before index `upto`. A cursor opened later does not return them.
    ///
    /// Only returned entries can be acknowledged, so `u64::MAX` acknowledges all of them. An `upto`
    /// below the acknowledged position changes nothing.
    ///
    /// # Errors
    /// [`Error::CursorRemoved`] if the cursor was removed, and [`Error::CursorOvertaken`] if
    /// another cursor with this name has acknowledged the entries. [`Error::CursorReset`] after a
    /// [`reset`](Self::reset). The other errors are those of [`Topic::append`].
    pub fn ack(&self, upto: u64) -> Result<Ticket, Error> {
        let operation =
            Operation::new(RecordKind::Cursor, self.topic().id(), upto, self.reader.name.clone());
        let request = SpaceRequest::of_topic(self.topic().id(), operation.len(), false);
        self.topic().handle().submit(&request, |state| {
            self.reader.check_acknowledge(state, upto, None)?;
            state.acknowledge(self.reader.id, operation, None);
            Ok(None)
        })
    }

    /// Returns the index of the next entry that [`Self::next_batch`] will return.
    pub fn position(&self) -> u64 {
        self.topic().get(|topic| self.available(topic).0)
    }

    /// Returns the index of the first unacknowledged entry. If the cursor was removed, this is the
    /// first entry of the topic.
    pub fn acknowledged(&self) -> u64 {
        self.topic().get(|topic| topic.cursor(&self.reader.name).unwrap_or(topic.first()))
    }

    /// Returns the number of unacknowledged entries in the topic, including those that are not
    /// durable yet.
    pub fn lag(&self) -> u64 {
        self.topic()
            .get(|topic| topic.next() - topic.cursor(&self.reader.name).unwrap_or(topic.first()))
    }

    /// Returns the number of indexes that the cursor skipped since it was opened, because they were
    /// purged.
    pub fn skipped(&self) -> u64 {
        self.topic().get(|topic| topic.reader(self.reader.id).skipped)
    }

    /// Moves the read position to index `to`, or to the nearest index in the topic. The
    /// acknowledged position does not change; see [`Self::reset`].
    ///
    /// `cursor.seek(cursor.acknowledged())` returns to the position of a newly opened cursor.
    pub fn seek(&mut self, to: u64) {
        let topic = self.topic();
        let mut state = topic.handle().shared.state();
        if topic.find(&state).is_ok() {
            state.topic_mut(topic.id()).seek(self.reader.id, to);
        }
    }

    /// Sets the acknowledged position to index `to`, to replay entries or to skip them. It is
    /// durable when the ticket completes.
    ///
    /// All open cursors with this name continue to read there. If the disk is full, they return to
    /// the stored position.
    ///
    /// Another cursor that has returned unacknowledged entries gets [`Error::CursorReset`] for its
    /// reads and acknowledgements, and its batches have no effect. That ends when it has tried to
    /// acknowledge the last of those entries, or when you open it again.
    ///
    /// This cursor reads on at once. It refuses batches that were filled before that read and would
    /// cover replayed entries. Discard the indexes that it has returned earlier.
    ///
    /// # Errors
    /// [`Error::IndexOutOfRange`] unless `to` is from [`Topic::first_index`] up to and including
    /// [`Topic::next_index`], and [`Error::CursorRemoved`] if the cursor was removed. The other
    /// errors are those of [`Topic::append`].
    pub fn reset(&self, to: u64) -> Result<Ticket, Error> {
        let topic = self.topic();
        let operation =
            Operation::new(RecordKind::Cursor, topic.id(), to, self.reader.name.clone());
        let request = SpaceRequest::of_topic(topic.id(), operation.len(), false);
        topic.handle().submit(&request, |state| {
            topic.find(state)?;
            state.topic_mut(topic.id()).check_reset(self.reader.id, to)?;
            state.reset_cursor(self.reader.id, operation);
            Ok(None)
        })
    }
}

impl Topic {
    /// Opens the cursor `name`, 1 to 255 bytes long. Creates it at the first entry if it does not
    /// exist.
    ///
    /// A cursor limits [`Self::purge_acknowledged`] from its creation on.
    ///
    /// # Errors
    /// [`Error::TooManyCursors`] if the topic already has 1024 cursors.
    pub fn cursor(&self, name: &str) -> Result<Cursor, Error> {
        check_length("the cursor's name", name.len(), NAME_LENGTHS)?;
        Cursor::open(self.clone(), name)
    }

    /// Returns the cursors of the topic, sorted by name. The number is the index of the first entry
    /// that the cursor has not acknowledged.
    pub fn cursors(&self) -> Vec<(String, u64)> {
        let cursors = self.get(|topic| topic.cursors().clone());
        cursors
            .iter()
            .map(|(name, position)| (String::from_utf8_lossy(name).into_owned(), *position))
            .collect()
    }

    /// Removes a cursor. Does nothing if it does not exist.
    ///
    /// An open [`Cursor`] with this name can still read, but its acknowledgements fail with
    /// [`Error::CursorRemoved`].
    pub fn remove_cursor(&self, name: &str) -> Result<Ticket, Error> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        self.handle().submit(
            &SpaceRequest::of_topic(self.id(), HEADER_LEN + name.len(), false),
            |state| {
                if self.find(state)?.cursor(&name).is_some() {
                    state.enqueue(Operation::new(
                        RecordKind::Cursor,
                        self.id(),
                        CURSOR_REMOVED,
                        name,
                    ));
                }
                Ok(None)
            },
        )
    }

    /// Purges the entries that all cursors have acknowledged. Purges nothing if the topic has no
    /// cursors.
    pub fn purge_acknowledged(&self) -> Result<Ticket, Error> {
        self.check_unprotected()?;
        self.handle().submit(&SpaceRequest::of_topic(self.id(), HEADER_LEN, false), |state| {
            let topic = self.find(state)?;
            let to = topic.cursors().values().min().copied();
            if let Some(to) = to.filter(|to| *to > topic.first()) {
                state.enqueue(Operation::new(RecordKind::Purge, self.id(), to, Bytes::new()));
            }
            Ok(None)
        })
    }
}
