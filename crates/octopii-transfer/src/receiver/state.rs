//! State that all incoming chunks of a service share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_sha256::internal::HashCache;
use octopii_transport::internal::{PerClass, WorkClass};
use octopii_transport::{NodeId, PeerIdentity, PeerRole};
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::plan::class_of;
use crate::protocol::queued::Queued;
use crate::receiver::delivery::ChunkHandler;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::resume_claims::ResumeClaims;
use crate::receiver::partial::shared_syncs::{SyncGroups, SyncMember, SyncStage};
use crate::receiver::partial::sweep::PartialFileSweeper;
use crate::receiver::partial::takeover::PartialFileFinder;
use crate::receiver::relay::store::RelayStore;
use crate::receiver::served_senders::ServedSenders;
use crate::receiver::slot_queue::SlotQueue;
use crate::receiver::status::finished::FinishedFile;
use crate::receiver::status::status_registry::StatusRegistry;
use crate::receiver::write::existing_file::FailedSyncs;
use crate::receiver::write::layout::StagedFileLayout;
use crate::receiver::write::memory_budget::MemoryBudget;
use crate::receiver::write::storage::StorageResources;
use crate::shared::SharedServiceState;
use crate::tracker::count_wait;
use crate::{FailureCode, Offer, ReceivePolicy, Refusal, TransferOptions};

/// Number of fetches by other receivers that this node serves, per transfer slot. Finished chunks
/// that others can still fetch count too.
const LENT_PER_SLOT: usize = 3;

/// Slots for snapshots. A leader sends one segment at a time, but those of earlier leaders can
/// still be ending.
const SNAPSHOT_SLOTS: usize = 8;

/// The right to one running transfer. Its blocking work shares it (see [`ReceiverState::holding`]).
pub(crate) type TransferSlot = Arc<Box<dyn Send + Sync>>;

/// The state for each class of incoming transfers.
pub(crate) type Receivers = PerClass<Arc<ReceiverState>>;

/// State that the incoming chunks of a service share. Dereferences to the state of the service.
///
/// Each class of work has a copy, with its own slots, memory and threads.
#[derive(Clone)]
pub(crate) struct ReceiverState {
    pub(crate) service: Arc<SharedServiceState>,
    pub(crate) resources: StorageResources,
    pub(crate) registry: Arc<StatusRegistry>,
    pub(crate) claims: Arc<ResumeClaims>,
    pub(crate) failed_syncs: Arc<FailedSyncs>,
    /// Record of finished transfers for the next process, if there is a state directory.
    pub(crate) outcomes: Option<Arc<FinishedFile>>,
    slots: Arc<SlotQueue>,
    /// Has one slot, for the offer that gets the next free memory.
    pub(crate) memory_queue: Arc<SlotQueue>,
    pub(crate) sync_groups: Arc<SyncGroups>,
    pub(crate) served: Arc<ServedSenders>,
    /// Chunks that other receivers can fetch from this node.
    pub(crate) relay_store: Arc<RelayStore>,
    policies: Arc<RwLock<BTreeMap<String, InstalledPolicy>>>,
    pub(crate) sweeper: Arc<PartialFileSweeper>,
    pub(crate) finder: Arc<PartialFileFinder>,
    /// See [`StorageResources::has_one_user`].
    pub(crate) has_one_user: Arc<AtomicBool>,
    pub(crate) wants_whole_files: Arc<AtomicBool>,
}

/// Larger transfers that chunks are a part of.
pub(crate) trait ParentTransfers: Send + Sync {
    /// Returns the class of the running transfer that has requested a chunk from this sender, if
    /// there is one.
    fn class(&self, offer: &Offer) -> Option<WorkClass>;

    /// Takes a slot for a chunk if one is free. Refuses a chunk that no transfer has requested.
    fn take_slot(&self, offer: &Offer) -> Result<Option<TransferSlot>, Refusal>;

    /// Returns the disk space that the other running chunks of the same transfer can still take, in
    /// bytes.
    fn promised_space(&self, offer: &Offer) -> u64;

    /// Records that the file system has reserved the space for a running chunk.
    fn note_reserved(&self, offer: &Offer);

    /// Returns the one permit for a chunk that sweeps, or looks for disk space again. Each look
    /// counts as a running chunk, so overlapping ones would never find that no space can become free.
    fn space_turn(&self, offer: &Offer) -> Option<Arc<Semaphore>>;

    /// Returns the layout of the file that the policy has given this hidden name.
    fn layout(&self, offer: &Offer, name: &str) -> StagedFileLayout;

    /// Returns the cache of the sender, if that runs in this process.
    fn hash_cache(&self, offer: &Offer) -> HashCache;

    /// Notes that a resumable chunk gets a partial file. Returns the path of its destination from
    /// the parent of its staging directory. Blocks.
    fn begin_partial(&self, offer: &Offer) -> Option<PathBuf>;

    /// Lets the next sweep find the partial files beside the chunk, and returns those that its
    /// transfer can still continue. Blocks.
    fn schedule_sweep(&self, offer: &Offer, shared: &ReceiverState) -> Vec<PartialName>;

    /// Returns whether other files of the same transfer take disk space that can become free soon.
    fn may_free_space(&self, offer: &Offer) -> bool;
}

/// What receives the chunks of one purpose.
#[derive(Clone)]
pub(crate) struct InstalledPolicy {
    pub(crate) policy: Arc<dyn ReceivePolicy>,
    pub(crate) handler: Option<ChunkHandler>,
    /// `None` if the chunks take the slots of the service.
    pub(crate) parents: Option<Arc<dyn ParentTransfers>>,
}

impl Deref for ReceiverState {
    type Target = SharedServiceState;

    fn deref(&self) -> &SharedServiceState {
        &self.service
    }
}

/// Returns the number of transfers of a class that can run at once.
fn slots_of(class: WorkClass, options: &TransferOptions) -> usize {
    match class {
        WorkClass::Application => options.max_incoming,
        WorkClass::Cluster => SNAPSHOT_SLOTS,
        // A node that takes no pushes can still ask for content.
        _ => options.max_incoming.max(1),
    }
}

pub(crate) fn share(slot: impl Send + Sync + 'static) -> TransferSlot {
    Arc::new(Box::new(slot))
}

/// Returns the class of an incoming transfer that is no part of another one. Only members can use
/// the reserve of the cluster.
pub(crate) fn incoming_class(purpose: &str, sender: &PeerIdentity) -> WorkClass {
    match class_of(purpose) {
        WorkClass::Cluster if sender.role != PeerRole::Member => WorkClass::Application,
        class => class,
    }
}

/// Returns the state for the class of a chunk.
pub(crate) fn receiver_for<'a>(receivers: &'a Receivers, offer: &Offer) -> &'a Arc<ReceiverState> {
    let parents = receivers[WorkClass::Application].parents(offer);
    let of_parent = parents.and_then(|parents| parents.class(offer));
    &receivers[of_parent.unwrap_or_else(|| incoming_class(&offer.purpose, &offer.peer))]
}

impl ReceiverState {
    pub(crate) fn for_each_class(service: &SharedServiceState) -> Receivers {
        let first = Self::new(&Arc::new(service.for_receiving(WorkClass::Application)));
        PerClass::new(|class| Arc::new(first.for_class(class)))
    }

    fn for_class(&self, class: WorkClass) -> Self {
        let options = &self.options;
        let slots = slots_of(class, options);
        Self {
            service: Arc::new(self.service.for_receiving(class)),
            resources: StorageResources {
                memory: MemoryBudget::new(options.max_memory),
                ..self.resources.clone()
            },
            slots: SlotQueue::new(slots),
            memory_queue: SlotQueue::new(1),
            sync_groups: Arc::default(),
            served: Arc::new(ServedSenders::new(options.idle_timeout)),
            relay_store: RelayStore::new(slots.saturating_mul(LENT_PER_SLOT)),
            ..self.clone()
        }
    }

    /// Returns the state for one transfer. Its blocking work keeps the slot, so a transfer that is
    /// given up while a policy or a disk hangs makes no room for the next one.
    pub(crate) fn holding(&self, slot: &TransferSlot) -> Arc<Self> {
        let executor = self.executor.holding(slot);
        let service = Arc::new(SharedServiceState { executor, ..(*self.service).clone() });
        Arc::new(Self { service, ..self.clone() })
    }

    fn new(service: &Arc<SharedServiceState>) -> Self {
        let vfs = &service.vfs;
        let options = &service.options;
        let registry = StatusRegistry::new(options.max_finished);
        let outcomes =
            options.state_dir.as_ref().and_then(|dir| match FinishedFile::open(&**vfs, dir) {
                Ok((outcomes, found)) => {
                    registry.restore(found);
                    Some(Arc::new(outcomes))
                }
                Err(e) => {
                    tracing::warn!(
                        target: "octopii::state", dir = %dir.display(),
                        "cannot record finished transfers on disk, so status queries will not find \
                         them after a restart: {e}"
                    );
                    None
                }
            });
        Self {
            service: Arc::clone(service),
            resources: StorageResources {
                vfs: Arc::clone(vfs),
                memory: MemoryBudget::new(options.max_memory),
                latest_numbers: Arc::default(),
                sync_member: None,
                min_free_space: options.min_free_space,
                promised_space: 0,
                max_sparse_size: options.max_sparse_size,
                layout: StagedFileLayout::OfSource,
                has_parent: false,
                staged_file: None,
                has_one_user: false,
                abort: service.abort.clone(),
            },
            registry,
            claims: Arc::default(),
            failed_syncs: Arc::default(),
            outcomes,
            slots: SlotQueue::new(options.max_incoming),
            memory_queue: SlotQueue::new(1),
            sync_groups: Arc::default(),
            served: Arc::new(ServedSenders::new(options.idle_timeout)),
            relay_store: RelayStore::new(options.max_incoming.saturating_mul(LENT_PER_SLOT)),
            policies: Arc::default(),
            sweeper: PartialFileSweeper::new(service),
            finder: PartialFileFinder::new(vfs),
            has_one_user: Arc::default(),
            wants_whole_files: Arc::default(),
        }
    }

    pub(crate) fn install(&self, purpose: &str, installed: InstalledPolicy) {
        let _dropped_without_the_lock = self.policies.write().insert(purpose.to_owned(), installed);
    }

    pub(crate) fn policy(&self, purpose: &str) -> Result<InstalledPolicy, Refusal> {
        let policy = self.policies.read().get(purpose).cloned();
        policy.ok_or_else(|| {
            Refusal::new(
                FailureCode::UnknownPurpose,
                "the receiver has no policy for transfers with this `purpose` label, so it does \
                 not accept them",
            )
        })
    }

    pub(crate) fn remove_policies(&self) {
        let _dropped_without_the_lock = std::mem::take(&mut *self.policies.write());
    }

    pub(crate) fn policies(&self) -> Vec<Arc<dyn ReceivePolicy>> {
        let policies = self.policies.read();
        policies.values().map(|installed| Arc::clone(&installed.policy)).collect()
    }

    pub(crate) fn parents(&self, offer: &Offer) -> Option<Arc<dyn ParentTransfers>> {
        self.policies.read().get(&offer.purpose)?.parents.clone()
    }

    /// Returns whether the chunks with this purpose are parts of larger transfers.
    pub(crate) fn has_parents(&self, purpose: &str) -> bool {
        self.policies.read().get(purpose).is_some_and(|installed| installed.parents.is_some())
    }

    /// Takes a slot for a chunk, or refuses it.
    pub(crate) fn take_slot(&self, offer: &Offer) -> Result<TransferSlot, Refusal> {
        let slot = match self.parents(offer) {
            Some(parents) => parents.take_slot(offer)?,
            None => self.slots.try_take().map(share),
        };
        slot.ok_or_else(|| self.queued(offer.peer.node_id, false).to_refusal())
    }

    /// Waits for the slot of a transfer that is no part of another one. Refuses the transfer at the
    /// time `until`. Cancel-safe.
    pub(crate) async fn wait_for_slot(
        &self,
        sender: NodeId,
        until: Instant,
    ) -> Result<TransferSlot, Refusal> {
        if let Some(slot) = self.slots.try_take() {
            return Ok(share(slot));
        }
        count_wait(self.endpoint.monitor());
        let slot = self.slots.take(sender, until).await?;
        slot.map(share).ok_or_else(|| self.queued(sender, false).to_refusal())
    }

    /// Returns the report for an offer that waits.
    pub(crate) fn queued(&self, sender: NodeId, lacks_memory: bool) -> Queued {
        let slots = slots_of(self.class, &self.options).try_into().unwrap_or(u32::MAX);
        let is_still_storing = self.served.has_served(sender, Instant::now());
        Queued { slots, lacks_memory, is_still_storing }
    }

    /// Refuses the offers that wait, and all that would have to.
    pub(crate) fn close_queues(&self) {
        self.slots.close();
        self.memory_queue.close();
    }

    /// Lets a transfer share its syncs with the others of its sender. Returns `None` in a
    /// simulation, which runs one blocking call at a time.
    pub(crate) fn announce_syncs(
        &self,
        sender: SocketAddr,
        stage: SyncStage,
    ) -> Option<Arc<SyncMember>> {
        (!self.executor.is_simulated()).then(|| self.sync_groups.announce(sender, stage))
    }

    /// Returns the resources and limits for a chunk that has its slot.
    pub(crate) fn resources_of(&self, offer: &Offer) -> StorageResources {
        let promised_space = self.parents(offer).map_or(0, |parents| parents.promised_space(offer));
        StorageResources {
            promised_space,
            has_one_user: self.has_one_user.load(Ordering::Relaxed),
            sync_member: self.announce_syncs(offer.remote_addr, SyncStage::File),
            ..self.resources.clone()
        }
    }
}
