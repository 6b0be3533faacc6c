//! Sends the content of requested files: small files in packs, large files as chunks.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{DirHandle, Timestamp};

use super::growing::Samples;
use super::walk::{changed, read_small, vanished};
use crate::directory::protocol;
use crate::protocol::blocks::compression::Compressor;
use crate::protocol::framing::HEADER_LEN;
use crate::sender::block_source::SendSource;
use crate::sender::source::DirFile;
use crate::shared::Shared;
use crate::{Digest, EntryError, FailureReason, SendOptions, SourceError, TransferError};

/// Estimated size of a record in a pack, without the content, in bytes.
pub(crate) const RECORD_COST: u64 = 64;

/// A file that the receiver has requested.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileRequest {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) modified: Timestamp,
    pub(crate) digest: Option<Digest>,
}

/// Statistics of a sent large file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentFile {
    /// Bytes that the receiver already had.
    pub(crate) resumed: u64,
    /// Bytes that this node has sent.
    pub(crate) sent_bytes: u64,
}

/// Creates packs. All methods block.
pub(crate) struct Packer {
    root: DirHandle,
    samples: Arc<Samples>,
}

impl Packer {
    /// Creates a packer.
    pub(crate) fn new(root: DirHandle, samples: Arc<Samples>) -> Self {
        Self { root, samples }
    }

    /// Reads small files into one pack message. Also returns the number of content bytes in the message,
    /// possibly compressed.
    pub(crate) fn pack(&self, jobs: &[FileRequest], compressor: Option<&mut Compressor>) -> (Bytes, u64) {
        let mut pack = protocol::begin_pack();
        let (mut content, mut bytes) = (Vec::new(), 0);
        for FileRequest { entry, path, size, modified, digest } in jobs {
            content.clear();
            let read = read_small(&self.root, path, *size, *modified, &mut content).or_else(|why| {
                self.samples.read_grown(&self.root, path, (*size, *modified), &mut content).ok_or(why)
            });
            match read {
                Ok(own) if digest.is_none_or(|told| told == own) => {
                    bytes += content.len() as u64;
                    protocol::put_packed(&mut pack, *entry, Ok((own, &content)));
                }
                Ok(_) => protocol::put_packed(&mut pack, *entry, Err(&changed())),
                Err(why) => protocol::put_packed(&mut pack, *entry, Err(&why)),
            }
        }
        let pack = protocol::finish_pack(pack, jobs.len());
        let frame = compressor.and_then(|small| small.compress(&pack[HEADER_LEN..]));
        match frame {
            Some(frame) => (protocol::compressed_pack(&pack, &frame), frame.len() as u64),
            None => (pack, bytes),
        }
    }
}

/// Sends a large file as a chunk. Resumes an interrupted transfer of the file.
pub(crate) async fn send_large(
    shared: Arc<Shared>,
    addr: SocketAddr,
    file: DirFile,
    options: SendOptions,
) -> Result<SentFile, EntryError> {
    let sending = Box::pin(crate::sender::send(shared, addr, SendSource::DirFile(file), options));
    match sending.await.result {
        Ok(receipt) => Ok(SentFile { resumed: receipt.resumed, sent_bytes: receipt.sent_bytes }),
        Err(TransferError::SourceChanged(_)) => Err(changed()),
        Err(TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }) => {
            Err(EntryError::new(FailureReason::Io, refusal.to_string()))
        }
        Err(TransferError::StorageFull(why)) => Err(EntryError::new(FailureReason::StorageFull, why)),
        Err(TransferError::Source(SourceError::NotFound(_))) => Err(vanished()),
        Err(TransferError::Source(_)) => {
            Err(EntryError::new(FailureReason::Unreadable, "can no longer be read"))
        }
        Err(error) => Err(EntryError::new(FailureReason::Io, error.to_string())),
    }
}
