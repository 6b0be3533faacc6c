//! Output of the command: text, or JSON with `--json`.

pub(crate) mod command_line;
pub(crate) mod log;
mod path_line;
pub(crate) mod progress;
mod screen;
pub(crate) mod ssh;
pub(crate) mod surprises;
pub(crate) mod warnings;

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use octopii::identity::Rights;
use octopii::rpc::Metadata;
use octopii::transfer::{display_path, display_text};
use octopii_ssh::internal::BlockingOutput;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use serde_json::{Value, json};

use crate::exit::Failure;
pub(crate) use crate::output::command_line::CommandLine;
use crate::output::log::{SHORT_WAIT, STDERR, STDOUT};

/// Prints results on standard output. Errors and progress go to standard error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
    is_service: bool,
    is_quiet: bool,
    is_strict: bool,
    is_aside: bool,
    is_verbose: bool,
    has_progress_events: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self {
            json,
            is_service: false,
            is_quiet: false,
            is_strict: false,
            is_aside: false,
            is_verbose: false,
            has_progress_events: false,
        }
    }

    /// Returns an output that omits text and progress, or one that prints them. JSON is always
    /// printed.
    pub(crate) fn quiet(self, is_quiet: bool) -> Self {
        Self { is_quiet: is_quiet && !self.json, ..self }
    }

    /// Returns an output for which omitted entries are failures, so that it prints them even if it
    /// is quiet.
    pub(crate) fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    /// Returns an output that also prints [details](Self::detail), or one that does not.
    pub(crate) fn verbose(self, is_verbose: bool) -> Self {
        Self { is_verbose, ..self }
    }

    /// Returns an output that prints the progress of transfers with `--json`, or one that does not.
    pub(crate) fn with_progress_events(self, is_on: bool) -> Self {
        Self { has_progress_events: is_on && self.json, ..self }
    }

    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    pub(crate) fn is_quiet(self) -> bool {
        self.is_quiet
    }

    pub(crate) fn is_strict(self) -> bool {
        self.is_strict
    }

    pub(crate) fn shows_omitted(self) -> bool {
        !self.is_quiet || self.is_strict
    }

    /// Returns an output for the events of a service. Like log lines, they never wait for their
    /// reader.
    pub(crate) fn of_service(self) -> Self {
        Self { is_service: true, ..self }
    }

    /// Returns an output that prints on standard error, beside data on standard output, or one that
    /// does not.
    pub(crate) fn aside(self, is_aside: bool) -> Self {
        Self { is_aside, ..self }
    }

    /// Returns whether to show progress bars: only for text output on a terminal.
    pub(crate) fn interactive(self) -> bool {
        !self.json && !self.is_quiet && *IS_TERMINAL
    }

    /// Returns whether transfers show their progress, as bars or as events.
    pub(crate) fn shows_progress(self) -> bool {
        self.interactive() || self.has_progress_events
    }

    /// Prints a result as a line of text or as a JSON object. Escapes control characters, which can
    /// come from a peer.
    pub(crate) fn result(self, line: impl Display, value: &Value) {
        self.print(self.rendered(line, value));
    }

    /// Like [`result`](Self::result), for a value that is serialized only for JSON.
    pub(crate) fn serialized(self, line: impl Display, value: &impl Serialize) {
        self.result(line, &if self.json { json!(value) } else { Value::Null });
    }

    /// Like [`result`](Self::result), for a line that is escaped already. Builds only the form that
    /// it prints, because a value of the store can be large.
    pub(crate) fn escaped(self, line: impl FnOnce() -> String, value: impl FnOnce() -> Value) {
        if self.json { self.result("", &value()) } else { self.print(line()) }
    }

    fn rendered(self, line: impl Display, value: &Value) -> String {
        if self.json { escape_json(&value.to_string()) } else { escape_lines(&line.to_string()) }
    }

    /// Prints stored bytes followed by `end`. Escapes control characters only on a terminal and in
    /// JSON, so that files and programs receive the exact bytes.
    pub(crate) fn binary(self, bytes: &[u8], end: &str, value: &Value) {
        if self.json || io::stdout().is_terminal() {
            let lines: Vec<_> = bytes.split(|byte| *byte == b'\n').map(display_text).collect();
            self.result(lines.join("\n"), value);
        } else {
            write(&[bytes, end.as_bytes()].concat());
        }
    }

    /// Prints a result that is always JSON: on one line with `--json`, otherwise indented.
    pub(crate) fn value(self, value: &Value) {
        self.print(escape_json(&if self.json { value.to_string() } else { format!("{value:#}") }));
    }

    /// Prints a line only in verbose text output.
    pub(crate) fn detail(self, line: impl Display) {
        if self.is_verbose {
            self.line(line);
        }
    }

    /// Prints a line only in text output.
    pub(crate) fn line(self, line: impl Display) {
        if !self.json {
            self.print(escape_lines(&line.to_string()));
        }
    }

    /// Prints an object only with `--json`.
    pub(crate) fn object(self, value: &Value) {
        if self.json {
            self.print(escape_json(&value.to_string()));
        }
    }

    /// Returns whether standard output is still open.
    pub(crate) fn is_open(self) -> bool {
        !CLOSED.load(Ordering::Relaxed)
    }

    /// Returns whether a short line can be printed without a wait for its reader.
    pub(crate) fn has_room(self) -> bool {
        let stdout = io::stdout();
        let mut streams = [PollFd::new(&stdout, PollFlags::OUT)];
        self.is_aside || poll(&mut streams, Some(&Timespec::default())) != Ok(0)
    }

    /// Prints response metadata on standard error. Binary values are hexadecimal.
    pub(crate) fn metadata(self, metadata: &Metadata) {
        for (name, value) in metadata.iter() {
            let text =
                std::str::from_utf8(value).ok().filter(|text| !text.contains(char::is_control));
            let (field, prefix, shown) = match text {
                Some(text) => ("value", "", text.to_owned()),
                None => ("value_hex", "0x", HEXLOWER.encode(value)),
            };
            self.notice(
                format!("{name}: {prefix}{shown}"),
                &json!({ "metadata": name, field: shown }),
            );
        }
    }

    /// Prints the error of a command on standard error.
    pub(crate) fn failure(self, failure: &Failure) {
        self.notice(
            format!("octopii: {failure}"),
            &json!({ "error": failure.to_string(), "code": failure.exit_code() }),
        );
    }

    /// Names one of several failures on standard error. With `--json`, the results name them.
    pub(crate) fn name_failure(self, failure: impl Display) {
        if !self.json {
            STDERR.line(display_text(format!("octopii: failed: {failure}")));
        }
    }

    /// Names a failure that has a line among the results, unless the reader of standard error sees
    /// that line.
    pub(crate) fn repeat_failure(self, failure: impl Display) {
        if self.has_separate_errors() {
            self.name_failure(failure);
        }
    }

    /// Returns whether results are text, and go to another place than errors.
    pub(crate) fn has_separate_errors(self) -> bool {
        !self.json && !self.is_aside && !*IS_ONE_STREAM
    }

    fn notice(self, line: String, value: &Value) {
        STDERR.line(if self.json { escape_json(&value.to_string()) } else { display_text(line) });
    }

    fn print(self, line: impl Display) {
        path_line::release();
        self.print_now(line);
    }

    fn print_now(self, line: impl Display) {
        match self {
            Self { is_quiet: true, .. } => {}
            Self { is_aside: true, .. } => STDERR.line(line),
            Self { is_service: true, .. } => STDOUT.line(line),
            _ => write(format!("{line}\n").as_bytes()),
        }
    }
}

/// Writes to standard output. An error waits in [`write_error`].
pub(crate) fn write(bytes: &[u8]) {
    screen::outside_questions(bytes, |bytes| {
        if *IS_ONE_STREAM { screen::above_bars(|| write_now(bytes)) } else { write_now(bytes) }
    });
}

fn write_now(bytes: &[u8]) {
    // Both streams can be the same terminal, where a progress bar must be gone before the result
    // appears.
    STDERR.drain(SHORT_WAIT);
    if let Err(e) = RawStdout.write_all(bytes) {
        CLOSED.store(true, Ordering::Relaxed);
        // A reader that has seen enough, as in `octopii … | head`, is no error.
        if e.kind() != io::ErrorKind::BrokenPipe {
            let _ = WRITE_ERROR.set(e);
        }
    }
}

/// Prepares standard output for a secret. If it is a file of this user, as after `> FILE`, other
/// users lose their access.
pub(crate) fn make_stdout_private() -> Result<(), Failure> {
    let restrict = || {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let found = file.metadata()?;
        let user = rustix::process::geteuid();
        let is_own = found.uid() == user.as_raw() || user.is_root();
        if found.is_file() && is_own && found.mode() & 0o077 != 0 {
            file.set_permissions(Permissions::from_mode(found.mode() & 0o700))?;
            if found.len() > 0 {
                tracing::warn!(
                    target: log::ADVICE,
                    "the output has a secret, so only its owner can read the file now"
                );
            }
        }
        Ok(())
    };
    restrict().map_err(|e: io::Error| {
        Failure::failed(format!("cannot make the output file private, so use a pipe: {e}"))
    })
}

/// Standard output without a buffer. After a signal, a write that blocks ends the process.
pub(crate) struct RawStdout;

impl Write for RawStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _blocking = BlockingOutput::begin();
        let mut out = io::stdout().lock();
        out.write_all(bytes).and_then(|()| out.flush())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Asks a question on a terminal, and fails with `declined` unless the answer is yes. Scripts are
/// not asked.
///
/// The question passes the queue of standard error, which the prompt of a library would overtake.
pub(crate) fn confirm(question: &str, declined: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(());
    }
    STDERR.push(format!("{question} [y/N] ").as_bytes());
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|e| Failure::failed(format!("cannot read the answer: {e}")))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::failed(declined)),
    }
}

/// Escapes text for a terminal, but keeps its line breaks.
pub(crate) fn escape_lines(text: &str) -> String {
    text.split('\n').map(display_text).collect::<Vec<_>>().join("\n")
}

/// Formats a key or another name that consists of bytes.
pub(crate) fn display_name(name: impl AsRef<[u8]>) -> String {
    display_path(Path::new(OsStr::from_bytes(name.as_ref())))
}

/// Escapes the characters that a JSON writer leaves as they are, but a terminal must not receive.
/// They occur only in strings, so the escape preserves the value.
pub(crate) fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(at) = rest.bytes().position(|byte| !matches!(byte, b'\n' | b' '..=b'~')) {
        let end = rest.ceil_char_boundary(at + 1);
        let character = &rest[at..end];
        if display_text(character) == character {
            escaped.push_str(&rest[..end]);
        } else {
            escaped.push_str(&rest[..at]);
            escaped.extend(character.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
        }
        rest = &rest[end..];
    }
    escaped + rest
}

/// Adds names of files to JSON objects. `json!` panics for a path that is not UTF-8.
pub(crate) trait WithFileName {
    /// Adds the exact name. If it is not UTF-8, `field` has the escaped text, and `{field}_hex` has
    /// the bytes.
    fn with_name(self, field: &str, name: impl AsRef<OsStr>) -> Value;
}

impl WithFileName for Value {
    fn with_name(mut self, field: &str, name: impl AsRef<OsStr>) -> Value {
        let name = name.as_ref();
        self[field] =
            name.to_str().map_or_else(|| display_name(name.as_bytes()), str::to_owned).into();
        if name.to_str().is_none() {
            self[format!("{field}_hex")] = HEXLOWER.encode(name.as_bytes()).into();
        }
        self
    }
}

/// Whether standard output is closed. Commands with long output can then stop.
static CLOSED: AtomicBool = AtomicBool::new(false);

/// Whether standard error is a terminal.
static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stderr().is_terminal());

/// Whether standard output and standard error are the same terminal, pipe or file.
static IS_ONE_STREAM: LazyLock<bool> = LazyLock::new(|| {
    let Ok(results) = rustix::fs::fstat(io::stdout()) else { return false };
    let Ok(errors) = rustix::fs::fstat(io::stderr()) else { return false };
    results.st_dev == errors.st_dev && results.st_ino == errors.st_ino
});

static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Returns the first error of writing to standard output, except a closed pipe.
pub(crate) fn write_error() -> Option<Failure> {
    WRITE_ERROR.get().map(|e| Failure::failed(format!("cannot write to standard output: {e}")))
}

/// Formats a number of bytes with a binary unit.
pub(crate) fn bytes(n: u64) -> String {
    octopii::internal::format_size(n)
}

/// Returns a number with its noun, such as "1 file" or "2 files".
pub(crate) fn counted(n: u64, noun: &str) -> String {
    format!("{n} {noun}{}", if n == 1 { "" } else { "s" })
}

/// Returns the limits of a certificate as the end of a line, and adds them to its `object`.
pub(crate) fn with_rights(rights: &Rights, mut object: Value, end_field: &str) -> (String, Value) {
    if !rights.is_limited() {
        return (String::new(), object);
    }
    object["rights"] = json!(rights.to_string());
    object[end_field] = json!(rights.expires());
    let mut text = format!(" ({rights})");
    if let Some(end) = rights.expires() {
        text.truncate(text.rfind("expires=").unwrap_or(text.len()));
        text = format!("{text}expires {})", relative_time(end));
    }
    (text.replace(',', ", "), object)
}

/// Returns the seconds since the Unix epoch.
pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Formats a time relative to now. `at` is in seconds since the Unix epoch.
pub(crate) fn relative_time(at: u64) -> String {
    let now = unix_seconds(SystemTime::now());
    let rounded = |secs: u64| indicatif::HumanDuration(Duration::from_secs(secs)).to_string();
    if at > now {
        format!("in {}", rounded(at - now))
    } else {
        format!("{} ago", rounded(now - at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_text_is_escaped() {
        let text = "a\u{1b}]0;x\u{7}\u{9b}2J\u{7f}\r\u{8}\u{85}\u{0}\u{202e}ä\nb";
        for json in [false, true] {
            let shown = Output::new(json)
                .rendered(format_args!("role {text:<20}"), &json!({ "role": text }));
            assert!(shown.chars().all(|c| !c.is_control() || c == '\n'), "{shown:?}");
            assert!(shown.contains('ä') && !shown.contains('\u{202e}'), "{shown}");
            assert_eq!(shown.lines().count(), if json { 1 } else { 2 });
        }
        assert_eq!(escape_lines("\u{9b}2J\u{7f}\t\n\n"), "\\u{9b}2J\\u{7f}\\t\n\n");
    }

    #[test]
    fn peer_output_is_escaped() {
        let value = json!({ "na\u{9b}me": ["\u{9b}2J", "\u{1b}[2J", "\u{7f}\n\t", "tä"] });
        for text in [value.to_string(), format!("{value:#}")] {
            let shown = escape_json(&text);
            assert!(shown.chars().all(|c| !c.is_control() || c == '\n'), "{shown:?}");
            assert_eq!(
                serde_json::from_str::<Value>(&shown).unwrap(),
                value,
                "the value has changed"
            );
        }
    }
}
