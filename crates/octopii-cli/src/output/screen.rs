//! Lets lines and progress bars share a terminal.

use std::sync::{Arc, Weak};

use indicatif::MultiProgress;
use parking_lot::Mutex;

static BARS: Mutex<Weak<MultiProgress>> = Mutex::new(Weak::new());

/// Notes the bars that are on the terminal, until they are dropped.
pub(super) fn show(bars: &Arc<MultiProgress>) {
    *BARS.lock() = Arc::downgrade(bars);
}

/// Hides the bars while `print` runs. It must not call this function again.
pub(super) fn above_bars(print: impl FnOnce()) {
    let bars = BARS.lock().upgrade();
    match bars {
        Some(bars) => bars.suspend(print),
        None => print(),
    }
}
