//! State shared by all handles of a log, and the commit of pending operations.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use octopii_vfs::LockGuard;
use octopii_vfs::internal::open_file_limit;

use crate::commit::writer::{FrameNeeds, FramePurpose, SegmentWriter};
use crate::error::{CommitError, Error};
use crate::format::frame::FrameKind;
use crate::format::record::RecordKind;
use crate::format::run::Slot;
use crate::format::segment::FIRST_VERSION;
use crate::options::{Committer, Durability, Options};
use crate::state::backpressure::{Backpressure, SpaceRequest};
use crate::state::index::RecordLocation;
use crate::state::waiter::Waiter;
use crate::state::{LogState, Lsn, Operation, QueuedOperation, Segment, TicketEpoch};
use crate::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::sync::thread::{self, Thread};
use crate::sync::{Mutex, MutexGuard, TryLockError, lock};

/// Approximate size limit of a frame in bytes. A frame contains whole batches.
pub(crate) const FRAME_TARGET: usize = 8 << 20;
/// Pending bytes that trigger a write, unless the durability is [`Durability::Synced`].
const WRITE_THRESHOLD: usize = 1 << 20;

#[derive(Debug)]
pub(crate) struct SharedLog {
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    state: Mutex<LogState>,
    writer: Mutex<CommitState>,
    /// The commit thread, once it runs.
    pub(crate) thread: OnceLock<Thread>,
    pub(crate) closing: AtomicBool,
    /// Number of waiters that the last commit woke. It predicts whether the next commit will serve
    /// several.
    last_woken: AtomicUsize,
    lock: Mutex<Option<Box<dyn LockGuard>>>,
}

/// The writer, with buffers that commits reuse.
#[derive(Debug)]
pub(crate) struct CommitState {
    pub(crate) writer: SegmentWriter,
    taken: Vec<QueuedOperation>,
    offsets: Vec<u32>,
    waiters: Vec<Waiter>,
    /// Waiters for new entries of a topic or for space. They are woken after `waiters`.
    entry_waiters: Vec<Waiter>,
    /// Last operation in a synced frame.
    synced: Lsn,
}

impl SharedLog {
    pub(crate) fn new(
        dir: PathBuf,
        options: Options,
        mut state: LogState,
        writer: SegmentWriter,
        guard: Box<dyn LockGuard>,
    ) -> Self {
        state.backpressure = Backpressure::new(options.max_pending_bytes);
        // With a commit thread and `Synced`, the commit wakes waiting cursors.
        state.wakes_on_append =
            options.durability != Durability::Synced || options.committer == Committer::Caller;
        let commit = CommitState {
            writer,
            taken: Vec::new(),
            offsets: Vec::new(),
            waiters: Vec::new(),
            entry_waiters: Vec::new(),
            synced: 0,
        };
        Self {
            dir,
            options,
            state: Mutex::new(state),
            writer: Mutex::new(commit),
            thread: OnceLock::new(),
            closing: AtomicBool::new(false),
            last_woken: AtomicUsize::new(0),
            lock: Mutex::new(Some(guard)),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LogState> {
        lock(&self.state)
    }

    pub(crate) fn writer(&self) -> MutexGuard<'_, CommitState> {
        lock(&self.writer)
    }

    pub(crate) fn release_directory(&self) {
        lock(&self.lock).take();
    }

    pub(crate) fn stopped_error(&self) -> Option<Error> {
        self.state().stopped.clone()
    }

    /// Returns the reason why the log accepts no operations, if there is one.
    pub(crate) fn refusal(&self, state: &LogState) -> Option<Error> {
        let closing = self.closing.load(Ordering::Acquire);
        state.stopped.clone().or(closing.then_some(Error::Closed))
    }

    /// Waits for space, then queues a batch with `call`. Returns the result of `call` and the
    /// number of the batch.
    pub(crate) fn submit<T>(
        &self,
        request: &SpaceRequest,
        call: impl FnOnce(&mut LogState) -> T,
    ) -> Result<(T, Lsn, Arc<TicketEpoch>), Error> {
        let mut place = None;
        loop {
            if let Some(state) =
                self.admit(request, &mut place, || Waiter::Thread(thread::current()))?
            {
                return self.submit_admitted(state, call);
            }
            match self.advance_waiting() {
                Ok(true) => {}
                Ok(false) => thread::park(),
                Err(error) => {
                    self.cancel_wait(&mut place);
                    return Err(error);
                }
            }
        }
    }

    /// Queues a batch that has been admitted.
    pub(crate) fn submit_admitted<T>(
        &self,
        mut state: MutexGuard<'_, LogState>,
        call: impl FnOnce(&mut LogState) -> T,
    ) -> Result<(T, Lsn, Arc<TicketEpoch>), Error> {
        let before = state.last;
        let was_empty = state.queue.is_empty();
        let out = call(&mut state);
        state.end_batch();
        let lsn = state.last;
        let epoch = Arc::clone(&state.epoch);
        let has_queued = lsn != before;
        state.end_charging(has_queued);
        let mut to_wake = std::mem::take(&mut state.to_wake);
        // The batch may have used less space than it was granted.
        state.admit_waiting(&mut to_wake);
        let has_waiting = state.backpressure.has_waiting();
        let needs_commit = std::mem::take(&mut state.needs_commit) || has_waiting;
        let gathered =
            state.pending_bytes >= WRITE_THRESHOLD.min(self.options.max_pending_bytes / 2);
        drop(state);
        to_wake.into_iter().for_each(Waiter::wake);
        if needs_commit {
            self.wake_committer();
        }
        let in_thread = self.options.committer == Committer::Thread;
        if has_waiting && !in_thread && has_queued {
            // The waiting writers depend on this thread to commit.
            self.commit_once()?;
        }
        match self.options.durability {
            Durability::Interval(_) if was_empty && in_thread => self.wake_committer(),
            Durability::Interval(_) | Durability::None if gathered && in_thread => {
                self.wake_committer();
            }
            Durability::Interval(_) | Durability::None if gathered => self.commit_once()?,
            _ => {}
        }
        Ok((out, lsn, epoch))
    }

    /// Wakes the commit thread, if there is one.
    pub(crate) fn wake_committer(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Returns whether a commit must start now instead of collecting more operations.
    pub(crate) fn is_urgent(&self) -> bool {
        let state = self.state();
        state.stopped.is_none()
            && (state.sync_wanted > state.epoch.durable()
                || (!state.queue.is_empty()
                    && (self.options.durability == Durability::Synced
                        || state.backpressure.has_waiting()
                        || self.closing.load(Ordering::Acquire)
                        || state.pending_bytes
                            >= WRITE_THRESHOLD.min(self.options.max_pending_bytes / 2))))
    }

    pub(crate) fn has_queued(&self) -> bool {
        !self.state().queue.is_empty()
    }

    /// Commits on the thread of the waiter, if no other waiters are likely and no commit is in
    /// progress.
    pub(crate) fn try_commit_inline(&self) {
        if self.last_woken.load(Ordering::Relaxed) > 1 {
            return;
        }
        let commit = match self.writer.try_lock() {
            Ok(commit) => commit,
            Err(TryLockError::Poisoned(e)) => e.into_inner(),
            Err(TryLockError::WouldBlock) => return,
        };
        // The ticket of the waiter reports the failure.
        let _ = self.commit_with(commit, false, false);
        if self.is_urgent() {
            self.wake_committer();
        }
    }

    /// Commits queued operations, at most one frame. Waits for a commit in progress first.
    pub(crate) fn commit_once(&self) -> Result<(), Error> {
        self.commit_with(self.writer(), false, false)
    }

    /// Writes and syncs all queued operations.
    pub(crate) fn commit_everything(&self) -> Result<(), Error> {
        while self.has_queued() {
            self.commit_with(self.writer(), false, false)?;
        }
        self.commit_with(self.writer(), true, false)
    }

    /// Commits everything, then writes an empty frame that marks all earlier frames as synced.
    /// Recovery can then distinguish damage to the last entries from an interrupted write.
    pub(crate) fn write_closing_frame(&self) -> Result<(), Error> {
        self.commit_everything()?;
        match self.commit_with(self.writer(), true, true) {
            // Without space for the last frame, all operations are still durable.
            Err(Error::StorageFull { .. }) => Ok(()),
            other => other,
        }
    }

    pub(crate) fn find_space(&self, bytes: u64) -> Result<(), Error> {
        let frame =
            FrameNeeds { body: bytes, purpose: FramePurpose::Entries, version: FIRST_VERSION };
        loop {
            let mut commit = self.writer();
            match self.ensure_space(&mut commit.writer, frame) {
                Ok(_) => {
                    self.state().full = false;
                    return Ok(());
                }
                // Operations that are already queued, such as a purge, may still fit.
                Err(failure @ CommitError::Full(_)) => {
                    if !self.free_oldest_segment(commit.writer.prepared_left()) {
                        return Err(failure.into_error());
                    }
                    self.commit_with(commit, false, false)?;
                }
                Err(failure) => return Err(self.fail(commit, failure)),
            }
        }
    }

    /// Makes space for a frame. Returns whether it started a new segment.
    fn ensure_space(
        &self,
        writer: &mut SegmentWriter,
        frame: FrameNeeds,
    ) -> Result<bool, CommitError> {
        // Only a purge closes segments, and it would wait behind this frame.
        let may_wait = || {
            !self.closing.load(Ordering::Acquire)
                && self.state().segments.len() < open_file_limit() / 2
        };
        let begun = writer.prepare_space(frame, || self.checkpoint(), &may_wait)?;
        let Some((header, file)) = begun else { return Ok(false) };
        self.state().segments.insert(header.sequence, Segment { file, header, has_footer: false });
        self.write_footers()?;
        Ok(true)
    }

    /// Returns operations that recreate all topics as of the last written frame.
    fn checkpoint(&self) -> Vec<Operation> {
        let state = self.state();
        let mut out = Vec::new();
        for (id, topic) in &state.topics {
            if !topic.written.defined {
                continue;
            }
            let name = bytes::Bytes::copy_from_slice(topic.name.as_bytes());
            out.push(Operation::new(RecordKind::Define, *id, 0, name));
            let next = topic.written.entries.next().to_le_bytes();
            let bounds = bytes::Bytes::copy_from_slice(&next);
            out.push(Operation::new(
                RecordKind::Bounds,
                *id,
                topic.written.entries.first(),
                bounds,
            ));
            for (key, value) in &topic.written.metadata {
                let payload = bytes::Bytes::from([key.as_ref(), value.as_ref()].concat());
                out.push(Operation::new(RecordKind::Metadata, *id, key.len() as u64, payload));
            }
            for (name, position) in &topic.written.cursors {
                out.push(Operation::new(RecordKind::Cursor, *id, *position, name.clone()));
            }
        }
        out
    }

    fn commit_with(
        &self,
        mut commit: MutexGuard<'_, CommitState>,
        force_sync: bool,
        is_closing: bool,
    ) -> Result<(), Error> {
        let mut outcome = self.try_commit(&mut commit, force_sync, is_closing);
        if matches!(outcome, Err(CommitError::Full(_)))
            && self.free_oldest_segment(commit.writer.prepared_left())
        {
            outcome = self.try_commit(&mut commit, force_sync, is_closing);
        }
        match outcome {
            Ok(written) => {
                let mut waiters = std::mem::take(&mut commit.waiters);
                let mut entry_waiters = std::mem::take(&mut commit.entry_waiters);
                self.last_woken.store(waiters.len(), Ordering::Relaxed);
                drop(commit);
                waiters.drain(..).chain(entry_waiters.drain(..)).for_each(Waiter::wake);
                // The committing thread also reclaims space. Writers therefore cannot use space
                // faster than it is reclaimed.
                if self.reclaim(written) {
                    self.wake_committer();
                }
                Ok(())
            }
            Err(failure) => Err(self.fail(commit, failure)),
        }
    }

    /// Returns the written bytes of user operations, without moved entries.
    fn try_commit(
        &self,
        commit: &mut CommitState,
        force_sync: bool,
        is_closing: bool,
    ) -> Result<usize, CommitError> {
        let CommitState { writer, taken, offsets, waiters, entry_waiters, synced } = commit;
        let mut state = self.state();
        if state.stopped.is_some() {
            return Ok(0);
        }
        let upto = take_frame(&mut state, taken);
        let sync_wanted = state.sync_wanted;
        drop(state);

        let bytes: usize = taken.iter().map(|q| q.operation.len()).sum();
        let is_moved = |q: &&QueuedOperation| q.operation.kind == RecordKind::Relocate;
        let moved: usize = taken.iter().filter(is_moved).map(|q| q.operation.len()).sum();
        let relocates = moved > 0;
        let mut may_free = relocates || taken.iter().any(|q| q.operation.kind.removes_entries());
        let mut has_begun_segment = false;
        if !taken.is_empty() || (is_closing && writer.work.commits > 0) {
            let has_entries =
                relocates || taken.iter().any(|q| q.operation.kind == RecordKind::Append);
            let purpose = if has_entries { FramePurpose::Entries } else { FramePurpose::Upkeep };
            let version =
                taken.iter().map(|q| q.operation.kind.version()).fold(FIRST_VERSION, u32::max);
            let mut frame = FrameNeeds { body: bytes as u64, purpose, version };
            let mut begun = self.ensure_space(writer, frame);
            if matches!(begun, Err(CommitError::Full(_))) && self.state().frees_segment(taken) {
                may_free = true;
                frame.purpose = FramePurpose::FreeSpace;
                begun = self.ensure_space(writer, frame);
            }
            if matches!(begun, Err(CommitError::Full(_))) {
                self.state().put_back(taken);
            }
            has_begun_segment = begun?;
            may_free |= has_begun_segment;
            offsets.clear();
            let operations = taken.iter().map(|q| &q.operation);
            writer.write_frame(FrameKind::Batches, operations, |offset| offsets.push(offset))?;
        }
        // Segments may be removed only after the purge or the copy of their entries is durable.
        let sync = force_sync
            || may_free
            || self.options.durability == Durability::Synced
            || (matches!(self.options.durability, Durability::Interval(_)) && !taken.is_empty())
            || sync_wanted > *synced;
        if sync {
            writer.sync()?;
            *synced = upto;
        }

        let segment = writer.active_sequence().unwrap_or(0);
        let mut state = self.state();
        for (queued, offset) in taken.iter().zip(offsets.iter()) {
            let QueuedOperation { lsn, operation, .. } = queued;
            let slot = Slot { offset: *offset, len: operation.payload.len() as u32 };
            let location = RecordLocation { segment, slot };
            if operation.kind == RecordKind::Remove {
                state.topics.remove(&operation.topic);
            } else if let Some(topic) = state.topics.get_mut(&operation.topic) {
                topic.pending = topic.pending.saturating_sub(queued.charge);
                topic.apply_written(*lsn, operation, location);
                if operation.kind == RecordKind::Append && !topic.entry_waiters.is_empty() {
                    entry_waiters.extend(std::mem::take(&mut topic.entry_waiters).into_values());
                }
            }
        }
        state.pending_bytes = state.pending_bytes.saturating_sub(bytes);
        for queued in taken.iter() {
            state.backpressure.release(queued.charge, queued.is_over_budget);
        }
        state.admit_waiting(entry_waiters);
        state.written = upto;
        if sync {
            state.mark_durable(upto, waiters);
        }
        let obsolete = if may_free { state.take_obsolete_segments(segment) } else { Vec::new() };
        if relocates {
            state.relocated();
        }
        if has_begun_segment || !obsolete.is_empty() {
            state.plan_reclaim(self.options.segment_size);
        }
        let is_full = state.full;
        let has_removal = taken.iter().any(|q| q.operation.kind == RecordKind::Remove);
        if has_begun_segment {
            // A past burst must not keep its memory.
            state.queue.shrink_to_fit();
            taken.shrink_to_fit();
            offsets.shrink_to_fit();
        }
        drop(state);
        taken.clear();
        if !obsolete.is_empty() {
            writer.retire_segments(obsolete, is_full);
        }
        if has_removal {
            // The topic will not fill its files again, also those from an earlier purge.
            writer.release_spares();
        }
        Ok(bytes - moved)
    }

    /// Removes segments without live entries. Durable operations must have made them obsolete.
    pub(crate) fn retire_obsolete(&self) {
        let mut commit = self.writer();
        let Some(active) = commit.writer.active_sequence() else { return };
        let obsolete = self.state().take_obsolete_segments(active);
        if !obsolete.is_empty() {
            commit.writer.retire_segments(obsolete, false);
        }
    }

    pub(crate) fn fail(
        &self,
        mut commit: MutexGuard<'_, CommitState>,
        failure: CommitError,
    ) -> Error {
        let full = matches!(failure, CommitError::Full(_));
        let error = failure.into_error();
        let mut state = self.state();
        commit.taken.clear();
        let waiters = if full {
            state.full = true;
            state.fail_unwritten(error.clone())
        } else {
            state.stop(error.clone())
        };
        drop(state);
        drop(commit);
        waiters.into_iter().for_each(Waiter::wake);
        error
    }

    /// Stops the log. Pending operations fail with `error`.
    pub(crate) fn stop(&self, error: Error) {
        let waiters = self.state().stop(error);
        waiters.into_iter().for_each(Waiter::wake);
    }
}

/// Moves whole batches of about one frame from the queue to `taken`. Returns the number of the last
/// operation.
fn take_frame(state: &mut LogState, taken: &mut Vec<QueuedOperation>) -> Lsn {
    taken.clear();
    if state.pending_bytes <= FRAME_TARGET {
        taken.extend(state.queue.drain(..));
        return state.last;
    }
    let mut bytes = 0;
    let mut ends_batch = true;
    while let Some(next) = state.queue.front() {
        if ends_batch && bytes > 0 && bytes + next.operation.len() > FRAME_TARGET {
            break;
        }
        bytes += next.operation.len();
        ends_batch = next.ends_batch;
        taken.extend(state.queue.pop_front());
    }
    if state.queue.is_empty() { state.last } else { taken.last().map_or(state.written, |q| q.lsn) }
}
