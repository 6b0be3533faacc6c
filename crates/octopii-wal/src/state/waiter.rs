//! Threads and tasks that wait for the log.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use crate::sync::thread::Thread;
use crate::sync::{Condvar, Mutex, lock};

/// A thread or task to wake.
#[derive(Debug)]
pub(crate) enum Waiter {
    Thread(Thread),
    Task(Waker),
    Signal(Arc<WaitSignal>),
}

impl Waiter {
    pub(crate) fn wake(self) {
        match self {
            Self::Thread(thread) => thread.unpark(),
            Self::Task(waker) => waker.wake(),
            Self::Signal(signal) => signal.fire(),
        }
    }
}

/// Wakes a thread that waits for entries. Unlike `unpark`, it supports a time limit that repeated
/// wakeups do not extend.
#[derive(Debug, Default)]
pub(crate) struct WaitSignal {
    mutex: Mutex<()>,
    fired: Condvar,
}

impl WaitSignal {
    pub(crate) fn fire(&self) {
        // The waiting thread checks for entries under this mutex. Taking it ensures that the thread
        // either sees the entries or receives the notification.
        drop(lock(&self.mutex));
        self.fired.notify_all();
    }

    /// Blocks while `is_waiting` returns true, for at most `limit`.
    pub(crate) fn wait_while(&self, limit: Option<Duration>, mut is_waiting: impl FnMut() -> bool) {
        let guard = lock(&self.mutex);
        let is_waiting = |_: &mut ()| is_waiting();
        match limit {
            None => drop(self.fired.wait_while(guard, is_waiting)),
            Some(limit) => drop(self.fired.wait_timeout_while(guard, limit, is_waiting)),
        }
    }
}
