//! Options for sending.

use std::fmt;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::NodeId;

use crate::protocol;
use crate::protocol::blocks::compression::{AUTOMATIC, LEVELS};
use crate::sender::progress::ProgressFn;
use crate::{AckLevel, Digest, TransferError, TransferId};

/// Options for sending a file, a directory or memory.
#[derive(Clone)]
pub struct SendOptions {
    /// Selects the policy of the receiver. 1 to 64 bytes.
    pub purpose: String,
    /// Proposed name at the receiver. At most 1,024 bytes, or 255 for a directory. Default: the name of the
    /// file or directory, or none for content in memory. [`encode_name`](crate::encode_name) converts a name
    /// that is not UTF-8.
    pub name: Option<String>,
    /// Data for the policy of the receiver. At most 64 KiB.
    pub meta: Bytes,
    /// Node id that the receiver must have. Other nodes at the address get nothing. Only for a transfer to
    /// one peer. Default: any node with a certificate of the cluster.
    pub node: Option<NodeId>,
    /// Callback for the progress of the transfer. It runs on Octopii's threads, at most once per 256 KiB, and
    /// must return quickly.
    pub progress: Option<ProgressFn>,
    /// Time limit of the whole transfer, from connecting to the acknowledgement, with all retries. Default:
    /// none, apart from `idle_timeout`.
    pub timeout: Option<Duration>,
    /// The transfer fails after this time without activity of the receiver. Default: 30 s.
    ///
    /// It also fails after ten times as long without progress. When the receiver has all content, it has
    /// twenty times as long to check and sync it, plus 1 s for each 4 MiB of content in transfer. While the
    /// receiver is busy, its other transfers from this node count as progress.
    pub idle_timeout: Duration,
    /// Minimum acknowledgement level. The receiver can exceed it. If it receives the chunk into memory, it
    /// refuses [`AckLevel::Durable`].
    ///
    /// Default: durable for a file, verified for memory. Directories are always durable.
    pub ack: Option<AckLevel>,
    /// Id of the transfer, for status queries. Default: a random id.
    ///
    /// For a chunk, an id can succeed once per receiver. For a directory, another transfer with the same id
    /// is a further attempt. It updates the directory of the earlier attempt, and ends that attempt if the
    /// receiver still processes it.
    pub id: Option<TransferId>,
    /// Whether the receiver can keep the partial file of an interrupted transfer, so that a later one resumes
    /// from it. Default: yes.
    ///
    /// With [`TransferOptions::state_dir`](crate::TransferOptions::state_dir), another process can resume
    /// too. Files below 4 MiB always start from the beginning.
    pub resume: bool,
    /// Maximum number of consecutive retries after an interruption. New content at the receiver resets the
    /// count. Retries can also resume content from memory. Default: 0.
    ///
    /// Before each retry, the sender waits for a random time that grows from 0.1 s to 5 s. Files of a
    /// directory that an earlier attempt has stored count as unchanged.
    pub retries: u32,
    /// SHA-256 of the content, if it is already known. The receiver can then continue a partial file that it
    /// has from another sender with the same digest. Only for a file. Default: unknown.
    pub content: Option<Digest>,
    /// Maximum rate in content bytes per second. Counted as sent: compressed, or without pages of zeroes.
    /// Default: no limit.
    pub rate_limit: Option<NonZeroU64>,
    /// Level of zstd compression, from 1 (fastest) to 19, or [`COMPRESS_AUTO`](Self::COMPRESS_AUTO). Default: no
    /// compression.
    ///
    /// Blocks of 1 MiB, and packs of small files, are compressed separately. Those that do not become smaller
    /// are sent as they are, and so is everything if the receiver does not decompress. Digests and sizes
    /// always refer to the uncompressed content.
    ///
    /// Compression helps if the network is slower than the processor: level 3 compresses 100 MB/s and more.
    /// Each transfer takes up to 10 MiB more memory, or 30 MiB at the highest levels.
    pub compress: Option<i32>,
}

impl SendOptions {
    /// Value of [`compress`](Self::compress) with which the sender decides for each block. It compresses while it
    /// waits for the link or the rate limit, and the content shrinks. Slower links get higher levels, up to 9.
    pub const COMPRESS_AUTO: i32 = AUTOMATIC;

    /// Creates options for a purpose, with default values for all others.
    pub fn new(purpose: impl Into<String>) -> Self {
        Self {
            purpose: purpose.into(),
            name: None,
            meta: Bytes::new(),
            node: None,
            progress: None,
            timeout: None,
            idle_timeout: Duration::from_secs(30),
            ack: None,
            id: None,
            resume: true,
            retries: 0,
            content: None,
            rate_limit: None,
            compress: None,
        }
    }

    /// Returns whether an acknowledgement of this level is sufficient.
    pub(crate) fn accepts(&self, level: AckLevel) -> bool {
        level >= self.ack.unwrap_or(AckLevel::Verified)
    }

    pub(crate) fn check(&self) -> Result<(), TransferError> {
        if self.purpose.is_empty() || self.purpose.len() > protocol::MAX_PURPOSE {
            return Err(TransferError::InvalidOptions("the purpose must be 1 to 64 bytes long"));
        }
        if self.name.as_ref().is_some_and(|name| name.len() > protocol::MAX_NAME_FIELD) {
            return Err(TransferError::InvalidOptions("the name must not be longer than 1,024 bytes"));
        }
        if self.meta.len() > protocol::MAX_META {
            return Err(TransferError::InvalidOptions(
                "meta must not be longer than 64 KiB: send it as a chunk",
            ));
        }
        if self.compress.is_some_and(|level| level != AUTOMATIC && !LEVELS.contains(&level)) {
            return Err(TransferError::InvalidOptions("the compression level must be 1 to 19"));
        }
        if self.idle_timeout.is_zero() {
            return Err(TransferError::InvalidOptions("the idle timeout must not be zero"));
        }
        Ok(())
    }
}

impl fmt::Debug for SendOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendOptions")
            .field("purpose", &self.purpose)
            .field("name", &self.name)
            .field("timeout", &self.timeout)
            .field("idle_timeout", &self.idle_timeout)
            .field("ack", &self.ack)
            .field("id", &self.id)
            .field("resume", &self.resume)
            .field("retries", &self.retries)
            .field("content", &self.content)
            .field("rate_limit", &self.rate_limit)
            .field("compress", &self.compress)
            .finish_non_exhaustive()
    }
}
