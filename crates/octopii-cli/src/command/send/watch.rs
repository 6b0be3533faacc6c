//! `octopii send --watch`.

use std::collections::BTreeSet;
use std::pin::pin;

use octopii::Address;
use octopii::transfer::{Watch, WatchEvent};
use serde_json::json;

use crate::delivery::{Delivery, printer};
use crate::exit::{Failure, one_line};
use crate::output::Output;
use crate::plan::{Item, Plan, Push};

/// Sends a directory and its changes until the user stops the command. Prints a line for each
/// transfer.
pub(super) async fn watch(delivery: &mut Delivery, plan: &Plan<Push>) -> Result<(), Failure> {
    let dir = &plan.content.items[0];
    let output = delivery.output;
    let addresses = delivery.peers.iter().map(|(_, address)| address.clone());
    let mut options = dir.options.clone();
    delivery.report_watch(&dir.path, &mut options);
    if plan.lists_entries {
        printer::list_entries(output, &mut options, |addr| addr.to_string());
    }
    let transfer = delivery.node.transfer_to_all(&dir.path, addresses).plan(options);
    let watch = transfer.watch().map_err(Failure::failed)?;
    let peers = delivery.peers.clone();
    delivery.watch(pin!(print_events(output, dir, &peers, watch))).await
}

async fn print_events(
    output: Output,
    dir: &Item,
    peers: &[(String, Address)],
    mut watch: Watch,
) -> Result<(), Failure> {
    let label = |address: &Address| {
        let known = peers.iter().find(|peer| peer.1 == *address);
        known.map_or_else(|| address.to_string(), |peer| peer.0.clone())
    };
    let mut has_started = false;
    let mut interrupted = BTreeSet::new();
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                // The report does not count the directories that have not changed.
                if report.removed > 0
                    && dir.path.read_dir().is_ok_and(|mut names| names.next().is_none())
                {
                    printer::warn_if_emptied(&label(&peer), &report, &dir.options);
                }
                printer::changes(
                    output,
                    &label(&peer),
                    "sent",
                    &report,
                    in_step,
                    interrupted.remove(&peer),
                );
            }
            WatchEvent::Interrupted { peer, error } => {
                printer::interruption(output, &label(&peer), error);
                interrupted.insert(peer);
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Err(Failure::failed(error)),
            WatchEvent::Unwatched { error } => output.quiet(false).result(
                format_args!("not watched: {}; waiting for the directory", one_line(&error)),
                &json!({ "event": "unwatched", "error": error.to_string() }),
            ),
            _ => {}
        }
        has_started = true;
    }
    Err(Failure::failed("the node has shut down"))
}
