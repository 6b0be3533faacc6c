//! The terminal on standard error, behind its queue. A stopped or closed terminal does not affect a
//! transfer.

use std::io;

use indicatif::TermLike;
use parking_lot::Mutex;
use terminal_size::terminal_size_of;

use crate::output::log::STDERR;
use crate::output::screen;

/// Collects the text of one frame, which the queue takes or drops as a whole.
#[derive(Debug, Default)]
pub(super) struct QueuedTerminal(Mutex<String>);

impl QueuedTerminal {
    /// Returns whether the terminal can move its cursor.
    pub(super) fn is_capable() -> bool {
        std::env::var_os("TERM").is_some_and(|name| name != "dumb")
    }

    pub(super) fn size() -> (u16, u16) {
        terminal_size_of(io::stderr()).map_or((80, 24), |(width, height)| (width.0, height.0))
    }

    fn move_cursor(&self, steps: usize, direction: char) -> io::Result<()> {
        // A terminal treats 0 as 1.
        if steps == 0 { Ok(()) } else { self.write_str(&format!("\x1b[{steps}{direction}")) }
    }
}

impl TermLike for QueuedTerminal {
    fn width(&self) -> u16 {
        Self::size().0
    }

    fn height(&self) -> u16 {
        Self::size().1
    }

    fn move_cursor_up(&self, n: usize) -> io::Result<()> {
        self.move_cursor(n, 'A')
    }

    fn move_cursor_down(&self, n: usize) -> io::Result<()> {
        self.move_cursor(n, 'B')
    }

    fn move_cursor_right(&self, n: usize) -> io::Result<()> {
        self.move_cursor(n, 'C')
    }

    fn move_cursor_left(&self, n: usize) -> io::Result<()> {
        self.move_cursor(n, 'D')
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(&format!("{text}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.0.lock().push_str(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\x1b[2K")
    }

    fn flush(&self) -> io::Result<()> {
        let frame = std::mem::take(&mut *self.0.lock());
        STDERR.push(frame.as_bytes());
        screen::note_frame();
        Ok(())
    }
}
