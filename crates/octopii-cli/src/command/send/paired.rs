//! `octopii send` to the other side of a ticket.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii::transfer::{Ticket, TicketUse};
use octopii::{Address, OctopiiRuntime, Peer};

use super::item::{Item, Kind};
use super::stream::Producer;
use super::{exit_result, print_summary};
use crate::args::Send;
use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::output::{CommandLine, Output};
use crate::process::signals::stop_signal;
use crate::ticket;

/// Sends all items to the issuer of `ticket`. Without a ticket, prints one and sends to its holder.
pub(super) async fn send(
    runtime: &OctopiiRuntime,
    output: Output,
    args: &Send,
    items: &[Item],
    ticket: Option<Ticket>,
) -> Result<(), Failure> {
    let serves_many = args.issued.keep && ticket.is_none();
    let mut stop = pin!(stop_signal(false)?);
    // The receiver must allow these options.
    let mut other = CommandLine::new("recv");
    if args.directory.links || args.directory.archive {
        other = other.words("--links");
    }
    if args.directory.delete {
        other = other.words("--delete");
    }
    let pairing = tokio::select! {
        pairing = ticket::pair(runtime, output, ticket, TicketUse::Receive, other, &args.issued) => pairing?,
        () = &mut stop => return Err(Failure::stopped("stopped before anything was sent")),
    };
    let has_read_stdin = AtomicBool::new(false);
    let send = async |peer: Peer, item: &Item| {
        let peers = &[Address::from(peer.addr()).into()];
        // The signal below stops the whole command.
        let stop = pin!(std::future::pending());
        let mut delivery =
            Delivery { node: pairing.node(), peers, output, stop, dry_run: args.directory.dry_run };
        let result = match item.kind {
            Kind::Stream(Producer::Stdin) if has_read_stdin.swap(true, Ordering::Relaxed) => {
                item.result(Err(Failure::failed("standard input was read before the connection was lost")))
            }
            _ => item.send(&mut delivery, args, items.len() > 1).await,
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
            print_summary(output, args, &results, items.len(), 1);
        }
        if !serves_many {
            pairing.node().shutdown().await;
            return exit_result(results);
        }
    }
}
