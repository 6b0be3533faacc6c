//! Results of transfers, as text and as JSON.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii::transfer::{
    EntryOutcome, FailedEntry, FailureReason, Fetched, Location, ReceivedChunk, ReceivedTree,
    TransferPlan, TreeReport, Warning, WarningKind, display_path,
};
use octopii::{Receipt, TransferError};
use octopii_copy::internal::{ByteCounts, is_skipped};
use octopii_files::internal::FileNode;
use octopii_ssh::internal::PeerName;
use serde_json::{Value, json};

use crate::exit::{Failure, one_line};
use crate::output::log::ADVICE;
use crate::output::{Output, WithFileName, bytes, counted};

/// Maximum number of failed entries in text output. `--json` prints more.
const MAX_SHOWN: usize = 20;

/// Prints the result of a peer for one file or directory of `send`.
pub(crate) struct ResultPrinter<'a> {
    pub(crate) output: Output,
    /// The sending node, and the address of the peer. `None` if no transfer has begun.
    pub(crate) connection: Option<(&'a FileNode, SocketAddr)>,
    pub(crate) path: &'a Path,
    /// Whether the command sends more than one item. Lines then contain the path.
    pub(crate) has_several: bool,
    /// The error of the only peer is that of the command, and needs no other line.
    pub(crate) has_one_peer: bool,
    /// A failed transfer has no receipt with its duration.
    pub(crate) duration: Duration,
}

impl ResultPrinter<'_> {
    pub(crate) fn file(
        &self,
        peer: &PeerName,
        result: &Result<Receipt, TransferError>,
        tally: ByteCounts,
    ) {
        let resumed = tally.resumed;
        let bulk = self.report_bulk(peer);
        // A wildcard can have many results.
        let is_needed = self.output.is_json() || result.is_err();
        let object =
            if is_needed { self.file_object(peer, result, tally, bulk) } else { Value::Null };
        let Receipt { digest, bytes: size, name, sent_bytes, level, duration, .. } = match result {
            Ok(receipt) => receipt,
            Err(error) => return self.error(peer, error, object),
        };
        let mut notes = Vec::new();
        if let Some(name) = name.as_deref().filter(|name| self.path.file_name() != name.file_name())
        {
            notes.push(format!("as {}", display_path(name)));
        }
        if resumed > 0 {
            notes.push(format!("{} already there", bytes(resumed)));
        }
        if sent_bytes + resumed < *size && *sent_bytes > 0 {
            notes.push(format!("{} uploaded", bytes(*sent_bytes)));
        }
        let notes =
            if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
        let subject = self.subject(peer);
        let size = bytes(*size);
        self.output.result(
            format_args!("{digest}  {subject}  {size}{notes} in {duration:.2?}, {level}"),
            &object,
        );
    }

    fn file_object(
        &self,
        peer: &PeerName,
        result: &Result<Receipt, TransferError>,
        tally: ByteCounts,
        bulk: u64,
    ) -> Value {
        let ByteCounts { resumed, resent, verified, .. } = tally;
        let receipt = result.as_ref().ok();
        let mut object = json!({
            "peer": peer,
            "name": null,
            "success": result.is_ok(),
            "bytes": receipt.map_or(verified, |receipt| receipt.bytes),
            "resumed": resumed,
            "resent": resent,
            "bulk_tcp_bytes": bulk,
            "sent_bytes": receipt.map(|receipt| receipt.sent_bytes),
            "sha256": receipt.map(|receipt| receipt.digest.to_string()),
            "level": receipt.map(|receipt| receipt.level.to_string()),
            "seconds": receipt.map_or(self.duration, |receipt| receipt.duration).as_secs_f64(),
            "error": null,
        })
        .with_name("path", self.path);
        if let Some(name) = receipt.and_then(|receipt| receipt.name.as_ref()) {
            object = object.with_name("name", name);
        }
        object
    }

    pub(crate) fn directory(
        &self,
        peer: &PeerName,
        result: Result<&TreeReport, &TransferError>,
        dry_run: bool,
    ) {
        let bulk = self.report_bulk(peer);
        match result {
            Ok(report) => {
                failed_entries(self.output, peer, report);
                let line = directory_line(peer, &report.name, "sent", report, dry_run);
                let mut object = directory_object(peer, report, dry_run);
                object["bulk_tcp_bytes"] = json!(bulk);
                self.output.result(line, &object);
            }
            Err(error) => self.error(peer, error, json!({ "peer": peer, "success": false })),
        }
    }

    /// Prints what a transfer would do with a file of `size` bytes.
    pub(crate) fn dry_run_file(
        &self,
        peer: &PeerName,
        is_needed: &Result<bool, TransferError>,
        size: u64,
    ) {
        let object = json!({ "peer": peer, "dry_run": true, "success": is_needed.is_ok() })
            .with_name("path", self.path);
        match is_needed {
            Ok(is_needed) => {
                dry_run_file(self.output, peer, self.path, is_needed.then_some(size), object);
            }
            Err(error) => self.error(peer, error, object),
        }
    }

    fn error(&self, peer: &PeerName, error: &TransferError, mut object: Value) {
        let message = describe(peer, error.clone());
        object["error"] = json!(message);
        object["skipped"] = json!(is_skipped(error));
        let state = match error {
            _ if is_skipped(error) => format!("skipped: {}", one_line(&message)),
            _ if self.has_one_peer => return self.output.object(&object),
            TransferError::Unfinished => {
                "stopped early, because the other peers have already decided the outcome of \
                 --quorum; to complete its copy, send the file again"
                    .into()
            }
            _ => format!("failed: {}", one_line(&message)),
        };
        let output = if is_skipped(error) { self.output } else { self.output.quiet(false) };
        output.result(format_args!("{}  {state}", self.subject(peer)), &object);
        if !is_skipped(error) && !matches!(error, TransferError::Unfinished) {
            output.repeat_failure(format_args!("{peer}  {}: {message}", display_path(self.path)));
        }
    }

    fn report_bulk(&self, peer: &PeerName) -> u64 {
        self.connection.map_or(0, |(node, addr)| report_bulk(self.output, node, peer, addr))
    }

    fn subject(&self, peer: &PeerName) -> String {
        if self.has_several {
            format!("{}  {peer}", display_path(self.path))
        } else {
            peer.to_string()
        }
    }
}

/// Returns the bytes that bulk connections have carried since the previous result of this peer.
/// With `-v`, prints them.
fn report_bulk(output: Output, node: &FileNode, peer: &PeerName, addr: SocketAddr) -> u64 {
    let carried = node.monitor().bulk.take(addr);
    if carried > 0 {
        output.detail(format_args!("{peer}  {} moved from QUIC to TCP", bytes(carried)));
    }
    carried
}

/// Returns the failed entries, each with the number of further symlinks that have its message.
fn grouped_errors(report: &TreeReport) -> Vec<(&FailedEntry, u64)> {
    let mut groups: Vec<(&FailedEntry, u64)> = Vec::new();
    for entry in &report.failures {
        let is_link = entry.error.reason == FailureReason::Link;
        match groups.iter_mut().find(|(first, _)| is_link && first.error == entry.error) {
            Some((_, others)) => *others += 1,
            None => groups.push((entry, 0)),
        }
    }
    groups
}

fn same_for(others: u64) -> String {
    if others == 0 { String::new() } else { format!("; the same applies to {others} more") }
}

/// Lets a transfer print each entry that it stores, removes or corrects, or what a dry run would do
/// with it.
pub(crate) fn list_entries(
    output: Output,
    options: &mut TransferPlan,
    label: impl Fn(SocketAddr) -> PeerName + Clone + Send + Sync + 'static,
) {
    let dry_run = options.dry_run();
    let print = move |addr, path: &Path, (event, action): (&str, &str), size: u64| {
        let peer = label(addr);
        let path = if path == Path::new("") { Path::new(".") } else { path };
        let (field, prefix, word) =
            if dry_run { ("would", "would ", action) } else { ("event", "", event) };
        let object = json!({ field: word, "peer": peer, "bytes": size }).with_name("path", path);
        output.result(format_args!("{peer}  {prefix}{word} {}", display_path(path)), &object);
    };
    let print_too = print.clone();
    options.on_corrected(Arc::new(move |addr, path| {
        print_too(addr, path, ("corrected", "correct"), 0);
    }));
    options.on_entry(Arc::new(move |addr, path, outcome| match outcome {
        EntryOutcome::Stored { bytes } => print(addr, path, ("stored", "send"), *bytes),
        EntryOutcome::Removed => print(addr, path, ("removed", "remove"), 0),
        EntryOutcome::Directory | EntryOutcome::Unchanged | EntryOutcome::Failed(_) => {}
    }));
}

/// Prints that a dry run would send a file of `size` bytes. `None` means that the file is
/// unchanged.
fn dry_run_file(
    output: Output,
    peer: &PeerName,
    path: &Path,
    size: Option<u64>,
    mut object: Value,
) {
    let (action, line) = match size {
        Some(size) => ("send", format!("would send {} ({})", display_path(path), bytes(size))),
        None => ("keep", format!("{} is unchanged in content", display_path(path))),
    };
    object["would"] = json!(action);
    object["bytes"] = json!(size.unwrap_or(0));
    output.result(format_args!("{peer}  {line}"), &object);
}

/// Prints that `--watch` has lost a peer.
pub(crate) fn interruption(output: Output, peer: &PeerName, error: impl Display + Into<Failure>) {
    let error = describe(peer, error);
    output.repeat_failure(format_args!("{peer}  {error}; trying again"));
    output.quiet(false).result(
        format_args!("{peer}  interrupted: {}; trying again until it succeeds", one_line(&error)),
        &json!({ "event": "interrupted", "peer": peer, "error": error }),
    );
}

fn describe(peer: &PeerName, error: impl Display + Into<Failure>) -> String {
    if peer.is_host() { error.into().naming(peer).to_string() } else { error.to_string() }
}

/// Prints one transfer of `--watch`. `is_back` is whether it is the first one after an
/// interruption.
pub(crate) fn changes(
    output: Output,
    peer: &PeerName,
    verb: &str,
    report: &TreeReport,
    in_step: bool,
    is_back: bool,
) {
    failed_entries(output, peer, report);
    let back = if is_back { "connected again, " } else { "" };
    let removed = also(report.removed, "removed");
    let failed = also(report.failed - report.omitted, "failed");
    let state = if in_step { "in sync" } else { "more to send" };
    let stored = report.stored;
    let size = size_and_traffic(report, verb);
    let duration = report.duration;
    let mut value = directory_object(peer, report, false);
    value["event"] = json!(verb);
    value["in_step"] = json!(in_step);
    output.result(
        format_args!(
            "{peer}  {back}{} {verb} ({size}){removed}{failed} in {duration:.2?}: {state}",
            counted(stored, "file")
        ),
        &value,
    );
}

/// Returns an addition to a list of counts, which is empty for 0.
pub(crate) fn also(count: u64, what: &str) -> String {
    if count == 0 { String::new() } else { format!(", {count} {what}") }
}

/// Returns whether the dry run for a file has found its content at the destination.
pub(crate) fn is_unchanged(fetched: &Fetched) -> bool {
    fetched.resumed == fetched.bytes
        && fetched.path.metadata().is_ok_and(|found| found.len() == fetched.bytes)
}

pub(crate) fn fetched(
    output: Output,
    node: &FileNode,
    label: &PeerName,
    fetched: &Fetched,
    dry_run: bool,
) {
    let Fetched { path, peer, digest, bytes: size, resumed, duration, tree } = fetched;
    let bulk = report_bulk(output, node, label, *peer);
    let peer = if label.is_host() { label.clone() } else { PeerName::node(&(*peer).into()) };
    if let Some(report) = tree {
        let mut object = directory_object(&peer, report, dry_run).with_name("path", path);
        object["bulk_tcp_bytes"] = json!(bulk);
        failed_entries(output, label, report);
        return output.result(directory_line(label, path, "fetched", report, dry_run), &object);
    }
    if dry_run {
        let is_unchanged = is_unchanged(fetched);
        let object = json!({ "peer": peer, "dry_run": true }).with_name("path", path);
        return dry_run_file(output, label, path, (!is_unchanged).then_some(*size), object);
    }
    let notes =
        if *resumed > 0 { format!(" ({} already here)", bytes(*resumed)) } else { String::new() };
    output.result(
        format_args!(
            "{digest}  {}  {}{notes} in {duration:.2?} from {label}",
            display_path(path),
            bytes(*size)
        ),
        &json!({
            "peer": peer,
            "bytes": size,
            "resumed": resumed,
            "bulk_tcp_bytes": bulk,
            "sha256": digest.to_string(),
            "seconds": duration.as_secs_f64(),
        })
        .with_name("path", path),
    );
}

pub(crate) fn received_directory(
    output: Output,
    ReceivedTree { path, report, offer, .. }: &ReceivedTree,
) {
    let from = offer.peer.node_id;
    for (entry, others) in grouped_errors(report) {
        if !entry.error.reason.is_omission() {
            let path = display_path(&path.join(&entry.path));
            output.name_failure(format_args!("{path}: {}{}", entry.error, same_for(others)));
        }
    }
    let failed = report.failed;
    let unchanged = report.unchanged;
    let object =
        counts(report, json!({ "event": "received_tree", "failed": failed, "from": from }))
            .with_name("path", path);
    let path = display_path(path);
    let files = counted(report.stored, "file");
    let size = bytes(report.stored_bytes);
    output.result(
        format_args!(
            "{path}  {files} ({size}), {unchanged} unchanged, {failed} not received, from node {from}"
        ),
        &object,
    );
}

pub(crate) fn received_file(output: Output, chunk: &ReceivedChunk) {
    let path = match &chunk.location {
        Location::File(path) => path.as_path(),
        Location::Memory(_) => Path::new(""),
    };
    output.result(
        format_args!(
            "{}  {}  {} from node {}",
            chunk.digest,
            display_path(path),
            bytes(chunk.size),
            chunk.offer.peer.node_id
        ),
        &json!({
            "event": "received",
            "bytes": chunk.size,
            "sha256": chunk.digest.to_string(),
            "level": chunk.level.to_string(),
            "from": chunk.offer.peer.node_id,
        })
        .with_name("path", path),
    );
}

fn failed_entries(output: Output, peer: &PeerName, report: &TreeReport) {
    // A quiet command prints nothing else, so it has room for all listed failures.
    let most = if output.is_quiet() { usize::MAX } else { MAX_SHOWN };
    let mut shown = 0;
    for (entry, others) in grouped_errors(report).into_iter().take(most) {
        let is_omitted = report.omitted > 0 && entry.error.reason.is_omission();
        if !is_omitted || output.shows_omitted() {
            let verb = if is_omitted { "omitted" } else { "failed" };
            output.quiet(false).line(format_args!(
                "{peer}  {verb}: {}{}",
                one_line(entry),
                same_for(others)
            ));
            shown += 1 + others;
        }
    }
    let all = report.failed - if output.shows_omitted() { 0 } else { report.omitted };
    if all > shown {
        output.quiet(false).line(format_args!("{peer}  and {} more", all - shown));
    }
    for warning in &report.warnings {
        output.line(format_args!("{peer}  warning: {warning}"));
    }
    if output.has_separate_errors() {
        name_failed_entries(output, peer, report);
        for warning in &report.warnings {
            let path = display_path(&report.name.join(&warning.path));
            tracing::warn!(target: ADVICE, %path, "{peer}  {}", warning.message);
        }
    }
}

/// Names the failed entries of a directory on standard error, as far as the report lists them.
fn name_failed_entries(output: Output, peer: &PeerName, report: &TreeReport) {
    let tolerated = if output.is_strict() { 0 } else { report.omitted };
    let mut unnamed = report.failed - tolerated;
    for (entry, others) in grouped_errors(report) {
        if tolerated > 0 && entry.error.reason.is_omission() {
            continue;
        }
        let path = display_path(&report.name.join(&entry.path));
        output.name_failure(format_args!("{peer}  {path}: {}{}", entry.error, same_for(others)));
        unnamed = unnamed.saturating_sub(1 + others);
    }
    if unnamed > 0 {
        output.name_failure(format_args!("{peer}  and {unnamed} more"));
    }
}

/// Adds the fields that both sides print for a directory.
fn counts(report: &TreeReport, mut object: Value) -> Value {
    object["stored"] = json!(report.stored);
    object["bytes"] = json!(report.stored_bytes);
    object["unchanged"] = json!(report.unchanged);
    object["directories"] = json!(report.directories);
    object["manifest_sha256"] = json!(report.manifest.to_string());
    object
}

fn directory_line(
    peer: &PeerName,
    path: &Path,
    verb: &str,
    report: &TreeReport,
    dry_run: bool,
) -> String {
    let subject = format!("{peer}  {}", display_path(path));
    let size = bytes(report.stored_bytes);
    let TreeReport { unchanged, directories, omitted, duration, .. } = report;
    let failed = report.failed - omitted;
    let failed =
        if *omitted > 0 { format!("{omitted} omitted, {failed}") } else { failed.to_string() };
    let stored = counted(report.stored, "file");
    let directories =
        format!("{directories} {}", if *directories == 1 { "directory" } else { "directories" });
    if dry_run {
        return format!(
            "{subject}: would send {stored} ({size}) and remove {}; {unchanged} unchanged, {failed} would fail",
            report.removed
        );
    }
    let size = size_and_traffic(report, verb);
    let before = match report.retries {
        0 => String::new(),
        1 => format!(" ({} of them sent before an interruption)", report.stored_before),
        n => format!(" ({} of them sent before {n} interruptions)", report.stored_before),
    };
    let mut removed = also(report.removed + report.removed_before, "removed");
    if report.removed_before > 0 {
        removed += &format!(" ({} of them before an interruption)", report.removed_before);
    }
    format!(
        "{subject}: {stored} {verb} ({size}), {unchanged} unchanged{before}, {failed} failed, \
         {directories}{removed}, in {duration:.2?}, durable"
    )
}

/// Returns the size of the stored files, with the bytes that have travelled if those are fewer.
fn size_and_traffic(report: &TreeReport, verb: &str) -> String {
    let way = if verb == "sent" { "uploaded" } else { "downloaded" };
    match report.sent_bytes < report.stored_bytes {
        true => format!("{}, {} {way}", bytes(report.stored_bytes), bytes(report.sent_bytes)),
        false => bytes(report.stored_bytes),
    }
}

fn directory_object(peer: &PeerName, report: &TreeReport, dry_run: bool) -> Value {
    let entry = |entry: &FailedEntry| {
        json!({
            "reason": entry.error.reason.to_string(),
            "message": entry.error.message,
        })
        .with_name("path", &entry.path)
    };
    let object = json!({
        "peer": peer,
        "success": report.failed == report.omitted,
        "dry_run": dry_run,
        "sent_bytes": report.sent_bytes,
        "resumed_bytes": report.resumed_bytes,
        "retries": report.retries,
        "stored_before": report.stored_before,
        "stored_bytes_before": report.stored_bytes_before,
        "removed_before": report.removed_before,
        "removed": report.removed,
        "omitted": report.omitted,
        "failed": report.failed - report.omitted,
        "failures": report.failures.iter().map(entry).collect::<Vec<_>>(),
        "warnings": report.warnings.iter().map(warning_object).collect::<Vec<_>>(),
        "seconds": report.duration.as_secs_f64(),
        "error": null,
    });
    counts(report, object).with_name("name", &report.name)
}

/// A warning has the fields of a failed entry, so that a script can read both lists alike.
fn warning_object(warning: &Warning) -> Value {
    let kind = match warning.kind {
        WarningKind::ChangedWhileRead => "changed_while_read",
        WarningKind::OwnCopy => "own_copy",
        _ => "other",
    };
    json!({ "kind": kind, "reason": "attribute not set", "message": warning.message })
        .with_name("path", &warning.path)
}
