//! Recovery: rebuilds the state in memory from the segments. Only reads; the caller makes the
//! result durable.
//!
//! Recovery scans the last segment. Its first frame, the checkpoint, lists the entries that still
//! exist. The footers of the sealed segments contain their locations. A sealed segment without a
//! valid footer is scanned too.

pub(crate) mod replay;
pub(crate) mod scan;

use std::collections::BTreeMap;
use std::path::Path;

use octopii_vfs::{FileKind, Vfs};

use crate::error::OpenError;
use crate::format::footer::{FooterSummary, HEADER_LEN};
use crate::format::run::EntryRun;
use crate::format::segment::{FIRST_VERSION, REMOVAL_VERSION, SegmentHeader};
use crate::format::{PAGE, segment};
use crate::recovery::replay::{ReplayedSegment, damaged, replay};
use crate::recovery::scan::{FrameScanner, SegmentFile};
use crate::state::TopicState;
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{Mutex, lock};

/// Content after the last complete frame of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    /// No frame follows: only zeroes, the end of the file, or old bytes of a reused file.
    Clean,
    /// Part of a write that a crash interrupted. It was never acknowledged as synced, and recovery
    /// ignores it.
    Incomplete {
        /// Start of the incomplete write in the last segment, in bytes.
        offset: u64,
    },
}

/// A segment that belongs to the log.
#[derive(Debug)]
pub(crate) struct RecoveredSegment {
    pub(crate) file: SegmentFile,
    pub(crate) header: SegmentHeader,
    /// End of its frames in bytes.
    pub(crate) end: u64,
    pub(crate) frames: u64,
    pub(crate) has_footer: bool,
}

/// Position at which the log continues after recovery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogPosition {
    /// Sequence number of the next segment to create.
    pub(crate) next_segment: u64,
    /// End of the frames in its predecessor.
    pub(crate) predecessor_end: u64,
    /// Number of the next frame.
    pub(crate) next_frame: u64,
    /// Format version of the last segment.
    pub(crate) version: u32,
}

impl LogPosition {
    pub(crate) const START: Self =
        Self { next_segment: 1, predecessor_end: 0, next_frame: 1, version: FIRST_VERSION };
}

/// State of a log, recovered from its segments.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    pub(crate) topics: BTreeMap<u32, TopicState>,
    /// Highest id in the footers and the last segment, including those of removed topics.
    pub(crate) last_topic_id: Option<u32>,
    /// Consecutive segments, in order. Each has at least one frame.
    pub(crate) segments: Vec<RecoveredSegment>,
    /// Obsolete segment files: created but never used, or purged but not yet removed.
    pub(crate) obsolete: Vec<SegmentFile>,
    pub(crate) position: LogPosition,
    /// Offset in the last segment of the first frame that is not proven to be synced.
    pub(crate) unsynced_from: u64,
    /// End of an incomplete write in the last segment, or the end of its frames if there is none.
    ///
    /// `None` if complete frames follow a lost one. New frames then go to another segment.
    /// Otherwise, a new frame in the place of the lost one would make the later frames valid again.
    pub(crate) incomplete_end: Option<u64>,
    pub(crate) tail: Tail,
}

/// Opens all segment files of `dir`, in order.
pub(crate) fn list(
    vfs: &dyn Vfs,
    dir: &Path,
    open: impl Fn(std::path::PathBuf, u64) -> Result<Option<SegmentFile>, OpenError>,
) -> Result<Vec<SegmentFile>, OpenError> {
    let entries = vfs.read_dir(dir).map_err(OpenError::io("list", dir))?;
    let mut files = Vec::new();
    for entry in entries {
        if let Some(sequence) = segment::parse_file_name(&entry.name)
            && entry.metadata.kind == FileKind::File
        {
            files.extend(open(dir.join(&entry.name), sequence)?);
        }
    }
    Ok(files)
}

/// Segment files, split into the segments of the log and obsolete files.
#[derive(Debug, Default)]
pub(crate) struct SortedFiles {
    pub(crate) segments: Vec<(SegmentFile, SegmentHeader)>,
    obsolete: Vec<SegmentFile>,
}

/// Separates the segments of the log from leftovers of a crash. `files` must be sorted by sequence.
pub(crate) fn sort(mut files: Vec<SegmentFile>) -> Result<SortedFiles, OpenError> {
    let mut obsolete = Vec::new();
    // The log syncs the header before it writes the first frame. A file without a valid header
    // therefore never contained frames.
    if let Some(last) = files.pop_if(|last| last.header.is_none()) {
        if !last.unused && !FrameScanner::new(&last, 0).is_zero_from(PAGE)? {
            return Err(damaged(&last, 0, "the segment's header is not valid", Vec::new()));
        }
        obsolete.push(last);
    }
    // The log removes purged segments from the oldest on, but a crash can restore some of them. If
    // a segment is missing for another reason, recovery later finds its entries missing.
    let gap = files.windows(2).rposition(|pair| pair[0].sequence + 1 != pair[1].sequence);
    if let Some(gap) = gap {
        obsolete.extend(files.drain(..=gap));
    }
    let mut segments = Vec::with_capacity(files.len());
    for file in files {
        match file.header.filter(|h| h.sequence == file.sequence) {
            Some(header) => segments.push((file, header)),
            None => return Err(damaged(&file, 0, "the segment's header is not valid", Vec::new())),
        }
    }
    Ok(SortedFiles { segments, obsolete })
}

/// Recovers the state from `files`, with up to `threads` threads.
pub(crate) fn recover(files: Vec<SegmentFile>, threads: usize) -> Result<RecoveredLog, OpenError> {
    let SortedFiles { mut segments, mut obsolete } = sort(files)?;
    let mut tail = Tail::Clean;
    let mut last = None;
    let mut stated_end = None;
    while let Some((file, header)) = segments.pop() {
        let replayed = replay(&file, &header, stated_end)?;
        let incomplete_end = incomplete_end(&file, &header, &replayed)?;
        if stated_end.is_none() && incomplete_end > replayed.end {
            tail = Tail::Incomplete { offset: replayed.end };
        }
        if replayed.frames > 0 {
            last = Some((file, header, ReplayedSegment { incomplete_end, ..replayed }));
            break;
        }
        // This segment was never used. Its predecessor was complete when it was created.
        stated_end = Some(header.predecessor_end);
        obsolete.push(file);
    }
    let Some((file, header, replayed)) = last else {
        let position = LogPosition::START;
        let topics = BTreeMap::new();
        let segments = Vec::new();
        return Ok(RecoveredLog {
            topics,
            last_topic_id: None,
            segments,
            obsolete,
            position,
            unsynced_from: 0,
            incomplete_end: None,
            tail,
        });
    };
    let ReplayedSegment { end, frames, unsynced_from, incomplete_end, topics, last_topic_id } =
        replayed;
    let has_stale_frames = FrameScanner::new(&file, header.salt).find_header(end + PAGE)?.is_some();
    let incomplete_end = (!has_stale_frames).then_some(incomplete_end);
    let position = LogPosition {
        next_segment: file.sequence + 1,
        predecessor_end: end,
        next_frame: header.first_frame.wrapping_add(frames),
        version: header.version,
    };

    let successors: Vec<SegmentHeader> =
        segments.iter().skip(1).map(|(_, header)| *header).chain([header]).collect();
    let sealed: Vec<_> = segments.into_iter().zip(successors).collect();
    let contents =
        in_parallel(&sealed, threads, |((file, header), next)| contents(file, header, next))?;
    let mut runs: BTreeMap<u32, Vec<EntryRun>> = BTreeMap::new();
    let mut known = Vec::with_capacity(sealed.len() + 1);
    for (((file, header), next), contents) in sealed.into_iter().zip(contents) {
        for (topic, run) in contents.runs {
            runs.entry(topic).or_default().push(run);
        }
        let end = next.predecessor_end;
        known.push(RecoveredSegment {
            file,
            header,
            end,
            frames: contents.frames,
            has_footer: contents.has_footer,
        });
    }
    known.push(RecoveredSegment { file, header, end, frames, has_footer: false });

    let last_topic_id = last_topic_id.max(runs.keys().next_back().copied());
    if header.version >= REMOVAL_VERSION {
        runs.retain(|id, _| topics.contains_key(id));
    }
    let topics = merge(topics, runs, &known[0].file)?;
    Ok(RecoveredLog {
        topics,
        last_topic_id,
        segments: known,
        obsolete,
        position,
        unsynced_from,
        incomplete_end,
        tail,
    })
}

/// Returns the end of an incomplete write after the last frame.
fn incomplete_end(
    file: &SegmentFile,
    header: &SegmentHeader,
    replayed: &ReplayedSegment,
) -> Result<u64, OpenError> {
    // In a reused file, old bytes always follow the frames.
    if header.reused || FrameScanner::new(file, header.salt).is_zero_from(replayed.end)? {
        return Ok(replayed.incomplete_end);
    }
    Ok(file.len)
}

/// Content of a sealed segment.
#[derive(Debug)]
struct SealedSegmentContents {
    frames: u64,
    runs: Vec<(u32, EntryRun)>,
    has_footer: bool,
}

fn contents(
    file: &SegmentFile,
    header: &SegmentHeader,
    next: &SegmentHeader,
) -> Result<SealedSegmentContents, OpenError> {
    let contents = match footer(file, header, next)? {
        Some(summary) => {
            SealedSegmentContents { frames: summary.frames, runs: summary.runs, has_footer: true }
        }
        None => {
            let ReplayedSegment { frames, topics, .. } =
                replay(file, header, Some(next.predecessor_end))?;
            let runs = topics.into_iter().flat_map(|(topic, state)| {
                state.written.entries.into_runs().into_iter().map(move |run| (topic, run))
            });
            SealedSegmentContents { frames, runs: runs.collect(), has_footer: false }
        }
    };
    if header.first_frame.wrapping_add(contents.frames) != next.first_frame {
        let detail = "the next segment file does not start at the sequence number where this file \
            ends";
        return Err(damaged(file, next.predecessor_end, detail, Vec::new()));
    }
    Ok(contents)
}

/// Returns the footer of a sealed segment, if it exists and is valid. Without a footer the segment
/// must be scanned; no data is lost.
pub(crate) fn footer(
    file: &SegmentFile,
    header: &SegmentHeader,
    next: &SegmentHeader,
) -> Result<Option<FooterSummary>, OpenError> {
    let at = next.predecessor_end;
    let left = file.len.saturating_sub(at);
    let read = |len: usize| {
        let mut bytes = vec![0; len];
        file.file
            .read_exact_at(&mut bytes, at)
            .map(|()| bytes)
            .map_err(OpenError::io("read", &file.path))
    };
    if left < HEADER_LEN as u64 {
        return Ok(None);
    }
    let len = read(HEADER_LEN)?.first_chunk().and_then(FooterSummary::stated_len);
    let Some(len) = len.filter(|len| *len as u64 <= left) else { return Ok(None) };
    let summary = FooterSummary::decode(&read(len)?, header.salt, at, file.len);
    Ok(summary.filter(|s| {
        s.sequence == header.sequence
            && s.first_frame == header.first_frame
            && s.first_frame.wrapping_add(s.frames) == next.first_frame
    }))
}

/// Combines the runs of the sealed segments, in order, with those of the last segment in `topics`.
/// Runs that remain in `sealed` belong to no known topic.
pub(crate) fn combine(
    topics: &mut BTreeMap<u32, TopicState>,
    sealed: &mut BTreeMap<u32, Vec<EntryRun>>,
) {
    for (id, topic) in topics {
        let last = std::mem::take(&mut topic.written.entries);
        let entries = &mut topic.written.entries;
        let bounds = (last.first(), last.next());
        sealed
            .remove(id)
            .into_iter()
            .flatten()
            .chain(last.into_runs())
            .for_each(|run| entries.add_run(run));
        entries.clip(bounds.0, bounds.1);
        topic.revert_to_written();
    }
}

/// Like [`combine`], but returns an error if entries are missing.
fn merge(
    mut topics: BTreeMap<u32, TopicState>,
    mut sealed: BTreeMap<u32, Vec<EntryRun>>,
    first: &SegmentFile,
) -> Result<BTreeMap<u32, TopicState>, OpenError> {
    combine(&mut topics, &mut sealed);
    let holes = topics.values().filter_map(|topic| {
        let hole = topic.written.entries.holes().next()?;
        Some((topic.name.to_string(), hole))
    });
    let holes: Vec<_> = holes.collect();
    if !sealed.is_empty() {
        return Err(damaged(
            first,
            0,
            "a topic with entries is missing in the checkpoint",
            Vec::new(),
        ));
    }
    if !holes.is_empty() {
        return Err(damaged(first, 0, "segments before this one are missing", holes));
    }
    Ok(topics)
}

/// Returns the number of threads for scanning segments. The limit avoids contention on the disk.
pub(crate) fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get().min(8))
}

/// Applies `work` to all `items`. Returns the results, or the first error, in the order of the
/// items.
pub(crate) fn in_parallel<T: Sync, R: Send, E: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let threads = threads.min(items.len());
    if threads <= 1 {
        return items.iter().map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let done = Mutex::new(BTreeMap::new());
    let run = || {
        loop {
            let i = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(i) else { break };
            let result = work(item);
            lock(&done).insert(i, result);
        }
    };
    crate::sync::thread::scope(|scope| {
        for _ in 1..threads {
            // The threads so far do the work of one that the system refuses.
            if crate::sync::try_spawn(scope, run).is_err() {
                break;
            }
        }
        run();
    });
    std::mem::take(&mut *lock(&done)).into_values().collect()
}
