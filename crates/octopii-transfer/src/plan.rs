//! The description of a transfer: what is sent, what is kept, what is removed, and how.
//!
//! Every layer gets the whole [`TransferPlan`] and reads its part, so an option is declared only
//! here. An option that the other side acts on also needs a place in a message: `OpenMessage` in
//! `directory/protocol.rs`, and the request of a fetch.

pub(crate) mod copy_links;
pub(crate) mod exclude;
pub(crate) mod existing;
pub(crate) mod missing_disks;
pub(crate) mod precedence;
pub(crate) mod progress;

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_sha256::internal::HashCache;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Address, Connection, NodeId};
use octopii_vfs::internal::ChangedDirs;
use tokio::time::Instant;

use self::copy_links::CopyLinks;
use self::missing_disks::MissingDisks;
use crate::protocol::blocks::compression::{AUTOMATIC, LEVELS};
use crate::protocol::{MAX_META, MAX_NAME_FIELD, MAX_PURPOSE};
use crate::{
    AckLevel, Digest, EntryOutcome, Exclude, Existing, Progress, ProgressFn, Receipt,
    TransferError, TransferId,
};

/// Purpose of chunks and directories for a node's inbox, and the default of every transfer.
pub const INBOX: &str = "inbox";

/// Purpose of the versions of releases. They keep all symbolic links, without the other parts of an
/// archive.
pub const RELEASE: &str = "octopii.release";

/// Purpose of the content that its receiver has fetched.
pub const FETCH: &str = "octopii.fetch";

/// Purpose of the snapshots of consensus.
pub const SNAPSHOT: &str = "raft-snapshot";

/// Returns the class of the transfers with this purpose. The files of a directory have its class.
pub(crate) fn class_of(purpose: &str) -> WorkClass {
    match purpose {
        FETCH => WorkClass::Fetch,
        RELEASE => WorkClass::Release,
        SNAPSHOT => WorkClass::Cluster,
        _ => WorkClass::Application,
    }
}

/// Purpose of a directory whose entries are single files for the receiver's inbox.
pub const BUNDLE: &str = "octopii.bundle";

/// Maximum number of paths in [`TransferPlan::link_dest`], and their maximum length in bytes.
pub(crate) const MAX_LINK_DESTS: usize = 20;
pub(crate) const MAX_LINK_DEST: usize = 4095;

pub(crate) type OnMixed = Arc<dyn Fn() + Send + Sync>;
type OnAccepted = Arc<dyn Fn() + Send + Sync>;
type OnConnected = Arc<dyn Fn(SocketAddr, &Connection) + Send + Sync>;
type OnHashed = Arc<dyn Fn(Digest) + Send + Sync>;
type OnEntry = Arc<dyn Fn(SocketAddr, &Path, &EntryOutcome) + Send + Sync>;
type OnResult = Arc<dyn Fn(Address, Result<Receipt, TransferError>) + Send + Sync>;
type OnPath = Arc<dyn Fn(SocketAddr, &Path) + Send + Sync>;
pub(crate) type OnArrived = Arc<dyn Fn(&Path, ArrivedFile) + Send + Sync>;

/// A file of a directory that the receiver has, with the digest from the manifest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ArrivedFile {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) was_there: bool,
}

/// Declares [`TransferPlan`]. A row has the getter, with `&` if it borrows, the setter, the type
/// and the default. `@hidden` marks an option that only our own crates set.
macro_rules! options {
    ($($(#[doc = $doc:literal])* $(@$hidden:ident)?
        $name:ident($($borrow:tt)?) $set:ident: $type:ty = $default:expr;)*) => {
        /// All options of a transfer, for a push, a fetch or a watch.
        ///
        /// Start with [`push`](Self::push) or [`fetch`](Self::fetch). The getter of an option
        /// describes it. Options for directories have no effect on a file, so one plan can serve
        /// several sources.
        ///
        /// ```
        /// let mut plan = octopii_transfer::TransferPlan::push();
        /// plan.set_delete(true).set_max_delete(Some(100)).set_retries(5);
        /// assert!(plan.delete() && !plan.archive());
        /// ```
        #[derive(Clone)]
        pub struct TransferPlan {
            $(pub(crate) $name: $type,)*
            pub(crate) existing: Option<Existing>,
            pub(crate) on_progress: Option<ProgressFn>,
            pub(crate) on_entry: Option<OnEntry>,
            pub(crate) on_corrected: Option<OnPath>,
            pub(crate) on_current: Option<OnPath>,
            pub(crate) on_mixed: Option<OnMixed>,
            pub(crate) on_hashed: Option<OnHashed>,
            pub(crate) on_result: Option<OnResult>,
            pub(crate) on_arrived: Option<OnArrived>,
            pub(crate) on_connected: Option<OnConnected>,
            pub(crate) on_accepted: Option<OnAccepted>,
            /// The start of a push that has waited for its turn. Its time limits count from then.
            pub(crate) started: Option<Instant>,
            pub(crate) is_part_of_directory: bool,
            pub(crate) hash_cache: HashCache,
        }

        impl TransferPlan {
            /// Returns the defaults for sending to a peer.
            pub fn push() -> Self {
                Self {
                    $($name: $default,)*
                    existing: None,
                    is_part_of_directory: false,
                    hash_cache: HashCache::default(),
                    started: None,
                    on_connected: None,
                    on_accepted: None,
                    on_hashed: None,
                    on_result: None,
                    on_arrived: None,
                    on_progress: None, on_entry: None, on_corrected: None, on_current: None, on_mixed: None,
                }
            }

            $(
                $(#[doc = $doc])*
                $(#[doc($hidden)])?
                pub fn $name(&self) -> $($borrow)? $type {
                    $($borrow)? self.$name
                }

                #[doc = concat!("Sets [`", stringify!($name), "`](Self::", stringify!($name), ").")]
                $(#[doc($hidden)])?
                pub fn $set(&mut self, value: $type) -> &mut Self {
                    self.$name = value;
                    self
                }
            )*
        }

        impl fmt::Debug for TransferPlan {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                // `meta` can be a secret of the application, and `changed` can be very long.
                let shown = Self { meta: Bytes::new(), changed: None, ..self.clone() };
                f.debug_struct("TransferPlan")$(.field(stringify!($name), &shown.$name))*.field("existing", &shown.existing).finish_non_exhaustive()
            }
        }
    };
}

options! {
    /// Name at the destination, in the form of [`encode_name`](crate::encode_name). At most 1,024
    /// bytes, or 255 for a directory. The destination of a fetch is then the directory that
    /// contains it. Default: the name of the source.
    name(&) set_name: Option<String> = None;
    /// Time limit of the whole transfer, with all retries. Default: none.
    timeout() set_timeout: Option<Duration> = None;
    /// Maximum number of consecutive retries after an interruption. New content at the receiver
    /// resets the count. Before each retry, the transfer waits for a random time that grows from
    /// 0.1 s to 5 s. Default: 0.
    retries() set_retries: u32 = 0;
    /// Whether an interrupted file resumes. Files below 4 MiB always start from the beginning.
    /// Default: yes.
    resume() set_resume: bool = true;
    /// Level of zstd compression, from 1 (fastest) to 19, or
    /// [`COMPRESS_AUTO`](Self::COMPRESS_AUTO). Default: no compression.
    compress() set_compress: Option<i32> = None;
    /// Maximum rate in content bytes per second, as sent. Default: no limit.
    rate_limit() set_rate_limit: Option<NonZeroU64> = None;
    /// Whether to keep all symbolic links, hard links, special files, numeric owners, set-id and
    /// sticky bits, extended attributes and ACLs. Some of these need a
    /// [privileged](crate::TreePolicy::is_privileged) receiver. Default: no.
    archive() set_archive: bool = false;
    /// Whether existing files and directories get the mode of their source. Default: their group
    /// and other users gain no permission, except to execute a file that they can read.
    source_modes() set_source_modes: bool = false;
    /// Whether a dry run looks for differences, and not for what a real run would do. Another time
    /// is then no change, except in an archive transfer, and a missing directory is a correction.
    @hidden only_compares() set_only_compares: bool = false;

    /// Whether all files of a directory are compared by their SHA-256. Default: only those that can
    /// have changed without a new size or modification time.
    checksum() set_checksum: bool = false;
    /// Whether the receiver removes everything from its directory that the source does not have.
    /// The receiver's policy must allow this. The receiver removes files last, and keeps its
    /// version of omitted and failed entries. It removes nothing after an entry has failed for lack
    /// of space or with an I/O error. Default: no.
    delete() set_delete: bool = false;
    /// Maximum number of files, links and directories that [`delete`](Self::delete) removes. If
    /// there are more, the receiver stores the new files, removes nothing, and the transfer fails.
    /// Default: no limit.
    max_delete() set_max_delete: Option<u64> = None;
    /// Whether the transfer only reports what it would store and remove. A push of anything but a
    /// directory then fails. Default: no.
    dry_run() set_dry_run: bool = false;
    /// Whether to keep the symbolic links that cannot point outside the directory. Any other
    /// symlink then fails. Without this option, all symlinks are omitted. Default: yes.
    links() set_links: bool = true;
    /// Whether the user has asked for symbolic links by name. A push then sends them with any
    /// target, which needs a [privileged](crate::TreePolicy::is_privileged) receiver. With
    /// [`delete`](Self::delete), a symlink can replace a file, or a directory with content.
    /// Default: no.
    explicit_links() set_explicit_links: bool = false;
    /// Whether the first unreadable entry of a directory aborts the transfer. Default: the entry is
    /// only reported.
    ///
    /// An entry that vanishes does not abort the transfer, but makes the report incomplete. With
    /// [`delete`](Self::delete), a name also counts as vanished if its directory has changed during
    /// the transfer and any entry is new, because that can be the same entry after a move.
    strict() set_strict: bool = false;
    /// Whether to transfer a file even if a program keeps rewriting it. The copy contains the bytes
    /// as they were read, so it can mix versions. It gets an earlier modification time than its
    /// source, so that no later transfer trusts it. A [warning](crate::TreeReport::warnings) names
    /// the file. If you transfer a single file, the warning goes to the log. Peers do not relay
    /// such a single file. Releases and transfers by digest ignore this. If the file shrinks while
    /// it is read, its copy is padded with zeroes. Default: such a file fails.
    allow_changing() set_allow_changing: bool = false;
    /// Entries of a directory that are neither sent nor removed. Default: none.
    exclude(&) set_exclude: Exclude = Exclude::default();
    /// The only directories to read. All others must not have changed since the last complete
    /// transfer to this receiver, and the transfer fails if the receiver lacks one of them. A watch
    /// sets this. Default: all.
    @hidden changed(&) set_changed: Option<ChangedDirs> = None;
    /// Up to 20 older copies of a directory at the receiver, as paths relative to the new copy. A
    /// file with the same content and metadata in one of them becomes a hard link to it, and counts
    /// as unchanged. The link is durable at the end of the transfer. The older copies never change.
    ///
    /// A push accepts only `../NAME`, for a directory that this sender could update under that
    /// name. A fetch accepts any local path. As with rsync, that can also be the directory that
    /// contains an older copy of the same name, relative to the directory that contains the new
    /// copy. Default: none.
    link_dest(&) set_link_dest: Vec<PathBuf> = Vec::new();

    /// Whether [`delete`](Self::delete) removes everything if the source is empty, as is the mount
    /// point of a missing disk. Default: the transfer fails instead, and removes nothing.
    force() set_force: bool = false;

    /// Selects the policy of the receiver. 1 to 64 bytes. Only for a push. Default: [`INBOX`].
    purpose(&) set_purpose: String = INBOX.to_owned();
    /// Data for the policy of the receiver. At most 64 KiB. Only for a push. Default: none.
    meta(&) set_meta: Bytes = Bytes::new();
    /// Id of the transfer, for status queries. Only for a push. Default: a random id.
    id() set_id: Option<TransferId> = None;
    /// Node id that the receiver must have. Only for a push to one peer. Default: any node of the
    /// cluster.
    node_id() set_node_id: Option<NodeId> = None;
    /// A push fails after this time without activity of the receiver. Default: 30 s.
    idle_timeout() set_idle_timeout: Duration = Duration::from_secs(30);

    /// Minimum acknowledgement level of a pushed file. Default: durable for a file, verified for
    /// memory.
    ack() set_ack: Option<AckLevel> = None;
    /// SHA-256 of a pushed file, if it is known. The receiver can then continue a partial file that
    /// it has from another sender. Default: unknown.
    digest() set_digest: Option<Digest> = None;
    /// How a pushed file reaches several peers. Default: [`Topology::Auto`].
    topology() set_topology: Topology = Topology::Auto;
    /// A push returns as soon as this many peers have the file. The other transfers continue in the
    /// background, with the result [`TransferError::Unfinished`]. A peer that is too far behind
    /// gets [`TransferError::ReplicaBehind`] instead. A directory with a quorum fails. Default:
    /// waits for all peers.
    quorum() set_quorum: Option<usize> = None;

    /// Whether a push fails unless its source is a directory. Default: no.
    @hidden only_directory() set_only_directory: bool = false;
    /// Identifies a pushed directory at the receiver, which updates a directory only from the same
    /// source. Default: this machine and the path.
    source_id(&) set_source_id: Option<String> = None;
    /// Whether this node has a different id in each run. Its id is then not part of the default
    /// [`source_id`](Self::source_id). Default: no.
    @hidden temporary_node_id() set_temporary_node_id: bool = false;
    /// Path that the user has named, if the caller has resolved its symbolic links. It is a part of
    /// the default [`source_id`](Self::source_id). Default: the path of the source.
    @hidden typed_path(&) set_typed_path: Option<PathBuf> = None;
    /// All sources of the command, as absolute paths without symbolic links, each with a flag that
    /// says whether it is sent without exclude patterns. The push of a directory fails if its
    /// destination contains one of these sources, or if the push removes entries and its
    /// destination is inside a source without patterns. Default: none.
    @hidden all_sources(&) set_all_sources: Arc<[(PathBuf, bool)]> = Arc::default();
    /// Device of the file system that must contain a pushed directory. An unmounted file system
    /// leaves an empty directory, and [`delete`](Self::delete) would remove everything. Default:
    /// any.
    @hidden device() set_device: Option<u64> = None;
    /// How the sender of a directory recognizes a missing disk. Default: by `/etc/fstab`.
    @hidden missing_disks(&) set_missing_disks: MissingDisks = MissingDisks::Listed;
    /// The symbolic links inside a directory that are sent as their content. Only for a push: in a
    /// fetch, the sharing node decides. Default: none.
    @hidden copy_links() set_copy_links: CopyLinks = CopyLinks::Off;
    /// Replaces [`retries`](Self::retries) for each large file of a directory, within one attempt
    /// of the directory. Default: the same number.
    @hidden file_retries() set_file_retries: Option<u32> = None;
}

impl TransferPlan {
    /// Value of [`compress`](Self::compress) with which the sender decides for each block. It
    /// compresses while it waits for the network or the rate limit, and the content shrinks. Slower
    /// networks get higher levels, up to 9.
    pub const COMPRESS_AUTO: i32 = AUTOMATIC;

    /// Returns the defaults for fetching from a peer. They are those of a push.
    pub fn fetch() -> Self {
        Self::push()
    }

    /// Treatment of an existing file or directory with the name of the new one. Only for a fetch:
    /// the receiver of a push has its own policy.
    ///
    /// Default: keeps both, unless the destination or [`name`](Self::name) gives the path of the
    /// copy itself. A file is then replaced, and a directory must be new, empty or an earlier copy.
    pub fn existing(&self) -> Existing {
        self.existing.unwrap_or_default()
    }

    /// Sets [`existing`](Self::existing), also for a path that the caller has named.
    pub fn set_existing(&mut self, value: Existing) -> &mut Self {
        self.existing = Some(value);
        self
    }

    /// Returns [`existing`](Self::existing), if the caller has set it.
    #[doc(hidden)]
    pub fn chosen_existing(&self) -> Option<Existing> {
        self.existing
    }

    /// Sets the callback for the progress of the transfer with each peer. It must return quickly.
    pub fn on_progress(&mut self, callback: ProgressFn) -> &mut Self {
        self.on_progress = Some(callback);
        self
    }

    /// Sets the callback for the outcome of every entry of a directory, with the address of the
    /// peer. It must return quickly.
    pub fn on_entry(&mut self, callback: OnEntry) -> &mut Self {
        self.on_entry = Some(callback);
        self
    }

    /// Sets the callback for metadata-only updates. It runs for each entry of a directory, and for
    /// a pushed file, if only the mode, time, owner or attributes change, or would change in a dry
    /// run. Such an entry also has the outcome `Unchanged`. The time of a directory does not count.
    /// The callback must return quickly.
    pub fn on_corrected(&mut self, callback: OnPath) -> &mut Self {
        self.on_corrected = Some(callback);
        self
    }

    /// Sets the callback for a single file that has changed under
    /// [`allow_changing`](Self::allow_changing), which then replaces the warning in the log.
    #[doc(hidden)]
    pub fn on_mixed(&mut self, callback: Arc<dyn Fn() + Send + Sync>) -> &mut Self {
        self.on_mixed = Some(callback);
        self
    }

    /// Sets the callback for the SHA-256 of a single file as it was read, before the receiver
    /// judges it.
    #[doc(hidden)]
    pub fn on_hashed(&mut self, callback: OnHashed) -> &mut Self {
        self.on_hashed = Some(callback);
        self
    }

    /// Sets the callback for the result of one of several peers, which need not wait for the
    /// others. It misses the errors that precede the transfer, and gets the results after a quorum.
    #[doc(hidden)]
    pub fn on_result(&mut self, callback: OnResult) -> &mut Self {
        self.on_result = Some(callback);
        self
    }

    /// Sets the callback that gets the connection of each attempt, after the address of its peer.
    #[doc(hidden)]
    pub fn on_connected(&mut self, callback: OnConnected) -> &mut Self {
        self.on_connected = Some(callback);
        self
    }

    /// Returns the time from which the time limits of a transfer count that begins now.
    pub(crate) fn start_time(&self) -> Instant {
        self.started.unwrap_or_else(Instant::now)
    }

    pub(crate) fn report_connected(&self, peer: SocketAddr, connection: &Connection) {
        if let Some(callback) = &self.on_connected {
            callback(peer, connection);
        }
    }

    pub(crate) fn report_accepted(&self) {
        if let Some(callback) = &self.on_accepted {
            callback();
        }
    }

    pub(crate) fn report_result(
        &self,
        peer: &Address,
        result: impl FnOnce() -> Result<Receipt, TransferError>,
    ) {
        if let Some(callback) = &self.on_result {
            callback(peer.clone(), result());
        }
    }

    /// Lets all transfers with this `cache` hash the same content only once.
    #[doc(hidden)]
    pub fn set_hash_cache(&mut self, cache: HashCache) -> &mut Self {
        self.hash_cache = cache;
        self
    }

    pub(crate) fn takes_changing(&self) -> bool {
        self.allow_changing && self.purpose != RELEASE && self.digest.is_none()
    }

    /// Calls the callback of [`on_corrected`](Self::on_corrected), if there is one.
    #[doc(hidden)]
    pub fn report_corrected(&self, peer: SocketAddr, path: &Path) {
        self.on_corrected.iter().for_each(|callback| callback(peer, path));
    }

    /// Sets the callback for a file of a directory that is in transfer now. It is meant for a
    /// progress display, and is not called for every file.
    #[doc(hidden)]
    pub fn on_current(&mut self, callback: OnPath) -> &mut Self {
        self.on_current = Some(callback);
        self
    }

    /// Calls the callback of [`on_current`](Self::on_current), if there is one.
    #[doc(hidden)]
    pub fn report_current(&self, peer: SocketAddr, path: &Path) {
        self.on_current.iter().for_each(|callback| callback(peer, path));
    }

    /// Returns whether the transfer answers a fetch.
    pub(crate) fn is_for_fetch(&self) -> bool {
        self.purpose == "octopii.fetch"
    }

    /// Logs what a receiver warns of. The user of a fetch is at the receiver, and has seen it
    /// there.
    pub(crate) fn report_advice(&self, peer: SocketAddr, text: &str) {
        if !self.is_for_fetch() {
            tracing::warn!(target: "octopii::advice", %peer, "{text}");
        }
    }

    /// Calls the callback of [`on_progress`](Self::on_progress), if there is one.
    #[doc(hidden)]
    pub fn report_progress(&self, progress: impl FnOnce() -> Progress) {
        self.on_progress.as_ref().inspect(|callback| callback(progress()));
    }

    /// Calls the callback of [`on_entry`](Self::on_entry), if there is one.
    #[doc(hidden)]
    pub fn report_entry(&self, peer: SocketAddr, path: &Path, outcome: &EntryOutcome) {
        self.on_entry.iter().for_each(|callback| callback(peer, path, outcome));
    }

    /// Fails if the patterns or the list of [`exclude`](Self::exclude) are invalid, or too long for
    /// a transfer.
    #[doc(hidden)]
    pub fn check_exclude(&self) -> Result<(), TransferError> {
        self.exclude.check()?;
        self.delete.then(|| self.exclude.protected()).transpose().map(drop)
    }

    /// Checks the options that every offer contains.
    pub(crate) fn check(&self) -> Result<(), TransferError> {
        let defect = if self.purpose.is_empty() || self.purpose.len() > MAX_PURPOSE {
            "the purpose must be 1 to 64 bytes long"
        } else if self.name.as_ref().is_some_and(|name| name.len() > MAX_NAME_FIELD) {
            "the name must not be longer than 1,024 bytes"
        } else if self.meta.len() > MAX_META {
            "`meta` must not be longer than 64 KiB: send larger data as a transfer of its own"
        } else if self.compress.is_some_and(|level| level != AUTOMATIC && !LEVELS.contains(&level))
        {
            "the compression level must be 1 to 19"
        } else if self.link_dest.len() > MAX_LINK_DESTS
            || self
                .link_dest
                .iter()
                .any(|dir| !(1..=MAX_LINK_DEST).contains(&dir.as_os_str().len()))
        {
            "--link-dest accepts at most 20 paths, each 1 to 4,095 bytes long"
        } else if self.idle_timeout.is_zero() {
            "the idle timeout must not be zero"
        } else {
            return Ok(());
        };
        Err(TransferError::InvalidOptions(defect))
    }
}

/// How a chunk reaches several peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Topology {
    /// Selects [`Chain`](Self::Chain) for several peers and a chunk of at least 8 MiB, unless the
    /// plan has a [node id](TransferPlan::node_id). Otherwise, selects [`Direct`](Self::Direct).
    #[default]
    Auto,
    /// This node sends the chunk to each peer. It uploads the chunk once per peer.
    Direct,
    /// This node sends the chunk to the first peer, and the peers relay it to each other.
    ///
    /// The node uploads the chunk about once, and all transfers together take about as long as one.
    /// Peers that are lost, slow or send wrong bytes are bypassed. The sender vouches for every
    /// block, so peers need not trust each other.
    ///
    /// Peers that replace the same older version get a single delta, and relay it to each other.
    ///
    /// Peers relay chunks that they store in files, but not chunks in memory. Compressed blocks
    /// stay compressed. Peers must reach each other under the addresses in the list. If a peer
    /// cannot reach any other peer, this node sends to it directly.
    Chain,
}
