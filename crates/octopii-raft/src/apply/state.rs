//! The state of a node, for the apply task, queries and snapshots.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::internal::{PerClass, WorkClass};
use octopii_transport::{Executor, NodeId};
use octopii_vfs::internal::lacks_descriptors;
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use crate::apply::growth::LogGrowth;
use crate::apply::headroom::DiskHeadroom;
use crate::apply::replicated::{ApplicationState, ReplicatedState, catch_panic};
use crate::apply::revisions::{Divergence, RecentRevisions};
use crate::error::{ConsensusError, SHUT_DOWN};
use crate::protocol::muting::unmute;
use crate::protocol::proposal::CommandOutcome;
use crate::protocol::types::Entry;
use crate::protocol::version::{self, ClusterVersion, SupportedVersions};
use crate::snapshot::checkpoint::{Checkpoint, CheckpointStore};
use crate::snapshot::header::SnapshotHeader;
use crate::snapshot::store::SnapshotStore;
use crate::state_machine::kind::{MachineKind, REPLICATED, STORE};
use crate::state_machine::typed::TypedMachine;
use crate::state_machine::{Rejected, StateMachine};
use crate::store::REPLACED;
use crate::store::disk_machine::{DiskStateMachine, MachineError};
use crate::store::state::StateView;

/// Work that takes longer than this sends the next [`STEPS_AFTER_SLOW`] steps to blocking threads.
const SLOW: Duration = Duration::from_millis(5);
const STEPS_AFTER_SLOW: u32 = 50;

/// Size from which a command counts as slow, because a look at it would cost more than a change of
/// the thread.
const LARGE_COMMAND: usize = 64 << 10;

/// Maximum number of threads on which one class of work reads the state, or waits for a slow
/// command.
const READERS: usize = 16;

/// Reason why a diverged node does not answer. Clients of 0.1.6 match it.
pub const DIVERGED: &str = "the state of this node differs from that of a majority of the voters, \
    so it no longer answers from that state: use another node, and see `octopii cluster status`";

/// Reason why a node in a dispute does not answer.
pub(crate) const DISPUTED: &str = "this node has differed from another member, and no majority of \
    the voters has decided between them, so it does not answer from its state: start all voters, \
    and see `octopii cluster status`";

/// The locked state, or the reason why it is no longer usable.
pub(crate) type StateGuard<'a> = MutexGuard<'a, Result<ReplicatedState, String>>;

/// The state of a node. Locks are taken in the order of the fields.
///
/// A command or the disk can hold `checkpoints` and `state` for any time, so only blocking threads
/// wait for them. Workers take the other locks too, so nothing slow happens under those, not even
/// the drop of an old value.
pub(crate) struct SharedMachine {
    /// Its blocking work uses the threads of the cluster.
    pub(crate) executor: Executor,
    readers: PerClass<Arc<Semaphore>>,
    pub(crate) store: SnapshotStore,
    /// Present for a state machine on disk, until the shutdown.
    pub(super) checkpoints: Mutex<Option<CheckpointStore>>,
    /// The error is the reason why the state is no longer usable.
    pub(super) state: Mutex<Result<ReplicatedState, String>>,
    pub(super) latest_checkpoint: Mutex<Option<Checkpoint>>,
    growth: Mutex<LogGrowth>,
    recent_revisions: Mutex<RecentRevisions>,
    pub(super) divergence: Mutex<Option<Divergence>>,
    pub(super) forced_voters: Mutex<Option<BTreeSet<NodeId>>>,
    pub(super) is_disputed: AtomicBool,
    /// Orders the changes of `is_disputed` with those of its file.
    pub(super) dispute_lock: tokio::sync::Mutex<()>,
    /// Copy of the version in `state`, which a slow command can lock for a long time.
    version: Mutex<Arc<ClusterVersion>>,
    /// Copy of the map in `state`, in which timers, leases and tokens are current. A copy after
    /// each entry would slow down all commands, which could not change the map in place.
    for_renewals: Mutex<Option<StateView>>,
    applied: watch::Sender<ApplyProgress>,
    /// Copy of the removed nodes in `state`.
    pub(crate) removed: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// Changes after a command that has called `StateWriter::signal`, and after a snapshot.
    pub(crate) signals: watch::Sender<()>,
    pub(crate) snapshot_written: Notify,
    /// Held while a snapshot is written for a backup or for another member.
    pub(super) snapshot_requests: Arc<tokio::sync::Mutex<()>>,
    /// Wakes one task after a change of the number of the cluster version.
    pub(crate) version_changed: Notify,
    /// Number of the next steps that run on blocking threads.
    blocking_steps: AtomicU32,
    /// The same for stale reads. They are so many that they would use up `blocking_steps` at once.
    blocking_reads: AtomicU32,
    pub(crate) kind: MachineKind,
    /// Whether the state machine understands the requests of the key-value store, once that is
    /// known.
    pub(crate) serves_store: OnceLock<bool>,
    pub(crate) is_on_disk: bool,
    /// The state machine, if it is on disk.
    pub(crate) disk_machine: Option<Arc<dyn DiskStateMachine>>,
    pub(crate) headroom: DiskHeadroom,
    pub(crate) typed: Option<Arc<dyn TypedMachine>>,
    pub(crate) history_bytes: u64,
    observers: Mutex<Vec<Arc<dyn HistoryObserver>>>,
    /// Whether the last attempt to write a snapshot failed. Limits the warnings to one per series
    /// of failures.
    pub(super) has_failed: AtomicBool,
}

/// Follows the history of a state machine on disk. All commands wait for its methods.
pub(crate) trait HistoryObserver: Send + Sync {
    /// Receives the events of the commands up to `revision`, as a record of the history.
    fn applied(&self, revision: u64, events: &[u8]) -> io::Result<()>;

    /// Receives the revision after every change of the state. A snapshot raises it without any
    /// events.
    fn reached(&self, revision: u64);
}

/// A state machine with its storage.
pub(crate) enum OpenMachine {
    InMemory(Box<dyn StateMachine>),
    OnDisk(Arc<dyn DiskStateMachine>, Box<CheckpointStore>, Box<Checkpoint>),
}

/// The answers to queries, from the state at one revision.
pub(crate) struct QueryAnswers {
    pub(crate) revision: u64,
    pub(crate) answers: Vec<Result<Bytes, ConsensusError>>,
}

/// Progress of the state machine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ApplyProgress {
    pub(crate) index: Option<u64>,
    pub(crate) revision: u64,
    pub(crate) latest_timer: u64,
    /// Memory of the changes that wait for a checkpoint.
    pub(crate) unsaved_bytes: u64,
    pub(crate) deleted_bytes: u64,
    /// See [`SessionTable::evicted`](crate::protocol::session::SessionTable::evicted).
    pub(crate) evicted: u64,
    pub(crate) formation: u64,
}

impl ApplyProgress {
    fn of(state: &mut ReplicatedState) -> Self {
        let (latest_timer, unsaved_bytes, deleted_bytes) =
            state.on_disk().map_or((0, 0, 0), |disk| {
                (disk.latest_timer, disk.unsaved_bytes(), disk.deleted_bytes)
            });
        let index = state.header.last_index();
        let revision = state.header.revision;
        let evicted = state.header.sessions.evicted();
        let formation = state.header.formation;
        Self { index, revision, latest_timer, unsaved_bytes, deleted_bytes, evicted, formation }
    }
}

impl SharedMachine {
    pub(crate) fn new(
        executor: Executor,
        store: SnapshotStore,
        machine: OpenMachine,
        kind: MachineKind,
        history_bytes: u64,
    ) -> Arc<Self> {
        let (application, checkpoints, latest) = match machine {
            OpenMachine::InMemory(machine) => (ApplicationState::InMemory(machine), None, None),
            OpenMachine::OnDisk(machine, mut checkpoints, latest) => {
                let mut state = latest.state();
                state.wait_for_descriptors(&store.wait);
                checkpoints.wait = store.wait.clone();
                (ApplicationState::OnDisk(machine, state), Some(*checkpoints), Some(*latest))
            }
        };
        store.wait.set_running(true);
        let header =
            latest.as_ref().map_or_else(SnapshotHeader::default, |latest| latest.header.clone());
        let (typed, disk_machine) = match &application {
            ApplicationState::InMemory(machine) => (machine.typed(), None),
            ApplicationState::OnDisk(machine, _) => (None, Some(Arc::clone(machine))),
        };
        let version = Mutex::new(Arc::clone(&header.version));
        let removed = watch::Sender::new(Arc::clone(&header.removed));
        let mut state = ReplicatedState { header, application, typed: typed.clone() };
        let applied = ApplyProgress::of(&mut state);
        Arc::new(Self {
            executor: executor.for_class(WorkClass::Cluster),
            readers: PerClass::new(|_| Arc::new(Semaphore::new(READERS))),
            store,
            kind,
            serves_store: OnceLock::new(),
            is_on_disk: checkpoints.is_some(),
            disk_machine,
            headroom: DiskHeadroom::unknown(),
            typed,
            version,
            checkpoints: Mutex::new(checkpoints),
            for_renewals: Mutex::new(state.on_disk().cloned()),
            state: Mutex::new(Ok(state)),
            latest_checkpoint: Mutex::new(latest),
            growth: Mutex::new(LogGrowth::after(applied.index, 0)),
            recent_revisions: Mutex::new(RecentRevisions::new(applied.index, applied.revision)),
            divergence: Mutex::new(None),
            forced_voters: Mutex::new(None),
            is_disputed: AtomicBool::new(false),
            dispute_lock: tokio::sync::Mutex::default(),
            applied: watch::Sender::new(applied),
            removed,
            history_bytes,
            observers: Mutex::default(),
            signals: watch::Sender::new(()),
            snapshot_written: Notify::new(),
            snapshot_requests: Arc::default(),
            version_changed: Notify::new(),
            blocking_steps: AtomicU32::new(STEPS_AFTER_SLOW),
            blocking_reads: AtomicU32::new(STEPS_AFTER_SLOW),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Answers a batch of queries with `work`. A replicated type has no queries of its own.
    pub(crate) async fn run_queries<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(StateGuard<'_>) -> T + Send + 'static,
    ) -> T {
        let runs_application_code = self.kind != STORE && self.kind != REPLICATED;
        self.run_step(runs_application_code, |_, state| work(state)).await
    }

    /// Runs commands or queries. Most steps of the key-value store need no disk, and take less time
    /// than a change of the thread. They run in place, unless a recent one was slow.
    ///
    /// With `is_slow`, the step never runs in place, where it would also delay the network.
    pub(super) async fn run_step<T: Send + 'static>(
        self: &Arc<Self>,
        is_slow: bool,
        work: impl FnOnce(&Self, StateGuard<'_>) -> T + Send + 'static,
    ) -> T {
        if let Some(state) = self.lock_in_place(&self.blocking_steps)
            && !is_slow
        {
            let _audible = unmute();
            return timed(&self.blocking_steps, || work(self, state));
        }
        let shared = Arc::clone(self);
        let step = move || {
            let state = shared.state.lock();
            timed(&shared.blocking_steps, || work(&shared, state))
        };
        self.executor.blocking(step).await
    }

    /// Answers one query from the current state, in place if it can.
    pub(crate) async fn query_stale(self: &Arc<Self>, query: Bytes) -> io::Result<QueryAnswers> {
        let answer = move |shared: &Self, state: StateGuard<'_>| {
            timed(&shared.blocking_reads, || answer_queries(state, [&*query].into_iter()))
        };
        if let Some(state) = self.lock_in_place(&self.blocking_reads) {
            let _audible = unmute();
            return answer(self, state);
        }
        let answering = move |shared: &Self| answer(shared, shared.state.lock());
        self.read_on_thread(WorkClass::Application, answering).await
    }

    /// Returns the state if it is free, and no recent step was slow. Counts the step.
    fn lock_in_place(&self, blocking_steps: &AtomicU32) -> Option<StateGuard<'_>> {
        let was_slow = blocking_steps
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |steps| steps.checked_sub(1))
            .is_ok();
        if was_slow { None } else { self.state.try_lock() }
    }

    /// Runs work that waits for the state on a thread of its class. Beyond [`READERS`], it waits
    /// without a thread.
    pub(crate) async fn read_on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        class: WorkClass,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let permit = Arc::clone(&self.readers[class]).acquire_owned().await;
        let shared = Arc::clone(self);
        let reading = move || {
            let _held = permit;
            work(&shared)
        };
        self.executor.for_class(class).blocking(reading).await
    }

    /// Returns whether `entry` can be slow, or needs a blocking thread anyway. Any command of the
    /// application's own state machine can take long.
    pub(super) fn is_slow(&self, entry: &Entry) -> bool {
        if self.kind != STORE {
            return true;
        }
        let (EntryPayload::Normal(commands), Some(machine)) = (&entry.payload, &self.disk_machine)
        else {
            return false;
        };
        let locked = self.state.try_lock();
        if self.blocking_steps.load(Ordering::Relaxed) > 0 {
            return true;
        }
        let Some(Ok(ReplicatedState { application: ApplicationState::OnDisk(_, state), .. })) =
            locked.as_deref()
        else {
            return true;
        };
        let mut payloads = commands.as_slice().iter().map(|command| &command.payload);
        payloads.any(|payload| payload.len() >= LARGE_COMMAND || machine.is_slow(state, payload))
    }

    pub(crate) fn applied(&self) -> watch::Receiver<ApplyProgress> {
        self.applied.subscribe()
    }

    /// Returns the revision after the last applied entry.
    pub(crate) fn revision(&self) -> u64 {
        self.applied.borrow().revision
    }

    pub(crate) fn is_reserved(&self, command: &[u8]) -> bool {
        self.disk_machine.as_ref().is_some_and(|machine| machine.is_reserved(command))
    }

    pub(crate) fn observe(&self, observer: Arc<dyn HistoryObserver>) {
        let mut observers = self.observers.lock();
        observer.reached(self.applied.borrow().revision);
        observers.push(observer);
    }

    pub(crate) fn growth(&self) -> MutexGuard<'_, LogGrowth> {
        self.growth.lock()
    }

    pub(crate) fn recent_revisions(&self) -> MutexGuard<'_, RecentRevisions> {
        self.recent_revisions.lock()
    }

    pub(crate) fn is_diverged(&self) -> bool {
        self.divergence.lock().is_some()
    }

    /// Fails if a majority has outvoted this state. Not even a repair may copy it then.
    pub(crate) fn check_not_diverged(&self) -> Result<(), ConsensusError> {
        if self.is_diverged() {
            return Err(ConsensusError::Unreadable(DIVERGED.to_owned()));
        }
        Ok(())
    }

    /// Fails if this node must not answer from its state, because it has diverged or is disputed.
    pub(crate) fn check_trusted(&self) -> Result<(), ConsensusError> {
        self.check_not_diverged()?;
        if self.is_disputed() {
            return Err(ConsensusError::Unreadable(DISPUTED.to_owned()));
        }
        Ok(())
    }

    /// Returns the cluster version as of the last applied entry.
    pub(crate) fn version(&self) -> Arc<ClusterVersion> {
        Arc::clone(&self.version.lock())
    }

    /// Returns whether a read or the verification of the store has failed. A restart or a snapshot
    /// repairs the store.
    pub(crate) fn is_damaged(&self) -> bool {
        self.latest_checkpoint.lock().as_ref().is_some_and(|latest| latest.stored.has_failed())
    }

    /// Returns the versions that this program supports.
    pub(crate) fn support(&self) -> SupportedVersions {
        let types = self.typed.as_ref().map(|typed| typed.supported().to_vec());
        SupportedVersions { number: version::LATEST, types: types.unwrap_or_default() }
    }

    /// Applies an entry of the log.
    pub(super) fn apply(
        &self,
        locked: &mut StateGuard<'_>,
        entry: &Entry,
    ) -> io::Result<Vec<CommandOutcome>> {
        self.change_locked(locked, |state| {
            if let EntryPayload::Normal(commands) = &entry.payload {
                self.growth().applied(commands.as_slice());
            }
            let outcomes = state.apply(entry, self.history_bytes, |revision, events| {
                self.observers
                    .lock()
                    .iter()
                    .try_for_each(|observer| observer.applied(revision, events))
            })?;
            self.recent_revisions().push(entry.log_id.index, state.header.revision);
            Ok(outcomes)
        })
    }

    /// Answers queries from the current state. Blocks.
    pub(crate) fn query<'a>(
        &self,
        queries: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<QueryAnswers> {
        answer_queries(self.state.lock(), queries)
    }

    /// Reads the current map of a state machine on disk.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        class: WorkClass,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        self.check_trusted()?;
        self.read_even_if_doubtful(class, read).await
    }

    pub(crate) async fn read_even_if_doubtful<T: Send + 'static>(
        self: &Arc<Self>,
        class: WorkClass,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        let reading = self.read_on_thread(class, move |shared| {
            let state = shared.with_state(|state| state.on_disk().map(StateView::for_reader));
            let state = state.map_err(ConsensusError::stopped)?;
            let state = state.ok_or_else(|| {
                Rejected::new(
                    "this request needs a state machine on disk, such as the key-value store, but \
                     this cluster stores its state in memory",
                )
            })?;
            Ok(read(&state).map_err(MachineError::Io)?)
        });
        reading.await
    }

    /// Like [`read`](Self::read), but waits for no command. Only timers, tokens, and the owners and
    /// timers of leases are current. It also works on a diverged node, whose status page needs the
    /// tokens.
    pub(crate) async fn read_for_renewal<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        let Some(state) = self.for_renewals.lock().clone() else {
            return self.read(WorkClass::Renewal, read).await;
        };
        let executor = self.executor.for_class(WorkClass::Renewal);
        Ok(executor.blocking(move || read(&state)).await.map_err(MachineError::Io)?)
    }

    /// Stops writing snapshots and closes the store. openraft does not wait for snapshots when it
    /// shuts down.
    pub(crate) async fn close(self: &Arc<Self>) {
        // An interrupted snapshot is not worth a warning.
        self.has_failed.store(true, Ordering::Relaxed);
        let shared = Arc::clone(self);
        let closing = move || {
            shared.store.close();
            let mut checkpoints = shared.checkpoints.lock();
            *shared.state.lock() = Err(SHUT_DOWN.to_owned());
            replace(&shared.for_renewals, None);
            replace(&shared.latest_checkpoint, None);
            *checkpoints = None;
        };
        self.executor.blocking(closing).await;
    }

    pub(super) fn with_state<T>(
        &self,
        read: impl FnOnce(&mut ReplicatedState) -> T,
    ) -> io::Result<T> {
        usable(&mut self.state.lock()).map(read)
    }

    /// Changes the state. After an error, the state is undefined, so all later calls fail.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut ReplicatedState) -> io::Result<T>,
    ) -> io::Result<T> {
        self.change_locked(&mut self.state.lock(), change)
    }

    fn change_locked<T>(
        &self,
        locked: &mut StateGuard<'_>,
        change: impl FnOnce(&mut ReplicatedState) -> io::Result<T>,
    ) -> io::Result<T> {
        let state = usable(locked)?;
        let changed = change(state);
        match &changed {
            Ok(_) => {
                let before =
                    std::mem::replace(&mut *self.version.lock(), Arc::clone(&state.header.version));
                if before.number != state.header.version.number {
                    self.version_changed.notify_one();
                }
                if !Arc::ptr_eq(&self.removed.borrow(), &state.header.removed) {
                    self.removed.send_replace(Arc::clone(&state.header.removed));
                }
                if let Some(disk) = state.on_disk()
                    && std::mem::take(&mut disk.concerns_renewals)
                {
                    replace(&self.for_renewals, Some(disk.clone()));
                }
                if state.on_disk().is_some_and(|disk| std::mem::take(&mut disk.has_signalled)) {
                    self.signals.send_replace(());
                }
                self.applied.send_modify(|applied| *applied = ApplyProgress::of(state));
                self.observers
                    .lock()
                    .iter()
                    .for_each(|observer| observer.reached(state.header.revision));
            }
            Err(error) => {
                **locked = Err(error.to_string());
                replace(&self.for_renewals, None);
            }
        }
        changed
    }
}

/// Answers queries from a locked state. A state on disk is unlocked before the first read.
pub(crate) fn answer_queries<'a>(
    mut locked: StateGuard<'_>,
    queries: impl Iterator<Item = &'a [u8]>,
) -> io::Result<QueryAnswers> {
    let state = usable(&mut locked)?;
    let revision = state.header.revision;

    // A query cannot change the state, so the state machine remains usable after a panic.
    let answer_all = |answer: &dyn Fn(&[u8]) -> Result<Bytes, MachineError>| {
        let answers = queries.map(|query| match catch_panic(|| answer(query)) {
            Ok(answer) => Ok(answer?),
            Err(_) => Err(Rejected::new("the state machine panicked during this query").into()),
        });
        Ok(QueryAnswers { revision, answers: answers.collect() })
    };
    match &mut state.application {
        ApplicationState::InMemory(machine) => answer_all(&|query| Ok(machine.query(query)?)),
        ApplicationState::OnDisk(machine, state) => {
            let machine = Arc::clone(machine);
            let state = state.for_reader();
            drop(locked);
            answer_all(&|query| state.query(&*machine, query))
        }
    }
}

/// Runs a step. If it is slow, the next ones run on blocking threads.
fn timed<T>(blocking_steps: &AtomicU32, step: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let result = step();
    if begun.elapsed() > SLOW {
        blocking_steps.store(STEPS_AFTER_SLOW, Ordering::Relaxed);
    }
    result
}

/// Replaces a value, and drops the old one without the lock. The last owner of a checkpoint deletes
/// its files.
pub(super) fn replace<T>(locked: &Mutex<T>, new: T) {
    let _dropped_without_the_lock = std::mem::replace(&mut *locked.lock(), new);
}

fn usable(state: &mut Result<ReplicatedState, String>) -> io::Result<&mut ReplicatedState> {
    state.as_mut().map_err(|reason| io::Error::other(reason.clone()))
}

impl From<MachineError> for ConsensusError {
    fn from(error: MachineError) -> Self {
        match error {
            MachineError::Rejected(rejected) => rejected.into(),
            MachineError::Io(error) if error.kind() == REPLACED || lacks_descriptors(&error) => {
                Self::Unreadable(error.to_string())
            }
            MachineError::Io(_) => {
                tracing::error!("{error}");
                Self::Unreadable(error.to_string())
            }
        }
    }
}
