//! Progress bars on a terminal.

mod terminal;

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use indicatif::{
    HumanDuration, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle,
};
use octopii::transfer::{Phase, Progress, TreeProgress};
use parking_lot::Mutex;

use self::terminal::Terminal;
use crate::exit::one_line;
use crate::output::{Output, bytes};

/// Weight of a file in the progress of a directory, in bytes. Without it, many small files would show no
/// progress.
const FILE_WEIGHT: u64 = 64 << 10;

/// Progress bars, one per line. Hidden unless standard error is a terminal. They fit 60 columns.
pub(crate) struct Bars(MultiProgress);

impl Bars {
    pub(crate) fn new(output: Output) -> Self {
        let target = match output.interactive() && Terminal::is_capable() {
            true => ProgressDrawTarget::term_like_with_hz(Box::new(Terminal::default()), 20),
            false => ProgressDrawTarget::hidden(),
        };
        Self(MultiProgress::with_draw_target(target))
    }

    /// Prints lines without damage to the bars.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.0.suspend(print);
    }

    /// Adds a bar for a peer or a file.
    pub(crate) fn add(&self, label: impl fmt::Display) -> Bar {
        let text = Arc::<Mutex<String>>::default();
        let shown = Arc::clone(&text);
        let status = move |state: &ProgressState, out: &mut dyn Write| {
            let text = shown.lock();
            // Formatting into memory does not fail.
            let _ = if text.is_empty() { write_rate(state, out) } else { out.write_str(&text) };
        };
        let style = ProgressStyle::with_template("{prefix:21!} [{wide_bar}] {status}")
            .expect("the template is valid")
            .with_key("status", status)
            .progress_chars("=> ");
        let bar = self.0.add(ProgressBar::new(0).with_style(style).with_prefix(one_line(label)));
        Bar { bar, text }
    }
}

/// Writes the percentage, the rate and the remaining time.
fn write_rate(state: &ProgressState, out: &mut dyn Write) -> fmt::Result {
    let percent = state.fraction() * 100.0;
    let rate = bytes(state.per_sec() as u64);
    write!(out, "{percent:>3.0}% {rate:>11}/s {:>4}", format!("{:#}", HumanDuration(state.eta())))
}

/// A progress bar. Clones show the same bar.
#[derive(Clone)]
pub(crate) struct Bar {
    bar: ProgressBar,
    text: Arc<Mutex<String>>,
}

impl Bar {
    /// Sets the position and the total. Shows `text` instead of the rate, unless it is empty.
    pub(crate) fn set(&self, position: u64, total: u64, text: impl Into<String>) {
        *self.text.lock() = text.into();
        self.bar.set_length(total);
        self.bar.set_position(position);
    }

    /// Excludes the bytes before `position` from the rate.
    pub(crate) fn start_at(&self, position: u64) {
        self.bar.set_position(position);
        // The rate starts at the position of the latest tick.
        self.bar.tick();
        self.bar.reset_eta();
    }

    /// Removes the bar from the screen.
    pub(crate) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    /// Shows the progress of a directory.
    pub(crate) fn set_tree(&self, now: &TreeProgress) {
        let more = if now.complete { "" } else { "+" };
        let text = format!("{}/{}{more} files {:>11}", now.settled, now.found, bytes(now.settled_bytes));
        let weighted = |files: u64, bytes: u64| bytes.saturating_add(files.saturating_mul(FILE_WEIGHT));
        self.set(weighted(now.settled, now.settled_bytes), weighted(now.found, now.found_bytes), text);
    }
}

/// Progress bars for a file or directory, one per peer, with counters.
pub(crate) struct TransferBars {
    bars: BTreeMap<SocketAddr, Bar>,
    tallies: Arc<Mutex<BTreeMap<SocketAddr, Tally>>>,
}

/// Resumed and repeated bytes of one peer.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Tally {
    /// Bytes that the peer already had when the transfer started.
    pub(crate) resumed: u64,
    /// Bytes that were sent again after a lost connection.
    pub(crate) resent: u64,
    /// Bytes that the peer has verified.
    pub(crate) verified: u64,
    /// Progress of the current attempt in bytes.
    sent: u64,
}

impl Tally {
    fn update(&mut self, now: &Progress) {
        // A lower value means that a new attempt has started.
        if now.sent < self.sent {
            self.resent += self.sent.saturating_sub(now.resumed);
        }
        self.sent = now.sent;
        self.verified = now.verified;
    }
}

impl TransferBars {
    /// Creates a bar with a label for each peer.
    pub(crate) fn new(output: Output, peers: &[(String, SocketAddr)]) -> Self {
        let all = Bars::new(output);
        let bars = peers.iter().map(|(label, addr)| (*addr, all.add(label))).collect();
        Self { bars, tallies: Arc::default() }
    }

    /// Returns a progress callback for transfers. The bars show the bytes that the receiver has verified.
    pub(crate) fn callback(&self) -> impl Fn(Progress) + Send + Sync + use<> {
        let bars = self.bars.clone();
        let tallies = Arc::clone(&self.tallies);
        move |progress| {
            // The receiver's answer contains `resumed`, so skip the phases before it.
            let has_answer = !matches!(progress.phase, Phase::Connecting | Phase::Queued);
            let mut is_first = false;
            if has_answer {
                // Only the first value counts: later ones include bytes that this command has sent.
                let first = || {
                    is_first = true;
                    Tally { resumed: progress.resumed, ..Tally::default() }
                };
                tallies.lock().entry(progress.peer).or_insert_with(first).update(&progress);
            }
            let Some(bar) = bars.get(&progress.peer) else { return };
            if let Some(tree) = progress.shown_tree() {
                return bar.set_tree(&tree);
            }
            if is_first {
                bar.start_at(progress.resumed);
            }
            let text = match (progress.phase, progress.total) {
                (Phase::Connecting, _) => "connecting".to_owned(),
                (Phase::Waiting, _) => "reconnecting".to_owned(),
                (Phase::Queued, _) => "the peer is busy".to_owned(),
                (Phase::Finishing, _) => "syncing".to_owned(),
                (_, None) => bytes(progress.verified),
                _ => String::new(),
            };
            bar.set(progress.verified, progress.total.unwrap_or(u64::MAX), text);
        }
    }

    /// Returns the counters of a peer, or zeroes if nothing was sent to it.
    pub(crate) fn tally(&self, peer: SocketAddr) -> Tally {
        self.tallies.lock().get(&peer).copied().unwrap_or_default()
    }

    /// Removes the bars from the screen.
    pub(crate) fn clear(&self) {
        self.bars.values().for_each(Bar::clear);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use indicatif::TermLike;

    use super::*;

    /// A terminal that records everything.
    #[derive(Debug, Clone)]
    struct Screen(u16, Arc<Mutex<Vec<String>>>);

    impl TermLike for Screen {
        fn width(&self) -> u16 {
            self.0
        }

        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn write_line(&self, text: &str) -> io::Result<()> {
            self.write_str(text)
        }

        fn write_str(&self, text: &str) -> io::Result<()> {
            self.1.lock().push(text.to_owned());
            Ok(())
        }

        fn clear_line(&self) -> io::Result<()> {
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the last lines that `draw` shows on a terminal of this width.
    fn screen(width: u16, draw: impl FnOnce(&Bars)) -> String {
        let lines = Arc::default();
        let target = ProgressDrawTarget::term_like(Box::new(Screen(width, Arc::clone(&lines))));
        draw(&Bars(MultiProgress::with_draw_target(target)));
        let lines = lines.lock();
        lines.iter().rev().find(|line| line.contains('[')).cloned().unwrap_or_default()
    }

    #[test]
    fn bars_fit_the_terminal() {
        let tree = TreeProgress {
            found: 100_000,
            found_bytes: 500 << 20,
            settled: 12_345,
            settled_bytes: 1023 << 20,
            complete: false,
        };
        for width in [60, 80, 120] {
            let file = screen(width, |bars| {
                let bar = bars.add("database-1.example.com:4700");
                bar.set(1 << 30, 3 << 30, "");
                bar.bar.tick();
            });
            let directory = screen(width, |bars| {
                let bar = bars.add("192.168.100.100:47000");
                bar.set_tree(&tree);
                bar.bar.tick();
            });
            assert!(file.contains("33%") && file.contains("/s"), "{file}");
            assert!(directory.contains("12345/100000+ files"), "{directory}");
            for line in [file, directory] {
                assert_eq!(line.trim_end().chars().count(), usize::from(width), "{line}");
                assert!(line.contains("[=") || line.contains("[>"), "no bar: {line}");
            }
        }
    }

    #[test]
    fn resumed_bytes_do_not_count_for_the_rate() {
        let bar = Bars(MultiProgress::with_draw_target(ProgressDrawTarget::hidden())).add("peer");
        bar.set(0, 10 << 30, "connecting");
        bar.start_at(9 << 30);
        std::thread::sleep(Duration::from_millis(50));
        bar.set((9 << 30) + 1000, 10 << 30, "");
        bar.bar.tick();
        assert!(bar.bar.per_sec() < 1e6, "{}", bar.bar.per_sec());
    }
}
