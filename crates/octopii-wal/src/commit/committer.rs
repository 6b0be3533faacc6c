//! The commit thread.

use std::io;
use std::sync::Arc;

use crate::commit::shared::SharedLog;
use crate::options::Durability;
use crate::sync::atomic::Ordering;
use crate::sync::thread::{self, JoinHandle};

/// Starts the commit thread. It ends when the log closes, after all operations are durable.
pub(crate) fn spawn(shared: &Arc<SharedLog>) -> io::Result<JoinHandle<()>> {
    let for_thread = Arc::clone(shared);
    let handle =
        thread::Builder::new().name("octopii-wal".to_owned()).spawn(move || run(&for_thread))?;
    shared.thread.get_or_init(|| handle.thread().clone());
    Ok(handle)
}

fn run(shared: &SharedLog) {
    loop {
        // A failed commit stops the log and informs the waiters itself.
        while shared.is_urgent() && shared.commit_once().is_ok() {}
        if shared.closing.load(Ordering::Acquire) {
            return;
        }
        match shared.options.durability {
            Durability::Interval(patience) if shared.has_queued() => {
                thread::park_timeout(patience);
                // Waking early only causes an early sync.
                let _ = shared.commit_once();
            }
            // If `unpark` was called before, `park` returns immediately. No wakeup is lost.
            _ => thread::park(),
        }
    }
}
