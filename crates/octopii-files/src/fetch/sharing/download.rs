//! Reads a shared file in this process.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, try_unfold};
use octopii_rpc::{Code, Status};
use octopii_sha256::internal::Sha256;
use octopii_transfer::Digest;
use octopii_transport::Executor;
use octopii_vfs::{FileHandle, FileVersion};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::shares::io_status;
use crate::slots::RequestSlot;

/// Size of a piece in bytes.
const PIECE: u64 = 256 << 10;

/// Time for which the check of a whole file counts for its ranges. Some programs download a large
/// file in hundreds of them.
const CHECK_LASTS: Duration = Duration::from_secs(600);

/// An open shared file, from `Guest::open_shared`.
#[derive(Debug)]
pub struct Download {
    /// The open file.
    pub file: FileHandle,
    /// Its version when it was opened.
    pub version: FileVersion,
    /// Its path, as the caller has named it.
    pub path: String,
    /// Runs the reads.
    pub executor: Executor,
    /// For a file whose content is known.
    pub check: Option<ContentCheck>,
    /// Makes the download count as a fetch.
    pub _slot: RequestSlot,
}

/// What a file of a release must contain.
#[derive(Debug)]
pub struct ExpectedContent {
    pub size: u64,
    digest: [u8; 32],
    /// The state of the file at its latest check, and the time of that check.
    verified: Mutex<Option<(FileVersion, Instant)>>,
}

/// Keeps a download from ending with other content than the expected one.
pub struct ContentCheck {
    /// What the file must contain.
    pub expected: Arc<ExpectedContent>,
    /// Reports damage, and returns the error for the reader.
    pub on_damage: Box<dyn Fn() -> Status + Send + Sync>,
}

impl fmt::Debug for ContentCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.expected.fmt(f)
    }
}

impl ExpectedContent {
    pub(crate) fn new(size: u64, digest: [u8; 32]) -> Self {
        Self { size, digest, verified: Mutex::new(None) }
    }

    /// Appends the content of `file` to `out`, if it is readable and right. Returns whether it is.
    /// Blocks.
    pub fn append(&self, file: &FileHandle, out: &mut Vec<u8>) -> bool {
        let mut content = vec![0; self.size as usize];
        let is_right = file.len().is_ok_and(|len| len == self.size)
            && file.read_exact_at(&mut content, 0).is_ok()
            && Digest::of(&content).0 == self.digest;
        if is_right {
            out.append(&mut content);
        }
        is_right
    }
}

/// The checksums of the pieces of a range so far.
#[derive(Default)]
struct RangeChecksums {
    crc: u32,
    sha256: Sha256,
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
        let pieces =
            try_unfold((range.start, RangeChecksums::default()), move |(at, mut checksums)| {
                let this = Arc::clone(&this);
                let range = range.clone();
                async move {
                    if at >= range.end {
                        return Ok(None);
                    }
                    let executor = this.executor.clone();
                    let now = executor.now();
                    let reading = move || {
                        let piece = this.next_piece(&range, at, &mut checksums.crc)?;
                        this.verify(&range, at, &piece, &mut checksums.sha256, now)?;
                        Ok::<_, Status>((piece, checksums))
                    };
                    let (piece, checksums) = executor.blocking(reading).await?;
                    let next = (at + piece.len() as u64, checksums);
                    Ok(Some((piece.into(), next)))
                }
            });
        pieces.boxed()
    }

    /// Returns the piece at `at`, and adds it to the `checksum` of the range. Blocks.
    fn next_piece(
        &self,
        range: &Range<u64>,
        at: u64,
        checksum: &mut u32,
    ) -> Result<Vec<u8>, Status> {
        let mut reading = || {
            let piece = self.piece(at, range.end)?;
            *checksum = crc32c::crc32c_append(*checksum, &piece);
            let is_last = at + piece.len() as u64 == range.end;
            // Only a second read can tell growth from a rewrite.
            if is_last && self.file.version()? != self.version && self.checksum(range)? != *checksum
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok(piece)
        };
        reading().map_err(|e: io::Error| match e.kind() {
            io::ErrorKind::UnexpectedEof => Status::new(
                Code::Aborted,
                format!("{:?} changed while it was being read: read it again", self.path),
            ),
            _ => io_status(&e, &self.path),
        })
    }

    /// Fails for the last `piece` of a damaged file, or for the first one of a part of it. `hasher`
    /// has the earlier pieces. Blocks.
    fn verify(
        &self,
        range: &Range<u64>,
        at: u64,
        piece: &[u8],
        hasher: &mut Sha256,
        now: Instant,
    ) -> Result<(), Status> {
        let Some(ContentCheck { expected, on_damage }) = &self.check else { return Ok(()) };
        if *range == (0..self.size()) {
            hasher.update(piece);
            let is_last = at + piece.len() as u64 == range.end;
            return if is_last && hasher.digest() != expected.digest {
                Err(on_damage())
            } else {
                Ok(())
            };
        }
        if at != range.start {
            return Ok(());
        }

        // Concurrent ranges wait here for one check.
        let mut verified = expected.verified.lock();
        let is_recent = |(version, time)| version == self.version && now < time + CHECK_LASTS;
        if verified.is_some_and(is_recent) {
            return Ok(());
        }
        for start in (0..self.size()).step_by(PIECE as usize) {
            hasher.update(&self.piece(start, self.size()).map_err(|_| on_damage())?);
        }
        if hasher.digest() != expected.digest {
            return Err(on_damage());
        }
        *verified = Some((self.version, now));
        Ok(())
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
