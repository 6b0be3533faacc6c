//! `octopii send` to the other side of a ticket.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;

use futures_util::FutureExt;
use octopii::transfer::{Exclude, FailureCode, Pairing, PairingError, TransferId};
use octopii::{Peer, TransferError};
use octopii_ssh::internal::StopSignal;

use super::item::{ItemReceivers, ItemSender, PeerOutcome};
use super::ledger::ItemTally;
use super::summary::{ItemResult, conclude};
use crate::delivery::StreamProducer;
use crate::exit::Failure;
use crate::output::Output;
use crate::plan::{Plan, PushContent, SendItem, SendItemKind};
use crate::ticket;

/// Sends all items to the other side. With `serves_many`, serves all machines that come, until the
/// user stops it or the ticket expires.
pub(super) async fn send(
    pairing: &Pairing,
    stop: &mut StopSignal,
    output: Output,
    plan: &Plan<PushContent>,
    serves_many: bool,
) -> Result<(), Failure> {
    let sender = ItemSender { node: pairing.node(), output, plan };
    let has_read_stdin = Cell::new(false);
    let finished = FinishedDirectories::default();
    let send = async |peer: Peer, item: &SendItem| {
        if item.kind == SendItemKind::Stream(StreamProducer::Stdin) && has_read_stdin.replace(true)
        {
            let failure = Failure::failed(
                "cannot send standard input again, because it can be read only once: use --exec, \
                 or send a file",
            );
            return Err(ItemResult::failed(failure));
        }
        if let Some(id) = finished.refused_copy(&peer, item).boxed_local().await {
            return Ok(ItemResult {
                is_skipped: true,
                directory_transfer: Some(id),
                ..ItemResult::default()
            });
        }

        let result = send_item(sender, item, peer.addr()).await;
        if result.failure.is_some() {
            return Err(result);
        }
        finished.record(item, &result);
        Ok(result)
    };
    let items = plan.items();
    let advice = "stopped before the other machine had everything";
    if !serves_many {
        let results =
            stop.guard_transfer(pairing.node(), advice, pin!(pairing.send(items, &send))).await?;
        return conclude(output, plan, &flatten(results.map_err(ticket::failure)?), 1, &[]);
    }

    let has_served = Cell::new(false);
    let on_served = |results| {
        let results = flatten(results);
        match conclude(output, plan, &results, 1, &[]) {
            Ok(()) => {
                has_served.set(true);
                finished.forget(&results);
            }
            Err(failure) => output.failure(&failure),
        }
    };
    let serving = pin!(pairing.serve(items, &send, on_served));
    match stop.guard_transfer(pairing.node(), advice, serving).await {
        Ok(PairingError::Unused) if has_served.get() => Ok(()),
        Ok(error) => Err(ticket::failure(error)),
        // A signal is the regular end.
        Err(_) => Ok(()),
    }
}

/// Sends an item to one machine, and prints the result.
async fn send_item(sender: ItemSender<'_>, item: &SendItem, addr: SocketAddr) -> ItemResult {
    let label = addr.to_string();
    let peers = [(label.clone(), addr)];
    let to = ItemReceivers { peers: &peers, have_bars: true };
    let tally = RefCell::new(ItemTally::default());
    let on_outcome = |_, outcome: PeerOutcome| {
        sender.print(item, &label, 1, &outcome);
        tally.borrow_mut().add(&label, &outcome.answer);
    };
    sender.send(item, to, &on_outcome).boxed_local().await;
    tally.into_inner().result(item)
}

fn flatten(results: Vec<Result<ItemResult, ItemResult>>) -> Vec<ItemResult> {
    results.into_iter().map(|result| result.unwrap_or_else(|failed| failed)).collect()
}

/// Maximum number of remembered transfers of one directory. Each can cost a receiver a dry run.
const MAX_REMEMBERED: usize = 64;

/// The successful transfers of each directory, newest first, to machines that lack other sources.
///
/// With `--keep`, a restarted receiver is offered all sources again, because the sender cannot tell
/// it from another machine. With `--existing refuse`, it would then fail on its own copy.
#[derive(Default)]
struct FinishedDirectories(RefCell<BTreeMap<PathBuf, Vec<TransferId>>>);

impl FinishedDirectories {
    fn record(&self, item: &SendItem, result: &ItemResult) {
        let Some(id) = result.directory_transfer else { return };
        let mut directories = self.0.borrow_mut();
        let ids = directories.entry(item.path.clone()).or_default();
        ids.insert(0, id);
        ids.truncate(MAX_REMEMBERED);
    }

    /// Forgets the transfers to a machine that has everything. Its next run is a new copy.
    fn forget(&self, results: &[ItemResult]) {
        let served: BTreeSet<_> = results.iter().filter_map(|it| it.directory_transfer).collect();
        self.0.borrow_mut().retain(|_, ids| {
            ids.retain(|id| !served.contains(id));
            !ids.is_empty()
        });
    }

    /// Returns the transfer whose copy makes the peer refuse the item, if it is one of these. A
    /// receiver admits a repetition of the transfer that made its copy, even if it refuses others.
    ///
    /// After any other error, returns `None`, so that the real transfer meets and reports it.
    async fn refused_copy(&self, peer: &Peer, item: &SendItem) -> Option<TransferId> {
        let ids = self.0.borrow().get(&item.path).cloned()?;
        if !is_name_taken(peer, item).await {
            return None;
        }

        for id in ids {
            if offer(peer, item, id).await.is_ok() {
                // Every id is admitted if a user has moved the other directory away meanwhile.
                return is_name_taken(peer, item).await.then_some(id);
            }
        }
        None
    }
}

/// Returns whether the peer refuses a new transfer of the directory because its name exists.
async fn is_name_taken(peer: &Peer, item: &SendItem) -> bool {
    match offer(peer, item, TransferId::random()).await {
        Err(TransferError::Refused { refusal, .. }) => refusal.code == FailureCode::Exists,
        Ok(()) | Err(_) => false,
    }
}

/// Asks whether the peer admits the directory under this id, in a dry run without entries. A real
/// repetition would bypass `--existing`, and undo what a user has changed in the copy.
async fn offer(peer: &Peer, item: &SendItem, id: TransferId) -> Result<(), TransferError> {
    let mut everything = Exclude::default();
    everything.add("*");
    let mut options = item.options.clone();
    options.set_id(Some(id)).set_exclude(everything).set_delete(false).set_dry_run(true);
    peer.transfer(&item.path).plan(options).await.map(drop)
}
