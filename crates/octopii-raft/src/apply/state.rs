//! The state of a node, for the apply task, queries and snapshots.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::Executor;
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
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
use crate::state_machine::kind::MachineKind;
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

/// Reason why a diverged node does not answer.
pub const DIVERGED: &str = "the state of this node differs from that of a majority of the voters, \
    so it no longer answers from that state: use another node, and see `octopii cluster status`";

/// The state of a node. Locks are taken in the order of the fields.
pub(crate) struct SharedMachine {
    pub(crate) executor: Executor,
    pub(crate) store: SnapshotStore,
    /// Present for a state machine on disk, until the shutdown.
    pub(super) checkpoints: Mutex<Option<CheckpointStore>>,
    /// The error is the reason why the state is no longer usable.
    state: Mutex<Result<ReplicatedState, String>>,
    pub(super) latest_checkpoint: Mutex<Option<Checkpoint>>,
    growth: Mutex<LogGrowth>,
    recent_revisions: Mutex<RecentRevisions>,
    pub(super) divergence: Mutex<Option<Divergence>>,
    /// Copy of the version in `state`, which a slow command can lock for a long time.
    version: Mutex<Arc<ClusterVersion>>,
    /// Copy of the map in `state`, in which timers, leases and tokens are current. A copy after
    /// each entry would slow down all commands, which could not change the map in place.
    for_renewals: Mutex<Option<StateView>>,
    applied: watch::Sender<ApplyProgress>,
    /// Changes after a command that has called `StateWriter::signal`, and after a snapshot.
    pub(crate) signals: watch::Sender<()>,
    pub(crate) snapshot_written: Notify,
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
            OpenMachine::OnDisk(machine, checkpoints, latest) => (
                ApplicationState::OnDisk(machine, latest.state()),
                Some(*checkpoints),
                Some(*latest),
            ),
        };
        let header =
            latest.as_ref().map_or_else(SnapshotHeader::default, |latest| latest.header.clone());
        let (typed, disk_machine) = match &application {
            ApplicationState::InMemory(machine) => (machine.typed(), None),
            ApplicationState::OnDisk(machine, _) => (None, Some(Arc::clone(machine))),
        };
        let version = Mutex::new(Arc::clone(&header.version));
        let mut state = ReplicatedState { header, application, typed: typed.clone() };
        let applied = ApplyProgress::of(&mut state);
        Arc::new(Self {
            executor,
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
            applied: watch::Sender::new(applied),
            history_bytes,
            observers: Mutex::default(),
            signals: watch::Sender::new(()),
            snapshot_written: Notify::new(),
            version_changed: Notify::new(),
            blocking_steps: AtomicU32::new(STEPS_AFTER_SLOW),
            blocking_reads: AtomicU32::new(STEPS_AFTER_SLOW),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Runs commands or queries. Most steps need no disk, and take less time than a change of the
    /// thread. They run in place, unless a recent one was slow.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        self.run_step(false, work).await
    }

    /// Like [`run`](Self::run). With `is_slow`, the step never runs in place, where it would also
    /// delay the network.
    pub(super) async fn run_step<T: Send + 'static>(
        self: &Arc<Self>,
        is_slow: bool,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        self.run_counted(|shared| &shared.blocking_steps, is_slow, work).await
    }

    /// Like [`run`](Self::run), for one stale read.
    pub(crate) async fn run_read<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        self.run_counted(|shared| &shared.blocking_reads, false, work).await
    }

    async fn run_counted<T: Send + 'static>(
        self: &Arc<Self>,
        blocking_steps: fn(&Self) -> &AtomicU32,
        is_slow: bool,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(self);
        let timed = move || {
            let begun = Instant::now();
            let result = work(&shared);
            if begun.elapsed() > SLOW {
                blocking_steps(&shared).store(STEPS_AFTER_SLOW, Ordering::Relaxed);
            }
            result
        };
        let was_slow = blocking_steps(self)
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |steps| steps.checked_sub(1))
            .is_ok();
        if is_slow || was_slow || self.state.try_lock().is_none() {
            self.executor.blocking(timed).await
        } else {
            let _audible = unmute();
            timed()
        }
    }

    /// Returns whether `entry` is likely to be slow, or needs a blocking thread anyway.
    pub(super) fn is_slow(&self, entry: &Entry) -> bool {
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

    /// Fails if this node must not answer from its state.
    pub(crate) fn check_not_diverged(&self) -> Result<(), ConsensusError> {
        if self.is_diverged() {
            return Err(ConsensusError::Unreadable(DIVERGED.to_owned()));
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
    pub(super) fn apply(&self, entry: &Entry) -> io::Result<Vec<CommandOutcome>> {
        self.change(|state| {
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

    /// Answers queries from the current state.
    pub(crate) fn query<'a>(
        &self,
        queries: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<QueryAnswers> {
        let mut locked = self.state.lock();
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

    /// Reads the current map of a state machine on disk.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        self.check_not_diverged()?;
        let shared = Arc::clone(self);
        let reading = self.executor.blocking(move || {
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
        let Some(state) = self.for_renewals.lock().clone() else { return self.read(read).await };
        Ok(self.executor.blocking(move || read(&state)).await.map_err(MachineError::Io)?)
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
            *shared.for_renewals.lock() = None;
            *shared.latest_checkpoint.lock() = None;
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
        let mut locked = self.state.lock();
        let state = usable(&mut locked)?;
        let changed = change(state);
        match &changed {
            Ok(_) => {
                let before =
                    std::mem::replace(&mut *self.version.lock(), Arc::clone(&state.header.version));
                if before.number != state.header.version.number {
                    self.version_changed.notify_one();
                }
                if let Some(disk) = state.on_disk()
                    && std::mem::take(&mut disk.concerns_renewals)
                {
                    *self.for_renewals.lock() = Some(disk.clone());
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
                *locked = Err(error.to_string());
                *self.for_renewals.lock() = None;
            }
        }
        changed
    }
}

fn usable(state: &mut Result<ReplicatedState, String>) -> io::Result<&mut ReplicatedState> {
    state.as_mut().map_err(|reason| io::Error::other(reason.clone()))
}

impl From<MachineError> for ConsensusError {
    fn from(error: MachineError) -> Self {
        match error {
            MachineError::Rejected(rejected) => rejected.into(),
            MachineError::Io(error) if error.kind() == REPLACED => {
                Self::Unreadable(error.to_string())
            }
            MachineError::Io(_) => {
                tracing::error!("{error}");
                Self::Unreadable(error.to_string())
            }
        }
    }
}
