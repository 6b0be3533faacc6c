//! Holds up real threads, as a slow consumer or a hanging disk does.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use crate::eventually;

/// Blocks threads until it is dropped, so also a test that fails releases them.
#[derive(Debug, Default)]
pub struct Gate(Arc<GateState>);

#[derive(Debug, Default)]
struct GateState {
    opened: OnceLock<()>,
    arrived: AtomicUsize,
}

impl Gate {
    /// Returns a function that blocks its thread while the gate exists.
    pub fn blocker(&self) -> impl Fn() + Clone + Send + Sync + 'static {
        let state = Arc::clone(&self.0);
        move || {
            state.arrived.fetch_add(1, Ordering::SeqCst);
            state.opened.wait();
        }
    }

    /// Returns the number of threads that the gate holds.
    pub fn blocked(&self) -> usize {
        self.0.arrived.load(Ordering::SeqCst)
    }

    /// Waits until the gate holds at least `count` threads.
    pub async fn until_blocked(&self, count: usize) {
        eventually("the threads reach the gate", async || self.blocked() >= count).await;
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.0.opened.get_or_init(|| ());
    }
}
