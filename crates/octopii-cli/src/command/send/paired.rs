//! `octopii send` to the other side of a ticket.

use std::cell::Cell;
use std::pin::pin;

use futures_util::FutureExt;
use octopii::Peer;
use octopii::transfer::{Pairing, PairingError};
use octopii_ssh::internal::Stop;

use super::conclude;
use super::item::{self, ItemResult};
use crate::delivery::{Delivery, Producer};
use crate::exit::Failure;
use crate::output::Output;
use crate::plan::{Item, ItemKind, Plan, Push};
use crate::ticket;

/// Sends all items to the other side. With `serves_many`, waits for further machines until the user
/// stops it or the ticket expires.
pub(super) async fn send(
    pairing: &Pairing,
    stop: &mut Stop,
    output: Output,
    plan: &Plan<Push>,
    serves_many: bool,
) -> Result<(), Failure> {
    let has_read_stdin = Cell::new(false);
    let send = async |peer: Peer, item: &Item| {
        if item.kind == ItemKind::Stream(Producer::Stdin) && has_read_stdin.replace(true) {
            let failure = Failure::failed(
                "cannot send standard input again, because it can be read only once: use --exec, \
                 or send a file",
            );
            return Err(ItemResult::failed(failure));
        }
        let peers = vec![(peer.addr().to_string(), peer.addr().into())];
        // The signal below stops the whole command.
        let mut delivery = Delivery::new(pairing.node().clone(), peers, output, Stop::never());
        let result = item::send(&mut delivery, plan, item)
            .boxed_local()
            .await
            .map_err(ItemResult::failed)?;
        if result.failure.is_none() { Ok(result) } else { Err(result) }
    };
    let mut has_served = false;
    loop {
        let sending = pin!(pairing.send(&plan.content.items, &send));
        let advice = "stopped before the other machine had everything";
        let results = match stop.guard_transfer(pairing.node(), advice, sending).await {
            Ok(Err(PairingError::Unused)) if has_served => return Ok(()),
            Ok(results) => results.map_err(ticket::failure)?,
            Err(_) if serves_many => return Ok(()),
            Err(stopped) => return Err(stopped.into()),
        };
        let results: Vec<_> =
            results.into_iter().map(|result| result.unwrap_or_else(|failed| failed)).collect();
        let outcome = conclude(output, plan, &results, 1);
        if !serves_many {
            return outcome;
        }
        has_served |= outcome.is_ok();
        outcome.unwrap_or_else(|failure| output.failure(&failure));
    }
}
