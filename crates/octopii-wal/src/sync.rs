//! Locks, atomics and threads of the crate. Tests can replace them to control the scheduling.
//!
//! Tests with `--cfg shuttle` use [shuttle](https://docs.rs/shuttle). It runs one thread at a time
//! and selects the next thread at each of these operations. `Arc` and `OnceLock` always come from
//! the standard library, because no thread waits for them.

#[cfg(all(test, shuttle))]
pub(crate) use shuttle::{
    sync::{Condvar, Mutex, MutexGuard, TryLockError, atomic},
    thread,
};
#[cfg(not(all(test, shuttle)))]
pub(crate) use std::{
    sync::{Condvar, Mutex, MutexGuard, TryLockError, atomic},
    thread,
};

/// Takes a lock, also after a panic of its last holder. That panic is a bug elsewhere, and waiting
/// callers should not panic too.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Starts a thread in `scope`. Fails if the system refuses it.
pub(crate) fn try_spawn<'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    run: impl FnOnce() + Send + 'scope,
) -> std::io::Result<()> {
    #[cfg(all(test, shuttle))]
    scope.spawn(run);
    #[cfg(not(all(test, shuttle)))]
    thread::Builder::new().spawn_scoped(scope, run)?;
    Ok(())
}
