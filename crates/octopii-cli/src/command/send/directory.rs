//! `octopii send` for directories.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use octopii::transfer::{
    EntryOutcome, Exclude, FailureReason, SourceError, Transfer, TreeReport, display_path,
};
use octopii::{Address, Receipt, TransferError};
use serde_json::{Value, json};

use super::{ItemResult, Sender, is_skipped};
use crate::args;
use crate::compat;
use crate::exit::{Failure, one_line};
use crate::output::{Output, bytes, counted};
use crate::progress::TransferBars;
use crate::resolve::{Resolution, ResolvedPeer, resolve_all};

/// Maximum number of failed entries in text output. `--json` prints more.
const MAX_SHOWN: usize = 20;

/// A directory to send.
#[derive(Debug, Clone)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// Patterns for its content.
    pub(super) exclude: Exclude,
}

/// Sends a directory to all peers, and prints the result of each.
pub(super) async fn send(
    sender: &Sender<'_>,
    dir: &Directory,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> ItemResult {
    let failure = send_to_all(sender, dir, stop).await.err();
    ItemResult { path: dir.path.display().to_string(), digest: None, failure }
}

async fn send_to_all(
    sender: &Sender<'_>,
    Directory { path, exclude }: &Directory,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), Failure> {
    let Sender { node, output, args, peers, .. } = *sender;
    let source =
        std::fs::canonicalize(path).map_err(|e| Failure::failed(format!("{}: {e}", path.display())))?;
    let Resolution { found, missing } = tokio::select! {
        peers = resolve_all(node, peers) => peers,
        () = stop.as_mut() => return Err(Failure::stopped("stopped before anything was sent")),
    };
    // A dry run prints its results meanwhile.
    let bars = TransferBars::new(output, if args.dry_run { &[] } else { &found });
    let transfer = node.transfer_to_all(path, found.iter().map(|peer| peer.addr));
    let mut transfer = with_options(transfer, args, &source, exclude)
        .on_progress(bars.callback())
        // A second attempt would print all entries again.
        .retries(if args.dry_run { 0 } else { args.retries });
    if args.dry_run {
        transfer = transfer.dry_run().on_entry(dry_run_callback(output, found.clone()));
    }
    let results = tokio::select! {
        results = transfer.into_future() => results,
        () = stop => {
            bars.clear();
            return Err(Failure::stopped("stopped; the peers keep the received files, so send the directory again to continue"));
        }
    };
    bars.clear();
    let sent = found.into_iter().zip(results).map(|(peer, (_, result))| (peer.name, result));
    let missing = missing.into_iter().map(|(name, error)| (name, Err(error.into())));
    let mut results = Vec::new();
    for (name, result) in sent.chain(missing) {
        let not_a_directory = || SourceError::NotADirectory(path.to_owned()).into();
        let result = result.and_then(|receipt: Receipt| receipt.tree.ok_or_else(not_a_directory));
        print_tree(sender, &name, &result);
        results.push(result);
    }
    delivery_result(sender, &results)
}

/// Sets the options that every transfer of the directory has.
/// `source` is the directory without symbolic links.
pub(super) fn with_options<To>(
    transfer: Transfer<To>,
    args: &args::Send,
    source: &Path,
    exclude: &Exclude,
) -> Transfer<To> {
    let mut transfer = transfer
        .timeout(args.timeout)
        .rate_limit(args.limit_rate.map_or(0, NonZeroU64::get))
        .compress(args.compress)
        .exclude(exclude.as_text());
    if args.identity.identity.is_none() {
        // Without an identity file, the command has a new node id each time, but always runs on this machine.
        // The path therefore identifies the source.
        transfer = transfer.source_id(format!("this machine's {}", source.display()));
    }
    if args.checksum {
        transfer = transfer.checksum();
    }
    if args.delete {
        transfer = transfer.delete();
    }
    if let Some(entries) = args.max_delete {
        transfer = transfer.max_delete(entries);
    }
    if args.links {
        transfer = transfer.links();
    }
    if args.strict {
        transfer = transfer.strict();
    }
    transfer
}

fn delivery_result(
    sender: &Sender<'_>,
    results: &[Result<Box<TreeReport>, TransferError>],
) -> Result<(), Failure> {
    if let [Err(error)] = results
        && !is_skipped(error)
    {
        return Err(Failure::transfer(error));
    }
    let reports = || results.iter().flatten();
    let omitted: u64 = reports().map(|report| report.omitted).sum();
    let failed = reports().map(|report| report.failed).sum::<u64>() - omitted;
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let errors: Vec<_> = errors.filter(|error| !is_skipped(error)).collect();
    match errors.len() {
        0 if failed > 0 => Err(Failure::failed(format!("{failed} entries of the directory failed"))),
        0 if omitted > 0 && sender.args.strict => {
            Err(Failure::failed(format!("--strict allows no omitted entries, and there are {omitted}")))
        }
        0 if omitted > 0 && sender.args.delete => Err(Failure::failed(format!(
            "nothing was removed at the peer, because {omitted} entries were omitted"
        ))),
        0 => Ok(()),
        n if n == results.len() && errors.iter().all(|e| matches!(e, TransferError::Connect(_))) => {
            Err(Failure::unreachable("no peer received the directory"))
        }
        n => Err(Failure::failed(format!("{n} of {} peers did not receive the directory", results.len()))),
    }
}

fn print_tree(sender: &Sender<'_>, peer: &Address, result: &Result<Box<TreeReport>, TransferError>) {
    let (output, dry_run) = (sender.output, sender.args.dry_run);
    match result {
        Ok(report) => {
            print_failures(output, peer, report);
            output.result(line(peer, report, dry_run), &object(peer, report, dry_run));
        }
        Err(error) => {
            let error = error.to_string();
            let value = json!({ "peer": peer, "success": false, "error": error });
            match sender.peers.len() {
                // The command ends with this error.
                1 => output.object(&value),
                _ => output.result(format_args!("{peer}  failed: {}", one_line(&error)), &value),
            }
        }
    }
}

pub(super) fn print_failures(output: Output, peer: &Address, report: &TreeReport) {
    for entry in report.failures.iter().take(MAX_SHOWN) {
        let is_omitted = report.omitted > 0
            && matches!(entry.error.reason, FailureReason::Link | FailureReason::UnsupportedType);
        output.line(format_args!("{peer}  {}: {entry}", if is_omitted { "omitted" } else { "failed" }));
    }
    if report.failed > MAX_SHOWN as u64 {
        output.line(format_args!("{peer}  and {} more", report.failed - MAX_SHOWN as u64));
    }
}

/// Returns a callback that prints the expected action for each entry.
fn dry_run_callback(
    output: Output,
    peers: Vec<ResolvedPeer>,
) -> impl Fn(SocketAddr, &Path, &EntryOutcome) + Send + Sync {
    move |addr, path, outcome| {
        let known = peers.iter().find(|peer| peer.addr == addr);
        let peer = known.map_or_else(|| addr.into(), |peer| peer.name.clone());
        let path = display_path(path);
        let (action, size) = match outcome {
            EntryOutcome::Stored { bytes } => ("send", *bytes),
            EntryOutcome::Removed => ("remove", 0),
            EntryOutcome::Directory | EntryOutcome::Unchanged | EntryOutcome::Failed(_) => return,
        };
        let object = json!({ "peer": peer, "would": action, "path": path, "bytes": size });
        output.result(format_args!("{peer}  would {action} {path}"), &object);
    }
}

fn line(peer: &Address, report: &TreeReport, dry_run: bool) -> String {
    let name = display_path(&report.name);
    let (stored, size) = (report.stored, bytes(report.stored_bytes));
    let TreeReport { unchanged, directories, omitted, duration, .. } = report;
    let failed = report.failed - omitted;
    let failed = if *omitted > 0 { format!("{omitted} omitted, {failed}") } else { failed.to_string() };
    let stored = counted(stored, "file");
    let directories =
        format!("{directories} {}", if *directories == 1 { "directory" } else { "directories" });
    if dry_run {
        return format!(
            "{peer}  {name}: would send {stored} ({size}) and remove {}; {unchanged} are unchanged, {failed} would fail",
            report.removed
        );
    }
    let size = match report.sent_bytes + report.resumed_bytes < report.stored_bytes && report.sent_bytes > 0 {
        true => format!("{size}, {} uploaded", bytes(report.sent_bytes)),
        false => size,
    };
    let before = match report.retries {
        0 => String::new(),
        1 => format!(" ({} of them sent before an interruption)", report.stored_before),
        n => format!(" ({} of them sent before {n} interruptions)", report.stored_before),
    };
    let removed = match (report.removed, report.removed_before) {
        (0, 0) => String::new(),
        (n, 0) => format!(", {n} removed"),
        (n, earlier) => {
            format!(", {} removed ({earlier} of them before an interruption)", n + earlier)
        }
    };
    format!(
        "{peer}  {name}: {stored} sent ({size}), {unchanged} unchanged{before}, {failed} failed, \
         {directories}{removed}, in {duration:.2?}, durable"
    )
}

pub(super) fn object(peer: &Address, report: &TreeReport, dry_run: bool) -> Value {
    let failures = report.failures.iter().map(|entry| {
        json!({
            "path": display_path(&entry.path),
            "reason": entry.error.reason.to_string(),
            "message": entry.error.message,
        })
    });
    let object = json!({
        "peer": peer,
        "success": report.failed == report.omitted,
        "dry_run": dry_run,
        "name": display_path(&report.name),
        "stored": report.stored,
        "bytes": report.stored_bytes,
        "sent_bytes": report.sent_bytes,
        "resumed_bytes": report.resumed_bytes,
        "unchanged": report.unchanged,
        "retries": report.retries,
        "stored_before": report.stored_before,
        "stored_bytes_before": report.stored_bytes_before,
        "removed_before": report.removed_before,
        "directories": report.directories,
        "removed": report.removed,
        "omitted": report.omitted,
        "failed": report.failed - report.omitted,
        "failures": failures.collect::<Vec<_>>(),
        "manifest_sha256": report.manifest.to_string(),
        "seconds": report.duration.as_secs_f64(),
        "error": null,
    });
    compat::sent_directory(object, report)
}
