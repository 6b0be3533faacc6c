//! Writes and installs snapshots. All methods except `current_snapshot` block the thread.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::apply::growth::LogGrowth;
use crate::apply::replicated::{ApplicationState, catch_panic};
use crate::apply::revisions::RecentRevisions;
use crate::apply::state::{SharedMachine, replace};
use crate::error::{SHUT_DOWN, SnapshotError};
use crate::protocol::types::SnapshotMeta;
use crate::snapshot::checkpoint::StagingGuard;
use crate::snapshot::file::{self, RESERVED_FOR_LOG, VerifiedSnapshot};
use crate::snapshot::header::SnapshotHeader;
use crate::snapshot::segment::SegmentPosition;
use crate::snapshot::store::SnapshotData;
use crate::state_machine::typed::check_types;

/// Size of the large replies in a checkpoint, unless the node is short of space. They contain
/// previous and deleted values, and only serve a client that repeats its command just after a
/// restart.
const SAVED_REPLY_BYTES: usize = 8 << 20;

impl SharedMachine {
    /// Returns the latest durable state. The log can be purged up to its position.
    pub(super) fn current_snapshot(&self) -> Option<(SnapshotMeta, SnapshotData)> {
        match self
            .latest_checkpoint
            .lock()
            .clone()
            .filter(|latest| latest.header.last_index().is_some())
        {
            Some(latest) => {
                Some((latest.header.meta.clone(), SnapshotData::Checkpoint(Box::new(latest))))
            }
            None => self.store.current().map(|(meta, path)| (meta, SnapshotData::File(path))),
        }
    }

    /// Prevents further snapshots and checkpoints, and returns whether there is one.
    pub(crate) fn end_snapshots(&self) -> bool {
        self.store.close();
        *self.checkpoints.lock() = None;
        self.current_snapshot().is_some()
    }

    /// Makes the current state durable, while the node applies further commands.
    ///
    /// On a full disk, the previous snapshot stays, the log keeps its entries, and the node
    /// continues. An error means that the node must stop. `is_requested` is true if openraft waits
    /// for this snapshot.
    pub(crate) fn write_snapshot(&self, is_requested: bool) -> io::Result<()> {
        let written = if self.is_on_disk { self.write_checkpoint()? } else { self.write_file() };
        let had_failed = self.has_failed.swap(written.is_err(), Ordering::Relaxed);
        match written {
            Ok(bytes) => {
                let last = self
                    .current_snapshot()
                    .and_then(|(meta, _)| meta.last_log_id)
                    .map(|id| id.index);
                let mut growth = self.growth();
                growth.snapshot_bytes = bytes;
                growth.written = last;
                growth.is_unreported = !is_requested;
                self.snapshot_written.notify_one();
            }
            Err(error) if !had_failed => tracing::warn!(
                "cannot write a snapshot, so the Raft log keeps growing; this node will try again \
                 after more log entries: {error}"
            ),
            Err(_) => {}
        }
        Ok(())
    }

    fn write_file(&self) -> io::Result<u64> {
        let (header, source) = self.with_state(|state| {
            self.growth().snapshot_begins(state.header.last_index());
            let ApplicationState::InMemory(machine) = &state.application else {
                unreachable!("checked by the caller")
            };
            (state.header.clone(), catch_panic(|| machine.capture()))
        })?;
        self.store.write(&header, source?)
    }

    /// Returns the inner error if nothing was written, and the outer one if a write has failed.
    fn write_checkpoint(&self) -> io::Result<io::Result<u64>> {
        let mut checkpoints = self.checkpoints.lock();
        let checkpoints = checkpoints.as_mut().ok_or_else(|| io::Error::other(SHUT_DOWN))?;
        let unsaved_bytes = self.applied().borrow().unsaved_bytes;
        let check_space = || self.check_space(2 * unsaved_bytes);
        let space =
            check_space().or_else(|_| checkpoints.discard_staged().and_then(|()| check_space()));
        let begun = self.change(|state| {
            self.growth().snapshot_begins(state.header.last_index());
            Ok(space.map(|()| {
                (state.header.clone(), state.on_disk().expect(ON_DISK).begin_checkpoint())
            }))
        });
        let (mut header, mut changes) = match begun? {
            Ok(begun) => begun,
            Err(no_space) => return Ok(Err(no_space)),
        };
        header.sessions.shrink(if self.headroom.is_short() { 0 } else { SAVED_REPLY_BYTES });
        let written = checkpoints.write(header, &mut changes);
        let latest = self.change(|state| {
            written.inspect(|latest| {
                let state = state.on_disk().expect(ON_DISK);
                state.end_checkpoint(Arc::clone(&latest.stored));
                state.wait_for_descriptors(&self.store.wait);
            })
        })?;
        let header_bytes = latest.header_bytes;
        replace(&self.latest_checkpoint, Some(latest));
        Ok(Ok(header_bytes))
    }

    /// Fails unless the disk has room for `bytes` and for the log.
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        let free = self.store.wait.retry(|| self.store.free_space())?;
        let needed = RESERVED_FOR_LOG + bytes;
        if free < needed {
            let message = format!(
                "the disk has {free} bytes free, but {needed} are needed: free some disk space"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// Replaces a state in memory by the snapshot in a file. The new state is durable on return.
    pub(crate) fn install_file(
        &self,
        meta: &SnapshotMeta,
        path: &Path,
    ) -> Result<(), SnapshotError> {
        let mut verified = self.open_received(meta, path)?;
        let mut difference = None;
        let installed = self.change(|state| {
            let ApplicationState::InMemory(machine) = &mut state.application else {
                return Err(io::Error::other("a store installs only staged snapshots"));
            };
            match &self.typed {
                Some(typed) => {
                    catch_panic(|| {
                        typed.announce_revision(verified.header.revision);
                        typed.restore(&verified.header.version.types, &mut verified.payload)
                    })??
                    .map_err(|reason| io::Error::other(difference.insert(reason).clone()))?;
                }
                None => catch_panic(|| machine.restore(&mut verified.payload))?.inspect_err(
                    |error| {
                        difference = Some(format!("`StateMachine::restore` has failed: {error}"));
                    },
                )?,
            }
            self.continue_from(&verified.header, verified.size);
            state.header = verified.header;
            self.store.install_file(meta, path)
        });
        installed.map_err(|source| match difference {
            Some(reason) => SnapshotError::OtherTypes { path: path.to_owned(), reason },
            None => SnapshotError::Io { path: path.to_owned(), source },
        })
    }

    /// Adds a segment to the snapshot that the store receives. An error leaves the state as it is.
    pub(super) fn stage(
        &self,
        segment: SegmentPosition,
        file: VerifiedSnapshot,
    ) -> io::Result<StagingGuard> {
        let mut checkpoints = self.checkpoints.lock();
        let checkpoints = checkpoints.as_mut().ok_or_else(|| io::Error::other(SHUT_DOWN))?;
        let machine = self.with_state(|_| self.disk_machine.clone().expect(ON_DISK))?;
        if let Err(no_space) = self.check_space(2 * file.size) {
            return checkpoints.discard_staged().and(Err(no_space));
        }
        catch_panic(|| checkpoints.stage(&*machine, segment, file, || self.store.is_closed()))?
    }

    /// Replaces a state on disk by the staged snapshot. The new state is durable on return.
    pub(super) fn install_staged(&self) -> io::Result<()> {
        let mut checkpoints = self.checkpoints.lock();
        let committed =
            checkpoints.as_mut().ok_or_else(|| io::Error::other(SHUT_DOWN))?.commit_staged();
        let replaced = self.change(|state| {
            let latest = committed?;
            state.header = latest.header.clone();
            let view = state.on_disk().expect(ON_DISK);
            *view = latest.state();
            view.wait_for_descriptors(&self.store.wait);
            let replaced = self.latest_checkpoint.lock().replace(latest);
            self.continue_from(&state.header, 0);
            Ok(replaced)
        });
        // Deletes the old files, which can take seconds.
        replaced.map(drop)
    }

    /// Forgets the entries that this node has applied before it installed a snapshot.
    fn continue_from(&self, header: &SnapshotHeader, snapshot_bytes: u64) {
        let index = header.last_index();
        *self.growth() = LogGrowth::after(index, snapshot_bytes);
        *self.recent_revisions() = RecentRevisions::new(index, header.revision);
    }

    /// Verifies a received snapshot. Its metadata must be `meta`.
    pub(super) fn open_received(
        &self,
        meta: &SnapshotMeta,
        path: &Path,
    ) -> Result<VerifiedSnapshot, SnapshotError> {
        let opening = || match file::open(&**self.store.vfs(), path) {
            Err(SnapshotError::Io { source, .. }) => Err(source),
            opened => Ok(opened),
        };
        let opened = self.store.wait.retry(opening);
        let verified =
            opened.map_err(|source| SnapshotError::Io { path: path.to_owned(), source })??;
        let what = if verified.header.meta != *meta {
            "its header does not match the snapshot that the sending member announced"
        } else if verified.header.is_store && !self.is_on_disk {
            "it was written by a state machine that stores its state on disk, but this node's \
             state machine stores its state in memory"
        } else if let Err(error) =
            check_types(self.typed.as_deref(), &verified.header.version.types)
        {
            let reason = error.to_string();
            return Err(SnapshotError::OtherTypes { path: verified.path, reason });
        } else {
            return Ok(verified);
        };
        Err(SnapshotError::Damaged { path: verified.path, what })
    }
}

const ON_DISK: &str = "a usable state is on disk if and only if there is a store";
