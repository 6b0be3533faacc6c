//! The progress of transfers: bars on a terminal, or events for a program.

mod events;
mod rate_estimator;
mod terminal;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indicatif::{
    HumanDuration, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle,
};
use octopii::transfer::{Phase, Progress, TreeProgress, display_path};
use parking_lot::Mutex;

use self::events::ProgressEventPrinter;
use self::rate_estimator::RateEstimator;
use self::terminal::QueuedTerminal;
use crate::exit::one_line;
use crate::output::{Output, bytes, screen};

/// Weight of a file in the progress of a directory, in bytes. Without it, many small files would
/// show no progress.
const FILE_WEIGHT: u64 = 64 << 10;

/// Progress bars, each above a line for its files. Hidden unless standard error is a terminal. They
/// fit 60 columns.
pub(crate) struct ProgressBars(Arc<MultiProgress>);

impl ProgressBars {
    pub(crate) fn new(output: Output) -> Self {
        if !output.interactive() || !QueuedTerminal::is_capable() {
            return Self(Arc::new(MultiProgress::with_draw_target(ProgressDrawTarget::hidden())));
        }

        // Transfers and uploads run at the same time, and must not draw over each other.
        static ON_TERMINAL: LazyLock<Arc<MultiProgress>> = LazyLock::new(|| {
            let target =
                ProgressDrawTarget::term_like_with_hz(Box::new(QueuedTerminal::default()), 20);
            Arc::new(MultiProgress::with_draw_target(target))
        });
        Self(Arc::clone(&ON_TERMINAL))
    }

    /// Adds a bar for a peer or a file.
    pub(crate) fn add(&self, label: impl fmt::Display) -> Bar {
        let text = Arc::<Mutex<String>>::default();
        let shown = Arc::clone(&text);
        let status = move |state: &ProgressState, out: &mut dyn Write| {
            let text = shown.lock();
            let rate = || describe_rate(state.fraction(), state.per_sec(), Some(state.eta()));
            // Formatting into memory does not fail.
            let _ = if text.is_empty() { out.write_str(&rate()) } else { out.write_str(&text) };
        };
        let style =
            ProgressStyle::with_template("{prefix:21!} [{wide_bar}] {status}\n  {wide_msg}")
                .expect("the template is valid")
                .with_key("status", status)
                .progress_chars("=> ");
        let bar = self.0.add(ProgressBar::new(0).with_style(style).with_prefix(one_line(label)));
        if !self.0.is_hidden() {
            screen::show(&self.0);
        }
        let files = FileProgress {
            counts: String::new(),
            current: String::new(),
            streamed: 0,
            bytes: RateEstimator::starting_at(0),
            work: RateEstimator::starting_at(0),
        };
        Bar { bar, text, files: Arc::new(Mutex::new(files)), _all: Arc::clone(&self.0) }
    }
}

/// Returns the percentage, the rate and the remaining time.
fn describe_rate(fraction: f32, bytes_per_second: f64, remaining: Option<Duration>) -> String {
    let percent = fraction * 100.0;
    let rate = bytes(bytes_per_second as u64);
    let remaining = remaining.map_or("-".to_owned(), |time| format!("{:#}", HumanDuration(time)));
    format!("{percent:>3.0}% {rate:>11}/s {remaining:>4}")
}

/// Cuts the beginning off a path with more than `room` characters, because its end names the file.
fn shorten(path: &str, room: usize) -> String {
    match path.chars().count().saturating_sub(room) {
        0 => path.to_owned(),
        excess => std::iter::once('…').chain(path.chars().skip(excess + 1)).collect(),
    }
}

/// A progress bar. Clones show the same bar.
#[derive(Clone)]
pub(crate) struct Bar {
    bar: ProgressBar,
    text: Arc<Mutex<String>>,
    files: Arc<Mutex<FileProgress>>,
    /// Keeps the bars known to [`screen`].
    _all: Arc<MultiProgress>,
}

/// What a bar knows about its files.
struct FileProgress {
    counts: String,
    current: String,
    /// Bytes of a stream in the latest frame.
    streamed: u64,
    bytes: RateEstimator,
    /// The bytes plus the weights of the files.
    work: RateEstimator,
}

impl Bar {
    /// Sets the position and the total. Shows `text` instead of the rate, unless it is empty.
    pub(crate) fn set(&self, position: u64, total: u64, text: impl Into<String>) {
        *self.text.lock() = text.into();
        screen::draw(|| {
            self.bar.set_length(total);
            self.bar.set_position(position);
        });
    }

    /// Shows a line of text below the bar.
    pub(crate) fn set_note(&self, note: String) {
        screen::draw(|| self.bar.set_message(note));
    }

    /// Excludes the bytes before `position` from the rate.
    pub(crate) fn start_at(&self, position: u64) {
        screen::draw(|| {
            self.bar.set_position(position);
            // The rate starts at the position of the latest tick.
            self.bar.tick();
            self.bar.reset_eta();
        });
    }

    /// Removes the bar from the screen.
    pub(crate) fn clear(&self) {
        screen::draw(|| self.bar.finish_and_clear());
    }

    /// Shows the progress of a directory.
    pub(crate) fn set_tree(&self, now: &TreeProgress) {
        let more = if now.complete { "" } else { "+" };
        let weighted =
            |files: u64, bytes: u64| bytes.saturating_add(files.saturating_mul(FILE_WEIGHT));
        let done = weighted(now.settled, now.settled_bytes);
        let total = weighted(now.found, now.found_bytes).max(done).max(1);
        let mut files = self.files.lock();
        let sizes = format!(
            "{} of {}{more}",
            bytes(now.settled_bytes),
            bytes(now.found_bytes.max(now.settled_bytes))
        );
        files.counts = format!("{}/{}{more} files, {sizes}  ", now.settled, now.found);
        let seconds = (total - done) as f64 / files.work.rate(done);
        let remaining = Duration::try_from_secs_f64(seconds).ok();
        let rate = describe_rate(
            done as f32 / total as f32,
            files.bytes.rate(now.settled_bytes),
            remaining,
        );
        self.set(done, total, rate + more);
        self.show_files(&files);
    }

    /// Shows the `size` so far and the rate of a transfer without a known total. A directory also
    /// has a `count` of files.
    pub(crate) fn set_open_ended(&self, size: u64, count: Option<u64>) {
        let mut files = self.files.lock();
        files.counts = count.map(|count| format!("{count} files  ")).unwrap_or_default();
        let rate = bytes(files.bytes.rate(size) as u64);
        self.set(0, u64::MAX, format!("{} {rate:>11}/s", bytes(size)));
        self.show_files(&files);
    }

    /// Names the file in transfer, from the next update on.
    pub(crate) fn set_current(&self, path: &Path) {
        self.files.lock().current = display_path(path);
    }

    /// Shows the progress of a single file, with `text` as in [`set`](Self::set).
    pub(crate) fn set_file(&self, verified: u64, size: Option<u64>, text: &str) {
        if size.is_none() {
            // The program behind a silent stream may be asking the user, and a frame would erase that.
            let earlier = std::mem::replace(&mut self.files.lock().streamed, verified);
            if verified == 0 || (verified == earlier && text.is_empty()) {
                return;
            }
            if text.is_empty() {
                return self.set_open_ended(verified, None);
            }
        }
        self.set(verified, size.unwrap_or(u64::MAX), text);
        let mut files = self.files.lock();
        files.counts = size
            .map(|size| format!("{} of {}  ", bytes(verified), bytes(size)))
            .unwrap_or_default();
        self.show_files(&files);
    }

    fn show_files(&self, files: &FileProgress) {
        if self.bar.is_hidden() {
            return;
        }
        let (columns, _) = QueuedTerminal::size();
        let room = usize::from(columns).saturating_sub(files.counts.len() + 2);
        screen::draw(|| {
            self.bar.set_message(format!("{}{}", files.counts, shorten(&files.current, room)));
        });
    }
}

/// Progress bars for a file or directory, one per peer.
pub(crate) struct TransferBars {
    bars: BTreeMap<SocketAddr, Bar>,
    /// The peers that have answered the offer.
    answered: Mutex<BTreeSet<SocketAddr>>,
    events: Option<ProgressEventPrinter>,
}

impl TransferBars {
    /// Creates a bar with a label for each peer.
    pub(crate) fn new(output: Output, peers: &[(String, SocketAddr)]) -> Self {
        let all = ProgressBars::new(output);
        let bars = peers.iter().map(|(label, addr)| (*addr, all.add(label))).collect();
        Self { bars, answered: Mutex::default(), events: None }
    }

    /// Also prints the progress of `source` at these `peers` as events, if the user has asked for
    /// them.
    pub(crate) fn with_events(
        mut self,
        output: Output,
        source: &Path,
        peers: &[(String, SocketAddr)],
    ) -> Self {
        self.events =
            output.has_progress_events.then(|| ProgressEventPrinter::new(output, source, peers));
        self
    }

    /// Names the file that is in transfer with a peer.
    pub(crate) fn name_file(&self, peer: SocketAddr, path: &Path) {
        self.bars.get(&peer).into_iter().for_each(|bar| bar.set_current(path));
    }

    /// Shows the bytes that the receiver has verified.
    pub(crate) fn update(&self, progress: &Progress) {
        if let Some(events) = &self.events {
            events.update(progress);
        }
        let Some(bar) = self.bars.get(&progress.peer) else { return };
        if let Some(tree) = progress.shown_tree() {
            return bar.set_tree(&tree);
        }

        // The receiver's answer contains `resumed`, so skip the phases before it.
        let has_answer = !matches!(progress.phase, Phase::Connecting | Phase::Queued);
        if has_answer && progress.total.is_some() && self.answered.lock().insert(progress.peer) {
            bar.start_at(progress.resumed);
        }
        let text = match progress.phase {
            Phase::Connecting => "connecting",
            Phase::Waiting => "reconnecting",
            Phase::Queued => "the peer is busy",
            Phase::Finishing => "syncing",
            _ => "",
        };
        bar.set_file(progress.verified, progress.total, text);
    }

    /// Removes the bar of a peer. A transfer that has succeeded has the `size` of its receipt.
    pub(crate) fn end(&self, peer: SocketAddr, size: Option<u64>) {
        self.bars.get(&peer).into_iter().for_each(Bar::clear);
        if let Some((events, size)) = self.events.as_ref().zip(size) {
            events.finish(peer, size);
        }
    }

    /// Removes the bars from the screen.
    pub(crate) fn clear(&self) {
        self.bars.values().for_each(Bar::clear);
    }
}

impl Drop for TransferBars {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use indicatif::TermLike;

    use super::*;

    /// A terminal that records everything.
    #[derive(Debug, Clone)]
    struct RecordingTerminal(u16, Arc<Mutex<Vec<String>>>);

    impl TermLike for RecordingTerminal {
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
    fn screen(width: u16, draw: impl FnOnce(&ProgressBars)) -> String {
        let lines = Arc::default();
        let target =
            ProgressDrawTarget::term_like(Box::new(RecordingTerminal(width, Arc::clone(&lines))));
        draw(&ProgressBars(Arc::new(MultiProgress::with_draw_target(target))));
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
                bar.set_file(1 << 30, Some(3 << 30), "");
                bar.bar.tick();
            });
            let directory = screen(width, |bars| {
                let bar = bars.add("192.168.100.100:47000");
                bar.set_tree(&tree);
                assert!(bar.bar.message().contains("12345/100000+ files"));
                bar.bar.tick();
            });
            assert!(file.contains("33%") && file.contains("/s"), "{file}");
            assert!(directory.contains("/s"), "{directory}");
            for line in [file, directory] {
                assert_eq!(line.trim_end().chars().count(), usize::from(width), "{line}");
                assert!(line.contains("[=") || line.contains("[>"), "no bar: {line}");
            }
        }
    }

    #[test]
    fn bars_show_the_total_size() {
        screen(80, |bars| {
            let bar = bars.add("web1");
            bar.set_file(1 << 30, Some(3 << 30), "");
            assert_eq!(bar.bar.message(), "1.00 GiB of 3.00 GiB  ");
            let tree = TreeProgress {
                found: 9,
                found_bytes: 2048,
                settled: 4,
                settled_bytes: 5,
                complete: false,
            };
            bar.set_tree(&tree);
            assert_eq!(bar.bar.message(), "4/9+ files, 5 B of 2.00 KiB+  ");
        });
    }

    #[test]
    fn resumed_bytes_do_not_count_for_the_rate() {
        let bar =
            ProgressBars(Arc::new(MultiProgress::with_draw_target(ProgressDrawTarget::hidden())))
                .add("peer");
        bar.set(0, 10 << 30, "connecting");
        bar.start_at(9 << 30);
        std::thread::sleep(Duration::from_millis(50));
        bar.set((9 << 30) + 1000, 10 << 30, "");
        bar.bar.tick();
        assert!(bar.bar.per_sec() < 1e6, "{}", bar.bar.per_sec());
    }
}
