//! The transfers of `octopii send`: one item to its peers, or many small files in a bundle.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use octopii_ssh::internal::Error;
use octopii_transfer::internal::Bundle;
use octopii_transfer::{ChunkSource, Receipt, Source, TransferError, TransferPlan};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::event::{Event, TransferKind};
use crate::job::CopyJob;
use crate::outcome::{Cause, Outcome};
use crate::plan::{Item, ItemKind};
use crate::report::{Reached, TransferReporter};

/// What a peer has answered.
enum Answer {
    Sent(Result<Receipt, TransferError>),
    /// Whether the peer lacks a file, in a dry run.
    IsNeeded(Result<bool, TransferError>),
}

/// Sends the item, and passes each outcome on as it arrives, with the position of its peer. The
/// future is large.
pub(crate) async fn item(
    job: CopyJob<'_>,
    item: &Item,
    peers: &[Reached],
    kind: TransferKind,
    on_outcome: &dyn Fn(usize, Outcome),
) {
    let mut options = item.options.clone();
    // The job counts the peers of all transfers of an item.
    options.set_quorum(None);
    let reporter = TransferReporter::begin(job, &item.path, peers, kind, &mut options);

    // A receiver can close its connection right after its acknowledgement.
    let instances = Arc::new(Mutex::new(BTreeMap::new()));
    let noted = Arc::clone(&instances);
    options.on_connected(Arc::new(move |addr, connection| {
        noted.lock().insert(addr, connection.instance());
    }));

    let mut is_open = vec![true; peers.len()];
    let mut on_answer = |addr, answer| {
        // A command can name one peer twice.
        let is_awaited = |at: &usize| peers[*at].1 == addr && is_open[*at];
        let Some(at) = (0..peers.len()).find(is_awaited) else { return };
        is_open[at] = false;

        let name = &peers[at].0;
        let outcome = match answer {
            Answer::Sent(result) => result
                .or_else(TransferError::into_receipt)
                .map(|receipt| Outcome::of_receipt(item, name, receipt)),
            Answer::IsNeeded(result) => result
                .map(|is_needed| Outcome::planned(item, name, is_needed, item.size.unwrap_or(0))),
        };
        let mut outcome = outcome.unwrap_or_else(|error| Outcome::of_error(item, name, error));
        outcome.instance = instances.lock().get(&addr).copied().flatten();
        on_outcome(at, reporter.complete(addr, outcome));
    };
    if let Err(error) = transfer(job, item, peers, options, &mut on_answer).await {
        for (at, (name, _)) in peers.iter().enumerate() {
            on_outcome(at, Outcome::failed(item, name, Cause::Unusable, &error));
        }
    }
}

/// Can pass the answer of a peer on twice. Fails if a stream cannot start.
async fn transfer(
    job: CopyJob<'_>,
    item: &Item,
    peers: &[Reached],
    mut options: TransferPlan,
    on_answer: &mut dyn FnMut(SocketAddr, Answer),
) -> Result<(), Error> {
    let source = match &item.kind {
        ItemKind::Stream(stream) => stream.open()?,
        // It has no patterns, so it must not be sent if it has become a directory.
        ItemKind::File => ChunkSource::File(item.path.clone()).into(),
        _ => Source::from(&item.path),
    };
    let transfer = job.node.transfer_to_all(source, peers.iter().map(|peer| peer.1));

    if options.dry_run() && !item.is_directory() {
        for (addr, is_needed) in transfer.plan(options).would_send().await {
            on_answer(addr, Answer::IsNeeded(is_needed));
        }
        return Ok(());
    }

    // It takes at most one result for each peer.
    let (early, mut early_results) = mpsc::unbounded_channel();
    if peers.len() > 1 {
        // An error means that the command has stopped.
        options.on_result(Arc::new(move |addr, result| drop(early.send((addr, result)))));
    }
    let mut sending = pin!(transfer.plan(options).into_future());
    let results = loop {
        tokio::select! {
            biased;
            Some((address, result)) = early_results.recv() => {
                on_answer(address.ip().expect("the peers are resolved"), Answer::Sent(result));
            }
            results = &mut sending => break results,
        }
    };
    for (addr, result) in results {
        on_answer(addr, Answer::Sent(result));
    }
    Ok(())
}

/// Sends the files in one transfer. Returns an outcome for each one that has arrived.
pub(crate) async fn bundle(
    job: CopyJob<'_>,
    items: &[&Item],
    peer: &Reached,
) -> Result<Vec<Option<Outcome>>, TransferError> {
    let vfs = job.node.transfer_service().vfs();
    let bundle = Bundle::of_files(&vfs, items.iter().map(|item| &*item.path))?;
    let dir = Path::new(".").join(items[0].path.with_file_name(""));
    let mut options = items[0].options.clone();
    let peers = std::slice::from_ref(peer);
    let reporter = TransferReporter::begin(job, &dir, peers, TransferKind::Bundle, &mut options);

    let sending = job
        .node
        .transfer(Source::view(bundle.view(), PathBuf::new()), peer.1)
        .plan(bundle.plan(options));
    let whole = sending.await.or_else(TransferError::into_receipt)?;
    reporter.end(peer.1, Some(whole.bytes));
    for warning in whole.tree.iter().flat_map(|report| &report.warnings) {
        job.emit(Event::Warning(format!("{}  {warning}", peer.0)));
    }

    let mut receipts = bundle.receipts(&whole);
    let outcome = |item: &&Item| {
        let receipt = receipts.remove(Path::new(item.path.file_name()?))?;
        Some(Outcome::of_receipt(item, &peer.0, receipt))
    };
    Ok(items.iter().map(outcome).collect())
}
