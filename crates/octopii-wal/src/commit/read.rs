//! Reading entries from memory and from segments.

use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::FileHandle;

use crate::commit::footers::read_slots;
use crate::commit::shared::SharedLog;
use crate::error::{Damage, Error};
use crate::format::record::{self, HEADER_LEN, RecordHeader, RecordKind};
use crate::format::run::{Slot, Slots};
use crate::format::segment::file_name;
use crate::options::MAX_ENTRY;
use crate::state::{EntrySource, Segment, TopicState};

/// Largest size in bytes of one disk read that fetches several adjacent entries.
const MAX_READ: usize = 256 << 10;
/// Number of entries to locate under one lock of the state. The limit keeps writers from waiting.
const MAX_LOOKUP: u64 = 4096;

/// Location of entries on disk.
struct DiskEntries {
    sequence: u64,
    /// File and salt of the segment. `None` if the segment is missing.
    segment: Option<(FileHandle, u64)>,
    slots: Slots,
}

/// Progress of reading a range.
struct RangeRead<'a> {
    shared: &'a SharedLog,
    topic: u32,
    /// Next index to read.
    next: u64,
    /// Bytes that may still be added. The first entry may exceed it.
    budget: usize,
    out: Vec<(u64, Bytes)>,
}

/// Reason why entries could not be read from their location.
enum ReadFailure {
    Io(io::Error),
    /// The footer of the segment is damaged. A scan of the segment can replace it.
    Footer,
    Entry {
        offset: u64,
        detail: &'static str,
    },
}

impl ReadFailure {
    fn entry(offset: usize, detail: &'static str) -> Self {
        Self::Entry { offset: offset as u64, detail }
    }
}

/// Reads entries of a topic. If the topic is removed meanwhile, the result ends early.
pub(crate) fn range(
    shared: &SharedLog,
    topic: u32,
    range: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<(u64, Bytes)>, Error> {
    let first = shared.state().topics.get(&topic).map_or(0, TopicState::first);
    let mut read = RangeRead {
        shared,
        topic,
        next: range.start.max(first),
        budget: max_bytes,
        out: Vec::new(),
    };
    while read.next < range.end && read.step(range.end)?.is_continue() {}
    Ok(read.out)
}

impl RangeRead<'_> {
    /// Reads further entries before `end`. Breaks if there are none, or if the next one exceeds the
    /// budget.
    fn step(&mut self, end: u64) -> Result<ControlFlow<()>, Error> {
        let located = {
            let state = self.shared.state();
            match state.find(self.topic, self.next, MAX_LOOKUP.min(end - self.next)) {
                None => return Ok(ControlFlow::Break(())),
                Some(EntrySource::Memory(entries)) => {
                    drop(state);
                    return Ok(entries.into_iter().try_for_each(|entry| self.add(entry)));
                }
                Some(EntrySource::Disk(found)) => {
                    let segment = state.segments.get(&found.segment);
                    let segment =
                        segment.map(|s: &Segment| (FileHandle::clone(&s.file), s.header.salt));
                    DiskEntries { sequence: found.segment, segment, slots: found.slots }
                }
            }
        };
        // Holding the file handle prevents reuse of the segment's file. The content therefore stays
        // the same, even if the entries are purged or moved meanwhile.
        match self.fetch(&located) {
            Ok(flow) => Ok(flow),
            Err(ReadFailure::Footer) => {
                self.shared.rebuild_slots(located.sequence)?;
                Ok(ControlFlow::Continue(()))
            }
            Err(ReadFailure::Entry { offset, detail }) => {
                Err(self.damaged(located.sequence, offset, detail))
            }
            Err(ReadFailure::Io(e)) => {
                Err(Error::Io { operation: "read entries", reason: Arc::new(e) })
            }
        }
    }

    /// Adds an entry if the budget allows it.
    fn add(&mut self, entry: Bytes) -> ControlFlow<()> {
        if entry.len() > self.budget && !self.out.is_empty() {
            return ControlFlow::Break(());
        }
        self.budget = self.budget.saturating_sub(entry.len());
        self.out.push((self.next, entry));
        self.next += 1;
        ControlFlow::Continue(())
    }

    fn fetch(&mut self, located: &DiskEntries) -> Result<ControlFlow<()>, ReadFailure> {
        let Some((file, salt)) = &located.segment else {
            return Err(ReadFailure::entry(0, "its segment is missing"));
        };
        let from_footer;
        let mut slots = match &located.slots {
            Slots::Memory(slots) => slots.as_slice(),
            Slots::Footer(place) => {
                let Some(slots) = read_slots(file, place, *salt).map_err(ReadFailure::Io)? else {
                    return Err(ReadFailure::Footer);
                };
                from_footer = slots;
                from_footer.as_slice()
            }
        };
        if let Some(slot) = slots.iter().find(|slot| slot.len as usize > MAX_ENTRY) {
            return Err(ReadFailure::entry(slot.offset as usize, "its length exceeds the limit"));
        }
        while !slots.is_empty() {
            let (count, end) = adjacent_slots(slots, self.budget);
            let start = slots[0].offset as usize;
            // The length in a damaged footer may be wrong. Check it against the file before
            // allocating.
            if end - start > MAX_READ && end as u64 > file.len().map_err(ReadFailure::Io)? {
                return Err(ReadFailure::entry(start, "the segment is too short"));
            }
            let mut bytes = vec![0; end - start];
            if let Err(e) = file.read_exact_at(&mut bytes, start as u64) {
                if e.kind() != io::ErrorKind::UnexpectedEof {
                    return Err(ReadFailure::Io(e));
                }
                return Err(ReadFailure::entry(start, "the segment is too short"));
            }
            let bytes = Bytes::from(bytes);
            // Share the buffer only if the entries are at least half of it. Otherwise a few small
            // entries would keep all of it in memory.
            let wanted: usize = slots[..count].iter().map(|slot| slot.len as usize).sum();
            let is_shared = wanted >= bytes.len() / 2;
            for slot in &slots[..count] {
                let at = slot.offset as usize - start;
                let record = &bytes[at..at + HEADER_LEN + slot.len as usize];
                if !self.is_next(record, *salt) {
                    return Err(ReadFailure::entry(
                        slot.offset as usize,
                        "it does not match its checksum",
                    ));
                }
                let entry = at + HEADER_LEN..at + record.len();
                let entry = if is_shared {
                    bytes.slice(entry)
                } else {
                    Bytes::copy_from_slice(&bytes[entry])
                };
                if self.add(entry).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            slots = &slots[count..];
        }
        Ok(ControlFlow::Continue(()))
    }

    fn is_next(&self, record: &[u8], salt: u64) -> bool {
        let is_ours = RecordHeader::decode(record).is_some_and(|header| {
            matches!(header.kind, RecordKind::Append | RecordKind::Relocate)
                && (header.topic, header.index) == (self.topic, self.next)
                && header.len as usize == record.len() - HEADER_LEN
        });
        is_ours && record::is_intact(record, salt)
    }

    fn damaged(&self, sequence: u64, offset: u64, detail: &str) -> Error {
        let name = self.shared.state().topics.get(&self.topic).map(|topic| topic.name.to_string());
        Error::Damaged(Arc::new(Damage {
            segment: self.shared.dir.join(file_name(sequence)),
            offset,
            detail: format!("cannot read an entry: {detail}"),
            topics: Vec::from_iter(name.map(|name| (name, self.next..self.next + 1))),
        }))
    }
}

/// Selects the first of `slots` to fetch with one read. Returns their number and their end offset.
///
/// The entries follow each other closely and fit into `budget`. The first entry is always included.
fn adjacent_slots(slots: &[Slot], budget: usize) -> (usize, usize) {
    let end_of = |slot: &Slot| slot.offset as usize + HEADER_LEN + slot.len as usize;
    let start = slots[0].offset as usize;
    let mut end = end_of(&slots[0]);
    let mut count = 1;
    let mut entries = slots[0].len as usize;
    for slot in &slots[1..] {
        entries += slot.len as usize;
        // Records of other topics and page padding can lie between two entries.
        let is_near = slot.offset as usize >= end && end_of(slot) - start <= MAX_READ;
        if !is_near || entries > budget {
            break;
        }
        end = end_of(slot);
        count += 1;
    }
    (count, end)
}
