//! Lines that only inform. A reader that is slow or gone loses them, but never delays or fails the
//! command.
//!
//! Any layer warns the user with one log message, whose target is `octopii::advice`. This module
//! prints it as a plain line, and the command repeats such lines of an ssh host.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use octopii::transfer::display_text;
pub(crate) use octopii_ssh::internal::paths::ADVICE;
use octopii_ssh::internal::{OWN_LINE, WARNING};
use parking_lot::{Condvar, Mutex};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use super::screen::{above_bars, outside_questions};
use super::warnings::WARNINGS;

/// Permanent errors of a node also end its command, which prints them. Their log messages are off.
pub(crate) const DEFAULT_FILTER: &str =
    "warn,quinn=error,openraft=off,octopii::node=off,octopii::events=info";

/// The filter of `send`, `get` and `ls`. They work without a state directory, as in a full or
/// read-only home.
pub(crate) const TRANSFER_FILTER: &str =
    "warn,quinn=error,octopii::node=off,octopii::events=info,octopii::state=off";

/// The filter with `-q`, and of the demo.
pub(crate) const QUIET_FILTER: &str = "error,openraft=off,octopii::node=off";

/// Whether the peers are hosts behind ssh. Their warnings arrive through ssh too, and there with
/// the name of the login.
pub(crate) static HAS_LOGIN: AtomicBool = AtomicBool::new(false);

/// Whether this process runs on an ssh host.
pub(crate) static IS_ON_HOST: AtomicBool = AtomicBool::new(false);

/// Whether this process is the source host of `send --from`.
pub(crate) static IS_SOURCE_HOST: AtomicBool = AtomicBool::new(false);

/// Bytes that can wait for the reader of a stream.
const MAX_WAITING: usize = 1 << 20;

/// Time for which the end of the command waits for a reader.
pub(crate) const LAST_WAIT: Duration = Duration::from_secs(5);

/// Time for which other text on the terminal waits for the lines before it.
pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(200);

/// Logs, progress and errors.
pub(crate) static STDERR: NonBlockingLog =
    NonBlockingLog::new(|| io::stderr().as_fd().try_clone_to_owned());

/// Events of a service.
pub(crate) static STDOUT: NonBlockingLog =
    NonBlockingLog::new(|| io::stdout().as_fd().try_clone_to_owned());

/// Sends the messages of the library to [`STDERR`]. `OCTOPII_LOG` overrides the `default` filter.
/// A filter selects messages by target and level, and cannot select them by span.
///
/// Without that variable, a command that `is_transfer` prints all its warnings like [`ADVICE`], and
/// counts repeated ones.
pub(crate) fn init(default: &str, is_transfer: bool) {
    let counts_warnings = is_transfer && std::env::var_os("OCTOPII_LOG").is_none();
    // An empty element would stand for the level `error`.
    let chosen = std::env::var("OCTOPII_LOG").ok().and_then(|it| it.trim_matches(',').parse().ok());
    let filter: Targets = chosen.or_else(|| default.parse().ok()).expect("the default is a filter");
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(|| &STDERR)
        .log_internal_errors(false)
        .event_format(LogFormatter { counts_warnings });
    subscriber.finish().with(filter).init();
}

/// Prints how often warnings were repeated, at the end of the command.
pub(crate) fn print_repeated() {
    let repeated = WARNINGS.lock().take_repeated();
    for text in repeated {
        STDERR.line(format_args!("{WARNING}{}", display_text(text)));
    }
}

/// Formats [`ADVICE`] as a plain line, and everything else with time and level.
struct LogFormatter {
    counts_warnings: bool,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, DefaultFields> for LogFormatter {
    fn format_event(
        &self,
        cx: &FmtContext<'_, S, DefaultFields>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let metadata = event.metadata();
        let is_advice = metadata.target() == ADVICE;
        if is_advice
            && HAS_LOGIN.load(Ordering::Relaxed)
            && metadata.fields().field("peer").is_some()
        {
            return Ok(());
        }
        // A source host does the transfers of the user's command.
        let counts_warnings = self.counts_warnings || IS_SOURCE_HOST.load(Ordering::Relaxed);
        if counts_warnings && *metadata.level() == Level::WARN {
            let text = WARNINGS.lock().admit(event);
            return text.map_or(Ok(()), |text| write!(line, "{WARNING}{text}"));
        }
        if !is_advice {
            if IS_ON_HOST.load(Ordering::Relaxed) {
                line.write_str(OWN_LINE)?;
            }
            return tracing_subscriber::fmt::format()
                .with_target(false)
                .format_event(cx, line, event);
        }
        line.write_str(WARNING)?;
        cx.field_format().format_fields(line, event)
    }
}

/// A queue in front of a stream. Its own thread writes to the stream.
pub(crate) struct NonBlockingLog {
    /// Returns a copy of the descriptor. A write that blocks then does not hold the lock of the
    /// standard library.
    open: fn() -> io::Result<OwnedFd>,
    queue: Mutex<LogQueue>,
    changed: Condvar,
}

struct LogQueue {
    waiting: Vec<u8>,
    dropped: u64,
    has_thread: bool,
    /// Start of the current write. `None` if everything is written.
    busy_since: Option<Instant>,
}

impl NonBlockingLog {
    const fn new(open: fn() -> io::Result<OwnedFd>) -> Self {
        let queue =
            LogQueue { waiting: Vec::new(), dropped: 0, has_thread: false, busy_since: None };
        Self { open, queue: Mutex::new(queue), changed: Condvar::new() }
    }

    /// Adds a line, like [`push`](Self::push). It waits for the answer to an open question.
    pub(crate) fn line(&'static self, line: impl Display) {
        let line = format!("{line}\n");
        outside_questions(line.as_bytes(), move |line| above_bars(|| self.push(line)));
    }

    /// Adds `text`, or drops it if the queue is full.
    pub(crate) fn push(&'static self, text: &[u8]) {
        if text.is_empty() {
            return;
        }
        let mut queue = self.queue.lock();
        if !queue.has_thread {
            let start =
                |fd| std::thread::Builder::new().spawn(move || self.write_all(&File::from(fd)));
            queue.has_thread = (self.open)().and_then(start).is_ok();
        }
        if queue.waiting.len() >= MAX_WAITING {
            queue.dropped += 1;
            return;
        }
        queue.waiting.extend_from_slice(text);
        queue.busy_since.get_or_insert_with(Instant::now);
        self.changed.notify_all();
    }

    /// Waits until everything is written, or until one write has taken longer than `patience`.
    pub(crate) fn drain(&self, patience: Duration) {
        let mut queue = self.queue.lock();
        let start = Instant::now();
        if !queue.has_thread && !queue.waiting.is_empty() {
            // The system has no thread or descriptor left. This is probably the message that says
            // so.
            let _ = io::stderr().write_all(&std::mem::take(&mut queue.waiting));
            queue.busy_since = None;
        }
        while let Some(left) =
            queue.busy_since.and_then(|since| patience.checked_sub(since.min(start).elapsed()))
        {
            self.changed.wait_for(&mut queue, left);
        }
    }

    fn write_all(&self, mut stream: &File) {
        let mut queue = self.queue.lock();
        loop {
            self.changed.wait_while(&mut queue, |queue| queue.waiting.is_empty());
            let text = std::mem::take(&mut queue.waiting);
            let dropped = std::mem::take(&mut queue.dropped);
            queue.busy_since = Some(Instant::now());
            drop(queue);
            // Single lines keep their place between those of other writers. There is nowhere to
            // report an error.
            let _ = text
                .split_inclusive(|byte| *byte == b'\n')
                .try_for_each(|line| stream.write_all(line));
            if dropped > 0 {
                STDERR.line(format_args!(
                    "octopii: dropped {dropped} lines, because the program that reads this output \
                     was too slow"
                ));
            }
            queue = self.queue.lock();
            if queue.waiting.is_empty() {
                queue.busy_since = None;
                self.changed.notify_all();
            }
        }
    }
}

/// Each write is one event of the library. Its fields can come from peers.
impl Write for &'static NonBlockingLog {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.line(display_text(text.strip_suffix(b"\n").unwrap_or(text)));
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
