//! `octopii send --watch`.

use std::collections::BTreeSet;
use std::pin::Pin;

use octopii::Address;
use octopii::transfer::{TreeReport, WatchEvent};
use serde_json::json;

use super::directory::{Directory, object, print_failures, with_options};
use super::{ItemResult, Sender};
use crate::exit::{Failure, one_line};
use crate::output::{Output, bytes, counted};

/// Sends a directory and its changes until `stop`. Prints a line for each transfer.
pub(super) async fn watch(
    sender: &Sender<'_>,
    dir: &Directory,
    stop: Pin<&mut impl Future<Output = ()>>,
) -> ItemResult {
    let shown = dir.path.display().to_string();
    let failure = tokio::select! {
        failure = print_events(sender, dir) => Some(failure),
        () = stop => None,
    };
    ItemResult { path: shown, digest: None, failure }
}

async fn print_events(sender: &Sender<'_>, Directory { path, exclude }: &Directory) -> Failure {
    let Sender { node, output, args, peers, .. } = *sender;
    let source = match std::fs::canonicalize(path) {
        Ok(source) => source,
        Err(e) => return Failure::failed(format!("{}: {e}", path.display())),
    };
    let mut watch = match with_options(node.transfer_to_all(path, peers), args, &source, exclude).watch() {
        Ok(watch) => watch,
        Err(error) => return Failure::failed(error),
    };
    let (mut has_started, mut interrupted) = (false, BTreeSet::new());
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                let is_back = interrupted.remove(&peer.to_string());
                print_sent(output, &peer, &report, (in_step, is_back));
            }
            WatchEvent::Interrupted { peer, error } => {
                let error = error.to_string();
                output.result(
                    format_args!("{peer}  interrupted: {}; trying again until it succeeds", one_line(&error)),
                    &json!({ "event": "interrupted", "peer": peer, "error": error }),
                );
                interrupted.insert(peer.to_string());
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Failure::failed(error),
            WatchEvent::Unwatched { error } => output.result(
                format_args!("not watched: {}; waiting for the directory", one_line(&error)),
                &json!({ "event": "unwatched", "error": error.to_string() }),
            ),
            _ => {}
        }
        has_started = true;
    }
    Failure::failed("the node has shut down")
}

fn print_sent(output: Output, peer: &Address, report: &TreeReport, (in_step, is_back): (bool, bool)) {
    print_failures(output, peer, report);
    let back = if is_back { "connected again, " } else { "" };
    let removed = match report.removed {
        0 => String::new(),
        n => format!(", {n} removed"),
    };
    let failed = match report.failed - report.omitted {
        0 => String::new(),
        n => format!(", {n} failed"),
    };
    let state = if in_step { "in step" } else { "more to send" };
    let (stored, size, duration) = (report.stored, bytes(report.stored_bytes), report.duration);
    let mut value = object(peer, report, false);
    value["event"] = json!("sent");
    value["in_step"] = json!(in_step);
    output.result(
        format_args!(
            "{peer}  {back}{} sent ({size}){removed}{failed} in {duration:.2?}: {state}",
            counted(stored, "file")
        ),
        &value,
    );
}
