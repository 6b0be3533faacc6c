//! Cursors of a topic: acknowledged positions, and read positions of open cursors.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{LogState, Lsn, Operation, TopicState, WrittenTopic};
use crate::error::Error;
use crate::format::record::{CURSOR_REMOVED, RecordKind};

/// Maximum number of cursors per topic. Each one occupies memory and space in every segment's
/// checkpoint.
pub(crate) const MAX_CURSORS: usize = 1024;

/// Acknowledged positions by cursor name, each within the bounds of the topic.
pub(crate) type Cursors = BTreeMap<Bytes, u64>;

/// Read position of an open cursor.
#[derive(Debug)]
pub(crate) struct ReadPosition {
    /// Name of the cursor.
    pub(crate) name: Bytes,
    /// Next entry to return. It may be purged, but is never beyond the end of the topic.
    pub(crate) next: u64,
    /// Like `next`, but only written operations move it. It restores `next` if a truncation fails
    /// on a full disk.
    next_written: u64,
    /// Number of purged indexes that the cursor skipped.
    pub(crate) skipped: u64,
    /// Whether the cursor was removed after it was opened.
    removed: bool,
    /// First entry that this reader has received, or will receive, without having acknowledged it.
    unacknowledged: u64,
    /// Whether another reader with the same name has acknowledged entries since this one was
    /// opened.
    has_rival: bool,
    /// The latest reset that has moved this reader, or 0.
    reset_by: Lsn,
    /// Whether a reset has taken unacknowledged entries from this reader since its last read.
    is_displaced: bool,
    /// End of the unacknowledged entries that resets have taken from this reader, or 0.
    displaced_end: u64,
    /// Like `displaced_end` for the reset by another reader, until this one has learned of it. An
    /// index has no generation, so the reader must not read the same indexes again before that.
    unnoticed_end: u64,
    /// The acknowledgements of this reader that may not be written yet, with their ends.
    claims: Vec<(Lsn, u64)>,
    /// Ends of the acknowledgements that have failed. The reader can repeat them in order.
    /// Otherwise, its next read returns their entries again.
    failed_ends: BTreeSet<u64>,
    /// The generation that the latest move has begun. Dropping a batch from before it is no
    /// failure.
    moved_generation: u64,
    /// Grows whenever the indexes that the reader has received lose their meaning.
    pub(crate) generation: u64,
    /// The generation that the latest reset has begun.
    reset_generation: u64,
    /// Truncations of entries that the reader had received, by rising generation and end.
    truncations: Vec<Truncation>,
}

#[derive(Debug)]
struct Truncation {
    /// The generation that it has begun.
    generation: u64,
    /// The entries before this index have stayed.
    end: u64,
}

impl ReadPosition {
    /// Makes all batches that are filled so far outdated.
    fn disown_batches(&mut self) {
        self.generation += 1;
        self.reset_generation = self.generation;
        self.truncations.clear();
    }

    /// Moves the reader for a reset.
    fn reset_to(&mut self, index: u64) {
        if self.unacknowledged < self.next {
            self.is_displaced = true;
            self.displaced_end = self.displaced_end.max(self.next);
        }
        self.disown_batches();
        self.move_to(index);
    }

    /// Moves the reader back, if it has received entries from `end` on.
    fn truncate(&mut self, end: u64) {
        if self.next <= end {
            return;
        }
        self.next = end;
        self.generation += 1;
        self.truncations.retain(|earlier| earlier.end < end);
        self.truncations.push(Truncation { generation: self.generation, end });
    }

    /// Of the truncations up to the cursor's `position`, the latest limits an old batch as well as
    /// all the others.
    fn forget_truncations(&mut self, position: u64) {
        let passed = self.truncations.partition_point(|truncation| truncation.end <= position);
        self.truncations.drain(..passed.saturating_sub(1));
    }

    /// Returns the end of the entries that an acknowledgement from `generation` covers.
    fn covered_end(&self, upto: u64, generation: u64) -> u64 {
        // The reader has not come this far again, so the caller has the index from before a reset.
        if self.next < upto && upto <= self.displaced_end {
            return 0;
        }
        let truncation = self.truncations.iter().find(|later| later.generation > generation);
        upto.min(truncation.map_or(self.next, |truncation| truncation.end.min(self.next)))
    }

    fn move_to(&mut self, index: u64) {
        self.next = index;
        self.next_written = index;
        self.unacknowledged = index;
        self.claims.clear();
        self.failed_ends.clear();
        self.moved_generation = self.generation;
    }

    /// Returns the end of the first failed acknowledgement beyond the cursor's `position`.
    fn next_failure(&self, position: u64) -> Option<u64> {
        self.failed_ends.range(position + 1..).next().copied().filter(|_| !self.removed)
    }
}

/// Applies an operation to the cursors of a topic with the entries `first..next` after the
/// operation.
///
/// Positions stay within the bounds of the topic. A purge moves them past the purged entries. A
/// truncation moves them back, so that consumers read the replacements.
pub(super) fn apply(cursors: &mut Cursors, operation: &Operation, first: u64, next: u64) {
    match operation.kind {
        RecordKind::Cursor if operation.index == CURSOR_REMOVED => {
            cursors.remove(&operation.payload);
        }
        RecordKind::Cursor => {
            cursors.insert(operation.payload.clone(), operation.index);
        }
        RecordKind::Truncate | RecordKind::Purge => {
            cursors.values_mut().for_each(|position| *position = (*position).clamp(first, next));
        }
        _ => {}
    }
}

impl TopicState {
    /// Returns the position of the cursor `name`, if it exists.
    pub(crate) fn cursor(&self, name: &[u8]) -> Option<u64> {
        self.cursors.get(name).copied()
    }

    pub(crate) fn cursors(&self) -> &Cursors {
        &self.cursors
    }

    /// Opens a cursor at its acknowledged position. Returns the number of the reader.
    pub(crate) fn open_reader(&mut self, name: Bytes) -> u64 {
        let at = self.cursor(&name).unwrap_or(self.first);
        let reader = ReadPosition {
            name,
            next: at,
            next_written: at,
            skipped: 0,
            removed: false,
            unacknowledged: at,
            has_rival: false,
            reset_by: 0,
            is_displaced: false,
            displaced_end: 0,
            unnoticed_end: 0,
            claims: Vec::new(),
            failed_ends: BTreeSet::new(),
            moved_generation: 0,
            generation: 0,
            reset_generation: 0,
            truncations: Vec::new(),
        };
        self.next_reader += 1;
        self.readers.insert(self.next_reader, reader);
        self.next_reader
    }

    pub(crate) fn close_reader(&mut self, reader: u64) {
        self.readers.remove(&reader);
    }

    pub(crate) fn reader(&self, reader: u64) -> &ReadPosition {
        self.readers.get(&reader).expect("the cursor of a reader is open")
    }

    /// Returns the next index that a reader gets. The entry can be purged.
    pub(crate) fn read_position(&self, reader: u64) -> u64 {
        let reader = self.reader(reader);
        let acknowledged = self.acknowledged_by(reader);
        if reader.next_failure(acknowledged).is_some() { acknowledged } else { reader.next }
    }

    fn acknowledged_by(&self, reader: &ReadPosition) -> u64 {
        self.cursor(&reader.name).unwrap_or(self.first)
    }

    fn reader_mut(&mut self, reader: u64) -> &mut ReadPosition {
        self.readers.get_mut(&reader).expect("the cursor of a reader is open")
    }

    fn reset_error(&self, reader: u64) -> Error {
        let cursor = String::from_utf8_lossy(&self.reader(reader).name).into_owned();
        Error::CursorReset { topic: self.name.to_string(), cursor }
    }

    /// Records that a reader has asked for entries. Fails if it has yet to learn of a reset.
    pub(crate) fn begin_read(&mut self, id: u64) -> Result<(), Error> {
        let position = self.read_position(id);
        let reader = self.reader(id);
        // A late acknowledgement of the entries behind a failure would cover its repetition.
        let has_read_ahead =
            position < reader.next && reader.failed_ends.last() < Some(&reader.next);
        if reader.unnoticed_end > 0 || has_read_ahead {
            return Err(self.reset_error(id));
        }

        let reader = self.reader_mut(id);
        if position != reader.next {
            reader.reset_to(position);
        }
        reader.failed_ends.clear();
        if std::mem::take(&mut reader.is_displaced) {
            // A batch that was filled since the reset means the earlier entries too.
            reader.disown_batches();
        }
        Ok(())
    }

    /// Records that the acknowledgement in a batch from `generation` will never be queued.
    pub(crate) fn abandon_acknowledgement(
        &mut self,
        id: u64,
        upto: u64,
        generation: u64,
        is_refused: bool,
    ) {
        let reader = self.reader_mut(id);
        let is_wanted = is_refused || generation >= reader.moved_generation;
        if is_wanted && generation >= reader.reset_generation {
            reader.failed_ends.insert(reader.covered_end(upto, generation));
        }
    }

    /// Advances a reader to `to` after it received `returned` entries. Counts the others as
    /// skipped.
    pub(crate) fn advance_reader(&mut self, reader: u64, to: u64, returned: u64) {
        if let Some(reader) = self.readers.get_mut(&reader) {
            if reader.unacknowledged == reader.next {
                // The reader has not received the purged entries in between.
                reader.unacknowledged = to - returned;
            }
            reader.skipped += (to - reader.next).saturating_sub(returned);
            reader.next = to;
            reader.next_written = to;
        }
    }

    /// Moves a reader to `to`, or to the nearest index in the topic.
    pub(crate) fn seek(&mut self, reader: u64, to: u64) {
        let to = to.clamp(self.first, self.next);
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.generation += 1;
            reader.move_to(to);
            reader.displaced_end = 0;
            reader.unnoticed_end = 0;
        }
    }

    /// Checks that the cursor of a reader was not removed or reset, and that no rival has
    /// acknowledged the entries before `upto`. A batch gives the `generation` in which it was
    /// filled.
    pub(crate) fn check_acknowledge(
        &mut self,
        id: u64,
        upto: u64,
        generation: Option<u64>,
    ) -> Result<(), Error> {
        // This acknowledgement is refused below, and no earlier entries are in flight any more.
        if upto >= self.reader(id).unnoticed_end {
            self.reader_mut(id).unnoticed_end = 0;
        }

        let reader = self.reader(id);
        let cursor = || String::from_utf8_lossy(&reader.name).into_owned();
        if reader.removed {
            return Err(Error::CursorRemoved { topic: self.name.to_string(), cursor: cursor() });
        }
        let acknowledged = self.acknowledged_by(reader);
        let is_outdated = generation.is_some_and(|filled| filled < reader.reset_generation);
        let covers_replay = is_outdated && upto.min(reader.next) > acknowledged;
        let covers_failure =
            reader.next_failure(acknowledged).is_some_and(|end| upto.min(reader.next) > end);
        if (reader.is_displaced && upto > 0) || covers_replay || covers_failure {
            return Err(self.reset_error(id));
        }
        if reader.has_rival && reader.unacknowledged < upto.min(reader.next).min(acknowledged) {
            return Err(Error::CursorOvertaken { topic: self.name.to_string(), cursor: cursor() });
        }
        self.check_cursor(&reader.name)
    }

    /// Checks that a reader can move its cursor to `index`.
    pub(crate) fn check_reset(&mut self, reader: u64, index: u64) -> Result<(), Error> {
        if !(self.first..=self.next).contains(&index) {
            let topic = self.name.to_string();
            return Err(Error::IndexOutOfRange {
                topic,
                index,
                first: self.first,
                next: self.next,
            });
        }
        // A reset claims no entries, so no rival can have overtaken it.
        self.check_acknowledge(reader, 0, None)
    }

    /// Checks the limit of cursors before the cursor `name` is created or updated.
    pub(crate) fn check_cursor(&self, name: &[u8]) -> Result<(), Error> {
        if self.cursors.len() >= MAX_CURSORS && !self.cursors.contains_key(name) {
            return Err(Error::TooManyCursors { topic: self.name.to_string(), limit: MAX_CURSORS });
        }
        Ok(())
    }

    /// Applies a called operation to cursors and readers, after the entries were updated.
    pub(super) fn apply_called_cursors(&mut self, operation: &Operation) {
        apply(&mut self.cursors, operation, self.first, self.next);
        match operation.kind {
            RecordKind::Cursor if operation.index == CURSOR_REMOVED => {
                let removed = self.readers.values_mut().filter(|r| r.name == operation.payload);
                removed.for_each(|reader| reader.removed = true);
            }
            RecordKind::Truncate => {
                self.removal_count += 1;
                // A purge that is not written yet can still fail.
                let purged = self.written.entries.first();
                for reader in self.readers.values_mut() {
                    reader.truncate(self.next);
                    reader.forget_truncations(purged);
                    reader.unacknowledged = reader.unacknowledged.min(self.next);
                }
            }
            _ => {}
        }
    }

    /// Applies a written operation to the readers.
    pub(super) fn apply_written_cursors(&mut self, operation: &Operation) {
        if operation.kind == RecordKind::Truncate {
            let end = self.written.entries.next();
            self.readers.values_mut().for_each(|r| r.next_written = r.next_written.min(end));
        }
    }

    /// Returns the readers that a reset after operation `written` has moved to their stored
    /// positions, and marks those whose acknowledgement after it has failed. Their next
    /// acknowledgement would otherwise skip entries.
    pub(super) fn revert_readers(&mut self, written: Lsn) {
        for reader in self.readers.values_mut() {
            let failed = reader.claims.drain(..).filter(|(lsn, _)| *lsn > written);
            reader.failed_ends.extend(failed.map(|(_, end)| end));
        }
        for reader in self.readers.values_mut().filter(|reader| reader.reset_by > written) {
            let stored = self.cursors.get(&reader.name).copied().unwrap_or(self.first);
            reader.is_displaced |= reader.next != stored;
            reader.reset_to(stored);
        }
    }

    /// Reverts the visible cursors to the written ones.
    pub(super) fn revert_cursors(&mut self) {
        self.cursors = self.written.cursors.clone();
        self.removal_count += 1;
        let end = self.written.entries.next();
        for reader in self.readers.values_mut() {
            reader.removed &= !self.cursors.contains_key(&reader.name);
            let next = reader.next_written.min(end);
            // A truncation that has failed no longer limits an acknowledgement of all entries.
            for (_, claimed) in reader.claims.iter_mut().filter(|(_, end)| *end == reader.next) {
                *claimed = next.max(*claimed);
            }
            reader.truncate(next);
            reader.next = next;
            reader.next_written = next;
            let acknowledged = self.cursors.get(&reader.name).copied();
            reader.unacknowledged = reader.unacknowledged.min(acknowledged.unwrap_or(0));
        }
    }
}

impl WrittenTopic {
    /// Validates a cursor record from disk.
    pub(crate) fn accepts_cursor(&self, index: u64, name: &[u8]) -> bool {
        let is_in_bounds = (self.entries.first()..=self.entries.next()).contains(&index);
        (is_in_bounds || index == CURSOR_REMOVED)
            && (1..256).contains(&name.len())
            && std::str::from_utf8(name).is_ok()
    }
}

impl LogState {
    /// Queues an acknowledgement of the entries before `operation.index`. The index is limited to
    /// entries that the reader has received, for a batch by its `generation`. A cursor never moves
    /// back.
    pub(crate) fn acknowledge(
        &mut self,
        reader: u64,
        mut operation: Operation,
        generation: Option<u64>,
    ) {
        let topic = self.topic_mut(operation.topic);
        let at = topic.cursor(&operation.payload).unwrap_or(topic.first());
        let position = topic.reader(reader);
        let upto = position.covered_end(operation.index, generation.unwrap_or(position.generation));
        for (id, open) in
            topic.readers.iter_mut().filter(|(_, open)| open.name == operation.payload)
        {
            if *id == reader {
                open.unacknowledged = open.unacknowledged.max(upto);
                open.forget_truncations(upto);
            } else {
                open.has_rival |= upto > at;
            }
        }
        operation.index = upto.max(at);
        let id = operation.topic;
        self.enqueue(operation);
        if upto > at {
            let Self { last, written, .. } = *self;
            let claims = &mut self.topic_mut(id).reader_mut(reader).claims;
            claims.drain(..claims.partition_point(|(lsn, _)| *lsn <= written));
            claims.push((last, upto));
        }
    }

    /// Queues a cursor record with any index of its topic, and moves the open cursors of that name
    /// there. Their next acknowledgement would otherwise undo it. `caller` is one of the readers.
    pub(crate) fn reset_cursor(&mut self, caller: u64, operation: Operation) {
        self.enqueue(operation.clone());
        let lsn = self.last;
        let topic = self.topic_mut(operation.topic);
        for (id, reader) in &mut topic.readers {
            if reader.name == operation.payload && !reader.removed {
                if *id == caller {
                    reader.unnoticed_end = 0;
                } else if reader.unacknowledged < reader.next {
                    reader.unnoticed_end = reader.next;
                }
                reader.reset_to(operation.index);
                reader.reset_by = lsn;
            }
        }
        // A read in progress must not advance its cursor from the earlier position.
        topic.removal_count += 1;
        self.wake_readers(operation.topic);
    }

    /// Wakes the cursors that wait for entries of a topic, after the state is unlocked.
    pub(super) fn wake_readers(&mut self, topic: u32) {
        let waiters = std::mem::take(&mut self.topic_mut(topic).entry_waiters);
        self.to_wake.extend(waiters.into_values());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::index::EntryIndex;

    #[test]
    fn cursor_records_need_a_name_and_a_position_in_the_topic() {
        let written =
            WrittenTopic { entries: EntryIndex::with_bounds(5, 7), ..WrittenTopic::default() };
        let accepted: Vec<_> =
            (0..20).filter(|index| written.accepts_cursor(*index, b"c")).collect();
        assert_eq!(accepted, [5, 6, 7]);
        assert!(written.accepts_cursor(CURSOR_REMOVED, b"c"));
        assert!(written.accepts_cursor(5, &[b'c'; 255]));
        for name in [&b""[..], &[b'c'; 256], b"\xff"] {
            assert!(
                !written.accepts_cursor(5, name) && !written.accepts_cursor(CURSOR_REMOVED, name)
            );
        }
    }
}
