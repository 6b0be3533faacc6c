//! Reads all valid records of a log, even if it is damaged.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_vfs::Vfs;

use crate::error::{Damage, OpenError};
use crate::format::PAGE;
use crate::format::frame::HEADER_LEN as FRAME_HEADER_LEN;
use crate::format::record::{self, CURSOR_REMOVED, HEADER_LEN, RecordHeader, RecordKind};
use crate::format::segment::SegmentHeader;
use crate::recovery::replay::damage;
use crate::recovery::scan::{FrameProbe, FrameScanner, SegmentFile, next_frame};
use crate::tools::inspect::{MAX_ATTEMPTS, changing, open_all};

/// An item that [`dump`] passes to its callback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DumpItem {
    /// A record with a valid checksum.
    Record(DumpedRecord),
    /// Damaged bytes. The dump continues at the next valid frame or record.
    Damaged(Damage),
}

/// A record of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DumpedRecord {
    /// Sequence number of its segment.
    pub segment: u64,
    /// Offset of the record in the segment, in bytes.
    pub offset: u64,
    /// Name of the topic. Empty if the record with the name is damaged.
    pub topic: Arc<str>,
    /// Effect of the record.
    pub change: DumpedChange,
}

/// Effect of a record on its topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DumpedChange {
    /// Appends an entry, or moves an existing one to this segment.
    Entry {
        /// Index of the entry.
        index: u64,
        /// Whether the entry was moved from an older segment.
        relocated: bool,
        /// Content of the entry.
        entry: Bytes,
    },
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries before this index.
    Purge(u64),
    /// Sets a metadata value.
    Metadata {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
    },
    /// Moves or removes a cursor.
    Cursor {
        /// Name of the cursor.
        name: Bytes,
        /// New position. `None` if the cursor is removed.
        position: Option<u64>,
    },
    /// Defines the name of the topic.
    Define,
    /// States the bounds of the topic at the start of a segment.
    Bounds {
        /// Index of the first entry.
        first: u64,
        /// Index of the next entry to be appended.
        next: u64,
    },
    /// Removes the topic with all its content.
    Remove,
}

/// Passes all records of the log in `dir` to `visit`, in order, until `visit` breaks.
///
/// Damage does not stop the dump, so it can recover entries from a log that cannot be opened. It
/// returns all records with valid checksums. That includes truncated and purged entries, and
/// incomplete writes that were never acknowledged.
///
/// Changes nothing and takes no lock, so the log may be open. The dump then contains every entry
/// that existed at its start and is not purged meanwhile, and perhaps later ones.
///
/// # Errors
/// Fails if files cannot be read, or if a later version wrote them. Also fails if an open log keeps
/// reusing its files faster than `visit` takes their records.
pub fn dump(
    dir: impl AsRef<Path>,
    vfs: &Arc<dyn Vfs>,
    mut visit: impl FnMut(DumpItem) -> ControlFlow<()>,
) -> Result<(), OpenError> {
    let mut names = BTreeMap::new();
    // Sequence number of a segment, and the offset of its next frame.
    let mut position = (0, PAGE);
    for _ in 0..MAX_ATTEMPTS {
        let files = open_all(dir.as_ref(), vfs)?;
        let mut is_complete = true;
        for (i, listed) in files.iter().enumerate() {
            if listed.sequence < position.0 {
                continue;
            }
            let mut dump =
                SegmentDumper { file: &listed.refresh()?, names: &mut names, visit: &mut visit };
            let next = files.get(i + 1);
            let Some(header) = listed.header else {
                if dump.lacks_header(next.is_none())?
                    && dump.damaged(0, "no valid header").is_break()
                {
                    return Ok(());
                }
                continue;
            };
            position = position.max((listed.sequence, PAGE));
            let end = next.and_then(|next| next.header).map(|next| next.predecessor_end);
            match dump.segment(&header, &mut position.1, end)? {
                SegmentDumpEnd::Complete => {}
                SegmentDumpEnd::Stopped => return Ok(()),
                // The log has moved the remaining entries of the segment to its end.
                SegmentDumpEnd::Reused => is_complete = false,
            }
        }
        if is_complete {
            return Ok(());
        }
    }
    Err(changing("dump", dir.as_ref()))
}

/// Pauses in which an open log can complete its last frame, in milliseconds.
const WRITE_PAUSES: [u64; 4] = [1, 10, 100, 400];

/// End of the dump of one segment.
enum SegmentDumpEnd {
    Complete,
    /// The callback has ended the dump.
    Stopped,
    /// An open log has purged the segment, and uses the file for another one.
    Reused,
}

struct SegmentDumper<'a, V> {
    file: &'a SegmentFile,
    names: &'a mut BTreeMap<u32, Arc<str>>,
    visit: &'a mut V,
}

impl<V: FnMut(DumpItem) -> ControlFlow<()>> SegmentDumper<'_, V> {
    /// Returns whether the header is damaged. The last file can be so new that it has none.
    fn lacks_header(&self, is_last: bool) -> Result<bool, OpenError> {
        if self.file.unused || is_last && FrameScanner::new(self.file, 0).is_zero_from(PAGE)? {
            return Ok(false);
        }
        let now = self.file.refresh()?;
        Ok(now.header.is_none() && !now.unused)
    }

    /// Dumps the frames of the segment from `offset` on, and advances it. They end at `end`, if it
    /// is known.
    fn segment(
        &mut self,
        header: &SegmentHeader,
        offset: &mut u64,
        end: Option<u64>,
    ) -> Result<SegmentDumpEnd, OpenError> {
        let mut scanner = FrameScanner::new(self.file, header.salt);
        while end.is_none_or(|end| *offset < end) {
            let at = *offset;
            let (frame, is_whole) = match scanner.frame_at(at)? {
                FrameProbe::Frame(frame) => (Some(frame), true),
                FrameProbe::BadBody => (scanner.header_at(at)?, false),
                FrameProbe::Nothing => (None, false),
            };
            let body = frame
                .map(|frame| scanner.body(at, &frame).map(Bytes::copy_from_slice))
                .transpose()?;
            let mut next = None;
            if !is_whole {
                let found = scanner.find_header(at + PAGE)?.map(|(at, _)| at);
                next = found.filter(|at| end.is_none_or(|end| *at < end)).or(end);
                if let Some(outcome) =
                    self.read_again(header, at, frame.is_some() && next.is_none())?
                {
                    return Ok(outcome);
                }
            }
            let flow = if let Some((frame, body)) = frame.zip(body) {
                *offset = next_frame(at, &frame);
                self.body(at + FRAME_HEADER_LEN as u64, &body, header.salt, is_whole)
            } else {
                let Some(next) = next else { break };
                *offset = next;
                self.damaged(at, "no valid frame before the next one")
            };
            if flow.is_break() {
                return Ok(SegmentDumpEnd::Stopped);
            }
        }
        Ok(SegmentDumpEnd::Complete)
    }

    /// Checks whether an open log is the reason for an invalid frame at `offset`. Returns `None` if
    /// it is not.
    ///
    /// `may_be_in_progress` is true if the frame has begun and no other one follows it.
    #[expect(
        clippy::disallowed_methods,
        reason = "the writer can be another process, so there is no event"
    )]
    fn read_again(
        &self,
        header: &SegmentHeader,
        offset: u64,
        may_be_in_progress: bool,
    ) -> Result<Option<SegmentDumpEnd>, OpenError> {
        let mut pauses = WRITE_PAUSES.into_iter();
        loop {
            let now = self.file.refresh()?;
            // The frame was written after the start of the dump, which ends before it.
            if matches!(
                FrameScanner::new(&now, header.salt).frame_at(offset)?,
                FrameProbe::Frame(_)
            ) {
                return Ok(Some(SegmentDumpEnd::Complete));
            }
            // Reusing a file replaces its header first, so this check comes after the read.
            if self.file.refresh()?.header != Some(*header) {
                return Ok(Some(SegmentDumpEnd::Reused));
            }
            if !may_be_in_progress {
                return Ok(None);
            }
            let Some(pause) = pauses.next() else { return Ok(None) };
            std::thread::sleep(Duration::from_millis(pause));
        }
    }

    /// Dumps the records of the frame body at offset `at`.
    fn body(&mut self, at: u64, body: &Bytes, salt: u64, is_whole: bool) -> ControlFlow<()> {
        let mut damaged_before = false;
        for item in record::split(body) {
            let Some((header, offset, payload)) = item else {
                return self.damaged(at, "the rest of the frame has no valid records");
            };
            let record = &body[offset..offset + HEADER_LEN + payload.len()];
            if is_whole || record::is_intact(record, salt) {
                damaged_before = false;
                let payload = body.slice_ref(payload);
                self.record(at + offset as u64, &header, payload)?;
            } else if !std::mem::replace(&mut damaged_before, true) {
                self.damaged(at + offset as u64, "the record does not match its checksum")?;
            }
        }
        ControlFlow::Continue(())
    }

    fn record(&mut self, offset: u64, header: &RecordHeader, payload: Bytes) -> ControlFlow<()> {
        let index = header.index;
        let change = match header.kind {
            RecordKind::Append => DumpedChange::Entry { index, relocated: false, entry: payload },
            RecordKind::Relocate => DumpedChange::Entry { index, relocated: true, entry: payload },
            RecordKind::Truncate => DumpedChange::Truncate(index),
            RecordKind::Purge => DumpedChange::Purge(index),
            RecordKind::Remove => DumpedChange::Remove,
            RecordKind::Metadata => {
                let key = payload.slice(..payload.len().min(index as usize));
                DumpedChange::Metadata { value: payload.slice(key.len()..), key }
            }
            RecordKind::Cursor => DumpedChange::Cursor {
                name: payload,
                position: (index != CURSOR_REMOVED).then_some(index),
            },
            RecordKind::Define => {
                self.names.insert(header.topic, String::from_utf8_lossy(&payload).into());
                DumpedChange::Define
            }
            RecordKind::Bounds => match payload.first_chunk() {
                Some(next) => {
                    DumpedChange::Bounds { first: index, next: u64::from_le_bytes(*next) }
                }
                None => return self.damaged(offset, "bounds without an end"),
            },
        };
        let topic = self.names.get(&header.topic).cloned().unwrap_or_default();
        (self.visit)(DumpItem::Record(DumpedRecord {
            segment: self.file.sequence,
            offset,
            topic,
            change,
        }))
    }

    fn damaged(&mut self, offset: u64, detail: &str) -> ControlFlow<()> {
        (self.visit)(DumpItem::Damaged(damage(self.file, offset, detail, Vec::new())))
    }
}
