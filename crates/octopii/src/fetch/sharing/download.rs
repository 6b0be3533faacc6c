//! Reads a shared file in this process.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, try_unfold};
use octopii_rpc::{Code, Status};
use octopii_transport::Executor;
use octopii_vfs::{FileHandle, FileVersion};

use super::shares::io_status;
use crate::service::slots::RequestSlot;

/// Size of a piece in bytes.
const PIECE: u64 = 256 << 10;

/// An open shared file, from [`Guest::open_shared`](crate::Guest::open_shared).
#[derive(Debug)]
pub struct Download {
    pub(crate) file: FileHandle,
    pub(crate) version: FileVersion,
    pub(crate) path: String,
    pub(crate) executor: Executor,
    pub(crate) _slot: RequestSlot,
}

impl Download {
    /// Returns the size in bytes at the time when the file was opened.
    pub fn size(&self) -> u64 {
        self.version.len
    }

    /// Returns the modification time of the file, or the start of 1970 for an earlier one.
    pub fn modified(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
            + Duration::from_nanos(self.version.modified_ns.clamp(0, u64::MAX.into()) as u64)
    }

    /// Returns a text that changes with every change of the file.
    pub fn version(&self) -> String {
        let FileVersion { inode, len, modified_ns, changed_ns, .. } = self.version;
        format!("{inode:x}-{len:x}-{modified_ns:x}-{changed_ns:x}")
    }

    /// Returns the bytes in `range`. If they change meanwhile, the last item is an error instead of
    /// data. The file is allowed to grow.
    pub fn read(self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, Status>> {
        let this = Arc::new(self);
        let pieces = try_unfold((range.start, 0), move |(at, checksum)| {
            let this = Arc::clone(&this);
            let range = range.clone();
            async move {
                if at >= range.end {
                    return Ok(None);
                }
                let executor = this.executor.clone();
                let (piece, checksum) =
                    executor.blocking(move || this.next_piece(&range, at, checksum)).await?;
                let next = (at + piece.len() as u64, checksum);
                Ok(Some((piece.into(), next)))
            }
        });
        pieces.boxed()
    }

    /// Returns the piece at `at`, and the checksum of the range up to its end. Blocks.
    fn next_piece(
        &self,
        range: &Range<u64>,
        at: u64,
        checksum: u32,
    ) -> Result<(Vec<u8>, u32), Status> {
        let reading = || {
            let piece = self.piece(at, range.end)?;
            let checksum = crc32c::crc32c_append(checksum, &piece);
            let is_last = at + piece.len() as u64 == range.end;
            // Only a second read can tell growth from a rewrite.
            if is_last && self.file.version()? != self.version && self.checksum(range)? != checksum
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok((piece, checksum))
        };
        reading().map_err(|e: io::Error| match e.kind() {
            io::ErrorKind::UnexpectedEof => Status::new(
                Code::Aborted,
                format!("{:?} changed while it was being read: read it again", self.path),
            ),
            _ => io_status(&e, &self.path),
        })
    }

    fn checksum(&self, range: &Range<u64>) -> io::Result<u32> {
        let mut starts = range.clone().step_by(PIECE as usize);
        starts.try_fold(0, |checksum, at| {
            Ok(crc32c::crc32c_append(checksum, &self.piece(at, range.end)?))
        })
    }

    fn piece(&self, at: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut piece = vec![0; (end - at).min(PIECE) as usize];
        self.file.read_exact_at(&mut piece, at).map(|()| piece)
    }
}
