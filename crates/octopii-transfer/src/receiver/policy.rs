//! Policies for incoming chunks.

pub(crate) mod file_name;
pub(crate) mod inbox;

use std::any::Any;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use octopii_transport::{PeerIdentity, Rights};
use octopii_vfs::FileHandle;

use crate::plan::precedence::Precedence;
use crate::{AckLevel, Digest, Existing, FailureCode, Pipe, Refusal, TransferError, TransferId};

/// Offer of a chunk.
///
/// Only `peer` and `remote_addr` are verified. The other fields are untrusted. A name can be
/// hostile. If the size is wrong, the transfer fails.
#[derive(Debug, Clone)]
pub struct Offer {
    /// Id of the transfer, chosen by the sender.
    pub id: TransferId,
    /// Selects the policy. At most 64 bytes.
    pub purpose: String,
    /// Proposed name of the chunk. At most 1,024 bytes, with any characters. See
    /// [`check_file_name`](crate::check_file_name), and [`decode_name`](crate::decode_name) for
    /// names that are not UTF-8.
    pub name: Option<String>,
    /// Size in bytes, holes included, if the sender knows it.
    pub size: Option<u64>,
    /// Data from the sending application. At most 64 KiB.
    pub meta: Bytes,
    /// Identity of the sender, from its verified certificate.
    pub peer: PeerIdentity,
    /// Address of the sender.
    pub remote_addr: SocketAddr,
}

/// Destination of an accepted chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// A file. It appears under its name complete and verified, or not at all. It is also durable,
    /// unless the sender requested less (see [`ReceivePolicy::least_ack`]).
    File {
        /// Directory of the file. The receiver creates it if it is missing.
        dir: PathBuf,
        /// Name of the file: a single path component that passes
        /// [`check_file_name`](crate::check_file_name). Other names are refused. The receiver
        /// converts it with [`decode_name`](crate::decode_name).
        name: String,
        /// Treatment of an existing file with this name. [`ReceivedChunk::location`] contains the
        /// final name.
        ///
        /// A file that replaces another is durable, even if the sender requested less (but see
        /// [`ReceivePolicy::syncs_later`]).
        existing: Existing,
    },
    /// Memory. Chunks above the limit are refused, or fail when they exceed it.
    Memory {
        /// Maximum size of the chunk in bytes.
        limit: u64,
    },
}

/// Location of a received chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// Path of the file. If the receiver already had the content, this is the existing file.
    File(PathBuf),
    /// Content in memory.
    Memory(Bytes),
}

/// A chunk that was received and verified.
#[derive(Debug, Clone)]
pub struct ReceivedChunk {
    /// Offer of the sender.
    pub offer: Offer,
    /// Location of the content.
    pub location: Location,
    /// SHA-256 of the content, computed by this node.
    pub digest: Digest,
    /// Level of the chunk: durable, or verified if it is in memory or the sender requested less.
    pub level: AckLevel,
    /// Size in bytes.
    pub size: u64,
}

/// Decides about the chunks of one purpose, and processes the results.
///
/// All methods except `progress` run on blocking threads, possibly several at once. For each
/// transfer, `accept` is called first, then `received` or `failed`.
///
/// A panic during the decision refuses the transfer. A panic in `progress` or `failed` is only
/// logged. To await something before the acknowledgement, or to refuse a complete chunk, use
/// [`Transfer::receive_with`](crate::Transfer::receive_with).
pub trait ReceivePolicy: Send + Sync + 'static {
    /// Accepts or refuses an offer. The sender receives the message of the refusal.
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal>;

    /// Returns whether to pass this offer to [`accept`](Self::accept) even though the sender's
    /// permissions do not allow it. Default: no.
    fn admits_limited(&self, _offer: &Offer, _rights: &Rights) -> bool {
        false
    }

    /// Called before [`accept`](Self::accept). The callback tells whether the offer would change
    /// the metadata of a file.
    #[doc(hidden)]
    fn compare(&self, _offer: &Offer, _would_correct: &dyn Fn(&Path) -> bool) {}

    /// Returns whether senders only learn if their files are needed. The receiver then stores and
    /// removes nothing, whatever they send. It runs on a thread of the network.
    #[doc(hidden)]
    fn is_dry_run(&self) -> bool {
        false
    }

    /// Called for each 2 MiB, and at least five times per second, while content arrives. `verified`
    /// is the number of verified bytes.
    ///
    /// Unlike the other methods, it runs on a thread of the network and must return quickly. The
    /// last call can follow `received` or `failed`.
    fn progress(&self, _offer: &Offer, _verified: u64) {}

    /// Called when a chunk is stored, at [`ReceivedChunk::level`].
    ///
    /// The sender gets its acknowledgement after this method has returned, unless it requested
    /// [`AckLevel::Received`]. If the node crashes in between, the file exists, but the sender has
    /// no acknowledgement.
    ///
    /// A panic is logged. The receiver acknowledges a file all the same, because it is stored. A
    /// chunk in memory fails, unless it is acknowledged already.
    fn received(&self, received: ReceivedChunk);

    /// Called when an accepted transfer has failed. At most a partial file is left, from which the
    /// sender can resume, or the file that a handler has refused.
    fn failed(&self, _offer: &Offer, _error: &TransferError) {}

    /// Called when the receiver has refused an offer, or has skipped it. It runs on a thread of
    /// the network.
    #[doc(hidden)]
    fn refused(&self, _offer: &Offer, _refusal: &Refusal) {}

    /// Returns the SHA-256 that the content must have. The receiver discards other content. `None`,
    /// the default, accepts any content.
    fn required_digest(&self, _offer: &Offer) -> Option<Digest> {
        None
    }

    /// Returns the minimum acknowledgement level, for senders that request less. Chunks in
    /// memory are never durable.
    ///
    /// Default: no minimum. Senders that request no level get [durable](AckLevel::Durable) files.
    fn least_ack(&self) -> AckLevel {
        AckLevel::Received
    }

    /// Returns whether the policy syncs an accepted file itself, before anything depends on it. A
    /// file with [`Existing::Replace`] is then only as durable as its sender requests. Default: no.
    ///
    /// Like `progress`, it runs on a thread of the network and must return quickly.
    fn syncs_later(&self, _offer: &Offer) -> bool {
        false
    }

    /// Returns an older version of an accepted file. The sender then sends only the changes, if the
    /// file has more than 1 MiB.
    ///
    /// The sender can request hashes of any parts of this file, and learn its content from them.
    /// Default: none, except for the file that a destination with [`Existing::Replace`] replaces.
    fn older_version(&self, _offer: &Offer) -> Option<FileHandle> {
        None
    }

    /// Returns whether the sender of an accepted file can choose its owner, set-id bits and all
    /// extended attributes. If this process runs as root, such a sender can gain root privileges.
    /// Default: no.
    fn is_privileged(&self, _offer: &Offer) -> bool {
        false
    }

    /// Returns what an existing file takes from its source, if the receiver's user has ordered the
    /// transfer. `None` leaves that to the sender.
    #[doc(hidden)]
    fn precedence(&self, _offer: &Offer) -> Option<Precedence> {
        None
    }

    /// Returns a writer for a chunk with the destination [`Destination::Memory`]. The content then
    /// passes through it, and [`ReceivedChunk::location`] has no bytes. Default: none.
    ///
    /// Like `progress`, it runs on a thread of the network and must return quickly.
    fn pipe(&self, _offer: &Offer) -> Option<Pipe> {
        None
    }

    /// Returns the free disk space that files of this purpose must leave, in bytes. `None` applies
    /// [`TransferOptions::min_free_space`](crate::TransferOptions::min_free_space).
    fn min_free_space(&self) -> Option<u64> {
        None
    }

    /// Returns directories that can contain partial files of a crashed process.
    ///
    /// The receiver removes these files when the policy is installed. In other directories, it
    /// removes them before the first transfer.
    fn directories(&self) -> Vec<PathBuf> {
        Vec::new()
    }
}

/// A function that decides about offers and ignores the results.
impl<F> ReceivePolicy for F
where
    F: Fn(&Offer) -> Result<Destination, Refusal> + Send + Sync + 'static,
{
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        self(offer)
    }

    fn received(&self, _: ReceivedChunk) {}
}

/// Returns the refusal after a panic of a policy. The text of the panic stays on this node.
pub(crate) fn panicked<T>(_: Box<dyn Any + Send>) -> Result<T, Refusal> {
    tracing::error!("a receive policy panicked, so its transfer failed");
    Err(Refusal::new(
        FailureCode::Io,
        "the receive policy has panicked: see the receiver's log messages",
    ))
}

/// Tells a policy about a transfer. A panic must not change the outcome: the sender would repeat a
/// stored transfer.
pub(crate) fn notify(call: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(call)).is_err() {
        tracing::error!(
            "a receive policy panicked in a notification callback; the transfer is not affected"
        );
    }
}
