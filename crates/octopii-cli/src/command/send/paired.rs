//! `octopii send` to the other side of a ticket.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::pin;

use futures_util::FutureExt;
use octopii::transfer::{Exclude, FailureCode, Pairing, PairingError, TransferId};
use octopii::{Peer, TransferError};
use octopii_copy::internal::{Event, ItemResult, SendItem, SendItemKind, SendJob, Summary};
use octopii_ssh::internal::{Error, StopSignal};

use crate::ticket;

/// Sends all items to the other side of a `pairing` of the job's node. With `serves_many`, serves
/// all machines that come, until `stop` completes or the ticket expires.
pub(super) async fn run(
    job: SendJob<'_>,
    pairing: &Pairing,
    stop: &mut StopSignal,
    serves_many: bool,
) -> Result<(), Error> {
    let has_read_stdin = Cell::new(false);
    let finished = FinishedDirectories::default();
    let send = async |peer: Peer, item: &SendItem| {
        if let SendItemKind::Stream(stream) = &item.kind
            && !stream.is_repeatable()
            && has_read_stdin.replace(true)
        {
            let failure = Error::failed(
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

        let result = job.send_to_one(item, peer.addr()).await;
        if result.failure.is_some() {
            return Err(result);
        }
        finished.record(item, &result);
        Ok(result)
    };
    let items = job.plan.items;
    let advice = "stopped before the other machine had everything";
    if !serves_many {
        let results =
            stop.guard_transfer(job.node, advice, pin!(pairing.send(items, &send))).await?;
        return conclude(job, &flatten(results.map_err(ticket::failure)?));
    }

    let has_served = Cell::new(false);
    let on_served = |results| {
        let results = flatten(results);
        match conclude(job, &results) {
            Ok(()) => {
                has_served.set(true);
                finished.forget(&results);
            }
            Err(failure) => job.observer.on_event(Event::MachineFailed(&failure)),
        }
    };
    let serving = pin!(pairing.serve(items, &send, on_served));
    match stop.guard_transfer(job.node, advice, serving).await {
        Ok(PairingError::Unused) if has_served.get() => Ok(()),
        Ok(error) => Err(ticket::failure(error)),
        // A signal is the regular end.
        Err(_) => Ok(()),
    }
}

/// Reports the summary for one machine, and returns its result.
fn conclude(job: SendJob<'_>, results: &[ItemResult]) -> Result<(), Error> {
    let summary = Summary { plan: job.plan, results, peers: 1, destinations: &[] };
    job.observer.on_event(Event::Summary(summary));
    summary.check()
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
