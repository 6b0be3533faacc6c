//! Lets lines, progress bars and the questions of ssh share a terminal.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use indicatif::MultiProgress;
use parking_lot::{Mutex, MutexGuard};
use rustix::termios::{LocalModes, tcgetattr};

use super::IS_TERMINAL;

static BARS: Mutex<Weak<MultiProgress>> = Mutex::new(Weak::new());

static HAS_FRAME: AtomicBool = AtomicBool::new(false);

/// Number of programs that may be asking the user a question. A frame would erase it.
static PAUSES: AtomicUsize = AtomicUsize::new(0);

/// Bytes of text that can wait for an answer. More are printed into the question, so that no result
/// is lost.
const MAX_HELD: usize = 1 << 20;

static HELD: Mutex<HeldOutput> = Mutex::new(HeldOutput { questions: 0, len: 0, texts: Vec::new() });

/// What the command has printed during open questions.
struct HeldOutput {
    questions: usize,
    len: usize,
    /// Each prints one text.
    texts: Vec<Box<dyn FnOnce() + Send>>,
}

impl HeldOutput {
    /// Prints the texts. That can block, so it happens without the lock.
    fn release(mut held: MutexGuard<'_, Self>) {
        let texts = std::mem::take(&mut held.texts);
        held.len = 0;
        drop(held);
        texts.into_iter().for_each(|print| print());
    }
}

/// Holds all lines and bars back until [`end_question`].
pub(super) fn begin_question() {
    pause();
    HELD.lock().questions += 1;
}

pub(super) fn end_question() {
    let mut held = HELD.lock();
    held.questions -= 1;
    if held.questions == 0 {
        HeldOutput::release(held);
    }
    resume();
}

/// Calls `print` with the `text`: at once, or when no question is open any more.
pub(super) fn outside_questions(text: &[u8], print: impl FnOnce(&[u8]) + Send + 'static) {
    let mut held = HELD.lock();
    if held.questions == 0 || held.len + text.len() > MAX_HELD {
        HeldOutput::release(held);
        return print(text);
    }

    held.len += text.len();
    let text = text.to_vec();
    held.texts.push(Box::new(move || print(&text)));
}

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

/// Removes the bars, and keeps them away until [`resume`].
pub(super) fn pause() {
    above_bars(|| {
        PAUSES.fetch_add(1, Ordering::Relaxed);
    });
}

pub(super) fn resume() {
    PAUSES.fetch_sub(1, Ordering::Relaxed);
}

/// Changes a bar, but not while a line is being printed. During a question, the change is left out.
pub(super) fn draw(change: impl FnOnce()) {
    let _screen = BARS.lock();
    if PAUSES.load(Ordering::Relaxed) == 0 && !is_reading_password() {
        change();
    }
}

/// Returns whether any program has turned the echo off for a line, as sudo and ssh do. A pager or an
/// editor reads single keys instead.
fn is_reading_password() -> bool {
    let modes = IS_TERMINAL.then(|| tcgetattr(std::io::stderr()).ok()).flatten();
    modes.is_some_and(|it| {
        it.local_modes & (LocalModes::ICANON | LocalModes::ECHO) == LocalModes::ICANON
    })
}

pub(super) fn note_frame() {
    HAS_FRAME.store(true, Ordering::Relaxed);
}
