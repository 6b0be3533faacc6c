//! The lock of a replicated state. Commands wait for it on blocking threads, and readers in their
//! tasks.

use std::ops::{Deref, DerefMut};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard, TryLockError};

use tokio::sync::Notify;

/// A lock whose readers hold no thread while they wait.
///
/// A released lock is not handed to a waiting reader, as an async lock would do: the application
/// may never poll that reader again, which would stop all commands.
pub(super) struct StateLock<T> {
    /// The lock of the standard library, because its poison tells readers that a command has
    /// panicked.
    state: RwLock<T>,
    released: Notify,
}

/// A command has panicked, and has left a part of its changes.
pub(super) struct Poisoned;

/// Exclusive access to the state.
pub(super) struct StateWriteGuard<'a, T> {
    // Fields are dropped in this order, so the readers find the lock free.
    state: RwLockWriteGuard<'a, T>,
    _wakes_readers: NotifyOnDrop<'a>,
}

struct NotifyOnDrop<'a>(&'a Notify);

impl<T> StateLock<T> {
    pub(super) fn new(state: T) -> Self {
        Self { state: RwLock::new(state), released: Notify::new() }
    }

    /// Waits until no command runs, and then calls `read`. Cancel-safe.
    pub(super) async fn read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R, Poisoned> {
        loop {
            let released = self.released.notified();
            match self.state.try_read() {
                Ok(state) => return Ok(read(&state)),
                Err(TryLockError::Poisoned(_)) => return Err(Poisoned),
                Err(TryLockError::WouldBlock) => {}
            }
            released.await;
        }
    }

    /// Calls `read`, also after a panic. Blocks.
    pub(super) fn read_blocking<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes the state for a change, also after a panic. Blocks.
    pub(super) fn write(&self) -> StateWriteGuard<'_, T> {
        StateWriteGuard {
            state: self.state.write().unwrap_or_else(PoisonError::into_inner),
            _wakes_readers: NotifyOnDrop(&self.released),
        }
    }
}

impl<T> Deref for StateWriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T> DerefMut for StateWriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.state
    }
}

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}
