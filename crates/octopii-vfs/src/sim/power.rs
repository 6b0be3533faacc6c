//! Power state of a simulated machine.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Power state of one boot of a simulated machine. All open files and sockets of the boot share it.
///
/// The simulator cuts the power *before* it drops the tasks of the machine. From then on, nothing
/// they do reaches the disk or the network. Otherwise a `Drop` that flushes a file or closes a
/// connection would hide that the machine died without doing so.
#[derive(Debug, Clone, Default)]
pub struct Power {
    off: Arc<AtomicBool>,
}

impl Power {
    /// Creates the power state of a running machine.
    pub fn on() -> Self {
        Self::default()
    }

    /// Cuts the power of this boot permanently.
    pub fn cut(&self) {
        self.off.store(true, Ordering::SeqCst);
    }

    /// Returns whether this boot still has power.
    pub fn is_on(&self) -> bool {
        !self.off.load(Ordering::SeqCst)
    }

    /// Fails if the power was cut.
    pub fn check(&self) -> io::Result<()> {
        if self.is_on() {
            Ok(())
        } else {
            Err(io::Error::other(
                "the simulated machine was powered off; this handle belongs to an earlier boot",
            ))
        }
    }
}
