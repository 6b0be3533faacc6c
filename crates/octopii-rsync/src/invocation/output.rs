//! Everything that a run prints, in rsync's form, and its exit code.

mod format;
pub(crate) mod messages;

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Instant;

use self::format::{OutFormat, escape};
use self::messages::{MessageWriter, OutputStreams};
use super::paths::RunPaths;
use crate::change::flags::{EntryClass, Flags};
use crate::change::{Change, Counts, Item, NOT_COPIED, Progress, Totals};
use crate::error::{Error, ExitCode};
use crate::options::Options;
use crate::roles::Event;

pub(super) struct Printer {
    options: Arc<Options>,
    format: OutFormat,
    destination: Vec<u8>,
    streams: &'static dyn OutputStreams,
    messages: MessageWriter,
    /// See [`Event::Renamed`].
    source_name: Option<Vec<u8>>,
    totals: Totals,
    started: Instant,
    /// The latest progress, the number of transferred files, and whether its line is unfinished.
    progress: Progress,
    transferred: u64,
    shows_progress: bool,
}

impl Printer {
    pub(super) fn new(
        options: &Arc<Options>,
        paths: &RunPaths,
        streams: &'static dyn OutputStreams,
    ) -> Result<Self, Error> {
        let destination = paths.destination.as_bytes();
        let mut printer = Self {
            options: Arc::clone(options),
            format: OutFormat::new(options, paths)?,
            destination: escape(destination.strip_suffix(b"/").unwrap_or(destination), options),
            streams,
            messages: MessageWriter::open(options, streams)?,
            source_name: None,
            totals: Totals::default(),
            started: Instant::now(),
            progress: Progress::default(),
            transferred: 0,
            shows_progress: false,
        };
        printer.messages.log(if paths.is_pull {
            b"receiving file list"
        } else {
            b"building file list"
        });
        if options.level("flist") > 0 && options.dirs && (options.recursive || !options.list_only) {
            // These options make rsync read the whole list first.
            let Options { delete_before, delete_after, delay_updates, prune_empty_dirs, .. } =
                **options;
            let is_whole = !options.recursive
                || delete_before
                || delete_after
                || delay_updates
                || prune_empty_dirs;
            printer.line(match (is_whole, paths.is_pull) {
                (false, false) => b"sending incremental file list",
                (false, true) => b"receiving incremental file list",
                (true, false) => b"building file list ... done",
                (true, true) => b"receiving file list ... done",
            });
        }
        Ok(printer)
    }

    pub(super) fn print(&mut self, event: Event) {
        match event {
            Event::Change(Change::Item(item)) => self.item(item),
            Event::Change(Change::Created) if self.options.list_only => {}
            Event::Change(Change::Created) => {
                self.created(&[b"created directory ", &self.destination[..]].concat());
            }
            Event::Change(Change::CreatedPath(count, path)) => {
                let end = if count == 1 { "y" } else { "ies" };
                let path = path.strip_suffix(b"/").unwrap_or(&path);
                let path = escape(path.strip_prefix(b"./").unwrap_or(path), &self.options);
                self.created(
                    &[format!("created {count} director{end} for ").as_bytes(), &path].concat(),
                );
            }
            Event::Change(Change::Warning(why)) => self.warn(&why),
            Event::Change(Change::Notice(text)) => self.notice(text.as_bytes()),
            Event::Change(Change::NotCopied(text)) => match &self.source_name {
                Some(name) => self.notice(&[NOT_COPIED.as_bytes(), b" \"", name, b"\""].concat()),
                None => self.notice(text.as_bytes()),
            },
            Event::Change(Change::Error(why)) => self.fail(ExitCode::PARTIAL, &why),
            Event::Change(Change::Totals(totals)) => self.totals = totals,
            Event::Renamed(name) => {
                self.source_name = Some(name);
                self.destination
                    .truncate(self.destination.iter().rposition(|it| *it == b'/').unwrap_or(0));
            }
            Event::Progress(progress) => {
                self.progress = progress;
                self.show_progress(false);
            }
            Event::Failed(code, why) => self.fail(code, &why),
            Event::InUse(why) => {
                self.end_progress();
                self.messages.note_in_use(&why);
            }
            Event::End(sent) => self.conclude(sent),
        }
    }

    pub(super) fn fail(&mut self, code: ExitCode, why: &str) {
        self.end_progress();
        self.messages.fail(code, why);
    }

    pub(super) fn warn(&mut self, why: &str) {
        self.end_progress();
        self.messages.warn(why);
    }

    fn notice(&mut self, line: &[u8]) {
        let line = escape(line, &self.options);
        self.messages.log(&line);
        self.line(&line);
    }

    fn created(&mut self, line: &[u8]) {
        self.messages.log(line);
        if self.options.level("name") > 0 || self.format.is_itemizing {
            self.line(line);
        }
    }

    /// Returns the exit code.
    pub(super) fn finish(&mut self) -> u8 {
        if let Some(why) = self.streams.stdout_error() {
            self.fail(ExitCode::DIAGNOSTICS, &why);
        }
        self.messages.finish()
    }

    fn item(&mut self, mut item: Item) {
        let is_removal = item.flags == Flags::Removed;
        if !is_removal && let Some(name) = &self.source_name {
            let slash: &[u8] = if item.path.ends_with(b"/") { b"/" } else { b"" };
            item.path = [if name.is_empty() { b"." } else { &name[..] }, slash].concat();
        }
        self.transferred += u64::from(item.flags.is_transfer());
        if self.options.log_file.is_some()
            && let Some(line) = self.format.logged(&item)
        {
            self.messages.log(&line);
        }
        if let Some(line) = self.format.printed(&item) {
            self.line(&line);
        }
    }

    fn show_progress(&mut self, is_last: bool) {
        let Progress {
            done_bytes: done,
            found_bytes: all,
            done_entries: settled,
            found_entries: found,
        } = self.progress;
        let done = if is_last && !self.messages.has_failed() { all } else { done };
        let elapsed = self.started.elapsed();
        let rate = done as f64 / elapsed.as_secs_f64();
        let left = if is_last {
            elapsed.as_secs()
        } else {
            all.saturating_sub(done).checked_div(rate as u64).unwrap_or(0)
        };
        let power = (rate.max(1024.0).log(1024.0) as i32).min(3);
        let line = format!(
            "\r{:>15} {:>3}% {:>7.2}{}B/s {:>4}:{:02}:{:02} (xfr#{}, to-chk={}/{found})",
            self.format.number(done),
            done.saturating_mul(100).checked_div(all).unwrap_or(100),
            rate / 1024f64.powi(power),
            ["", "k", "M", "G"][power as usize],
            left.min(9999 * 3600) / 3600,
            left / 60 % 60,
            left % 60,
            self.transferred,
            if is_last { 0 } else { found.saturating_sub(settled) },
        );
        if self.options.level("progress") > 0
            && !self.options.dry_run
            && (is_last || settled < found)
        {
            self.streams.write_stdout(line.as_bytes());
            self.shows_progress = true;
        }
    }

    fn end_progress(&mut self) {
        if std::mem::take(&mut self.shows_progress) {
            self.streams.write_stdout(b"\n");
        }
    }

    fn conclude(&mut self, content: u64) {
        if self.transferred > 0 {
            self.show_progress(true);
        }
        self.end_progress();
        let Totals {
            listed,
            created,
            deleted,
            transferred,
            listed_bytes,
            transferred_bytes,
            over_limit,
        } = self.totals;
        if over_limit > 0 {
            self.fail(
                ExitCode::DELETE_LIMIT,
                &format!("deletions stopped due to --max-delete limit ({over_limit} skipped)"),
            );
        }
        let (sent, received) = if self.format.is_pull { (0, content) } else { (content, 0) };
        let number = |n| self.format.number(n);
        let mut text = String::new();
        let counts = |counts: Counts| {
            let kinds = ["reg", "dir", "link", "dev", "special"]
                .iter()
                .zip(EntryClass::ALL.map(|class| counts[class]))
                .filter(|(_, n)| *n > 0);
            let kinds: Vec<_> =
                kinds.map(|(kind, n)| format!("{kind}: {}", self.format.count(n))).collect();
            let all = self.format.count(counts.total());
            if kinds.is_empty() { all } else { format!("{all} ({})", kinds.join(", ")) }
        };
        if self.options.level("stats") > 1 {
            // `Matched data` is all content that was not sent, so it includes cloned bytes and the
            // savings of compression. The `File list` lines are placeholders.
            let literal = content.min(transferred_bytes);
            let matched = if self.options.dry_run { 0 } else { transferred_bytes - literal };
            text = format!(
                "\nNumber of files: {}\nNumber of created files: {}\nNumber of deleted files: {}\n\
                 Number of regular files transferred: {}\nTotal file size: {} bytes\n\
                 Total transferred file size: {} bytes\nLiteral data: {} bytes\nMatched data: {} bytes\n\
                 File list size: 0\nFile list generation time: 0.001 seconds\nFile list transfer time: 0.000 seconds\n\
                 Total bytes sent: {}\nTotal bytes received: {}\n",
                counts(listed),
                counts(created),
                counts(deleted),
                self.format.count(transferred),
                number(listed_bytes),
                number(transferred_bytes),
                number(literal),
                number(matched),
                number(sent),
                number(received),
            );
        }
        text += &format!(
            "\nsent {} bytes  received {} bytes  {} bytes/sec\ntotal size is {}  speedup is {}{}",
            number(sent),
            number(received),
            self.format.rate(content as f64 / self.started.elapsed().as_secs_f64()),
            number(listed_bytes),
            self.format.decimal(listed_bytes as f64 / content.max(1) as f64),
            if self.options.dry_run && !self.options.list_only { " (DRY RUN)" } else { "" },
        );
        if self.options.level("stats") > 0 {
            self.line(text.as_bytes());
            text.lines()
                .filter(|line| !line.is_empty())
                .for_each(|line| self.messages.log(line.as_bytes()));
        } else {
            self.messages.log(
                format!("sent {sent} bytes  received {received} bytes  total size {listed_bytes}")
                    .as_bytes(),
            );
        }
    }

    fn line(&mut self, line: &[u8]) {
        if self.options.msgs2stderr && !self.options.quiet {
            self.streams.write_stderr(&[line, b"\n"].concat());
        } else if !self.options.quiet {
            self.end_progress();
            self.streams.write_stdout(&[line, b"\n"].concat());
        }
    }
}
