//! Errors, warnings and the log. Backup tools judge a run by the form of these lines, and some
//! ignore its exit code.
//!
//! - An error begins with `rsync: ` and ends with a number in brackets. No warning contains
//!   `rsync:`.
//! - `No space left on device (28)` lets a tool remove old backups, and try again.
//! - The last line of a failed run begins with `rsync error: `. If files have only vanished or were
//!   in use, it begins with `rsync warning: `, so that a tool keeps the backup.

use std::fs::File;
use std::io::Write;

use octopii_transfer::display_text;
use rustix::fs::OFlags;

use super::format::now;
use crate::error::{Error, ExitCode, describe};
use crate::links;
use crate::options::Options;

/// The standard streams of the process. The command owns them, because its log shares them.
pub trait OutputStreams: Sync {
    /// Writes to standard output. An error waits in [`stdout_error`](Self::stdout_error).
    fn write_stdout(&self, bytes: &[u8]);

    /// Writes to standard error, and waits a limited time for its reader.
    fn write_stderr(&self, bytes: &[u8]);

    /// Returns the message for the first failed write to standard output, except to a closed pipe.
    fn stdout_error(&self) -> Option<String>;
}

pub(crate) struct MessageWriter {
    streams: &'static dyn OutputStreams,
    log: Option<File>,
    code: Option<ExitCode>,
    /// Whether a file was stored although it has changed while it was read.
    has_file_in_use: bool,
}

impl MessageWriter {
    pub(crate) fn without_log(streams: &'static dyn OutputStreams) -> Self {
        Self { streams, log: None, code: None, has_file_in_use: false }
    }

    pub(crate) fn open(
        options: &Options,
        streams: &'static dyn OutputStreams,
    ) -> Result<Self, Error> {
        let Some(path) = &options.log_file else { return Ok(Self::without_log(streams)) };
        let log = links::open_file(
            options,
            path.as_ref(),
            OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE,
        );
        let log = log.map_err(|e| {
            Error::new(
                ExitCode::FILE_IO,
                format!("cannot open the log {}: {}", path.display(), describe(&e)),
            )
        })?;
        Ok(Self { log: Some(log), ..Self::without_log(streams) })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.code.is_some()
    }

    pub(crate) fn fail(&mut self, code: ExitCode, why: &str) {
        // The code can come from the host.
        let code = if code == ExitCode::SUCCESS { ExitCode::PROTOCOL } else { code };
        self.raise(code);
        if code == ExitCode::VANISHED {
            self.print(&display_text(why));
        } else {
            self.print(&error_line(code, &display_text(why)));
        }
    }

    pub(super) fn note_in_use(&mut self, why: &str) {
        self.has_file_in_use = true;
        self.warn(why);
    }

    pub(super) fn warn(&mut self, why: &str) {
        self.print(&format!("octopii: warning: {}", display_text(why)));
    }

    /// Prints the summary of a failed run, and returns the exit code.
    pub(crate) fn finish(&mut self) -> u8 {
        let has_error = self.code.is_some_and(|code| code != ExitCode::VANISHED);
        if self.has_file_in_use && !has_error {
            self.print(
                "rsync warning: some files changed while they were read (code 23) [octopii]",
            );
            return ExitCode::PARTIAL.0;
        }
        if self.has_file_in_use {
            self.raise(ExitCode::PARTIAL);
        }

        let Some(code) = self.code else { return ExitCode::SUCCESS.0 };
        let weight = if has_error { "error" } else { "warning" };
        self.print(&format!("rsync {weight}: {} (code {}) [octopii]", summary(code), code.0));
        code.0
    }

    fn raise(&mut self, code: ExitCode) {
        self.code = self.code.into_iter().chain([code]).min_by_key(ExitCode::rank);
    }

    fn print(&mut self, line: &str) {
        self.streams.write_stderr(format!("{line}\n").as_bytes());
        self.log(line.as_bytes());
    }

    pub(super) fn log(&mut self, line: &[u8]) {
        let Some(log) = &mut self.log else { return };
        let start = format!("{} [{}] ", now(), std::process::id());
        if let Err(e) = log.write_all(&[start.as_bytes(), line, b"\n"].concat()) {
            self.log = None;
            self.fail(ExitCode::DIAGNOSTICS, &format!("cannot write to the log: {}", describe(&e)));
        }
    }
}

/// Returns the line for an error, which always ends with a number in brackets.
fn error_line(code: ExitCode, why: &str) -> String {
    let mut line = format!("rsync: {why}");
    if !line.ends_with(')') {
        line += &format!(" (code {})", code.0);
    }
    line
}

/// Returns rsync's words for an exit code.
fn summary(code: ExitCode) -> &'static str {
    match code {
        ExitCode::USAGE => "syntax or usage error",
        ExitCode::SELECTION => "errors selecting input/output files, dirs",
        ExitCode::UNSUPPORTED => "requested action not supported",
        ExitCode::FILE_IO => "error in file IO",
        ExitCode::PROTOCOL => "error in rsync protocol data stream",
        ExitCode::DIAGNOSTICS => "errors with program diagnostics",
        ExitCode::INTERRUPTED => "received SIGINT, SIGTERM, or SIGHUP",
        ExitCode::PARTIAL => "some files/attrs were not transferred (see previous errors)",
        ExitCode::VANISHED => "some files vanished before they could be transferred",
        ExitCode::DELETE_LIMIT => "the --max-delete limit stopped deletions",
        ExitCode::TIMEOUT => "timeout in data send/receive",
        _ => "unexplained error",
    }
}
