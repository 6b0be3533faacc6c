//! Sends the content of requested files: small files in packs, large files as chunks.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use octopii_sha256::internal::HashCache;
use octopii_vfs::DirHandle;

use super::entry_errors::{changed, unreadable, vanished};
pub(crate) use super::versions::FileRequest;
use crate::directory::protocol;
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::blocks::compression::Compressor;
use crate::protocol::framing::HEADER_LEN;
use crate::sender::block_source::SendSource;
use crate::sender::source::DirFile;
use crate::shared::SharedServiceState;
use crate::{
    AckLevel, Digest, EntryError, FailureReason, Refusal, SourceError, TransferError, TransferPlan,
};

/// Estimated size of a record in a pack, without the content, in bytes.
pub(crate) const RECORD_COST: u64 = 64;

/// Statistics of a sent large file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentFile {
    /// Bytes that the receiver already had.
    pub(crate) resumed: u64,
    /// Bytes that this node has sent.
    pub(crate) sent_bytes: u64,
}

/// A pack message.
pub(crate) struct Pack {
    pub(crate) message: Bytes,
    /// Number of content bytes in the message, possibly compressed.
    pub(crate) bytes: u64,
    /// Positions of the files that the message omits, in ascending order. They differ from the
    /// manifest.
    pub(crate) changed: Vec<usize>,
}

/// How the files of a pack get their digests.
#[derive(Debug, Clone)]
pub(crate) struct PackDigests {
    pub(crate) cache: HashCache,
    /// Whether the pack is a part of a chunk, and all receivers rely on the digest of that chunk.
    pub(crate) are_omitted: bool,
}

impl PackDigests {
    /// Returns the digest for the record of a file, or `None` if the manifest has another one.
    fn for_record(&self, job: &FileRequest, content: &[u8]) -> Option<Digest> {
        let hash = || Digest(self.cache.digest(content));
        match job.digest {
            Some(listed) if listed != hash() => None,
            _ if self.are_omitted => Some(protocol::OMITTED_DIGEST),
            listed => Some(listed.unwrap_or_else(hash)),
        }
    }
}

/// Reads small files into one pack message. Blocks.
pub(crate) fn pack(
    root: &DirHandle,
    jobs: &[FileRequest],
    digests: &PackDigests,
    buffers: &Arc<BufferPool>,
    compressor: Option<&mut Compressor>,
) -> Pack {
    let mut message = buffers.take(0);
    let mut file = buffers.take(0);
    let pack = message.as_mut_vec();
    let content = file.as_mut_vec();
    pack.extend(protocol::begin_pack());
    pack.reserve(jobs.iter().map(|job| job.size + RECORD_COST).sum::<u64>() as usize);
    let mut bytes = 0;
    let mut omitted = Vec::new();
    for (at, job) in jobs.iter().enumerate() {
        let read = job
            .read_small(root, content)
            .or_else(|why| job.read_grown(root, content).map(drop).ok_or(why));
        match read.map(|()| digests.for_record(job, content)) {
            Ok(Some(digest)) => {
                bytes += content.len() as u64;
                protocol::put_packed(pack, job.entry, Ok((digest, content)));
            }
            Ok(None) => omitted.push(at),
            Err(why) if why.reason == FailureReason::Changed => omitted.push(at),
            Err(why) => protocol::put_packed(pack, job.entry, Err(&why)),
        }
    }
    let pack = protocol::finish_pack(message, jobs.len() - omitted.len());
    let (message, bytes) = match compressor.and_then(|c| c.compress(&pack[HEADER_LEN..])) {
        Some(frame) => (protocol::compressed_pack(&pack, &frame), frame.len() as u64),
        None => (pack, bytes),
    };
    Pack { message, bytes, changed: omitted }
}

/// Returns the plan for a chunk that belongs to a directory. Its limits suit the plans of all
/// peers.
///
/// The plan asks for no sync, because the receiver normally syncs these files together with the
/// others.
pub(crate) fn chunk_plan(purpose: &str, meta: Bytes, plans: &[&TransferPlan]) -> TransferPlan {
    TransferPlan {
        purpose: purpose.to_owned(),
        meta,
        ack: Some(AckLevel::Verified),
        rate_limit: plans.iter().filter_map(|plan| plan.rate_limit).min(),
        idle_timeout: plans.iter().map(|plan| plan.idle_timeout).min().unwrap_or_default(),
        is_part_of_directory: true,
        ..TransferPlan::push()
    }
}

/// Sends a large file as a chunk. Resumes an interrupted transfer of the file.
pub(crate) async fn send_large(
    shared: Arc<SharedServiceState>,
    addr: SocketAddr,
    file: DirFile,
    plan: TransferPlan,
) -> Result<SentFile, EntryError> {
    let source = SendSource::DirFile(file);
    let sending = Box::pin(crate::sender::send(shared, addr.into(), source, plan));
    match sending.await.result {
        Ok(receipt) => Ok(SentFile { resumed: receipt.resumed, sent_bytes: receipt.sent_bytes }),
        Err(TransferError::SourceChanged(_)) => Err(changed()),
        Err(TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }) => {
            let message = refusal.to_string();
            Err(EntryError { reason: FailureReason::Io, message, cause: refusal.cause })
        }
        Err(TransferError::StorageFull(Refusal { message, cause, .. })) => {
            Err(EntryError { reason: FailureReason::StorageFull, message, cause })
        }
        Err(TransferError::Source(SourceError::NotFound(_))) => Err(vanished()),
        Err(TransferError::Source(SourceError::Unreadable { error, .. })) => {
            Err(unreadable(&error))
        }
        Err(TransferError::Source(_)) => {
            Err(EntryError::new(FailureReason::Unreadable, "can no longer be read"))
        }
        Err(error) => Err(EntryError::new(FailureReason::Io, error.to_string())),
    }
}
