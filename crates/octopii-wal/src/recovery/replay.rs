//! Replays the frames of one segment to rebuild the state of its topics.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Damage, OpenError};
use crate::format::PAGE;
use crate::format::frame::{self, FrameHeader, FrameKind};
use crate::format::record::{self, RecordHeader, RecordKind};
use crate::format::run::Slot;
use crate::format::segment::SegmentHeader;
use crate::options::MAX_INDEX;
use crate::recovery::scan::{FrameProbe, FrameScanner, SegmentFile, next_frame};
use crate::state::index::{EntryIndex, RecordLocation};
use crate::state::{Operation, TopicState};

/// Result of replaying a segment.
#[derive(Debug)]
pub(crate) struct ReplayedSegment {
    /// End of its frames in bytes.
    pub(crate) end: u64,
    pub(crate) frames: u64,
    /// Offset of the first frame that no later frame in the segment marks as synced.
    pub(crate) unsynced_from: u64,
    /// End of the last page with a valid frame header. It is beyond `end` if a write was
    /// interrupted.
    pub(crate) incomplete_end: u64,
    /// State of all topics at the end of the segment. Locations are known only for entries in this
    /// segment.
    pub(crate) topics: BTreeMap<u32, TopicState>,
    /// Highest id of a topic, including the removed ones.
    pub(crate) last_topic_id: Option<u32>,
}

/// Reads and verifies all frames of `file`.
///
/// For a sealed segment, `limit` is the known end of the frames. In the last segment the frames end
/// at the first invalid one.
pub(crate) fn replay(
    file: &SegmentFile,
    header: &SegmentHeader,
    limit: Option<u64>,
) -> Result<ReplayedSegment, OpenError> {
    let mut replay = RecordReplay::default();
    let mut scanner = FrameScanner::new(file, header.salt);
    let mut offset = PAGE;
    let mut frames = 0;
    let mut incomplete_end = 0;
    // Frames that no later frame marks as synced.
    let mut unsynced = VecDeque::new();
    while limit.is_none_or(|limit| offset < limit) {
        let number = header.first_frame.wrapping_add(frames);
        let bad = match scanner.frame_at(offset)? {
            FrameProbe::Frame(frame) if frame.number == number => {
                let expected = if frames == 0 { FrameKind::Checkpoint } else { FrameKind::Batches };
                let body = scanner.body(offset, &frame)?;
                if frame.kind != expected
                    || replay.apply_frame(file.sequence, offset, &frame, body).is_none()
                {
                    let detail = "the frame contradicts earlier frames";
                    return Err(damaged(file, offset, detail, Vec::new()));
                }
                unsynced.push_back((frame.number, offset));
                while unsynced.front().is_some_and(|(number, _)| *number < frame.synced) {
                    unsynced.pop_front();
                }
                offset = next_frame(offset, &frame);
                frames += 1;
                continue;
            }
            FrameProbe::Frame(_) => "the frame has the wrong number",
            FrameProbe::BadBody => "the frame's body does not match its checksum",
            FrameProbe::Nothing => "the frame is missing",
        };
        // A missing frame is damage if it was synced. That is certain for all frames before the end
        // that a successor states, and for frames that a later frame marks as synced.
        let later = scanner.find_later_frames(offset, number)?;
        if limit.is_none() && !later.is_marked_synced {
            incomplete_end = later.end;
            break;
        }
        // A damaged limit can be far beyond the end of the file.
        let lost = replay.find_lost(
            &mut scanner,
            offset,
            limit.map_or(file.len, |limit| limit.min(file.len)),
        )?;
        return Err(damaged(file, offset, bad, lost));
    }
    if limit.is_some_and(|limit| offset != limit) {
        let detail = "this segment file has more data than the next file's header records for it";
        return Err(damaged(file, offset, detail, Vec::new()));
    }
    let unsynced_from = unsynced.front().map_or(offset, |(_, at)| *at);
    Ok(ReplayedSegment {
        end: offset,
        frames,
        unsynced_from,
        incomplete_end: incomplete_end.max(offset),
        topics: replay.topics,
        last_topic_id: replay.last_topic_id,
    })
}

/// Rebuilds topics from records.
#[derive(Debug, Default)]
pub(crate) struct RecordReplay {
    pub(crate) topics: BTreeMap<u32, TopicState>,
    names: BTreeMap<Arc<str>, u32>,
    last_topic_id: Option<u32>,
}

impl RecordReplay {
    /// Applies the records of the frame at offset `at` of a segment. Returns `None` if they are
    /// invalid.
    fn apply_frame(
        &mut self,
        segment: u64,
        at: u64,
        header: &FrameHeader,
        body: &[u8],
    ) -> Option<()> {
        for item in record::split(body) {
            let (record, offset, payload) = item?;
            let offset = u32::try_from(at + frame::HEADER_LEN as u64 + offset as u64).ok()?;
            let place = RecordLocation { segment, slot: Slot { offset, len: record.len } };
            self.apply_record(place, &record, payload, header.kind)?;
        }
        Some(())
    }

    /// Applies the record at `at` from a frame of the given kind. Returns `None` if the record is
    /// invalid.
    pub(crate) fn apply_record(
        &mut self,
        at: RecordLocation,
        header: &RecordHeader,
        payload: &[u8],
        kind: FrameKind,
    ) -> Option<()> {
        if header.kind == RecordKind::Define {
            let name: Arc<str> = std::str::from_utf8(payload).ok()?.into();
            if self.names.contains_key(&name) {
                return None;
            }
            self.names.insert(Arc::clone(&name), header.topic);
            self.last_topic_id = self.last_topic_id.max(Some(header.topic));
            if self.topics.insert(header.topic, TopicState::new(name)).is_some() {
                return None;
            }
        }
        let topic = self.topics.get_mut(&header.topic)?;
        match header.kind {
            RecordKind::Append if header.index != topic.written.entries.next() => return None,
            RecordKind::Relocate => {
                return topic.written.entries.relocate(header.index, at).then_some(());
            }
            RecordKind::Remove => {
                self.names.remove(&topic.name);
                self.topics.remove(&header.topic);
                return Some(());
            }
            RecordKind::Purge if header.index > MAX_INDEX => return None,
            RecordKind::Cursor if !topic.written.accepts_cursor(header.index, payload) => {
                return None;
            }
            RecordKind::Metadata if header.index > payload.len() as u64 => return None,
            RecordKind::Bounds => {
                let next = u64::from_le_bytes(payload.try_into().ok()?);
                if kind != FrameKind::Checkpoint || next < header.index || next > 2 * MAX_INDEX {
                    return None;
                }
                topic.written.entries = EntryIndex::with_bounds(header.index, next);
                return Some(());
            }
            _ => {}
        }
        // Entries stay on disk. Only metadata and cursor names are copied into memory.
        let payload = match header.kind {
            RecordKind::Metadata | RecordKind::Cursor => Bytes::copy_from_slice(payload),
            _ => Bytes::new(),
        };
        let operation = Operation {
            kind: header.kind,
            topic: header.topic,
            index: header.index,
            payload,
            payload_crc: 0,
        };
        topic.written.apply(&operation, at);
        Some(())
    }

    /// Removes the topic with this name, if it exists.
    pub(crate) fn remove_named(&mut self, name: &str) {
        if let Some(id) = self.names.remove(name) {
            self.topics.remove(&id);
        }
    }

    /// Returns the entries that a damaged frame contained, derived from the frames after it.
    fn find_lost(
        &self,
        scanner: &mut FrameScanner<'_>,
        from: u64,
        end: u64,
    ) -> Result<Vec<(String, Range<u64>)>, OpenError> {
        let mut seen: BTreeMap<u32, u64> = BTreeMap::new();
        let mut offset = from + PAGE;
        while offset < end {
            let FrameProbe::Frame(header) = scanner.frame_at(offset)? else {
                offset += PAGE;
                continue;
            };
            for (record, ..) in record::split(scanner.body(offset, &header)?).flatten() {
                if record.kind == RecordKind::Append {
                    seen.entry(record.topic).or_insert(record.index);
                }
            }
            offset = next_frame(offset, &header);
        }
        let lost = seen.into_iter().filter_map(|(id, index)| {
            let topic = self.topics.get(&id)?;
            let next = topic.written.entries.next();
            (next < index).then(|| (topic.name.to_string(), next..index))
        });
        Ok(lost.collect())
    }
}

pub(crate) fn damage(
    file: &SegmentFile,
    offset: u64,
    detail: &str,
    topics: Vec<(String, Range<u64>)>,
) -> Damage {
    Damage { segment: file.path.clone(), offset, detail: detail.to_owned(), topics }
}

pub(crate) fn damaged(
    file: &SegmentFile,
    offset: u64,
    detail: &str,
    topics: Vec<(String, Range<u64>)>,
) -> OpenError {
    OpenError::Damaged(damage(file, offset, detail, topics))
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{OpenMode, RealVfs, Vfs};

    use super::*;

    /// Found by fuzzing: the search for lost entries continued page by page to the end that the
    /// successor's header stated.
    #[test]
    fn end_beyond_the_file_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let header = SegmentHeader {
            version: 1,
            sequence: 1,
            salt: 9,
            first_frame: 1,
            predecessor_end: 0,
            reused: false,
        };
        let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
        file.write_all_at(&header.encode(), 0).unwrap();
        file.set_len(3 * PAGE).unwrap();
        let file = SegmentFile::from_handle(file, path, 1).unwrap();
        let error = replay(&file, &header, Some(u64::MAX / PAGE * PAGE)).unwrap_err();
        assert!(matches!(error, OpenError::Damaged(damage) if damage.offset == PAGE));
    }
}
