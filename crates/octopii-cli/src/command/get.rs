//! `octopii get`.

use std::num::NonZeroU64;

use octopii::transfer::{FailureCode, FailureReason, FetchError, Fetched, TreeReport, display_path};
use octopii::{OctopiiRuntime, TransferError};
use serde_json::json;

use crate::args::{Get, GetFrom, exit_with_usage_error};
use crate::exit::Failure;
use crate::identity::{require_identity, start_fetching_node};
use crate::output::{Output, bytes, counted};
use crate::process::signals::stop_signal;
use crate::progress::TransferBars;
use crate::resolve::{Resolution, resolve_all};

/// Maximum number of printed entries that were not received.
const MAX_SHOWN: usize = 20;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Get) -> Result<(), Failure> {
    let GetFrom { peers, path, destination } = args.split().unwrap_or_else(|e| exit_with_usage_error(e));
    // The file would get a numbered name beside the device, or be refused after connecting.
    if destination.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Err(Failure::failed(format!(
            "{} is a device, a pipe or a socket: name a file or a directory as the destination",
            display_path(&destination)
        )));
    }
    let identity = args.identity.identity.as_deref();
    require_identity(&peers, identity)?;
    let stop = stop_signal(false)?;
    tokio::pin!(stop);
    let content = args.sha256.map_or_else(|| path.clone(), |digest| digest.to_string());
    let (node, _dir) = start_fetching_node(runtime, &peers, identity, &content, &destination).await?;
    let Resolution { found, mut missing } = tokio::select! {
        resolved = resolve_all(&node, &peers) => resolved,
        () = &mut stop => return Err(Failure::stopped("stopped before anything was received")),
    };
    if found.is_empty()
        && let Some((_, error)) = missing.pop()
    {
        return Err(Failure::unreachable(error));
    }
    let bars = TransferBars::new(*output, &found);
    let addresses = found.iter().map(|peer| peer.addr);
    let fetch = match args.sha256 {
        Some(digest) => node.fetch_digest(digest, addresses, destination),
        None => node.fetch(found[0].addr, path, destination),
    };
    let fetch = fetch
        .existing(args.existing)
        .on_progress(bars.callback())
        .timeout(args.timeout)
        .retries(args.retries)
        .compress(args.compress)
        .rate_limit(args.limit_rate.map_or(0, NonZeroU64::get));
    let mut fetching = fetch.into_future();
    let fetched = tokio::select! {
        fetched = &mut fetching => fetched,
        () = stop => {
            bars.clear();
            // Dropping the future first would cancel the transfer and remove the partial file.
            node.shutdown().await;
            return Err(Failure::stopped(
                "stopped; the received part stays for a day, so repeat the command to continue",
            ));
        }
    };
    bars.clear();
    node.shutdown().await;
    let fetched = match fetched {
        Err(FetchError::Transfer(TransferError::Unacceptable(refusal)))
            if refusal.code == FailureCode::Skipped =>
        {
            output.result(format_args!("skipped: {refusal}"), &json!({ "skipped": refusal.message }));
            return Ok(());
        }
        fetched => fetched?,
    };
    match &fetched.tree {
        None => print_file(*output, &fetched),
        Some(report) => return print_directory(*output, &fetched, report),
    }
    Ok(())
}

fn print_file(output: Output, fetched: &Fetched) {
    let Fetched { path, peer, digest, bytes: size, resumed, duration, .. } = fetched;
    let notes = if *resumed > 0 { format!(" ({} already here)", bytes(*resumed)) } else { String::new() };
    output.result(
        format_args!(
            "{digest}  {}  {}{notes} in {duration:.2?} from {peer}",
            display_path(path),
            bytes(*size)
        ),
        &json!({
            "path": path.to_string_lossy(),
            "peer": peer,
            "bytes": size,
            "resumed": resumed,
            "sha256": digest.to_string(),
            "seconds": duration.as_secs_f64(),
        }),
    );
}

/// Prints the counts of a directory. Returns an error if entries are missing.
fn print_directory(output: Output, fetched: &Fetched, report: &TreeReport) -> Result<(), Failure> {
    let Fetched { path, peer, duration, .. } = fetched;
    // Nobody can receive these entries, so they are no failures.
    let is_omitted = |reason| matches!(reason, FailureReason::Link | FailureReason::UnsupportedType);
    let omitted = report.failures.iter().filter(|entry| is_omitted(entry.error.reason)).count() as u64;
    let failed = report.failed - omitted;
    for entry in report.failures.iter().take(MAX_SHOWN) {
        let verb = if is_omitted(entry.error.reason) { "omitted" } else { "failed" };
        output.line(format_args!("{verb}: {entry}"));
    }
    output.result(
        format_args!(
            "{}  {} ({}), {} unchanged, {omitted} omitted, {failed} failed in {duration:.2?} from {peer}",
            display_path(path),
            counted(report.stored, "file"),
            bytes(report.stored_bytes),
            report.unchanged,
        ),
        &json!({
            "path": path.to_string_lossy(),
            "peer": peer,
            "stored": report.stored,
            "bytes": report.stored_bytes,
            "unchanged": report.unchanged,
            "directories": report.directories,
            "omitted": omitted,
            "failed": failed,
            "manifest_sha256": report.manifest.to_string(),
            "seconds": duration.as_secs_f64(),
        }),
    );
    match failed {
        0 => Ok(()),
        _ => Err(Failure::failed(format!("{failed} entries of the directory failed"))),
    }
}
