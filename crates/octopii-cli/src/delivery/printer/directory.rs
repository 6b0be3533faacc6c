//! Prints the counts of a directory, and its failed entries.

use std::fmt;

use octopii::transfer::display_path;
use octopii_copy::internal::{Content, DirectoryReport, EntryProblem, Outcome, ProblemKind};
use serde_json::json;

use super::{Direction, also, duration};
use crate::exit::one_line;
use crate::output::log::ADVICE;
use crate::output::{Output, bytes, counted};

/// Maximum number of failed entries in text output. `--json` prints more.
const MAX_SHOWN: usize = 20;

/// Number of further entries that have the message of a printed one.
#[derive(Clone, Copy)]
pub(crate) struct SameForOthers(u64);

impl fmt::Display for SameForOthers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 { Ok(()) } else { write!(f, "; the same applies to {} more", self.0) }
    }
}

/// Returns the failed entries. Symlinks with the same message count as one.
pub(crate) fn grouped_failures(report: &DirectoryReport) -> Vec<(&EntryProblem, SameForOthers)> {
    let mut groups: Vec<(&EntryProblem, SameForOthers)> = Vec::new();
    for entry in &report.failures {
        let is_link = entry.kind == ProblemKind::Link;
        match groups.iter_mut().find(|(first, _)| is_link && first.text == entry.text) {
            Some((_, others)) => others.0 += 1,
            None => groups.push((entry, SameForOthers(0))),
        }
    }
    groups
}

/// Prints the failed entries and the warnings.
pub(super) fn print_problems(output: Output, peer: &str, report: &DirectoryReport) {
    // A quiet command prints nothing else, so it has room for all listed failures.
    let most = if output.is_quiet() { usize::MAX } else { MAX_SHOWN };
    let mut shown = 0;
    for (entry, others) in grouped_failures(report).into_iter().take(most) {
        let is_omitted = report.omitted > 0 && entry.kind == ProblemKind::Omitted;
        if !is_omitted || output.shows_omitted() {
            let verb = if is_omitted { "omitted" } else { "failed" };
            output.quiet(false).line(format_args!("{peer}  {verb}: {}{others}", one_line(entry)));
            shown += 1 + others.0;
        }
    }
    let all = report.failed.saturating_add(if output.shows_omitted() { report.omitted } else { 0 });
    if all > shown {
        output.quiet(false).line(format_args!("{peer}  and {} more", all - shown));
    }
    for warning in &report.warnings {
        output.line(format_args!("{peer}  warning: {warning}"));
    }

    if output.has_separate_errors() {
        name_failures(output, peer, report);
        for warning in &report.warnings {
            let path = display_path(&report.name.join(&warning.path));
            tracing::warn!(target: ADVICE, %path, "{}", one_line(format_args!("{peer}  {}", warning.message)));
        }
    }
}

/// Names the failed entries on standard error, as far as the report lists them.
fn name_failures(output: Output, peer: &str, report: &DirectoryReport) {
    let tolerates_omitted = !output.is_strict() && report.omitted > 0;
    let omitted = if tolerates_omitted { 0 } else { report.omitted };
    let mut unnamed = report.failed.saturating_add(omitted);
    for (entry, others) in grouped_failures(report) {
        if tolerates_omitted && entry.kind == ProblemKind::Omitted {
            continue;
        }
        let path = display_path(&report.name.join(&entry.path));
        output.name_failure(format_args!("{peer}  {path}: {}{others}", entry.text));
        unnamed = unnamed.saturating_sub(1 + others.0);
    }
    if unnamed > 0 {
        output.name_failure(format_args!("{peer}  and {unnamed} more"));
    }
}

/// Returns the line for a directory.
pub(super) fn describe(
    direction: Direction,
    outcome: &Outcome,
    report: &DirectoryReport,
) -> String {
    let path = display_path(outcome.path.as_deref().unwrap_or(&report.name));
    let subject = format!("{}  {path}", outcome.peer);
    let DirectoryReport { unchanged, omitted, failed, removed, .. } = *report;
    let failed =
        if omitted > 0 { format!("{omitted} omitted, {failed}") } else { failed.to_string() };
    let stored = counted(report.stored, "file");
    if outcome.dry_run {
        let size = bytes(report.bytes);
        let corrected = also(outcome.corrected, "with other metadata");
        return format!(
            "{subject}: would send {stored} ({size}) and remove {removed}; {unchanged} \
             unchanged{corrected}, {failed} would fail"
        );
    }

    let before = match report.retries {
        0 => String::new(),
        1 => format!(" ({} of them sent before an interruption)", report.stored_before),
        n => format!(" ({} of them sent before {n} interruptions)", report.stored_before),
    };
    let directories = match report.directories {
        1 => "1 directory".to_owned(),
        count => format!("{count} directories"),
    };
    let mut removed = also(removed.saturating_add(report.removed_before), "removed");
    if report.removed_before > 0 {
        removed += &format!(" ({} of them before an interruption)", report.removed_before);
    }
    format!(
        "{subject}: {stored} {} ({}), {unchanged} unchanged{before}, {failed} failed, \
         {directories}{removed}, in {}, durable",
        direction.verb(),
        size_and_traffic(direction, report),
        duration(outcome.seconds)
    )
}

/// Prints one transfer of `--watch`. It `is_back` after an interruption.
pub(super) fn print_changes(
    output: Output,
    direction: Direction,
    outcome: &Outcome,
    is_in_sync: bool,
    is_back: bool,
) {
    let Content::Directory(report) = &outcome.content else { return };
    print_problems(output, &outcome.peer, report);

    let verb = direction.verb();
    let mut object = json!(outcome);
    object["event"] = json!(verb);
    object["in_step"] = json!(is_in_sync);
    let line = format!(
        "{}  {}{} {verb} ({}){}{} in {}: {}",
        outcome.peer,
        if is_back { "connected again, " } else { "" },
        counted(report.stored, "file"),
        size_and_traffic(direction, report),
        also(report.removed, "removed"),
        also(report.failed, "failed"),
        duration(outcome.seconds),
        if is_in_sync { "in sync" } else { "more to send" },
    );
    output.result(line, &object);
}

/// Returns the size of the stored files, plus the transferred bytes if those are fewer.
fn size_and_traffic(direction: Direction, report: &DirectoryReport) -> String {
    let way = if direction == Direction::Send { "uploaded" } else { "downloaded" };
    match report.sent_bytes < report.bytes {
        true => format!("{}, {} {way}", bytes(report.bytes), bytes(report.sent_bytes)),
        false => bytes(report.bytes),
    }
}
