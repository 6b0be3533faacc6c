//! Writes frames to segments, extends segments and syncs them. A lock ensures that only one thread
//! uses it at a time.

use std::hash::{BuildHasher, Hasher};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_vfs::internal::lacks_descriptors;
use octopii_vfs::{FileHandle, OpenMode, Vfs};

use crate::error::{CommitError, is_full};
use crate::format::frame::{self, FrameHeader, FrameKind};
use crate::format::record::RecordHeader;
use crate::format::segment::{SegmentHeader, file_name};
use crate::format::{PAGE, pages};
use crate::recovery::{LogPosition, RecoveredSegment};
use crate::state::Operation;
use crate::state::spares::SpareFiles;
use crate::sync::thread;

/// Bounds of the step by which a segment grows. Each step doubles the prepared space within these
/// bounds.
const GROWTH: std::ops::RangeInclusive<u64> = (256 << 10)..=(4 << 20);
/// Minimum size of a large frame. The writer does not zero the space for large frames, and bypasses
/// the page cache.
///
/// For such frames, syncing metadata costs less than writing the bytes twice. Copying them into new
/// cache pages costs more than the disk write.
const DIRECT_WRITE_SIZE: u64 = 256 << 10;
/// Pause after a call that has found no free file descriptor.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(10);
static ZEROES: [u8; 128 << 10] = [0; 128 << 10];

/// The segment that receives new frames.
#[derive(Debug)]
struct ActiveSegment {
    file: FileHandle,
    header: SegmentHeader,
    /// Offset of the next frame, a multiple of [`PAGE`].
    end: u64,
    /// End of the prepared space. From `end` to here the file contains zeroes or old bytes, so a
    /// write allocates nothing.
    prepared: u64,
    /// Maximum end of the frames.
    limit: u64,
    /// Whether `sync_data` has covered everything before `end`.
    synced: bool,
}

/// Purpose of a frame. It determines how much of the reserve of a segment the frame may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FramePurpose {
    /// The frame has entries. It may not use the reserve.
    Entries,
    /// The frame has no entries. It may use half of the reserve.
    Upkeep,
    /// The frame makes a segment obsolete. It may use the whole reserve.
    FreeSpace,
}

/// What a frame needs of its segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameNeeds {
    /// Length of the body in bytes.
    pub(crate) body: u64,
    pub(crate) purpose: FramePurpose,
    /// Lowest format version that has all its records.
    pub(crate) version: u32,
}

/// Counters of the writer since the log was opened.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct WriterStats {
    pub(crate) commits: u64,
    pub(crate) syncs: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug)]
pub(crate) struct SegmentWriter {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    segment_size: u64,
    /// Bytes reserved at the end of each segment, so that purging works on a full disk. See
    /// [`FramePurpose`].
    reserve: u64,
    seed: Option<u64>,
    active: Option<ActiveSegment>,
    position: LogPosition,
    /// Frames before this number are durable.
    synced_frames: u64,
    spares: SpareFiles,
    buffer: Vec<u8>,
    pub(crate) work: WriterStats,
}

impl SegmentWriter {
    /// Creates a writer that starts a new segment with the first frame, unless
    /// [`resume`](Self::resume) is called. All frames before `position` must be synced.
    pub(crate) fn new(
        vfs: Arc<dyn Vfs>,
        dir: PathBuf,
        segment_size: u64,
        seed: Option<u64>,
        position: LogPosition,
        spares: SpareFiles,
    ) -> Self {
        Self {
            vfs,
            dir,
            segment_size,
            reserve: (segment_size / 8 / PAGE * PAGE).clamp(2 * PAGE, 64 << 10),
            seed,
            active: None,
            position,
            synced_frames: position.next_frame,
            spares,
            buffer: Vec::new(),
            work: WriterStats::default(),
        }
    }

    /// Continues in the last recovered segment, after its last frame. A new segment would need
    /// space, which a full disk has only after a purge.
    pub(crate) fn resume(mut self, last: Option<&RecoveredSegment>) -> Self {
        self.active = last.map(|RecoveredSegment { file, header, end, .. }| {
            let prepared = (file.len / PAGE * PAGE).max(*end);
            // If the segment is larger than the current segment size, its reserve stays available.
            let reserve_end = (end + self.reserve).min(prepared).min(u64::from(u32::MAX));
            let limit = self.segment_size.max(reserve_end);
            ActiveSegment {
                file: Arc::clone(&file.file),
                header: *header,
                end: *end,
                prepared,
                limit,
                synced: true,
            }
        });
        self
    }

    pub(crate) fn active_sequence(&self) -> Option<u64> {
        self.active.as_ref().map(|a| a.header.sequence)
    }

    /// Ensures that a frame fits into the active segment, and starts a new segment if necessary.
    ///
    /// A new segment begins with the operations of `checkpoint`, which recreate all topics. Returns
    /// the header and the file of a new segment. Waits for its file descriptor while the log
    /// `may_wait`.
    pub(crate) fn prepare_space(
        &mut self,
        frame: FrameNeeds,
        checkpoint: impl Fn() -> Vec<Operation>,
        may_wait: &dyn Fn() -> bool,
    ) -> Result<Option<(SegmentHeader, FileHandle)>, CommitError> {
        match self.try_prepare_space(frame, &checkpoint, may_wait) {
            Err(CommitError::Full(_)) if self.spares.release(&*self.vfs) => {
                self.try_prepare_space(frame, &checkpoint, may_wait)
            }
            other => other,
        }
    }

    fn try_prepare_space(
        &mut self,
        frame: FrameNeeds,
        checkpoint: &impl Fn() -> Vec<Operation>,
        may_wait: &dyn Fn() -> bool,
    ) -> Result<Option<(SegmentHeader, FileHandle)>, CommitError> {
        let needed = pages(frame::HEADER_LEN as u64 + frame.body);
        let reserve = match frame.purpose {
            FramePurpose::Entries => self.reserve,
            FramePurpose::Upkeep => self.reserve / 2 / PAGE * PAGE,
            FramePurpose::FreeSpace => 0,
        };
        let mut begun = None;
        let is_full = self.active.as_ref().is_none_or(|a| a.end + needed + reserve > a.limit);
        if is_full || frame.version > self.position.version {
            let checkpoint = checkpoint();
            let body: u64 = checkpoint.iter().map(|o| o.len() as u64).sum();
            let checkpoint_len = pages(frame::HEADER_LEN as u64 + body);
            let head = PAGE + checkpoint_len;
            let extent = FrameExtent::of_frame(head, needed, reserve);
            let least = head + needed + self.reserve;
            // Checkpoints use at most half of the log. Otherwise, moving live entries would free no
            // space, and would never end.
            let limit = least.max((least + 2 * checkpoint_len).min(u64::from(u32::MAX)));
            self.begin_segment(frame.version, self.segment_size.max(limit), &extent, may_wait)?;
            self.write_frame(FrameKind::Checkpoint, checkpoint.iter(), |_| {})?;
            begun = self.active.as_ref().map(|a| (a.header, Arc::clone(&a.file)));
        }
        let active = self.active.as_mut().expect("a segment was just started");
        extend(active, &FrameExtent::of_frame(active.end, needed, reserve))?;
        Ok(begun)
    }

    /// Writes a frame into the space that [`Self::prepare_space`] prepared. Passes the offset of
    /// each record in the segment to `placed`, in order.
    pub(crate) fn write_frame<'a>(
        &mut self,
        kind: FrameKind,
        operations: impl Iterator<Item = &'a Operation> + Clone,
        mut placed: impl FnMut(u32),
    ) -> Result<(), CommitError> {
        let active = self.active.as_mut().expect("the space was prepared");
        let body_len: usize = operations.clone().map(Operation::len).sum();
        let frame_len = pages((frame::HEADER_LEN + body_len) as u64) as usize;
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.reserve(frame_len + PAGE as usize);
        // Direct I/O needs a page-aligned buffer. The reserved capacity is sufficient, so the
        // buffer does not move below.
        let start = buffer.as_ptr().align_offset(PAGE as usize);
        buffer.resize(start + frame::HEADER_LEN, 0);
        let mut records_crc = 0;
        for operation in operations {
            placed(active.end as u32 + (buffer.len() - start) as u32);
            let header = RecordHeader {
                kind: operation.kind,
                topic: operation.topic,
                index: operation.index,
                len: operation.payload.len() as u32,
            };
            let header = header.encode(operation.payload_crc, active.header.salt);
            records_crc = crc32c::crc32c_append(records_crc, &header);
            buffer.extend_from_slice(&header);
            buffer.extend_from_slice(&operation.payload);
        }
        let header = FrameHeader {
            kind,
            body_len: u32::try_from(body_len).map_err(|_| {
                CommitError::Fatal("write a frame over 4 GiB", io::ErrorKind::FileTooLarge.into())
            })?,
            records_crc,
            number: self.position.next_frame,
            synced: self.synced_frames,
        };
        buffer.resize(start + frame_len, 0);
        let bytes = &mut buffer[start..];
        bytes[..frame::HEADER_LEN].copy_from_slice(&header.encode(active.header.salt, active.end));
        active.synced = false;
        let written = if bytes.len() as u64 >= DIRECT_WRITE_SIZE {
            active.file.write_all_at_uncached(bytes, active.end)
        } else {
            active.file.write_all_at(bytes, active.end)
        };
        written.map_err(|e| CommitError::Fatal("write", e))?;
        active.end += frame_len as u64;
        self.position.next_frame += 1;
        self.work.commits += u64::from(kind == FrameKind::Batches);
        self.work.bytes += frame_len as u64;
        // Release the memory of an unusually large batch.
        if buffer.capacity() > 16 << 20 {
            *buffer = Vec::new();
        }
        Ok(())
    }

    /// Returns the prepared bytes that remain in the active segment. Using them needs no more disk
    /// space.
    pub(crate) fn prepared_left(&self) -> u64 {
        self.active.as_ref().map_or(0, |a| a.limit.min(a.prepared).saturating_sub(a.end))
    }

    /// Makes all written frames durable.
    pub(crate) fn sync(&mut self) -> Result<(), CommitError> {
        if let Some(active) = self.active.as_mut().filter(|a| !a.synced) {
            active.file.sync_data().map_err(|e| CommitError::Fatal("sync", e))?;
            active.synced = true;
            self.work.syncs += 1;
        }
        self.synced_frames = self.position.next_frame;
        Ok(())
    }

    /// Keeps the files of obsolete segments for reuse, or removes them.
    pub(crate) fn retire_segments(&mut self, retired: Vec<(u64, FileHandle)>, is_full: bool) {
        self.spares.retire(&*self.vfs, &self.dir, self.segment_size, retired, is_full);
    }

    pub(crate) fn release_spares(&mut self) {
        self.spares.release(&*self.vfs);
    }

    /// Returns the number of files kept for reuse.
    pub(crate) fn spares(&self) -> usize {
        self.spares.len()
    }

    fn begin_segment(
        &mut self,
        version: u32,
        limit: u64,
        first_extent: &FrameExtent,
        may_wait: &dyn Fn() -> bool,
    ) -> Result<(), CommitError> {
        if limit > u64::from(u32::MAX) {
            return Err(CommitError::Fatal(
                "write a segment over 4 GiB",
                io::ErrorKind::FileTooLarge.into(),
            ));
        }
        // The new header states the end of the predecessor's frames, so they must be durable first.
        self.sync()?;
        let predecessor_end = self.active.as_ref().map_or(self.position.predecessor_end, |a| a.end);
        let sequence = self.position.next_segment;
        let header = SegmentHeader {
            version: version.max(self.position.version),
            sequence,
            salt: self.salt(sequence),
            first_frame: self.position.next_frame,
            predecessor_end,
            reused: false,
        };
        let path = self.dir.join(file_name(sequence));
        let active = match self.open_segment(&path, header, limit, first_extent, may_wait) {
            Ok(active) => active,
            Err(failure) => {
                if matches!(failure, CommitError::Full(_)) {
                    match self.vfs.remove_file(&path) {
                        Err(e) if e.kind() != io::ErrorKind::NotFound => {
                            return Err(CommitError::Fatal("remove an unfinished segment", e));
                        }
                        _ => {}
                    }
                }
                return Err(failure);
            }
        };
        self.work.syncs += 1;
        self.position.version = header.version;
        self.position.next_segment += 1;
        self.position.predecessor_end = predecessor_end;
        self.active = Some(active);
        // A past burst must not keep its memory.
        self.buffer = Vec::new();
        Ok(())
    }

    /// Creates a segment file. The header is durable before the first frame is written, so a file
    /// without a valid header never contained a frame.
    fn open_segment(
        &mut self,
        path: &Path,
        mut header: SegmentHeader,
        limit: u64,
        first_extent: &FrameExtent,
        may_wait: &dyn Fn() -> bool,
    ) -> Result<ActiveSegment, CommitError> {
        let spare = self.spares.take(&*self.vfs, path)?;
        header.reused = spare.is_some();
        let (file, prepared) = match spare {
            Some(spare) => spare,
            None => match with_descriptor(may_wait, || self.vfs.open(path, OpenMode::CreateNew)) {
                Ok(file) => (file, 0),
                Err(e) if is_full(&e) => return Err(CommitError::Full(e)),
                Err(e) => return Err(CommitError::Fatal("create a segment", e)),
            },
        };
        let mut active = ActiveSegment { file, header, end: PAGE, prepared, limit, synced: true };
        extend(&mut active, first_extent)?;
        active
            .file
            .write_all_at(&header.encode(), 0)
            .map_err(|e| CommitError::Fatal("write", e))?;
        active.file.sync_data().map_err(|e| CommitError::Fatal("sync", e))?;
        with_descriptor(may_wait, || self.vfs.sync_dir(&self.dir))
            .map_err(|e| CommitError::Fatal("sync the directory", e))?;
        Ok(active)
    }

    fn salt(&self, sequence: u64) -> u64 {
        match self.seed {
            Some(seed) => {
                let mut mix =
                    seed ^ sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.position.next_frame;
                mix = (mix ^ (mix >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                mix = (mix ^ (mix >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                mix ^ (mix >> 31)
            }
            // The salt is not a secret, and programs that use only the log need not build `rand`.
            None => std::hash::RandomState::new().build_hasher().finish(),
        }
    }
}

/// Repeats `call` while it lacks a file descriptor, if the log `may_wait`. A failed open has
/// written nothing, so this repeats no write and no sync.
#[expect(clippy::disallowed_methods, reason = "no event tells that a descriptor is free")]
fn with_descriptor<T>(
    may_wait: &dyn Fn() -> bool,
    call: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match call() {
            Err(e) if lacks_descriptors(&e) && may_wait() => {
                thread::sleep(DESCRIPTOR_PAUSE);
            }
            result => return result,
        }
    }
}

/// Space for a frame.
struct FrameExtent {
    /// Range of a large frame, which needs no zeroes. Empty for small frames.
    untouched: Range<u64>,
    end: u64,
}

impl FrameExtent {
    /// Returns the extent of a frame of `needed` bytes at `at`, followed by `reserve` bytes.
    fn of_frame(at: u64, needed: u64, reserve: u64) -> Self {
        let end = at + needed;
        Self {
            untouched: if needed >= DIRECT_WRITE_SIZE { at..end } else { at..at },
            end: end + reserve,
        }
    }
}

/// Allocates space up to at least the end of `extent` and fills it with zeroes. Later syncs then
/// write no metadata.
fn extend(active: &mut ActiveSegment, extent: &FrameExtent) -> Result<(), CommitError> {
    if extent.end <= active.prepared {
        return Ok(());
    }
    let least = pages(extent.end);
    let step = active.prepared.clamp(*GROWTH.start(), *GROWTH.end());
    let ahead = (active.prepared + step).min(active.limit);
    if extent.untouched.is_empty() && ahead > least {
        match extend_to(active, extent, ahead) {
            // The space may suffice for this frame alone.
            Err(CommitError::Full(_)) => {}
            outcome => return outcome,
        }
    }
    extend_to(active, extent, least)
}

fn extend_to(
    active: &mut ActiveSegment,
    extent: &FrameExtent,
    target: u64,
) -> Result<(), CommitError> {
    let full_or_fatal = |e| {
        if is_full(&e) { CommitError::Full(e) } else { CommitError::Fatal("extend a segment", e) }
    };
    active.file.allocate(target).map_err(full_or_fatal)?;
    let mut at = active.prepared;
    while at < target {
        if extent.untouched.contains(&at) {
            at = extent.untouched.end;
            continue;
        }
        let end = if at < extent.untouched.start { extent.untouched.start } else { target };
        let n = (end - at).min(ZEROES.len() as u64);
        active.file.write_all_at(&ZEROES[..n as usize], at).map_err(full_or_fatal)?;
        at += n;
    }
    active.prepared = target;
    Ok(())
}
