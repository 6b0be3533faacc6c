//! Collects the readable content of a damaged log. Works like recovery, but records damage instead
//! of returning an error.

use std::collections::{BTreeMap, BTreeSet};

use crate::commit::footers::read_slots;
use crate::commit::shared::FRAME_TARGET;
use crate::error::{Damage, OpenError};
use crate::format::PAGE;
use crate::format::footer::FooterSummary;
use crate::format::frame::{self, FrameKind};
use crate::format::record::{self, HEADER_LEN, RecordHeader, RecordKind};
use crate::format::run::{EntryRun, Slot, Slots};
use crate::format::segment::{REMOVAL_VERSION, SegmentHeader};
use crate::options::MAX_INDEX;
use crate::recovery::replay::{RecordReplay, damage};
use crate::recovery::scan::{FrameProbe, FrameScanner, SegmentFile, next_frame};
use crate::recovery::{combine, footer};
use crate::state::index::RecordLocation;
use crate::state::{Segment, TopicState};

/// Readable content of a log.
#[derive(Debug, Default)]
pub(crate) struct ReadableLog {
    /// The topics. Lost entries are holes in their indexes.
    pub(crate) topics: BTreeMap<u32, TopicState>,
    pub(crate) segments: BTreeMap<u64, Segment>,
    pub(crate) damage: Vec<Damage>,
    /// Topics that an unreadable operation may have changed.
    pub(crate) doubtful: BTreeSet<u32>,
    /// Whether an unreadable operation may have created a topic.
    pub(crate) may_lack_topics: bool,
}

/// Reads the segments in `files`, which must be in order. Changes nothing.
pub(crate) fn read_all(mut files: Vec<SegmentFile>) -> Result<ReadableLog, OpenError> {
    let mut found = ReadableLog::default();
    if let Some(last) = files.last().filter(|last| last.header.is_none())
        && (last.unused || FrameScanner::new(last, 0).is_zero_from(PAGE)?)
    {
        // The last segment was created but never used.
        files.pop();
    }
    let newest = files.last().map(|file| file.sequence);
    let mut segments = Vec::new();
    for file in files {
        match file.header.filter(|header| header.sequence == file.sequence) {
            Some(header) => segments.push((file, header)),
            None => {
                found.damage.push(damage(
                    &file,
                    0,
                    "the segment's header is not valid",
                    Vec::new(),
                ));
            }
        }
    }
    // The newest checkpoint contains everything except the entries. Later frames are replayed after
    // it.
    let mut base = segments.len();
    while let Some(previous) = base.checked_sub(1) {
        base = previous;
        if has_checkpoint(&segments[base])? {
            break;
        }
    }
    let mut sealed: BTreeMap<u32, Vec<EntryRun>> = BTreeMap::new();
    let mut scan = SalvageScan::default();
    // Unreadable operations may have removed entries in the segments up to this one.
    let mut unsure_upto = 0;
    for (i, (file, header)) in segments.iter().enumerate() {
        let next = segments.get(i + 1).map(|(_, next)| next);
        let successor = next.filter(|next| next.sequence == file.sequence + 1);
        let is_followed = successor.is_some() || newest == Some(file.sequence);
        if i >= base {
            scan.segment(file, header, successor, i == base)?;
            scan.is_unsure |= !is_followed;
            continue;
        }
        let mut is_unsure = !is_followed;
        let runs = match successor
            .map(|next| complete_footer(file, header, next))
            .transpose()?
            .flatten()
        {
            Some(summary) => summary.runs,
            None => {
                let mut alone = SalvageScan::default();
                alone.segment(file, header, successor, true)?;
                is_unsure |= alone.is_unsure;
                found.damage.append(&mut alone.damage);
                let of_topic = |(id, topic): (u32, TopicState)| {
                    topic.written.entries.into_runs().into_iter().map(move |run| (id, run))
                };
                alone.replay.topics.into_iter().flat_map(of_topic).collect()
            }
        };
        runs.into_iter().for_each(|(topic, run)| sealed.entry(topic).or_default().push(run));
        if is_unsure {
            unsure_upto = file.sequence;
        }
    }
    found.may_lack_topics = scan.is_unsure || segments.is_empty();
    found.damage.append(&mut scan.damage);
    found.topics = std::mem::take(&mut scan.replay.topics);
    combine(&mut found.topics, &mut sealed);
    if segments.iter().any(|(_, header)| header.version >= REMOVAL_VERSION) {
        // An intact checkpoint follows the remaining runs, so their topics have been removed.
        sealed.clear();
    }
    // Topics that are missing in the checkpoint.
    for (id, runs) in sealed {
        let topic = found.topics.entry(id).or_default();
        let entries = &mut topic.written.entries;
        runs.into_iter().for_each(|run| entries.add_run(run));
        let first = entries.runs().next().map_or(0, |run| run.first);
        entries.clip(first, entries.next());
        topic.revert_to_written();
        scan.doubtful.insert(id);
    }
    let may_be_incomplete = |id: &u32, topic: &TopicState| {
        let oldest = topic.written.entries.oldest_segment();
        scan.is_unsure
            || scan.doubtful.contains(id)
            || oldest.is_some_and(|oldest| oldest <= unsure_upto)
    };
    let doubtful = found.topics.iter().filter(|(id, topic)| may_be_incomplete(id, topic));
    found.doubtful = doubtful.map(|(id, _)| *id).collect();
    let of_file = |(file, header): (SegmentFile, SegmentHeader)| {
        (file.sequence, Segment { file: file.file, header, has_footer: false })
    };
    found.segments = segments.into_iter().map(of_file).collect();
    Ok(found)
}

fn has_checkpoint((file, header): &(SegmentFile, SegmentHeader)) -> Result<bool, OpenError> {
    let found = FrameScanner::new(file, header.salt).frame_at(PAGE)?;
    Ok(
        matches!(found, FrameProbe::Frame(f) if f.kind == FrameKind::Checkpoint && f.number == header.first_frame),
    )
}

/// Returns the footer if all its pages are valid.
fn complete_footer(
    file: &SegmentFile,
    header: &SegmentHeader,
    next: &SegmentHeader,
) -> Result<Option<FooterSummary>, OpenError> {
    let Some(summary) = footer(file, header, next)? else { return Ok(None) };
    for (_, run) in &summary.runs {
        let Slots::Footer(stretch) = &run.slots else { continue };
        let slots = read_slots(&file.file, stretch, header.salt)
            .map_err(OpenError::io("read", &file.path))?;
        if slots.is_none() {
            return Ok(None);
        }
    }
    Ok(Some(summary))
}

/// Location of a frame.
struct FrameLocation {
    segment: u64,
    salt: u64,
    offset: u64,
    kind: FrameKind,
}

/// Replays consecutive segments frame by frame.
#[derive(Debug, Default)]
struct SalvageScan {
    replay: RecordReplay,
    damage: Vec<Damage>,
    /// Topics that lost a change.
    doubtful: BTreeSet<u32>,
    /// Whether changes of unknown topics were lost.
    is_unsure: bool,
}

impl SalvageScan {
    /// Applies the readable frames of a segment. Applies its checkpoint only if the segment is the
    /// `first` one.
    fn segment(
        &mut self,
        file: &SegmentFile,
        header: &SegmentHeader,
        next: Option<&SegmentHeader>,
        first: bool,
    ) -> Result<(), OpenError> {
        let limit = next.map(|next| next.predecessor_end);
        let mut scanner = FrameScanner::new(file, header.salt);
        let mut offset = PAGE;
        let mut number = header.first_frame;
        while limit.is_none_or(|limit| offset < limit) {
            let is_checkpoint = number == header.first_frame;
            // The checkpoint of the first segment of a log is empty.
            let is_known = is_checkpoint && (!first || number == 1);
            let kind = if is_checkpoint { FrameKind::Checkpoint } else { FrameKind::Batches };
            let location =
                FrameLocation { segment: file.sequence, salt: header.salt, offset, kind };
            let found = scanner.frame_at(offset)?;
            if let FrameProbe::Frame(frame) = &found
                && frame.number == number
            {
                if !is_known {
                    for (record, at, payload) in
                        record::split(scanner.body(offset, frame)?).flatten()
                    {
                        self.record(&location, &record, at, payload);
                    }
                }
                offset = next_frame(offset, frame);
                number = number.wrapping_add(1);
                continue;
            }
            // After the last frame there may be an incomplete write that was never acknowledged.
            if limit.is_none() && !scanner.find_later_frames(offset, number)?.is_marked_synced {
                break;
            }
            self.damage.push(damage(file, offset, "a commit is partly unreadable", Vec::new()));
            let own = scanner.header_at(offset)?.filter(|own| own.number == number);
            let following =
                scanner.find_header(offset + PAGE)?.filter(|(at, _)| limit.is_none_or(|l| *at < l));
            let (end, next_number) = match (own, following, next) {
                (Some(own), ..) => (next_frame(offset, &own), number.wrapping_add(1)),
                (None, Some((at, following)), _) => (at, following.number),
                (None, None, Some(next)) => (next.predecessor_end, next.first_frame),
                (None, None, None) => break,
            };
            if !is_known {
                let at = offset + frame::HEADER_LEN as u64;
                let len = own.map_or(end.saturating_sub(at).min(FRAME_TARGET as u64), |own| {
                    u64::from(own.body_len)
                });
                let body = scanner.bytes(at, len as usize)?.unwrap_or(&[]);
                self.is_unsure |=
                    !self.damaged_frame(&location, own.map(|own| own.records_crc), body);
            }
            self.is_unsure |= next_number != number.wrapping_add(1);
            offset = end;
            number = next_number;
        }
        Ok(())
    }

    /// Applies the valid records of a damaged frame. Returns whether the topics of all other
    /// records are known. `records_crc` comes from the frame header, if that is valid.
    fn damaged_frame(
        &mut self,
        frame: &FrameLocation,
        records_crc: Option<u32>,
        body: &[u8],
    ) -> bool {
        let headers = record::split(body).flatten();
        let crc = headers
            .fold(0, |crc, (_, at, _)| crc32c::crc32c_append(crc, &body[at..at + HEADER_LEN]));
        let are_headers_whole = records_crc == Some(crc);
        let mut is_complete = true;
        let mut end = 0;
        for item in record::split(body) {
            let Some((header, at, payload)) = item else { break };
            end = at + HEADER_LEN + payload.len();
            if record::is_intact(&body[at..end], frame.salt) {
                self.record(frame, &header, at, payload);
            } else if are_headers_whole {
                self.record_lost(&header);
            } else {
                is_complete = false;
            }
        }
        // Without the frame header, the records are complete if only padding follows.
        is_complete && end > 0 && body[end..].iter().all(|byte| *byte == 0)
    }

    /// Applies the record at offset `at` of a frame body.
    fn record(&mut self, frame: &FrameLocation, header: &RecordHeader, at: usize, payload: &[u8]) {
        if header.kind == RecordKind::Define {
            // If the name is still taken, the removal of its earlier topic is unreadable.
            self.replay.remove_named(&String::from_utf8_lossy(payload));
        } else {
            let topic = self.replay.topics.entry(header.topic).or_default();
            if header.kind == RecordKind::Append && header.index <= 2 * MAX_INDEX {
                // If this is not the next index, entries or a truncation are missing.
                topic.written.entries.end_at(header.index);
            }
        }
        let offset = u32::try_from(frame.offset + (frame::HEADER_LEN + at) as u64);
        let applied = offset.ok().and_then(|offset| {
            let slot = Slot { offset, len: header.len };
            self.replay.apply_record(
                RecordLocation { segment: frame.segment, slot },
                header,
                payload,
                frame.kind,
            )
        });
        if applied.is_none() {
            self.doubtful.insert(header.topic);
        }
    }

    /// Handles a record with a valid header but a damaged payload.
    fn record_lost(&mut self, header: &RecordHeader) {
        let entries = &mut self.replay.topics.entry(header.topic).or_default().written.entries;
        match header.kind {
            RecordKind::Append if header.index <= 2 * MAX_INDEX => {
                entries.end_at(header.index);
                entries.end_at(header.index + 1);
            }
            // The original entry is in an older segment, or is missing there.
            RecordKind::Relocate => {}
            _ => {
                self.doubtful.insert(header.topic);
            }
        }
    }
}
