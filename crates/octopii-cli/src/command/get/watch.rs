//! `octopii get --watch`.

use octopii::transfer::{Fetch, FetchEvent};
use serde_json::json;

use crate::delivery::{Delivery, printer};
use crate::exit::{Failure, one_line};
use crate::output::Output;

/// Fetches a directory and its changes until the user stops the command. Prints a line for each fetch.
pub(super) async fn watch(delivery: &mut Delivery<'_>, fetch: Fetch) -> Result<(), Failure> {
    tokio::select! {
        ended = print_events(delivery.output, &delivery.peers[0].label, fetch) => ended,
        () = &mut delivery.stop => Ok(()),
    }
}

async fn print_events(output: Output, peer: &str, fetch: Fetch) -> Result<(), Failure> {
    let (mut watch, mut is_back) = (fetch.watch()?, false);
    while let Some(event) = watch.next().await {
        match event? {
            FetchEvent::Fetched { fetched, in_sync, .. } => {
                printer::fetched_changes(output, peer, &fetched, (in_sync, std::mem::take(&mut is_back)));
            }
            FetchEvent::Interrupted { error, .. } => {
                output.result(
                    format_args!("{peer}  interrupted: {}; trying again until it succeeds", one_line(&error)),
                    &json!({ "event": "interrupted", "peer": peer, "error": error.to_string() }),
                );
                is_back = true;
            }
            _ => {}
        }
    }
    Err(Failure::failed("the node has shut down"))
}
