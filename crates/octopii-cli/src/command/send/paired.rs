//! `octopii send` to the other side of a ticket.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;

use futures_util::FutureExt;
use octopii::transfer::{Exclude, FailureCode, Pairing, PairingError, TransferId};
use octopii::{Peer, TransferError};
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
    let finished = FinishedDirectories::default();
    let send = async |peer: Peer, item: &Item| {
        if item.kind == ItemKind::Stream(Producer::Stdin) && has_read_stdin.replace(true) {
            let failure = Failure::failed(
                "cannot send standard input again, because it can be read only once: use --exec, \
                 or send a file",
            );
            return Err(ItemResult::failed(failure));
        }
        if finished.refuses_own_copy(&peer, item).boxed_local().await {
            return Ok(ItemResult { is_skipped: true, ..ItemResult::default() });
        }

        let peers = vec![(peer.addr().to_string(), peer.addr().into())];
        // The signal below stops the whole command.
        let mut delivery = Delivery::new(pairing.node().clone(), peers, output, Stop::never());
        let result = item::send(&mut delivery, plan, item)
            .boxed_local()
            .await
            .map_err(ItemResult::failed)?;
        if result.failure.is_some() {
            return Err(result);
        }
        finished.record(item, &result);
        Ok(result)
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
        finished.clear();
        has_served |= outcome.is_ok();
        outcome.unwrap_or_else(|failure| output.failure(&failure));
    }
}

/// The successful transfers of each directory since a machine last got to the end of the sources.
///
/// With `--keep`, a restarted receiver is offered all sources again, because the sender cannot tell
/// it from another machine. With `--existing refuse`, it would then fail on its own copy.
#[derive(Default)]
struct FinishedDirectories(RefCell<BTreeMap<PathBuf, Vec<TransferId>>>);

impl FinishedDirectories {
    fn record(&self, item: &Item, result: &ItemResult) {
        if let Some(id) = result.directory_transfer {
            self.0.borrow_mut().entry(item.path.clone()).or_default().push(id);
        }
    }

    fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    /// Returns whether the peer refuses the item because of a copy from one of these transfers. A
    /// receiver admits a repetition of the transfer that made its copy, even if it refuses others.
    ///
    /// After any other error, returns `false`, so that the real transfer meets and reports it.
    async fn refuses_own_copy(&self, peer: &Peer, item: &Item) -> bool {
        let Some(ids) = self.0.borrow().get(&item.path).cloned() else { return false };
        let is_refused = matches!(
            offer(peer, item, TransferId::random()).await,
            Err(TransferError::Refused { refusal, .. }) if refusal.code == FailureCode::Exists
        );
        if !is_refused {
            return false;
        }

        for id in ids {
            if offer(peer, item, id).await.is_ok() {
                return true;
            }
        }
        false
    }
}

/// Asks whether the peer admits the directory under this id, in a dry run without entries. A real
/// repetition would bypass `--existing`, and undo what a user has changed in the copy.
async fn offer(peer: &Peer, item: &Item, id: TransferId) -> Result<(), TransferError> {
    let mut everything = Exclude::default();
    everything.add("*");
    let mut options = item.options.clone();
    options.set_id(Some(id)).set_exclude(everything).set_delete(false).set_dry_run(true);
    peer.transfer(&item.path).plan(options).await.map(drop)
}
