//! Transfer of one file, stream or directory of `octopii send` to all peers.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use octopii::TransferError;
use octopii::transfer::{Digest, Receipt, Source, SourceError, TransferId};
use tokio::time::Instant;

use crate::delivery::printer::{self, Printer};
use crate::delivery::{Delivery, Outcomes, Resolution, check_entries, check_peers, has_arrived};
use crate::exit::Failure;
use crate::output::progress::TransferBars;
use crate::plan::{Item, ItemKind, Plan, Push};

pub(super) const STOPPED: &str = "stopped before every peer had the file; send it again";

/// Result of sending one item to all peers.
#[derive(Debug, Default)]
pub(super) struct ItemResult {
    /// Digest of the file, if a peer has received it.
    pub(super) digest: Option<Digest>,
    /// Id of the transfer of the directory, for the first peer that has received it.
    pub(super) directory_transfer: Option<TransferId>,
    /// Whether every peer keeps what it has under this name.
    pub(super) is_skipped: bool,
    /// Whether a dry run has found the file at every peer.
    pub(super) is_unchanged: bool,
    pub(super) failure: Option<Failure>,
    /// Whether the failure is the answer of the only peer, which does not name the item.
    pub(super) is_refused: bool,
}

impl ItemResult {
    pub(super) fn failed(failure: Failure) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }

    fn of<T>(noun: &str, results: &Outcomes<'_, T>, quorum: Option<usize>) -> Self {
        let is_skipped =
            results.iter().all(|(_, result)| result.as_ref().is_err_and(printer::is_skipped));
        let is_refused = matches!(
            results[..],
            [(
                _,
                Err(TransferError::Refused { .. }
                    | TransferError::PeerFailed { .. }
                    | TransferError::StorageFull(_))
            )]
        );
        Self {
            is_skipped,
            is_refused,
            failure: check_peers(noun, results, quorum).err(),
            ..Self::default()
        }
    }
}

/// Sends the item to all peers, and prints the result of each. Fails if there is no such result.
/// The future is large.
pub(super) async fn send(
    delivery: &mut Delivery,
    plan: &Plan<Push>,
    item: &Item,
) -> Result<ItemResult, Failure> {
    let Item { path, kind, options } = item;
    let output = delivery.output;
    let dry_run = options.dry_run();
    let quorum = options.quorum();
    let is_directory = *kind == ItemKind::Directory;
    if let ItemKind::Unusable(why) = kind {
        return Err(Failure::failed(why));
    }
    let advice = advice_after_stop(item);
    let started = Instant::now();
    let peers = delivery.resolve(advice).await?;
    let has_bars = !dry_run;
    let bars = TransferBars::new(output, if has_bars { &peers.found } else { &[] });
    let bars = bars.with_events(output, path, &peers.found);
    let source = match kind {
        ItemKind::Stream(producer) => Source::stream(producer.clone().start()?),
        _ => path.into(),
    };
    let mut own = options.clone();
    // The reachable peers get the file, even if they are too few for the quorum.
    own.set_quorum(quorum.map(|quorum| quorum.min(peers.found.len()).max(1)));
    let labels = peers.clone();
    if has_bars {
        own.on_progress(Arc::new(bars.callback()));
        bars.name_files(path, &mut own);
    }
    if plan.lists_entries {
        printer::list_entries(output, &mut own, move |addr| labels.label(addr));
    }
    let transfer = delivery.node.transfer_to_all(source, peers.addresses()).plan(own);
    let has_several = plan.content.items.len() > 1;
    let has_one_peer = delivery.peers.len() == 1;
    let node = delivery.node.clone();
    let printer = Printer {
        output,
        node: &node,
        peers: &peers.found,
        path,
        has_several,
        has_one_peer,
        started,
    };
    if dry_run && !is_directory {
        let answers = peers.with(delivery.wait(advice, &bars, pin!(transfer.would_send())).await?);
        let size = path.metadata().map_err(|e| Failure::at(path, e))?.len();
        answers.iter().for_each(|(peer, answer)| printer.dry_run_file(peer, answer, size));
        let result = ItemResult::of("file", &answers, quorum);
        let is_needed = answers.iter().any(|(_, answer)| matches!(answer, Ok(true)));
        return Ok(ItemResult {
            is_unchanged: result.failure.is_none() && !result.is_skipped && !is_needed,
            ..result
        });
    }
    let mut sent = delivery.wait(advice, &bars, pin!(transfer.into_future())).await?;
    repeat_unknown(delivery, item, &bars, &mut sent).await?;
    let results = peers.with(sent);
    finish_progress(&bars, &peers, &results);
    if is_directory {
        let not_a_directory = || SourceError::NotADirectory(path.clone()).into();
        let reports = results.into_iter().map(|(peer, sent)| {
            (peer, sent.and_then(|sent| sent.tree.ok_or_else(not_a_directory)))
        });
        let reports: Vec<_> = reports.collect();
        reports
            .iter()
            .for_each(|(peer, report)| printer.directory(peer, report.as_deref(), dry_run));
        for (peer, report) in &reports {
            report.iter().for_each(|report| printer::warn_if_emptied(peer, report, options));
        }
        let result = ItemResult::of("directory", &reports, None);
        let entries = check_entries(
            reports.iter().flat_map(|(_, report)| report.as_deref()),
            options.strict(),
        );
        let first = reports.iter().find_map(|(_, report)| report.as_deref().ok());
        return Ok(ItemResult {
            directory_transfer: first.map(|report| report.id),
            failure: result.failure.or(entries.err()),
            ..result
        });
    }
    Ok(print_file(&printer, &peers, &bars, &results, quorum))
}

/// Returns what remains if the user stops the transfer of this item.
pub(super) fn advice_after_stop(Item { kind, options, .. }: &Item) -> &'static str {
    match kind {
        ItemKind::Directory if options.dry_run() => "stopped; a dry run changes nothing",
        _ if options.dry_run() => "stopped; nothing was sent",
        ItemKind::Directory => {
            "stopped; the peers keep the received files, so send the directory again to continue"
        }
        ItemKind::File if options.resume() => "stopped; send the file again to continue",
        _ => STOPPED,
    }
}

/// Sends a file once more to each host of ssh that may lack it after a lost login. Such a host
/// replaces files, so a second copy does no harm.
pub(super) async fn repeat_unknown(
    delivery: &mut Delivery,
    Item { path, kind, options }: &Item,
    bars: &TransferBars,
    sent: &mut [(SocketAddr, Result<Receipt, TransferError>)],
) -> Result<(), Failure> {
    let is_repeatable =
        options.retries() > 0 && options.quorum().is_none() && options.timeout().is_none();
    if !is_repeatable || *kind != ItemKind::File {
        return Ok(());
    }

    for (addr, result) in sent {
        if let (Err(TransferError::OutcomeUnknown { .. }), Some(session)) =
            (&*result, &delivery.session)
            && delivery.stop.guard(STOPPED, pin!(session.is_restored(*addr))).await?
        {
            let again =
                delivery.node.transfer_to_all(path, [*addr]).plan(options.clone()).into_future();
            // After another error, the first attempt can still have stored the file.
            if let Some((_, Ok(receipt))) = delivery.wait(STOPPED, bars, pin!(again)).await?.pop() {
                *result = Ok(receipt);
            }
        }
    }
    Ok(())
}

/// Ends the progress of each peer that has the item.
pub(super) fn finish_progress(
    bars: &TransferBars,
    peers: &Resolution,
    results: &Outcomes<'_, Receipt>,
) {
    for (addr, (_, result)) in peers.addresses().zip(results) {
        if let Ok(receipt) = result
            && has_arrived(receipt.tree.as_deref())
        {
            bars.finish(addr, receipt.bytes);
        }
    }
}

/// Prints the result of each peer for a file.
pub(super) fn print_file(
    printer: &Printer<'_>,
    peers: &Resolution,
    bars: &TransferBars,
    results: &Outcomes<'_, Receipt>,
    quorum: Option<usize>,
) -> ItemResult {
    let mut tallies = peers.addresses().map(|addr| bars.tally(addr));
    results
        .iter()
        .for_each(|(peer, result)| printer.file(peer, result, tallies.next().unwrap_or_default()));
    let digests: Vec<_> =
        results.iter().flat_map(|(_, result)| result).map(|receipt| receipt.digest).collect();
    let result = ItemResult::of("file", results, quorum);
    let good = digests.len();
    let all = results.len();
    if let Some(quorum) = quorum
        && result.failure.is_none()
        && good < all
    {
        printer.output.line(format_args!(
            "success: {good} of {all} peers have the file, and the quorum is {quorum}"
        ));
    }
    ItemResult { digest: digests.first().copied(), ..result }
}
