//! State that all incoming chunks of a service share.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::receiver::partial::partial_file::{RetentionLimits, SweepResult, sweep};
use crate::receiver::partial::resume_claims::ResumeClaims;
use crate::receiver::relay::store::RelayStore;
use crate::receiver::status::finished::FinishedFile;
use crate::receiver::status::status_registry::Registry;
use crate::receiver::write::existing_file::FailedSyncs;
use crate::receiver::write::memory_budget::MemoryBudget;
use crate::receiver::write::storage::Resources;
use crate::shared::Shared;
use crate::{Offer, ReceivePolicy, Refusal};

/// Limits for the interval between sweeps, which is an eighth of
/// [`partial_file_ttl`](crate::TransferOptions::partial_file_ttl).
const SHORTEST_SWEEP: Duration = Duration::from_millis(200);
const LONGEST_SWEEP: Duration = Duration::from_secs(3600);

/// Maximum number of directories that are recorded as swept.
const MAX_SWEPT: usize = 1024;

/// Number of fetches by other receivers that this node serves, per transfer slot. Finished chunks that others
/// can still fetch count too.
const LENT_PER_SLOT: usize = 3;

/// State that all incoming chunks of a service share. Dereferences to the state of the service.
pub(crate) struct ReceiverState {
    pub(crate) service: Arc<Shared>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) claims: Arc<ResumeClaims>,
    pub(crate) failed_syncs: FailedSyncs,
    /// Record of finished transfers for the next process, if there is a state directory.
    pub(crate) outcomes: Option<FinishedFile>,
    pub(crate) slots: Arc<Semaphore>,
    /// Chunks that other receivers can fetch from this node.
    pub(crate) relay_store: Arc<RelayStore>,
    policies: RwLock<BTreeMap<String, Installed>>,
    /// Directories that were swept at least once.
    swept: Mutex<BTreeSet<PathBuf>>,
    /// Directories that can contain partial files. They are swept regularly.
    dirs_to_sweep: Mutex<BTreeSet<PathBuf>>,
}

/// Returns the slots for a chunk, or refuses it.
pub(crate) type FindSlots = dyn Fn(&Offer) -> Result<Arc<Semaphore>, Refusal> + Send + Sync;

struct Installed {
    policy: Arc<dyn ReceivePolicy>,
    /// `None` if the chunks take the slots of the service.
    slots: Option<Box<FindSlots>>,
}

impl Deref for ReceiverState {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.service
    }
}

impl ReceiverState {
    pub(crate) fn new(service: &Arc<Shared>) -> Self {
        let (vfs, options) = (&service.vfs, &service.options);
        let registry = Registry::new(options.max_finished);
        let outcomes = options.state_dir.as_ref().and_then(|dir| match FinishedFile::open(&**vfs, dir) {
            Ok((outcomes, found)) => {
                registry.restore(found);
                Some(outcomes)
            }
            Err(e) => {
                tracing::warn!(dir = %dir.display(), "the results of transfers are only in memory, so a restart loses them: {e}");
                None
            }
        });
        Self {
            service: Arc::clone(service),
            resources: Arc::new(Resources {
                vfs: Arc::clone(vfs),
                memory: MemoryBudget::new(options.max_memory),
                latest_numbers: Arc::default(),
                min_free_space: options.min_free_space,
                max_sparse_size: options.max_sparse_size,
            }),
            registry,
            claims: Arc::default(),
            failed_syncs: FailedSyncs::default(),
            outcomes,
            slots: Arc::new(Semaphore::new(options.max_incoming)),
            relay_store: RelayStore::new(options.max_incoming.saturating_mul(LENT_PER_SLOT)),
            policies: RwLock::default(),
            swept: Mutex::default(),
            dirs_to_sweep: Mutex::default(),
        }
    }

    /// Installs the policy for chunks of this purpose. `slots` replaces the slots of the service.
    pub(crate) fn install(
        &self,
        purpose: &str,
        policy: Arc<dyn ReceivePolicy>,
        slots: Option<Box<FindSlots>>,
    ) {
        let installed = Installed { policy, slots };
        self.policies.write().insert(purpose.to_owned(), installed);
    }

    pub(crate) fn policy(&self, purpose: &str) -> Option<Arc<dyn ReceivePolicy>> {
        let policies = self.policies.read();
        policies.get(purpose).map(|installed| Arc::clone(&installed.policy))
    }

    pub(crate) fn remove_policies(&self) {
        let _dropped_without_the_lock = std::mem::take(&mut *self.policies.write());
    }

    pub(crate) fn policies(&self) -> Vec<Arc<dyn ReceivePolicy>> {
        let policies = self.policies.read();
        policies.values().map(|installed| Arc::clone(&installed.policy)).collect()
    }

    /// Returns the slots for a chunk.
    pub(crate) fn slots(&self, offer: &Offer) -> Result<Arc<Semaphore>, Refusal> {
        let policies = self.policies.read();
        match policies.get(&offer.purpose).and_then(|installed| installed.slots.as_ref()) {
            Some(slots) => slots(offer),
            None => Ok(Arc::clone(&self.slots)),
        }
    }

    /// Sweeps `dir`, unless it was swept before. Blocks the thread.
    pub(crate) fn sweep_once(&self, dir: &Path) {
        let mut swept = self.swept.lock();
        // Policies can use a directory per chunk, so the size of the set is limited. A second sweep of the
        // same directory does no harm.
        if swept.len() >= MAX_SWEPT {
            swept.clear();
        }
        if !swept.insert(dir.to_owned()) {
            return;
        }
        drop(swept);
        self.sweep(dir);
    }

    /// Regularly sweeps the directories that can contain partial files. Never returns.
    pub(crate) async fn keep_sweeping(self: Arc<Self>) {
        let period = (self.options.partial_file_ttl / 8).clamp(SHORTEST_SWEEP, LONGEST_SWEEP);
        loop {
            sleep(period).await;
            let sweeper = Arc::clone(&self);
            let sweeping = self.executor.blocking(move || {
                let dirs = std::mem::take(&mut *sweeper.dirs_to_sweep.lock());
                dirs.iter().for_each(|dir| sweeper.sweep(dir));
            });
            sweeping.await;
        }
    }

    /// Removes the abandoned partial files in `dir`, except those that are kept for
    /// resuming. Blocks the thread.
    pub(crate) fn sweep(&self, dir: &Path) {
        let options = &self.options;
        let keeping = RetentionLimits {
            time: options.partial_file_ttl,
            count: options.max_partial_files,
            bytes: options.max_partial_bytes,
        };
        let swept = sweep(&*self.vfs, dir, keeping, SystemTime::now());
        // Only `keep_sweeping` removes directories from the set, and it does so before the sweep. New partial
        // files are therefore not missed.
        if swept.as_ref().map_or(true, |swept| swept.left > 0) {
            self.schedule_sweep(dir);
        }
        match swept {
            Ok(SweepResult { removed: 0, .. }) => {}
            Ok(SweepResult { removed: n, .. }) => {
                tracing::info!(dir = %dir.display(), "removed {n} unfinished files of earlier transfers");
            }
            Err(e) => tracing::warn!(dir = %dir.display(), "cannot clean up unfinished files: {e}"),
        }
    }

    /// Registers a directory that can contain partial files for regular sweeps.
    pub(crate) fn schedule_sweep(&self, dir: &Path) {
        self.dirs_to_sweep.lock().insert(dir.to_owned());
    }
}
