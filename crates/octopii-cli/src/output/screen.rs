//! Lets lines and progress bars share a terminal.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use indicatif::MultiProgress;
use parking_lot::Mutex;

static BARS: Mutex<Weak<MultiProgress>> = Mutex::new(Weak::new());

static HAS_FRAME: AtomicBool = AtomicBool::new(false);

/// Notes the bars that are on the terminal, until they are dropped.
pub(super) fn show(bars: &Arc<MultiProgress>) {
    *BARS.lock() = Arc::downgrade(bars);
}

/// Removes the bars and runs `print`, which must not call this module. They return with their next
/// frame, so that many lines cost no more frames than few.
pub(super) fn above_bars(print: impl FnOnce()) {
    let screen = BARS.lock();
    let Some(bars) = screen.upgrade() else {
        drop(screen);
        return print();
    };
    if HAS_FRAME.load(Ordering::Relaxed) && bars.clear().is_ok() {
        HAS_FRAME.store(false, Ordering::Relaxed);
    }
    print();
}

/// Changes a bar, but not while a line is being printed.
pub(super) fn draw(change: impl FnOnce()) {
    let _screen = BARS.lock();
    change();
}

pub(super) fn note_frame() {
    HAS_FRAME.store(true, Ordering::Relaxed);
}
