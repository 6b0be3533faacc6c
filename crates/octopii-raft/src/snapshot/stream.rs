//! Snapshots as a sequence of parts, for other members and for backups.

use std::io::{self, Read};
use std::path::Path;

use bytes::{BufMut, Bytes};
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, unfold};
use octopii_transport::Executor;
use octopii_vfs::{OpenMode, Vfs};

use crate::protocol::wire::read_bytes;
use crate::snapshot::file::{TRAILER, trailer};
use crate::snapshot::header::SnapshotHeader;
use crate::store::{Entries, HOW_TO_REPAIR};

/// Maximum size of a part in bytes.
const PART: usize = 256 << 10;

/// Parts of a long answer. Reading them blocks the thread.
pub(crate) type StreamedParts = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// Reads each part on a blocking thread when the consumer asks for it. Ends after an error.
pub(crate) fn to_stream(
    executor: Executor,
    parts: StreamedParts,
) -> BoxStream<'static, io::Result<Bytes>> {
    let next = |state: Option<(Executor, StreamedParts)>| async move {
        let (executor, mut parts) = state?;
        let (part, parts) = executor.blocking(move || Some((parts.next()?, parts))).await?;
        if let Some(error) =
            part.as_ref().err().filter(|error| error.kind() == io::ErrorKind::InvalidData)
        {
            tracing::error!("the store is damaged: {error}. {HOW_TO_REPAIR}");
        }
        let rest = part.is_ok().then_some((executor, parts));
        Some((part, rest))
    };
    unfold(Some((executor, parts)), next).fuse().boxed()
}

pub(crate) fn read_file(vfs: &dyn Vfs, path: &Path) -> io::Result<StreamedParts> {
    let file = vfs.open(path, OpenMode::Read)?;
    let len = file.len()?;
    Ok(Box::new((0..len).step_by(PART).map(move |at| {
        let mut part = vec![0; (len - at).min(PART as u64) as usize];
        file.read_exact_at(&mut part, at).map(|()| part.into())
    })))
}

/// Encodes the entries of a store as a snapshot file.
pub(crate) fn encode(header: &SnapshotHeader, entries: Entries<'static>) -> StreamedParts {
    let mut ready = Bytes::from(header.encode());
    let mut len = ready.len() as u64;
    let mut crc = crc32c::crc32c(&ready);
    let mut entries = Some(entries);
    Box::new(std::iter::from_fn(move || {
        if ready.is_empty() {
            let mut out = Vec::with_capacity(PART);
            let is_end = match encode_entries(entries.as_mut()?, PART * 3 / 4, &mut out) {
                Ok(is_end) => is_end,
                Err(error) => return Some(Err(error)),
            };
            len += out.len() as u64;
            crc = crc32c::crc32c_append(crc, &out);
            if is_end {
                out.extend(trailer(len, crc));
                entries = None;
            }
            ready = out.into();
        }
        Some(Ok(ready.split_to(ready.len().min(PART))))
    }))
}

/// Appends entries until `out` has `enough` bytes. Returns whether it has appended the end: an
/// empty key.
pub(crate) fn encode_entries(
    entries: &mut Entries<'_>,
    enough: usize,
    out: &mut Vec<u8>,
) -> io::Result<bool> {
    for entry in entries {
        for part in <[Bytes; 2]>::from(entry?) {
            out.put_u64_le(part.len() as u64);
            out.put_slice(&part);
        }
        if out.len() >= enough {
            return Ok(false);
        }
    }
    out.put_u64_le(0);
    Ok(true)
}

/// Reads the next entry, or returns `None` at the end.
pub(crate) fn read_entry(from: &mut dyn Read) -> io::Result<Option<(Bytes, Bytes)>> {
    let key = read_bytes(from)?;
    Ok(if key.is_empty() { None } else { Some((key, read_bytes(from)?)) })
}

/// Verifies the length and the checksum of a backup while its parts pass.
#[derive(Debug, Default)]
pub struct BackupVerifier {
    len: u64,
    crc: u32,
    /// The latest bytes, which can be the trailer.
    tail: Vec<u8>,
}

impl BackupVerifier {
    /// Adds the next part.
    pub fn update(&mut self, part: &[u8]) {
        self.tail.extend_from_slice(part);
        let content = self.tail.drain(..self.tail.len().saturating_sub(TRAILER as usize));
        self.len += content.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, content.as_slice());
    }

    /// Returns whether the parts so far are a whole backup without damage.
    pub fn is_complete(&self) -> bool {
        self.len > 0 && self.tail == trailer(self.len, self.crc)
    }
}
