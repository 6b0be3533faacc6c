//! Sequential reading of a segment file.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use octopii_vfs::{FileHandle, OpenMode, Vfs};

use crate::error::{OpenError, is_full};
use crate::format::frame::{self, FrameHeader};
use crate::format::record;
use crate::format::segment::{self, ReadHeader, SegmentHeader};
use crate::format::{PAGE, pages};

const WINDOW: usize = 1 << 20;

/// An opened segment file.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) sequence: u64,
    pub(crate) path: PathBuf,
    pub(crate) file: FileHandle,
    pub(crate) len: u64,
    /// `None` if the first page is not a valid header.
    pub(crate) header: Option<SegmentHeader>,
    /// Whether the first page marks the content of the file as obsolete.
    pub(crate) unused: bool,
}

/// Content at a possible start of a frame.
#[derive(Debug)]
pub(crate) enum FrameProbe {
    /// A frame with valid checksums. The scanner holds its body.
    Frame(FrameHeader),
    /// A valid header, followed by a body that does not match it.
    BadBody,
    /// No frame.
    Nothing,
}

/// Content after a missing or invalid frame.
#[derive(Debug)]
pub(crate) struct LaterFrames {
    /// Whether a later frame marks the missing one as synced.
    pub(crate) is_marked_synced: bool,
    /// End of the last page that starts with a valid frame header.
    pub(crate) end: u64,
}

impl SegmentFile {
    pub(crate) fn open(vfs: &dyn Vfs, path: PathBuf, sequence: u64) -> Result<Self, OpenError> {
        let file = vfs.open(&path, OpenMode::ReadWrite).map_err(OpenError::io("open", &path))?;
        Self::from_handle(file, path, sequence)
    }

    /// Opens a segment of a log that may be in use. Returns `None` if the file has been removed.
    pub(crate) fn open_read_only(
        vfs: &dyn Vfs,
        path: PathBuf,
        sequence: u64,
    ) -> Result<Option<Self>, OpenError> {
        match vfs.open(&path, OpenMode::Read) {
            Ok(file) => Self::from_handle(file, path, sequence).map(Some),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(reason) => Err(OpenError::Io { operation: "open", path, reason }),
        }
    }

    pub(crate) fn from_handle(
        file: FileHandle,
        path: PathBuf,
        sequence: u64,
    ) -> Result<Self, OpenError> {
        let len = file.len().map_err(OpenError::io("get the length of", &path))?;
        let mut head = vec![0; PAGE.min(len) as usize];
        file.read_exact_at(&mut head, 0).map_err(OpenError::io("read", &path))?;
        let decoded = SegmentHeader::decode(&head);
        let header = match decoded {
            ReadHeader::Valid(header) => Some(header),
            ReadHeader::Invalid | ReadHeader::Unused => None,
            ReadHeader::Unsupported(found) => {
                return Err(OpenError::UnsupportedVersion {
                    path,
                    found,
                    supported: segment::LATEST_VERSION,
                });
            }
        };
        Ok(Self { sequence, path, file, len, header, unused: decoded == ReadHeader::Unused })
    }

    /// Returns the same file with its current length and header.
    pub(crate) fn refresh(&self) -> Result<Self, OpenError> {
        Self::from_handle(FileHandle::clone(&self.file), self.path.clone(), self.sequence)
    }

    /// Writes the bytes of `range` again in place and sets the length of the file again, so that
    /// the next sync covers both. The content behind `range` must be zeroes or obsolete.
    pub(crate) fn rewrite(&self, range: Range<u64>) -> io::Result<()> {
        // Part of the last frame's padding may be missing.
        let mut at = range.start;
        let end = range.end.min(self.len);
        while at < end {
            let mut bytes = vec![0; (end - at).min(WINDOW as u64) as usize];
            self.file.read_exact_at(&mut bytes, at)?;
            self.file.write_all_at(&bytes, at)?;
            at += bytes.len() as u64;
        }
        let spare_page = self.len.saturating_sub(PAGE);
        if spare_page >= range.end {
            self.file.set_len(spare_page)?;
        }
        match self.file.write_all_at(&[0; PAGE as usize], spare_page.max(range.end)) {
            // The disk is full, and no content follows the range.
            Err(e) if is_full(&e) => Ok(()),
            written => written,
        }
    }

    /// Fills `range` with zeroes. Skips pages that are already zero: writing to a hole would need
    /// disk space.
    pub(crate) fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let mut at = range.start;
        let end = range.end.min(self.len);
        while at < end {
            let mut bytes = vec![0; (end - at).min(WINDOW as u64) as usize];
            self.file.read_exact_at(&mut bytes, at)?;
            for page in bytes.chunks(PAGE as usize) {
                if page.iter().any(|b| *b != 0) {
                    self.file.write_all_at(&[0; PAGE as usize][..page.len()], at)?;
                }
                at += page.len() as u64;
            }
        }
        Ok(())
    }
}

/// Reads frames through a buffer.
#[derive(Debug)]
pub(crate) struct FrameScanner<'a> {
    segment: &'a SegmentFile,
    salt: u64,
    window: Vec<u8>,
    window_at: u64,
}

impl<'a> FrameScanner<'a> {
    pub(crate) fn new(segment: &'a SegmentFile, salt: u64) -> Self {
        Self { segment, salt, window: Vec::new(), window_at: 0 }
    }

    /// Reads the frame at `offset`.
    pub(crate) fn frame_at(&mut self, offset: u64) -> Result<FrameProbe, OpenError> {
        let Some(header) = self.header_at(offset)? else { return Ok(FrameProbe::Nothing) };
        let salt = self.salt;
        let body = self.bytes(offset + frame::HEADER_LEN as u64, header.body_len as usize)?;
        match body {
            Some(body) if record::is_body_intact(body, header.records_crc, salt) => {
                Ok(FrameProbe::Frame(header))
            }
            _ => Ok(FrameProbe::BadBody),
        }
    }

    /// Returns the frame header at `offset`, if it is valid.
    pub(crate) fn header_at(&mut self, offset: u64) -> Result<Option<FrameHeader>, OpenError> {
        let salt = self.salt;
        let bytes = self.bytes(offset, frame::HEADER_LEN)?;
        Ok(bytes.and_then(|b| FrameHeader::decode(b, salt, offset)))
    }

    /// Returns the body of the frame at `offset` with this header.
    pub(crate) fn body(&mut self, offset: u64, header: &FrameHeader) -> Result<&[u8], OpenError> {
        Ok(self.bytes(offset + frame::HEADER_LEN as u64, header.body_len as usize)?.unwrap_or(&[]))
    }

    /// Finds the first valid frame header at or after `from`.
    pub(crate) fn find_header(
        &mut self,
        from: u64,
    ) -> Result<Option<(u64, FrameHeader)>, OpenError> {
        let mut at = from;
        while at < self.segment.len {
            if let Some(header) = self.header_at(at)? {
                return Ok(Some((at, header)));
            }
            at += PAGE;
        }
        Ok(None)
    }

    /// Searches for frames from `from` on, where frame `number` is missing.
    pub(crate) fn find_later_frames(
        &mut self,
        from: u64,
        number: u64,
    ) -> Result<LaterFrames, OpenError> {
        let mut found = LaterFrames { is_marked_synced: false, end: from };
        while let Some((at, later)) = self.find_header(found.end)? {
            found.is_marked_synced |= later.synced > number && later.number > number;
            found.end = at + PAGE;
        }
        Ok(found)
    }

    /// Returns whether all bytes from `from` on are zero.
    pub(crate) fn is_zero_from(&mut self, from: u64) -> Result<bool, OpenError> {
        let mut at = from;
        while at < self.segment.len {
            let n = (self.segment.len - at).min(WINDOW as u64) as usize;
            if self.bytes(at, n)?.is_none_or(|b| b.iter().any(|b| *b != 0)) {
                return Ok(false);
            }
            at += n as u64;
        }
        Ok(true)
    }

    /// Returns `len` bytes at `offset`, or `None` if the file is shorter. Never allocates more than
    /// the length of the file.
    pub(crate) fn bytes(&mut self, offset: u64, len: usize) -> Result<Option<&[u8]>, OpenError> {
        if offset.checked_add(len as u64).is_none_or(|end| end > self.segment.len) {
            return Ok(None);
        }
        let in_window = offset >= self.window_at
            && offset + len as u64 <= self.window_at + self.window.len() as u64;
        if !in_window {
            let want = (len.max(WINDOW) as u64).min(self.segment.len - offset) as usize;
            self.window.resize(want, 0);
            self.window_at = offset;
            let read = self.segment.file.read_exact_at(&mut self.window, offset);
            if let Err(reason) = read {
                self.window.clear();
                // A live log can truncate or replace the file while another process inspects it.
                if reason.kind() == io::ErrorKind::UnexpectedEof {
                    return Ok(None);
                }
                return Err(OpenError::Io {
                    operation: "read",
                    path: self.segment.path.clone(),
                    reason,
                });
            }
        }
        let start = (offset - self.window_at) as usize;
        Ok(Some(&self.window[start..start + len]))
    }
}

/// Returns the offset of the next frame.
pub(crate) fn next_frame(offset: u64, header: &FrameHeader) -> u64 {
    offset + pages(frame::HEADER_LEN as u64 + u64::from(header.body_len))
}
