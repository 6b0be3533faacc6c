//! Copies the readable content of a damaged log to a new log.

mod readable;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{LockGuard, Vfs};

use crate::commit::read;
use crate::commit::shared::SharedLog;
use crate::commit::writer::SegmentWriter;
use crate::error::{Damage, Error, OpenError};
use crate::format::record::RecordKind;
use crate::log::WriteAheadLog;
use crate::options::{Committer, Options};
use crate::recovery::LogPosition;
use crate::state::backpressure::SpaceRequest;
use crate::state::spares::SpareFiles;
use crate::state::{LogState, Operation};
use crate::tools::inspect::open_all;
use readable::{ReadableLog, read_all};

/// Bytes of entries copied at a time.
const COPY_SIZE: usize = 4 << 20;

/// Result of [`salvage`]: the copied topics and the losses.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Salvage {
    /// All topics, sorted by name.
    pub topics: Vec<SalvagedTopic>,
    /// All damage found. It includes damage without data loss, for example to a redundant
    /// structure.
    pub damage: Vec<Damage>,
    /// Whether unreadable parts of the log may contain topics that `topics` lacks.
    pub may_lack_topics: bool,
}

impl Salvage {
    /// Returns whether the new log has the complete content of the damaged log.
    pub fn is_complete(&self) -> bool {
        !self.may_lack_topics && self.topics.iter().all(SalvagedTopic::is_complete)
    }
}

/// Result of salvaging one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SalvagedTopic {
    /// Name of the topic. Empty if the name is lost; such a topic is not in the new log.
    pub name: String,
    /// Entries in the new log. Their indexes are unchanged.
    pub kept: Range<u64>,
    /// Unreadable entries.
    pub lost: Vec<Range<u64>>,
    /// Readable entries that are not in the new log, because lost entries separate them from
    /// `kept`.
    pub omitted: Vec<Range<u64>>,
    /// Whether an unreadable commit may have changed the topic. More entries may be missing at its
    /// end, and some of the kept ones may have been truncated.
    pub may_be_incomplete: bool,
}

impl SalvagedTopic {
    /// Returns whether the new log has the complete topic: entries, metadata and cursors.
    pub fn is_complete(&self) -> bool {
        !self.may_be_incomplete && self.lost.is_empty() && !self.name.is_empty()
    }
}

/// Error of [`salvage`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SalvageError {
    /// The directory has no segment files, or only one without content.
    #[error("{dir} contains no log", dir = dir.display())]
    NoLog {
        /// Directory of the damaged log.
        dir: PathBuf,
    },
    /// The damaged log cannot be read at all.
    #[error("nothing was salvaged: {0}")]
    Unreadable(#[source] OpenError),
    /// A read of the damaged log failed during copying.
    #[error("the damaged log could not be read completely: {reason}; remove {out}, then try again", out = out.display())]
    Interrupted {
        /// Directory of the new log.
        out: PathBuf,
        /// Error of the read.
        #[source]
        reason: Error,
    },
    /// The directory for the new log is not empty.
    #[error("{out} is not empty; choose a new directory for the salvaged log", out = out.display())]
    NotEmpty {
        /// Directory of the new log.
        out: PathBuf,
    },
    /// The new log could not be created.
    #[error("the new log could not be created: {0}")]
    Create(#[source] OpenError),
    /// The new log could not be written.
    #[error("the new log could not be written: {reason}; remove {out}, then try again", out = out.display())]
    Write {
        /// Directory of the new log.
        out: PathBuf,
        /// Error of the write.
        #[source]
        reason: Error,
    },
}

/// Copies the verified content of the log in `dir` to a new log in `out`. Returns the losses. Does
/// not change `dir`, which must not be open as a log.
///
/// - An undamaged topic is copied completely: entries, indexes, metadata and cursors.
/// - A log cannot have gaps. From a topic with lost entries, only the longest range without a gap
///   is copied. If several are equally long, it is the last one. Entries keep their indexes, and
///   appending continues after the last copied entry.
/// - The cursors of a damaged topic move to the nearest copied entry. Its metadata is omitted,
///   because a lost commit may have changed it. Consumers notice a missing value, but not an
///   outdated one.
///
/// Metadata and cursors are written last, in one commit. An incomplete new log has neither.
/// `options` apply to the new log; their file system is used for both logs.
///
/// # Errors
/// [`SalvageError`] lists the errors. Damage is not an error; the result contains it.
pub fn salvage(
    dir: impl AsRef<Path>,
    out: impl AsRef<Path>,
    options: Options,
) -> Result<Salvage, SalvageError> {
    salvage_log(dir.as_ref(), out.as_ref(), options)
}

fn salvage_log(dir: &Path, out: &Path, options: Options) -> Result<Salvage, SalvageError> {
    let vfs = Arc::clone(&options.vfs);
    if vfs.read_dir(out).is_ok_and(|names| !names.is_empty()) {
        return Err(SalvageError::NotEmpty { out: out.to_owned() });
    }
    let files = open_all(dir, &vfs).map_err(SalvageError::Unreadable)?;
    let ReadableLog { topics, segments, damage, doubtful, may_lack_topics } =
        read_all(files).map_err(SalvageError::Unreadable)?;
    if segments.is_empty() && damage.is_empty() {
        return Err(SalvageError::NoLog { dir: dir.to_owned() });
    }
    let ids: Vec<u32> = topics.keys().copied().collect();
    let source = read_only(dir, vfs, LogState::new(topics, segments));
    let log = WriteAheadLog::open(out, options).map_err(SalvageError::Create)?;
    let mut copy = SalvageCopy { source, log, out, metadata_and_cursors: Vec::new() };
    let mut topics = Vec::new();
    for id in ids {
        topics.push(copy.topic(id, doubtful.contains(&id))?);
    }
    copy.finish()?;
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Salvage { topics, damage, may_lack_topics })
}

/// Creates a view of a log that is only read, so it needs no lock.
fn read_only(dir: &Path, vfs: Arc<dyn Vfs>, state: LogState) -> SharedLog {
    #[derive(Debug)]
    struct Unlocked;
    impl LockGuard for Unlocked {}

    let options =
        Options { vfs: Arc::clone(&vfs), committer: Committer::Caller, ..Options::default() };
    let position = LogPosition::START;
    let writer = SegmentWriter::new(
        vfs,
        dir.to_owned(),
        options.segment_size,
        None,
        position,
        SpareFiles::default(),
    );
    SharedLog::new(dir.to_owned(), options, state, writer, Box::new(Unlocked))
}

struct SalvageCopy<'a> {
    source: SharedLog,
    log: WriteAheadLog,
    out: &'a Path,
    /// Metadata and cursors, which are written last.
    metadata_and_cursors: Vec<Operation>,
}

impl SalvageCopy<'_> {
    fn topic(&mut self, id: u32, may_be_incomplete: bool) -> Result<SalvagedTopic, SalvageError> {
        let lost = self.find_lost(id).map_err(|reason| self.interrupted(reason))?;
        let (name, bounds) = {
            let state = self.source.state();
            let topic = state.topic(id);
            (topic.name.to_string(), topic.first()..topic.next())
        };
        let (kept, omitted) = longest_range(&bounds, &lost);
        let mut topic = SalvagedTopic { name, kept, lost, omitted, may_be_incomplete };
        if topic.name.is_empty() {
            topic.omitted.push(std::mem::replace(&mut topic.kept, bounds.end..bounds.end));
            return Ok(topic);
        }
        let target = self.log.topic(&topic.name).map_err(|reason| self.unwritten(reason))?;
        // The operations become durable when the new log is closed.
        drop(target.purge(topic.kept.start).map_err(|reason| self.unwritten(reason))?);
        let mut at = topic.kept.start;
        while at < topic.kept.end {
            let entries = read::range(&self.source, id, at..topic.kept.end, COPY_SIZE);
            let entries = entries.map_err(|reason| self.interrupted(reason))?;
            let mut batch = self.log.batch();
            for (index, entry) in entries {
                at = index + 1;
                batch.append(&target, entry);
            }
            drop(self.log.commit(batch).map_err(|reason| self.unwritten(reason))?);
        }
        let state = self.source.state();
        let written = &state.topic(id).written;
        if topic.is_complete() {
            for (key, value) in &written.metadata {
                let payload = Bytes::from([key.as_ref(), value.as_ref()].concat());
                self.metadata_and_cursors.push(Operation::new(
                    RecordKind::Metadata,
                    target.id(),
                    key.len() as u64,
                    payload,
                ));
            }
        }
        for (name, position) in &written.cursors {
            let position = (*position).clamp(topic.kept.start, topic.kept.end);
            self.metadata_and_cursors.push(Operation::new(
                RecordKind::Cursor,
                target.id(),
                position,
                name.clone(),
            ));
        }
        drop(state);
        Ok(topic)
    }

    /// Returns the unreadable entries, in order.
    fn find_lost(&self, id: u32) -> Result<Vec<Range<u64>>, Error> {
        let mut lost: Vec<Range<u64>> = Vec::new();
        let (mut at, end) = {
            let state = self.source.state();
            (state.topic(id).first(), state.topic(id).next())
        };
        while at < end {
            let missing = match read::range(&self.source, id, at..end, COPY_SIZE) {
                Ok(entries) => match entries.last() {
                    Some((last, _)) => {
                        at = last + 1;
                        continue;
                    }
                    None => {
                        let state = self.source.state();
                        let mut holes = state.topic(id).written.entries.holes();
                        holes.find(|hole| hole.contains(&at)).unwrap_or(at..end)
                    }
                },
                Err(Error::Damaged(damage)) => {
                    let entry = damage.topics.first().map(|(_, entries)| entries.clone());
                    entry.filter(|entry| entry.end > at).unwrap_or(at..at + 1)
                }
                Err(other) => return Err(other),
            };
            at = missing.end;
            match lost.last_mut().filter(|last| last.end == missing.start) {
                Some(last) => last.end = missing.end,
                None => lost.push(missing),
            }
        }
        Ok(lost)
    }

    fn finish(self) -> Result<(), SalvageError> {
        let operations = self.metadata_and_cursors;
        let finished = self.log.handle().submit(&SpaceRequest::NONE, |state| {
            for operation in operations {
                state.enqueue(operation);
            }
            Ok(None)
        });
        let closed = finished.and_then(|ticket| ticket.wait()).and_then(|()| self.log.close());
        closed.map_err(|reason| SalvageError::Write { out: self.out.to_owned(), reason })
    }

    fn interrupted(&self, reason: Error) -> SalvageError {
        SalvageError::Interrupted { out: self.out.to_owned(), reason }
    }

    fn unwritten(&self, reason: Error) -> SalvageError {
        SalvageError::Write { out: self.out.to_owned(), reason }
    }
}

/// Splits `bounds` at the `lost` entries. Returns the longest remaining range, the last one if
/// several are equally long, and the other ranges.
fn longest_range(bounds: &Range<u64>, lost: &[Range<u64>]) -> (Range<u64>, Vec<Range<u64>>) {
    let starts = std::iter::once(bounds.start).chain(lost.iter().map(|lost| lost.end));
    let ends = lost.iter().map(|lost| lost.start).chain([bounds.end]);
    let mut ranges: Vec<_> = starts.zip(ends).map(|(start, end)| start..end).collect();
    let longest = ranges.iter().enumerate().max_by_key(|(_, range)| range.end - range.start);
    let kept = ranges.remove(longest.map_or(0, |(at, _)| at));
    ranges.retain(|range| !range.is_empty());
    (kept, ranges)
}
