//! Options and state that all transfers of a service share.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use octopii_transport::internal::WorkClass;
use octopii_transport::{
    Address, ConnectError, Connection, Endpoint, Executor, NodeId, RecvStream, SendStream,
    StreamError, StreamKind,
};
use octopii_vfs::{FileHandle, LockGuard, Vfs, VfsLayer};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::further_files::{FURTHER_FILES, FurtherFiles};
use crate::peer_address::PeerAddress;
use crate::protocol::abort::AbortFlag;
use crate::recent_addresses::RecentAddresses;
use crate::reconnect::Reconnect;
use crate::tracker::TransferTracker;
use crate::turn::PeerTurns;
use crate::weak_map::WeakMap;

/// Options of [`Transfer::start`](crate::Transfer::start).
#[derive(Debug, Clone)]
pub struct TransferOptions {
    /// Maximum number of chunks and directories that peers can push at once. Further senders wait,
    /// and take turns in the order of their arrival. Default: 32.
    ///
    /// A waiting sender fails with [`Busy`](crate::FailureCode::Busy) if the receiver serves none
    /// of its transfers within the sender's idle timeout, or within most of a longer time limit.
    ///
    /// A transfer counts until its policy has returned, even if its sender already has an
    /// acknowledgement. The node's own fetches have the same limit for themselves, and so have
    /// releases. Snapshots of consensus do not count.
    ///
    /// Each chunk takes up to 13 MiB, and up to 14 MiB more if its blocks are compressed or refer
    /// to an older version. A relayed chunk keeps up to 16 MiB of such blocks. The windows of the
    /// transport are not included. The large files of a directory together take the memory of two
    /// chunks.
    pub max_incoming: usize,
    /// Maximum total size of the pushed chunks that are being received into memory, in bytes.
    /// Default: 256 MiB.
    ///
    /// A chunk counts until [`received`](crate::ReceivePolicy::received) has returned.
    pub max_memory: u64,
    /// Maximum memory that the transfers to one peer can hold after their
    /// [quorum](crate::TransferPlan::quorum) was decided, in bytes. Default: 256 MiB.
    ///
    /// A chunk from memory counts with its size plus 16 KiB. Files do not count, and one chunk of
    /// any size can always continue. Beyond the limit, the call cancels the transfer to that peer,
    /// and reports [`ReplicaBehind`](crate::TransferError::ReplicaBehind). A transfer that a call
    /// has reported as [`Unfinished`](crate::TransferError::Unfinished) is never cancelled to make
    /// room.
    ///
    /// Files fail in the same way if a peer is more than 16 of them behind, and the process comes
    /// close to its limit of open files.
    pub max_unfinished_memory: u64,
    /// Minimum free space on the file system of a destination, in bytes. Offers that would leave
    /// less are refused, so that transfers never starve the write-ahead log. Default: 64 MiB.
    pub min_free_space: u64,
    /// Maximum size of a file with holes that would not fit on the disk without them, in bytes.
    /// Default: 16 TiB, the maximum of most file systems.
    ///
    /// Holes cost the sender almost nothing, but both sides must hash them. That takes
    /// about 10 minutes for 1 TiB.
    pub max_sparse_size: u64,
    /// An incoming transfer fails after this time without data. The transfer of a directory also
    /// fails if its sender is alive, but nothing is completed for ten times as long. Default: 30 s.
    ///
    /// A stream of unknown length can pause between its blocks for as long as the connection lives.
    pub idle_timeout: Duration,
    /// Time limit for the offer on a new stream. Default: 5 s.
    pub offer_timeout: Duration,
    /// Number of finished transfers that [`Transfer::status`](crate::Transfer::status) can report.
    /// Beyond it, the service removes the oldest transfer of the sender with the most transfers.
    /// Default: 1,024.
    ///
    /// With a `state_dir`, the latest 1,024 durable transfers are also known after a restart.
    pub max_finished: usize,
    /// Whether senders can compress blocks, and packs of small files. Default: yes.
    pub decompress: bool,
    /// Directory for the state that lets another process resume interrupted transfers. Default:
    /// none, so that only this process can resume them.
    ///
    /// It also records the source of each received directory. Without a state directory, the record
    /// is an extended attribute of the directory. On a file system without extended attributes, the
    /// record is in `.octopii-trees` beside the directory.
    pub state_dir: Option<PathBuf>,
    /// Time for which partial files are kept for resuming. Default: 24 h.
    ///
    /// This limit and the next two never apply to a file while a transfer asks to continue it.
    pub partial_file_ttl: Duration,
    /// Maximum number of partial files in one directory. Default: 16.
    pub max_partial_files: usize,
    /// Maximum disk space of the partial files in one directory, in bytes. Default: 64 GiB.
    pub max_partial_bytes: u64,
}

impl Default for TransferOptions {
    fn default() -> Self {
        Self {
            max_incoming: 32,
            max_memory: 256 << 20,
            max_unfinished_memory: 256 << 20,
            min_free_space: 64 << 20,
            max_sparse_size: 16 << 40,
            idle_timeout: Duration::from_secs(30),
            offer_timeout: Duration::from_secs(5),
            max_finished: 1024,
            decompress: true,
            state_dir: None,
            partial_file_ttl: Duration::from_secs(24 * 3600),
            max_partial_files: 16,
            max_partial_bytes: 64 << 30,
        }
    }
}

/// Memory for the searches for differences of one class of work, in MiB. It is enough for the
/// deltas of eight large files at once. Further files wait, or are sent without a delta.
const SEARCH_MEMORY: usize = 512;

/// State that the transfers of a service share, in both directions. Each class of work has a copy,
/// with its own threads and limits.
#[derive(Clone)]
pub(crate) struct SharedServiceState {
    pub(crate) class: WorkClass,
    pub(crate) endpoint: Endpoint,
    pub(crate) executor: Executor,
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) options: Arc<TransferOptions>,
    pub(crate) tracker: TransferTracker,
    /// Peers that could not relay a chunk to each other, or only slowly, with its size.
    pub(crate) direct_peers: Arc<RecentAddresses<u64>>,
    /// The peers of a distribution in which a further upload has not raised the rate.
    pub(crate) behind_full_uplink: Arc<RecentAddresses<()>>,
    /// The peers that have been far slower than the others, or silent, with the time of that.
    pub(crate) stragglers: Arc<RecentAddresses<Instant>>,
    /// One permit for each MiB of [`SEARCH_MEMORY`].
    pub(crate) search_memory: Arc<Semaphore>,
    /// These two limits are for all classes together.
    pub(crate) further_outgoing: FurtherFiles,
    pub(crate) further_incoming: FurtherFiles,
    pub(crate) turns: Arc<WeakMap<Address, PeerTurns>>,
    /// Number of sources that have had a file of checkpoints.
    pub(crate) checkpoint_files: Arc<AtomicUsize>,
    pub(crate) abort: AbortFlag,
    /// Set if the connections to the peers have carriers.
    pub(crate) reconnect: Arc<OnceLock<Arc<dyn Reconnect>>>,
    /// Set by the first directory that is sent.
    pub(crate) machine_marks: Arc<OnceLock<MachineMarks>>,
}

/// The hashes that tell a receiver which machine a directory comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MachineMarks {
    pub(crate) host: [u8; 16],
    pub(crate) installation: [u8; 16],
}

impl SharedServiceState {
    pub(crate) fn new(endpoint: &Endpoint, vfs: Arc<dyn Vfs>, options: TransferOptions) -> Self {
        Self {
            class: WorkClass::Application,
            endpoint: endpoint.clone(),
            executor: endpoint.executor().clone(),
            vfs: Arc::new(OptionalDirSync(vfs)),
            options: Arc::new(options),
            tracker: TransferTracker::default(),
            direct_peers: Arc::default(),
            behind_full_uplink: Arc::default(),
            stragglers: Arc::default(),
            search_memory: Arc::new(Semaphore::new(SEARCH_MEMORY)),
            further_outgoing: FurtherFiles::new(FURTHER_FILES),
            further_incoming: FurtherFiles::new(FURTHER_FILES),
            turns: Arc::default(),
            checkpoint_files: Arc::default(),
            abort: AbortFlag::default(),
            reconnect: Arc::default(),
            machine_marks: Arc::default(),
        }
    }

    /// Returns the state for sending transfers of a class. It is the receiver that asks for a
    /// fetch, so sending one does not occupy the threads for this node's own fetches.
    pub(crate) fn for_sending(&self, class: WorkClass) -> Self {
        let threads = if class == WorkClass::Fetch { WorkClass::Serving } else { class };
        self.for_class(class, self.endpoint.executor().for_class(threads))
    }

    /// Returns the state for receiving transfers of a class. The pushes of peers do not occupy the
    /// threads for this node's own pushes.
    pub(crate) fn for_receiving(&self, class: WorkClass) -> Self {
        let executor = self.endpoint.executor();
        match class {
            WorkClass::Application => self.for_class(class, executor.clone()),
            _ => self.for_class(class, executor.for_class(class)),
        }
    }

    fn for_class(&self, class: WorkClass, executor: Executor) -> Self {
        let search_memory = Arc::new(Semaphore::new(SEARCH_MEMORY));
        Self { class, executor, search_memory, turns: Arc::default(), ..self.clone() }
    }

    /// Returns the turns of this class at a peer.
    pub(crate) fn turns_at(&self, peer: &PeerAddress) -> Arc<PeerTurns> {
        self.turns.get(peer.given().clone(), PeerTurns::new)
    }

    /// Opens a stream for a transfer of this class.
    pub(crate) async fn open(
        &self,
        connection: &Connection,
        kind: StreamKind,
    ) -> Result<(SendStream, RecvStream), StreamError> {
        connection.open_for(self.class, kind, &[], Bytes::new()).await
    }

    /// Connects to `addr`, and first restores a broken carrier. With a node id, the peer must have
    /// this id.
    pub(crate) async fn connect(
        &self,
        addr: SocketAddr,
        node: Option<NodeId>,
    ) -> Result<Connection, ConnectError> {
        if let Some(reconnect) = self.reconnect.get() {
            tokio::select! {
                biased;
                () = reconnect.until_lost(addr) => reconnect.restore(addr).await?,
                dialled = self.dial(addr, node) => return dialled,
            }
        }
        self.dial(addr, node).await
    }

    /// Connects to `addr` as its carrier is now.
    pub(crate) async fn dial(
        &self,
        addr: SocketAddr,
        node: Option<NodeId>,
    ) -> Result<Connection, ConnectError> {
        match node {
            Some(node) => self.endpoint.connect_to(node, addr).await,
            None => self.endpoint.connect(addr).await,
        }
    }

    /// Returns whether a peer holds up a distribution now. One that has recovered soon counts as
    /// healthy again.
    pub(crate) fn is_straggler(&self, peer: &PeerAddress) -> bool {
        self.stragglers.get(peer).is_some_and(|seen| seen.elapsed() < Duration::from_secs(2))
    }

    pub(crate) fn has_carriers(&self) -> bool {
        self.reconnect.get().is_some()
    }
}

impl fmt::Debug for SharedServiceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedServiceState").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Accepts a file system that cannot sync directories. Files arrive wherever `cp` works, but the
/// log refuses such a file system.
#[derive(Debug)]
pub(crate) struct OptionalDirSync(pub(crate) Arc<dyn Vfs>);

impl VfsLayer for OptionalDirSync {
    fn inner(&self) -> &dyn Vfs {
        &*self.0
    }

    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        self.0.open_locked(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        match self.0.sync_dir(path) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }
}
