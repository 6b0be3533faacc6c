//! `octopii send --watch`.

use std::collections::BTreeSet;

use octopii::Address;
use octopii::transfer::{Watch, WatchEvent};
use serde_json::json;

use super::item::Item;
use crate::args::Send;
use crate::delivery::{Delivery, LabelledPeer, printer};
use crate::exit::{Failure, one_line};
use crate::output::Output;

/// Sends a directory and its changes until the user stops the command. Prints a line for each transfer.
pub(super) async fn watch(delivery: &mut Delivery<'_>, dir: &Item, args: &Send) -> Result<(), Failure> {
    let addresses = delivery.peers.iter().map(|peer| peer.address.clone());
    // The watch reports each interruption, and retries without a limit.
    let mut transfer = dir.transfer(delivery.node, addresses, args)?.retries(0);
    if args.transfer.verbose > 0 {
        let output = delivery.output;
        transfer = transfer.on_entry(move |addr, path, outcome| {
            printer::changed_entry(output, &addr.to_string(), path, outcome);
        });
    }
    let watch = transfer.watch().map_err(Failure::failed)?;
    tokio::select! {
        failure = print_events(delivery.output, delivery.peers, watch) => Err(failure),
        () = &mut delivery.stop => Ok(()),
    }
}

async fn print_events(output: Output, peers: &[LabelledPeer], mut watch: Watch) -> Failure {
    let label = |address: Address| {
        let known = peers.iter().find(|peer| peer.address == address);
        known.map_or_else(|| address.to_string(), |peer| peer.label.clone())
    };
    let (mut has_started, mut interrupted) = (false, BTreeSet::new());
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                let peer = label(peer);
                let is_back = interrupted.remove(&peer);
                printer::sent_changes(output, &peer, &report, (in_step, is_back));
            }
            WatchEvent::Interrupted { peer, error } => {
                let (peer, error) = (label(peer), error.to_string());
                output.quiet(false).result(
                    format_args!("{peer}  interrupted: {}; trying again until it succeeds", one_line(&error)),
                    &json!({ "event": "interrupted", "peer": peer, "error": error }),
                );
                interrupted.insert(peer);
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Failure::failed(error),
            WatchEvent::Unwatched { error } => output.quiet(false).result(
                format_args!("not watched: {}; waiting for the directory", one_line(&error)),
                &json!({ "event": "unwatched", "error": error.to_string() }),
            ),
            _ => {}
        }
        has_started = true;
    }
    Failure::failed("the node has shut down")
}
