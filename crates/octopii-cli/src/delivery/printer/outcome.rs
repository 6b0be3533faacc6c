//! Prints the outcome of one item at one peer.

use std::path::Path;

use octopii::transfer::display_path;
use octopii_copy::internal::{Cause, Content, FileAction, FileReport, Outcome, Skipped};

use super::{Direction, EventPrinter, directory, duration};
use crate::exit::{Failure, one_line};
use crate::output::bytes;
use crate::output::surprises::warn_of_fetched_file;

impl EventPrinter {
    /// The job has reached this number of `peers`, and has this number of `items`.
    pub(super) fn print_outcome(&self, outcome: &Outcome, peers: usize, items: usize) {
        let output = self.output;
        let peer = &outcome.peer;
        if outcome.bulk_tcp_bytes > 0 {
            output.detail(format_args!(
                "{peer}  {} moved from QUIC to TCP",
                bytes(outcome.bulk_tcp_bytes)
            ));
        }
        let source = display_path(&outcome.source);
        let subject = if items > 1 { format!("{source}  {peer}") } else { peer.clone() };
        let path = display_path(outcome.path.as_deref().unwrap_or(&outcome.source));

        let line = match (outcome.cause, &outcome.content, self.direction) {
            (Some(cause), _, Direction::Send) => {
                return self.print_unsent(outcome, cause, &subject, peers);
            }
            (Some(cause), _, Direction::Get { has_several_sources, .. }) => {
                return self.print_unfetched(outcome, cause, has_several_sources || items > 1);
            }
            (None, Content::Directory(report), _) => {
                directory::print_problems(output, peer, report);
                directory::describe(self.direction, outcome, report)
            }
            (None, Content::PlannedFile { would: FileAction::Send, bytes: size }, _) => {
                format!("{peer}  would send {path} ({})", bytes(*size))
            }
            (None, Content::PlannedFile { .. } | Content::Unknown, _) => {
                format!("{peer}  {path} is unchanged in content")
            }
            (None, Content::File(file), Direction::Send) => describe_sent(outcome, file, &subject),
            (None, Content::File(file), _) => describe_fetched(outcome, file, &path),
        };
        if self.direction != Direction::Send && !matches!(outcome.content, Content::Directory(_)) {
            warn_of_fetched_file();
        }
        output.serialized(line, outcome);
    }

    fn print_unsent(&self, outcome: &Outcome, cause: Cause, subject: &str, peers: usize) {
        let message = one_line(outcome.error.as_deref().unwrap_or_default());
        let loud = self.output.quiet(false);
        match cause {
            // Only the summary gives the reason.
            Cause::Unusable | Cause::NotTried => {}
            Cause::Skipped => {
                self.output.serialized(format_args!("{subject}  skipped: {message}"), outcome);
            }
            // The error of the only peer is that of the command, and needs no other line.
            _ if peers == 1 && !self.output.is_json() => {}
            Cause::Unfinished => loud.serialized(
                format_args!(
                    "{subject}  stopped early, because the other peers have already decided the \
                     outcome of --quorum; to complete its copy, send the file again"
                ),
                outcome,
            ),
            _ => {
                loud.serialized(format_args!("{subject}  failed: {message}"), outcome);
                let source = display_path(&outcome.source);
                loud.repeat_failure(format_args!("{}  {source}: {message}", outcome.peer));
            }
        }
    }

    /// A failure of `get` has no result. That of the only source is the error of the command.
    fn print_unfetched(&self, outcome: &Outcome, cause: Cause, has_several: bool) {
        if let Skipped::Reason(reason) = &outcome.skipped {
            let copy = display_path(outcome.path.as_deref().unwrap_or(&outcome.source));
            return self.output.serialized(format_args!("skipped: {copy}: {reason}"), outcome);
        }
        let Some(mut failure) = outcome.failure() else { return };
        if !has_several || cause == Cause::NotTried {
            return;
        }
        // The planner has already named the source in such an error.
        if cause == Cause::Unusable {
            return self.output.failure(&failure);
        }

        if cause != Cause::Unreachable {
            let name = Path::new(outcome.source.file_name().unwrap_or_default());
            failure = Failure::at(name, failure);
        }
        // With --by-host, all hosts have the same paths.
        if matches!(self.direction, Direction::Get { is_by_host: true, .. }) {
            failure = Failure::new(failure.kind(), format_args!("{}: {failure}", outcome.peer));
        }
        // A lost peer fails all its remaining items with the same error.
        let is_repeated =
            cause == Cause::Unreachable && !self.lost.lock().insert(failure.to_string());
        if !is_repeated {
            self.output.failure(&failure);
        }
    }
}

fn describe_sent(outcome: &Outcome, file: &FileReport, subject: &str) -> String {
    let mut notes = Vec::new();
    if let Some(name) = &file.name
        && name.file_name() != outcome.source.file_name()
    {
        notes.push(format!("as {}", display_path(name)));
    }
    if file.resumed > 0 {
        notes.push(format!("{} already there", bytes(file.resumed)));
    }
    let sent = file.sent_bytes.unwrap_or(0);
    if sent > 0 && sent.saturating_add(file.resumed) < file.bytes {
        notes.push(format!("{} uploaded", bytes(sent)));
    }
    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
    let level = file.level.map(|level| level.to_string()).unwrap_or_default();
    let time = duration(outcome.seconds);
    format!("{}  {subject}  {}{notes} in {time}, {level}", digest_of(file), bytes(file.bytes))
}

fn describe_fetched(outcome: &Outcome, file: &FileReport, path: &str) -> String {
    let notes = match file.resumed {
        0 => String::new(),
        resumed => format!(" ({} already here)", bytes(resumed)),
    };
    let time = duration(outcome.seconds);
    let size = bytes(file.bytes);
    format!("{}  {path}  {size}{notes} in {time} from {}", digest_of(file), outcome.peer)
}

fn digest_of(file: &FileReport) -> String {
    file.sha256.map(|digest| digest.to_string()).unwrap_or_default()
}
