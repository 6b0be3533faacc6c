//! Receives the chunks that belong to directories: large files, and packs for several receivers.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use octopii_sha256::internal::HashCache;
use octopii_transport::NodeId;
use octopii_transport::internal::WorkClass;
use octopii_vfs::{DirHandle, FileHandle, OpenMode};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};

use super::hidden_files::staging::{StagingArea, packs_name};
use super::policy::{TreeOffer, TreePolicy};
use super::requested::{RequestedFile, RequestedFiles};
use crate::directory::protocol::chunk::{
    MAX_PACKS, PACKS, PACKS_AT_ONCE, is_small, parse_chunk_meta,
};
use crate::receiver::partial::name::PartialName;
use crate::receiver::state::{ParentTransfers, ReceiverState, TransferSlot, share};
use crate::receiver::write::layout::StagedFileLayout;
use crate::{
    AckLevel, Destination, Digest, Existing, FailureCode, Location, Offer, ReceivePolicy,
    ReceivedChunk, Refusal, TransferError, TransferId,
};

/// Maximum number of accepted chunks of packs that have not arrived. Higher than the number in
/// transfer, because interrupted ones never arrive.
const EXPECTED: usize = 16;

/// State of an incoming directory, for the receive policies of its chunks.
#[derive(Debug)]
pub(crate) struct TreeSession {
    pub(crate) class: WorkClass,
    pub(crate) awaited: Arc<RequestedFiles>,
    /// Directory that contains the received one.
    pub(crate) base: DirHandle,
    pub(crate) staging: Arc<StagingArea>,
    /// Whether each file needs a sync of its own.
    pub(crate) syncs_each: Arc<AtomicBool>,
    /// Receives each large file that has arrived.
    pub(crate) arrived: mpsc::UnboundedSender<VerifiedLargeFile>,
    /// Signals that the sender has started the transfer again.
    pub(crate) superseded: Notify,
    /// Permits for chunks of packs.
    pub(crate) packs_places: Arc<Semaphore>,
    /// See [`ParentTransfers::space_turn`].
    pub(crate) space_turn: Arc<Semaphore>,
    pub(crate) packs: Arc<ReceivedPacks>,
    pub(crate) hash_cache: HashCache,
    pub(crate) observer: Option<ProgressObserver>,
}

/// The policy of a directory, which hears of the progress of its large files.
pub(crate) struct ProgressObserver {
    pub(crate) policy: Arc<dyn TreePolicy>,
    pub(crate) offer: TreeOffer,
    /// Path of the directory, below the base.
    pub(crate) root: PathBuf,
}

impl fmt::Debug for ProgressObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProgressObserver").finish_non_exhaustive()
    }
}

/// Chunks of packs of one directory.
#[derive(Debug, Default)]
pub(crate) struct ReceivedPacks(Mutex<KnownPacks>);

#[derive(Debug, Default)]
struct KnownPacks {
    expected: VecDeque<u64>,
    /// Numbers and sizes in bytes.
    arrived: BTreeMap<u64, u64>,
}

impl ReceivedPacks {
    /// Registers an accepted chunk. Returns false if earlier chunks must be unpacked first, or if
    /// the number is already known.
    fn expect(&self, number: u64) -> bool {
        let mut known = self.0.lock();
        let is_known = known.arrived.contains_key(&number) || known.expected.contains(&number);
        if known.arrived.len() >= PACKS_AT_ONCE || is_known {
            return false;
        }
        if known.expected.len() == EXPECTED {
            known.expected.pop_front();
        }
        known.expected.push_back(number);
        true
    }

    fn arrived(&self, number: u64, len: u64) {
        let mut known = self.0.lock();
        if let Some(at) = known.expected.iter().position(|expected| *expected == number) {
            known.expected.remove(at);
            known.arrived.insert(number, len);
        }
    }

    /// Returns the size of an arrived chunk.
    pub(crate) fn get(&self, number: u64) -> Option<u64> {
        self.0.lock().arrived.get(&number).copied()
    }

    pub(crate) fn forget(&self, number: u64) {
        self.0.lock().arrived.remove(&number);
    }
}

/// A large file that is verified under its hidden name.
#[derive(Debug)]
pub(crate) struct VerifiedLargeFile {
    pub(crate) entry: u64,
    pub(crate) wanted: RequestedFile,
    pub(crate) digest: Digest,
}

type TreeSessionKey = (NodeId, TransferId);

/// All incoming directories.
#[derive(Debug, Default)]
pub(crate) struct TreeSessions(Mutex<BTreeMap<TreeSessionKey, Arc<TreeSession>>>);

/// Removes the session when dropped.
#[derive(Debug)]
pub(crate) struct TreeSessionGuard {
    sessions: Arc<TreeSessions>,
    session: Arc<TreeSession>,
    key: TreeSessionKey,
}

impl TreeSessionGuard {
    /// Waits until the sender starts the transfer again.
    pub(crate) async fn superseded(&self) {
        self.session.superseded.notified().await;
    }
}

impl TreeSessions {
    /// Registers a session. Returns `None` if this sender already has a session with this id.
    pub(crate) fn register(
        self: &Arc<Self>,
        peer: NodeId,
        id: TransferId,
        session: TreeSession,
    ) -> Option<TreeSessionGuard> {
        let key = (peer, id);
        let mut sessions = self.0.lock();
        if sessions.contains_key(&key) {
            return None;
        }
        let session = Arc::new(session);
        sessions.insert(key, Arc::clone(&session));
        Some(TreeSessionGuard { sessions: Arc::clone(self), session, key })
    }

    /// Signals an earlier transfer with the same sender and id to end. Returns whether there is
    /// one.
    pub(crate) fn supersede(&self, peer: NodeId, id: TransferId) -> bool {
        let sessions = self.0.lock();
        sessions.get(&(peer, id)).inspect(|session| session.superseded.notify_one()).is_some()
    }

    /// Returns the session for an offer, and the entry or the number of the chunk.
    fn find(&self, offer: &Offer) -> Option<(Arc<TreeSession>, u64)> {
        let (id, entry) = parse_chunk_meta(&offer.meta)?;
        let session = self.0.lock().get(&(offer.peer.node_id, id)).cloned()?;
        Some((session, entry))
    }

    /// Returns the session and the requested file, if the offer is for a large file.
    fn find_large(&self, offer: &Offer) -> Option<(Arc<TreeSession>, RequestedFile)> {
        if offer.purpose == PACKS {
            return None;
        }
        let (session, entry) = self.find(offer)?;
        let wanted = session.awaited.get(entry)?;
        Some((session, wanted))
    }
}

impl ParentTransfers for TreeSessions {
    fn class(&self, offer: &Offer) -> Option<WorkClass> {
        self.find(offer).map(|(session, _)| session.class)
    }

    fn take_slot(&self, offer: &Offer) -> Result<Option<TransferSlot>, Refusal> {
        let (session, entry) = self.find(offer).ok_or_else(not_asked_for)?;
        Ok(if offer.purpose == PACKS {
            Arc::clone(&session.packs_places).try_acquire_owned().ok().map(share)
        } else {
            // The size in the offer is not checked yet. The policy refuses a file that is not wanted.
            let size = session.awaited.get(entry).map_or(0, |wanted| wanted.size);
            session.awaited.take_slot(entry, size).map(share)
        })
    }

    fn promised_space(&self, offer: &Offer) -> u64 {
        if offer.purpose == PACKS {
            return 0;
        }
        self.find(offer).map_or(0, |(session, entry)| session.awaited.promised_beside(entry))
    }

    fn note_reserved(&self, offer: &Offer) {
        if offer.purpose != PACKS
            && let Some((session, entry)) = self.find(offer)
        {
            session.awaited.note_reserved(entry);
        }
    }

    fn space_turn(&self, offer: &Offer) -> Option<Arc<Semaphore>> {
        self.find(offer).map(|(session, _)| Arc::clone(&session.space_turn))
    }

    fn layout(&self, offer: &Offer, name: &str) -> StagedFileLayout {
        let wanted = self.find(offer).and_then(|(session, entry)| session.awaited.get(entry));
        wanted
            .filter(|wanted| wanted.hidden_name() == name)
            .map(|wanted| wanted.layout)
            .unwrap_or_default()
    }

    fn hash_cache(&self, offer: &Offer) -> HashCache {
        self.find(offer).map(|(session, _)| session.hash_cache.clone()).unwrap_or_default()
    }

    fn begin_partial(&self, offer: &Offer) -> Option<PathBuf> {
        let (session, wanted) = self.find_large(offer)?;
        Some(session.staging.begin_partial(&wanted))
    }

    fn schedule_sweep(&self, offer: &Offer, shared: &ReceiverState) -> Vec<PartialName> {
        let Some((session, wanted)) = self.find_large(offer) else { return Vec::new() };
        let own = session.staging.staging_dir_of(&wanted.path).absolute;
        for place in shared.finder.places(own.parent().unwrap_or(&own), &own) {
            shared.sweeper.schedule(&place);
        }

        let paths = session.awaited.large_paths();
        paths.iter().map(|path| PartialName::of_destination(session.staging.staged(path))).collect()
    }

    fn may_free_space(&self, offer: &Offer) -> bool {
        // After a refused chunk of packs, the sender sends the packs one by one.
        offer.purpose != PACKS
            && self.find(offer).is_some_and(|(session, _)| session.awaited.are_in_progress())
    }
}

impl Drop for TreeSessionGuard {
    fn drop(&mut self) {
        self.sessions.0.lock().remove(&self.key);
    }
}

/// Refusal for a chunk that no directory has requested.
fn not_asked_for() -> Refusal {
    Refusal::new(FailureCode::Rejected, "this file was not requested")
}

fn not_staged(error: io::Error) -> Refusal {
    TransferError::store("creating a directory", "", error).to_peer()
}

/// Receives the requested large files of incoming directories.
#[derive(Debug)]
pub(crate) struct LargeFilePolicy(pub(crate) Arc<TreeSessions>);

impl ReceivePolicy for LargeFilePolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let (session, entry) = self.0.find(offer).ok_or_else(not_asked_for)?;
        let wanted = session.awaited.get(entry).ok_or_else(not_asked_for)?;
        if is_small(wanted.size) || offer.size != Some(wanted.size) {
            return Err(Refusal::new(
                FailureCode::SizeMismatch,
                "the size of the file differs from the announced size",
            ));
        }
        Ok(Destination::File {
            dir: session.staging.prepare_large(&wanted).map_err(not_staged)?,
            name: wanted.hidden_name(),
            existing: Existing::Replace,
        })
    }

    fn progress(&self, offer: &Offer, verified: u64) {
        if let Some((session, entry)) = self.0.find(offer)
            && let Some(observer) = &session.observer
            && let Some(wanted) = session.awaited.get(entry)
            && let Ok(path) = wanted.path.strip_prefix(&observer.root)
        {
            observer.policy.receiving(&observer.offer, path, verified);
        }
    }

    fn syncs_later(&self, offer: &Offer) -> bool {
        // Some file systems report a failed write only to the handle that has made it.
        self.0.find(offer).is_some_and(|(session, _)| !session.syncs_each.load(Ordering::Relaxed))
    }

    fn older_version(&self, offer: &Offer) -> Option<FileHandle> {
        let (session, entry) = self.0.find(offer)?;
        let RequestedFile { path, basis, .. } = session.awaited.get(entry)?;
        let basis = basis.as_ref().and_then(|basis| basis.older_version());
        let elsewhere = || basis.and_then(|basis| basis.dir.open(&basis.path, OpenMode::Read).ok());
        session.base.open(&path, OpenMode::Read).ok().or_else(elsewhere)
    }

    fn received(&self, received: ReceivedChunk) {
        let Some((session, entry)) = self.0.find(&received.offer) else { return };
        // An earlier, interrupted attempt may have accepted this chunk. Use the file if the current
        // attempt needs the same version. Otherwise, the sender would send it again.
        let is_wanted = |wanted: RequestedFile| {
            received.location
                == Location::File(session.staging.absolute(&session.staging.large(&wanted)))
        };
        if !session.awaited.get(entry).is_some_and(is_wanted) {
            return;
        }
        // `None` if another transfer of the same file was faster.
        let Some(wanted) = session.awaited.take(entry) else { return };
        // An error means that the directory transfer has ended. The next one removes the file.
        let _ = session.arrived.send(VerifiedLargeFile { entry, wanted, digest: received.digest });
    }
}

/// Receives chunks of packs for incoming directories.
#[derive(Debug)]
pub(crate) struct PackChunkPolicy(pub(crate) Arc<TreeSessions>);

impl ReceivePolicy for PackChunkPolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let (session, number) = self.0.find(offer).ok_or_else(not_asked_for)?;
        if session.awaited.is_empty() {
            return Err(not_asked_for());
        }
        if offer.size.is_none_or(|size| size > MAX_PACKS) {
            return Err(Refusal::new(
                FailureCode::TooLarge,
                "this relayed group of small files is too large",
            ));
        }
        let dir = session.staging.prepare_packs().map_err(not_staged)?;
        if !session.packs.expect(number) {
            return Err(Refusal::new(
                FailureCode::Busy,
                "earlier packs have not been unpacked yet",
            ));
        }
        Ok(Destination::File { dir, name: packs_name(number), existing: Existing::KeepBoth })
    }

    fn least_ack(&self) -> AckLevel {
        // The files are not hashed again when they are read back. So a lost write must fail a
        // sync, and some file systems report it only to the handle that has made it.
        let sessions = self.0.0.lock();
        if sessions.values().any(|session| session.syncs_each.load(Ordering::Relaxed)) {
            AckLevel::Durable
        } else {
            AckLevel::Verified
        }
    }

    fn received(&self, received: ReceivedChunk) {
        let Some((session, number)) = self.0.find(&received.offer) else { return };
        if received.location
            == Location::File(session.staging.absolute(&session.staging.packs(number)))
        {
            session.packs.arrived(number, received.size);
        }
    }
}
