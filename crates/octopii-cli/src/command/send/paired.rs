//! `octopii send` to the other side of a ticket.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii::transfer::{Ticket, TicketUse};
use octopii::{Address, OctopiiRuntime, Peer};

use super::file::Chunk;
use super::stream::Producer;
use super::{ItemResult, SendItem, Sender, directory, exit_result, file, print_summary};
use crate::args::Send;
use crate::exit::Failure;
use crate::output::Output;
use crate::process::signals::stop_signal;
use crate::ticket;

/// Sends all items to the issuer of `ticket`. Without a ticket, prints one and sends to its holder.
pub(super) async fn send(
    runtime: &OctopiiRuntime,
    output: Output,
    args: &Send,
    items: &[SendItem],
    ticket: Option<Ticket>,
) -> Result<(), Failure> {
    let serves_many = args.issued.keep && ticket.is_none();
    let mut stop = pin!(stop_signal(false)?);
    let pairing = tokio::select! {
        pairing = ticket::pair(runtime, output, ticket, TicketUse::Receive, &args.issued) => pairing?,
        () = &mut stop => return Err(Failure::stopped("stopped before anything was sent")),
    };
    let has_read_stdin = AtomicBool::new(false);
    let send = async |peer: Peer, item: &SendItem| {
        let peers: [Address; 1] = [peer.addr().into()];
        let has_several = items.len() > 1;
        let sender = Sender { node: pairing.node(), output, args, peers: &peers, has_several };
        // The signal below stops the whole command.
        let never = pin!(std::future::pending());
        let result = match item {
            SendItem::Directory(dir) => directory::send(&sender, dir, never).await,
            SendItem::Chunk(Chunk::Stream { name, producer: Producer::Stdin })
                if has_read_stdin.swap(true, Ordering::Relaxed) =>
            {
                let failure = Failure::failed("standard input was read before the connection was lost");
                ItemResult { path: name.clone(), digest: None, failure: Some(failure) }
            }
            SendItem::Chunk(chunk) => file::send(&sender, chunk.clone(), never).await,
        };
        if result.failure.is_none() { Ok(result) } else { Err(result) }
    };
    loop {
        let results = {
            let mut sending = pin!(pairing.send(items, &send));
            tokio::select! {
                results = &mut sending => results.map_err(ticket::failure)?,
                () = &mut stop => {
                    // Dropping the future first would cancel the transfer, and the receiver would remove its
                    // partial file.
                    pairing.node().shutdown().await;
                    return match serves_many {
                        true => Ok(()),
                        false => Err(Failure::stopped("stopped before the other machine had everything")),
                    };
                }
            }
        };
        let results: Vec<_> =
            results.into_iter().map(|result| result.unwrap_or_else(|failed| failed)).collect();
        if items.len() > 1 {
            print_summary(output, &results, 1);
        }
        if !serves_many {
            pairing.node().shutdown().await;
            return exit_result(results);
        }
    }
}
