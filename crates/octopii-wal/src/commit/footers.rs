//! Footers of sealed segments. The log writes a footer when the end of a segment is final, and
//! reads it to locate entries.
//!
//! A footer repeats information of the frames, so it is not synced. If a power cut destroys a
//! footer, the log scans the segment and writes the footer again.

use std::io;
use std::sync::Arc;

use octopii_vfs::FileHandle;

use crate::commit::shared::SharedLog;
use crate::error::{CommitError, Damage, Error, is_full};
use crate::format::footer::{self, FooterSummary, SLOTS_PER_PIECE};
use crate::format::pages;
use crate::format::run::{EntryRun, FooterSlots, Slot, Slots};
use crate::format::segment::{SegmentHeader, file_name};
use crate::recovery::replay::replay;
use crate::recovery::scan::SegmentFile;
use crate::state::LogState;

/// A segment that needs a footer.
struct PendingFooter {
    file: FileHandle,
    header: SegmentHeader,
    /// Offset of the footer.
    at: u64,
    summary: FooterSummary,
}

impl SharedLog {
    /// Writes the missing footers of all segments that have a successor, and drops their entry
    /// locations from memory.
    ///
    /// The caller must hold the writer, or have exclusive access to the log.
    pub(crate) fn write_footers(&self) -> Result<(), CommitError> {
        let pending: Vec<PendingFooter> = pending_footers(&self.state());
        for segment in pending {
            match write(&segment) {
                Ok((pages, summary)) => self.use_footer(&segment, pages, summary),
                // The next call tries again. The locations stay in memory until then.
                Err(e) if is_full(&e) => {}
                Err(e) => return Err(CommitError::Fatal("write the footer of a segment", e)),
            }
        }
        Ok(())
    }

    /// Scans a sealed segment for its entries, because its footer is damaged. The next
    /// [`Self::write_footers`] writes the footer again.
    pub(crate) fn rebuild_slots(&self, sequence: u64) -> Result<(), Error> {
        let found = {
            let state = self.state();
            let mut segments = state.segments.range(sequence..);
            // If the segment was purged meanwhile, `segments` starts with a later one.
            let own = segments.next().filter(|(found, _)| **found == sequence);
            own.zip(segments.next()).map(|((_, segment), (_, next))| {
                (FileHandle::clone(&segment.file), segment.header, next.header.predecessor_end)
            })
        };
        let Some((file, header, end)) = found else { return Ok(()) };
        let path = self.dir.join(file_name(sequence));
        let mut scanned = SegmentFile::from_handle(file, path.clone(), sequence)
            .and_then(|file| replay(&file, &header, Some(end)))
            .map_err(Error::from_reading)?;
        let mut state = self.state();
        for (id, topic) in &mut state.topics {
            let local = scanned.topics.remove(id).map(|t| t.written.entries).unwrap_or_default();
            let mut is_whole = true;
            topic.written.entries.replace_slots(sequence, |run| {
                let found = local.find(run.first, run.end - run.first).map(|found| found.slots);
                // The scan may find only some of the entries.
                let found = found.filter(|slots| slots.len() == run.end - run.first);
                is_whole &= found.is_some();
                found
            });
            if !is_whole {
                return Err(Error::Damaged(Arc::new(Damage {
                    segment: path,
                    offset: end,
                    detail: "the index (footer) of a write-ahead log file lists entries that are \
                        not in the file"
                        .to_owned(),
                    topics: vec![(topic.name.to_string(), topic.first()..topic.next())],
                })));
            }
        }
        // Request a new footer only now: it is built from the locations in memory, which must be
        // complete.
        if let Some(segment) = state.segments.get_mut(&sequence) {
            segment.has_footer = false;
        }
        Ok(())
    }

    fn use_footer(&self, segment: &PendingFooter, pages: u64, summary: u32) {
        let mut state = self.state();
        let mut number = 0;
        // The order equals that of the summary, because nothing was written meanwhile.
        for topic in state.topics.values_mut() {
            topic.written.entries.replace_slots(segment.header.sequence, |run| {
                let count = run.end - run.first;
                let slots = FooterSlots { pages, number, count, bytes: run.bytes(), summary };
                number += count;
                Some(Slots::Footer(slots))
            });
        }
        if let Some(segment) = state.segments.get_mut(&segment.header.sequence) {
            segment.has_footer = true;
        }
    }
}

/// Returns the segments without a footer that have a successor. The successor states their end.
fn pending_footers(state: &LogState) -> Vec<PendingFooter> {
    let segments = state.segments.values();
    let pairs = segments.clone().zip(segments.skip(1)).filter(|(segment, _)| !segment.has_footer);
    let pending = pairs.map(|(segment, next)| {
        let header = segment.header;
        let runs = state.topics.iter().flat_map(|(id, topic)| {
            let runs = topic.written.entries.runs().filter(|run| run.segment == header.sequence);
            runs.map(|run| (*id, run.clone()))
        });
        let summary = FooterSummary {
            sequence: header.sequence,
            first_frame: header.first_frame,
            frames: next.header.first_frame - header.first_frame,
            runs: runs.collect(),
        };
        PendingFooter {
            file: FileHandle::clone(&segment.file),
            header,
            at: next.header.predecessor_end,
            summary,
        }
    });
    pending.collect()
}

/// Writes the footer. Returns the offset of its slots and the checksum of the summary.
fn write(segment: &PendingFooter) -> io::Result<(u64, u32)> {
    let salt = segment.header.salt;
    let summary = segment.summary.encode(salt);
    let checksum = footer::summary_checksum(&summary);
    let first = segment.at + pages(summary.len() as u64);
    segment.file.write_all_at(&summary, segment.at)?;
    let mut slots = segment.summary.runs.iter().flat_map(|(_, run)| live_slots(run));
    let mut at = first;
    loop {
        let piece: Vec<Slot> = slots.by_ref().take(SLOTS_PER_PIECE).copied().collect();
        if piece.is_empty() {
            return Ok((first, checksum));
        }
        let bytes = footer::encode_slots(&piece, at, salt, checksum);
        segment.file.write_all_at(&bytes, at)?;
        at += bytes.len() as u64;
    }
}

fn live_slots(run: &EntryRun) -> &[Slot] {
    match &run.slots {
        Slots::Memory(slots) => &slots[(run.first - run.base) as usize..],
        Slots::Footer(_) => &[],
    }
}

/// Reads slots from a footer. Returns `None` if they do not match their checksum.
pub(crate) fn read_slots(
    file: &FileHandle,
    range: &FooterSlots,
    salt: u64,
) -> io::Result<Option<Vec<Slot>>> {
    let bytes_range = footer::slots_range(range);
    let mut bytes = vec![0; (bytes_range.end - bytes_range.start) as usize];
    match file.read_exact_at(&mut bytes, bytes_range.start) {
        Ok(()) => Ok(footer::decode_slots(&bytes, range, salt)),
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(e) => Err(e),
    }
}
