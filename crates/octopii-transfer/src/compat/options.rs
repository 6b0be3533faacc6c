//! The released option structs and results. They convert to a [`TransferPlan`], and no other module
//! knows them.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::NodeId;
use octopii_vfs::ChangedDirs;

use crate::sender::SendOutcome;
use crate::{
    AckLevel, Digest, EntryOutcome, Exclude, ProgressFn, Receipt, Topology, TransferError,
    TransferId, TransferPlan,
};

/// Options for sending a file, a directory or memory.
#[derive(Clone)]
pub struct SendOptions {
    /// Selects the policy of the receiver. 1 to 64 bytes.
    pub purpose: String,
    /// Proposed name at the receiver. At most 1,024 bytes, or 255 for a directory. Default: the
    /// name of the file or directory, or none for content in memory.
    /// [`encode_name`](crate::encode_name) converts a name that is not UTF-8.
    pub name: Option<String>,
    /// Data for the policy of the receiver. At most 64 KiB.
    pub meta: Bytes,
    /// Node id that the receiver must have. Other nodes at the address get nothing. Only for a
    /// transfer to one peer. Default: any node with a certificate of the cluster.
    pub node: Option<NodeId>,
    /// Callback for the progress of the transfer. It runs on Octopii's threads, at most once per
    /// 256 KiB, and must return quickly.
    pub progress: Option<ProgressFn>,
    /// Time limit of the whole transfer, from connecting to the acknowledgement, with all retries.
    /// Default: none, apart from `idle_timeout`.
    pub timeout: Option<Duration>,
    /// The transfer fails after this time without activity of the receiver. Default: 30 s.
    ///
    /// It also fails after ten times as long without progress. When the receiver has all content,
    /// it has twenty times as long to check and sync it, plus 1 s for each 4 MiB of content in
    /// transfer. While the receiver is busy, its other transfers from this node count as progress.
    /// So does data that waits for a slow link, for up to 160 times as long.
    pub idle_timeout: Duration,
    /// Minimum acknowledgement level. The receiver can exceed it. If it receives the chunk into
    /// memory, it refuses [`AckLevel::Durable`].
    ///
    /// Default: durable for a file, verified for memory. Directories are always durable.
    pub ack: Option<AckLevel>,
    /// Id of the transfer, for status queries. Default: a random id.
    ///
    /// For a chunk, an id can succeed once per receiver. For a directory, another transfer with the
    /// same id is a further attempt. It updates the directory of the earlier attempt, and ends that
    /// attempt if the receiver still processes it.
    pub id: Option<TransferId>,
    /// Whether the receiver can keep the partial file of an interrupted transfer, so that a later
    /// one resumes from it. Default: yes.
    ///
    /// With [`TransferOptions::state_dir`](crate::TransferOptions::state_dir), another process can
    /// resume too. Files below 4 MiB always start from the beginning.
    pub resume: bool,
    /// Maximum number of consecutive retries after an interruption. New content at the receiver
    /// resets the count. Retries can also resume content from memory. Default: 0.
    ///
    /// Before each retry, the sender waits for a random time that grows from 0.1 s to 5 s. Files of
    /// a directory that an earlier attempt has stored count as unchanged.
    pub retries: u32,
    /// SHA-256 of the content, if it is already known. The receiver can then continue a partial
    /// file that it has from another sender with the same digest. Only for a file. Default:
    /// unknown.
    pub content: Option<Digest>,
    /// Maximum rate in content bytes per second. Counted as sent: compressed, or without pages of
    /// zeroes. Default: no limit.
    pub rate_limit: Option<NonZeroU64>,
    /// Level of zstd compression, from 1 (fastest) to 19, or
    /// [`COMPRESS_AUTO`](Self::COMPRESS_AUTO). Default: no compression.
    ///
    /// Blocks of 1 MiB, and packs of small files, are compressed separately. Those that do not
    /// become smaller are sent as they are, and so is everything if the receiver does not
    /// decompress. Digests and sizes always refer to the uncompressed content.
    ///
    /// Compression helps if the network is slower than the processor: level 3 compresses 100 MB/s
    /// and more. Each transfer takes up to 10 MiB more memory, or 30 MiB at the highest levels.
    pub compress: Option<i32>,
}

impl SendOptions {
    /// Value of [`compress`](Self::compress) with which the sender decides for each block. It
    /// compresses while it waits for the link or the rate limit, and the content shrinks. Slower
    /// links get higher levels, up to 9.
    pub const COMPRESS_AUTO: i32 = TransferPlan::COMPRESS_AUTO;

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
}

impl From<SendOptions> for TransferPlan {
    fn from(options: SendOptions) -> Self {
        let SendOptions {
            purpose,
            name,
            meta,
            timeout,
            idle_timeout,
            ack,
            id,
            resume,
            retries,
            ..
        } = options;
        let plan = Self {
            purpose,
            name,
            meta,
            timeout,
            idle_timeout,
            ack,
            id,
            resume,
            retries,
            ..Self::push()
        };
        let SendOptions { node, progress, content, rate_limit, compress, .. } = options;
        Self { node_id: node, on_progress: progress, digest: content, rate_limit, compress, ..plan }
    }
}

impl fmt::Debug for SendOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SendOptions").field(&TransferPlan::from(self.clone())).finish()
    }
}

/// Options for sending a chunk to several peers.
#[derive(Debug, Clone)]
pub struct Distribution {
    /// Options of each transfer. An `id` applies to the first peer only, because ids are unique.
    pub send: SendOptions,
    /// How the chunk reaches the peers. Default: [`Topology::Auto`].
    pub topology: Topology,
    /// Return when this many peers have acknowledged the chunk, or when too many have failed for
    /// that. Default: wait for all peers.
    ///
    /// The other transfers continue in the background, until `send.timeout` has passed or the
    /// service ends. Their result is [`TransferError::Unfinished`].
    pub quorum: Option<usize>,
}

impl From<SendOptions> for Distribution {
    fn from(send: SendOptions) -> Self {
        Self { send, topology: Topology::Auto, quorum: None }
    }
}

impl From<Distribution> for TransferPlan {
    fn from(Distribution { send, topology, quorum }: Distribution) -> Self {
        Self { topology, quorum, ..send.into() }
    }
}

/// Result of the transfer to one of several peers.
#[derive(Debug, Clone)]
pub struct TransferResult {
    /// Address of the receiver.
    pub peer: SocketAddr,
    /// Whether the receiver has acknowledged the whole chunk.
    pub success: bool,
    /// Content bytes that the receiver has verified. On success, this is the size of the chunk.
    pub bytes_transferred: u64,
    /// Whether the receiver's digest of the chunk equals the sender's.
    pub checksum_verified: bool,
    /// Duration of the transfer, whether it succeeded or not.
    pub duration: Duration,
    /// Content bytes that this node has sent to the receiver, with repairs. Counted as sent:
    /// compressed, or without pages of zeroes.
    pub sent_bytes: u64,
    /// Receipt of the transfer, if it succeeded.
    pub receipt: Option<Receipt>,
    /// Error of the transfer, if it failed.
    pub error: Option<TransferError>,
}

impl TransferResult {
    pub(super) fn new((peer, outcome): (SocketAddr, SendOutcome)) -> Self {
        let SendOutcome { result, verified: bytes_transferred, sent_bytes, duration, .. } = outcome;
        let success = result.is_ok();
        let error = result.as_ref().err().cloned();
        let receipt = result.ok();
        Self {
            peer,
            success,
            bytes_transferred,
            checksum_verified: success,
            duration,
            sent_bytes,
            receipt,
            error,
        }
    }

    /// Returns the receipt or the error.
    pub fn into_result(self) -> Result<Receipt, TransferError> {
        match (self.receipt, self.error) {
            (Some(receipt), _) => Ok(receipt),
            (None, error) => Err(error.unwrap_or(TransferError::ShuttingDown)),
        }
    }
}

/// Callback for the outcome of every entry, in no particular order.
pub type EntryFn = Arc<dyn Fn(&Path, &EntryOutcome) + Send + Sync>;

/// Treatment of symbolic links by the sender.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Links {
    /// Omits links and reports them.
    #[default]
    Skip,
    /// Sends links that cannot lead out of the directory. Omits and reports the others. The policy
    /// of the receiver must also allow links.
    KeepInside,
}

/// Options for sending a directory.
#[derive(Clone)]
pub struct TreeOptions {
    /// Options that files and directories share.
    pub send: SendOptions,
    /// Identifies the source. By default, a receiver updates an existing directory only if it came
    /// from the same source and the same node. Operators can name the source of another node.
    ///
    /// Default: this machine and the path of the directory, with or without its symbolic links.
    pub source: Option<String>,
    /// Compares files by their SHA-256 instead of their size and modification time. Both sides then
    /// read all files, even unchanged ones. Default: no.
    pub checksum: bool,
    /// Removes everything from the receiver's directory that the source does not have. Default: no.
    ///
    /// The receiver removes files last. It keeps its version of an entry that is omitted or fails,
    /// with everything below it. A receiver of version 0.1.0 removes nothing then. If the directory
    /// itself is removed or replaced, the transfer fails with
    /// [`SourceError::Replaced`](crate::SourceError::Replaced).
    ///
    /// The receiver removes symbolic links without following them, and keeps mount points. It
    /// refuses the transfer if its policy does not allow removal
    /// ([`TreeDestination::delete`](crate::TreeDestination::delete)).
    pub delete: bool,
    /// Patterns for files and directories to leave out. They are neither sent nor removed from the
    /// receiver's directory. At most [`Exclude::MAX_LEN`] bytes. Default: none.
    pub exclude: Exclude,
    /// Sends only these directories. Default: all.
    ///
    /// All others must not have changed since the last complete transfer to this receiver. The
    /// receiver keeps them with their content, even if the transfer removes files. If it lacks one,
    /// or if it runs a version without this option, the transfer fails. Send all directories then.
    pub changed: ChangedDirs,
    /// Device of the file system that must contain the directory. Default: any.
    ///
    /// If that file system is unmounted, its mount point is an empty directory. With `delete`, the
    /// receiver would then remove everything.
    pub device: Option<u64>,
    /// Reports the files that a transfer would store and remove now, but changes nothing. Default:
    /// no.
    ///
    /// Fails if the mode of a directory at the receiver does not let its owner read it. A real
    /// transfer changes that mode.
    pub dry_run: bool,
    /// Treatment of symbolic links. Default: omitted and reported.
    pub links: Links,
    /// Fails at the first unreadable entry. Otherwise, the sender reports the entry and continues.
    /// Default: no.
    pub strict: bool,
    /// Callback for the outcome of every entry. It runs on Octopii's threads and must return
    /// quickly.
    pub on_entry: Option<EntryFn>,
}

/// [`TreeOptions`] with further settings, for
/// [`Transfer::send_tree_with`](crate::Transfer::send_tree_with).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TreeRequest {
    /// The other options.
    pub options: TreeOptions,
    /// Maximum number of files, links and directories that [`TreeOptions::delete`] removes.
    /// Default: no limit.
    ///
    /// If there are more, the receiver stores the new files, removes nothing, and fails with
    /// [`FailureCode::TooLarge`](crate::FailureCode::TooLarge). A receiver of version 0.1.0 refuses
    /// the transfer.
    pub max_delete: Option<u64>,
    /// Whether this node has another id in each run. Its id is then no part of the default
    /// [`source`](TreeOptions::source). Default: no.
    pub is_node_id_temporary: bool,
    /// Path that the user has named, if the caller has resolved its symbolic links. It is a part of
    /// the default [`source`](TreeOptions::source). Default: the path of the transfer.
    pub typed_path: Option<PathBuf>,
    /// Also keeps all symbolic links, hard links, special files, numeric owners, set-id and sticky
    /// bits, extended attributes, ACLs and the times of links. Default: no.
    ///
    /// Some of these need a [privileged](crate::TreePolicy::is_privileged) receiver. Links and
    /// devices that it refuses are failed entries. Metadata that it cannot set causes
    /// [warnings](crate::TreeReport::warnings). A receiver of version 0.1.0 refuses the transfer.
    pub archive: bool,
}

impl From<TreeOptions> for TreeRequest {
    fn from(options: TreeOptions) -> Self {
        Self {
            options,
            max_delete: None,
            is_node_id_temporary: false,
            typed_path: None,
            archive: false,
        }
    }
}

impl TreeOptions {
    /// Creates options for a purpose, with default values for all others.
    pub fn new(purpose: impl Into<String>) -> Self {
        SendOptions::new(purpose).into()
    }
}

impl From<SendOptions> for TreeOptions {
    fn from(send: SendOptions) -> Self {
        Self {
            send,
            source: None,
            checksum: false,
            delete: false,
            exclude: Exclude::default(),
            changed: ChangedDirs::all(),
            device: None,
            dry_run: false,
            links: Links::Skip,
            strict: false,
            on_entry: None,
        }
    }
}

impl From<TreeRequest> for TransferPlan {
    fn from(request: TreeRequest) -> Self {
        let TreeRequest { options, max_delete, is_node_id_temporary, typed_path, archive } =
            request;
        let TreeOptions { checksum, delete, exclude, device, dry_run, strict, .. } = options;
        let mut plan =
            Self { checksum, delete, exclude, device, dry_run, strict, ..options.send.into() };
        plan.set_source_id(options.source)
            .set_changed(Some(options.changed))
            .set_links(options.links != Links::Skip);
        if let Some(on_entry) = options.on_entry {
            plan.on_entry(Arc::new(move |_, path, outcome| on_entry(path, outcome)));
        }
        Self { max_delete, temporary_node_id: is_node_id_temporary, typed_path, archive, ..plan }
    }
}

impl fmt::Debug for TreeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TreeOptions")
            .field(&TransferPlan::from(TreeRequest::from(self.clone())))
            .finish()
    }
}
