//! Transfer of one file, stream or directory of `octopii send` to all peers.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use octopii::transfer::{
    AckLevel, All, Digest, Exclude, Source, SourceError, Transfer, display_path, encode_name,
};
use octopii::{Address, OctopiiNode};
use tokio::time::Instant;

use super::stream::Producer;
use crate::args::{Ack, Send};
use crate::delivery::printer::{self, Printer};
use crate::delivery::{Delivery, check_entries, check_peers};
use crate::exit::Failure;
use crate::progress::Tally;

type ToAll = Transfer<All<Address>>;

/// Something to send.
#[derive(Debug, Clone)]
pub(super) struct Item {
    /// For a stream, its name at the peer.
    pub(super) path: PathBuf,
    pub(super) kind: Kind,
}

#[derive(Debug, Clone)]
pub(super) enum Kind {
    File,
    Stream(Producer),
    /// A directory, and the patterns for its content.
    Directory(Exclude),
}

/// Result of sending one item to all peers.
#[derive(Debug)]
pub(super) struct ItemResult {
    pub(super) path: PathBuf,
    /// Digest of the file, if a peer has received it.
    pub(super) digest: Option<Digest>,
    /// Whether every peer keeps what it has under this name.
    pub(super) is_skipped: bool,
    /// Whether a dry run has found the file at every peer.
    pub(super) is_unchanged: bool,
    pub(super) failure: Option<Failure>,
}

impl Item {
    pub(super) fn is_directory(&self) -> bool {
        matches!(self.kind, Kind::Directory(_))
    }

    pub(super) fn result(&self, outcome: Result<(), Failure>) -> ItemResult {
        ItemResult {
            path: self.path.clone(),
            digest: None,
            is_skipped: false,
            is_unchanged: false,
            failure: outcome.err(),
        }
    }

    /// Sends the item to all peers, and prints the result of each. With `has_several`, lines contain the path.
    pub(super) async fn send(
        &self,
        delivery: &mut Delivery<'_>,
        args: &Send,
        has_several: bool,
    ) -> ItemResult {
        let Delivery { node, output, dry_run, .. } = *delivery;
        if dry_run && !self.is_directory() {
            let asked = self.ask(delivery, args, has_several).await;
            return asked.unwrap_or_else(|failure| self.result(Err(failure)));
        }
        let advice = match self.kind {
            _ if dry_run => "stopped; a dry run changes nothing",
            Kind::Directory(_) => {
                "stopped; the peers keep the received files, so send the directory again to continue"
            }
            Kind::File if !args.no_resume => {
                "stopped; the peers keep the received part for a day, so send the file again to continue"
            }
            _ => "stopped before every peer had the file; send it again",
        };
        let started = Instant::now();
        let sent = delivery.run(advice, async |peers, bars| {
            let mut transfer = self.transfer(node, peers.addresses(), args)?.on_progress(bars.callback());
            if dry_run {
                let peers = peers.clone();
                // A second attempt would print all entries again.
                transfer = transfer.retries(0).dry_run().on_entry(move |addr, path, outcome| {
                    printer::dry_run_entry(output, &peers.label(addr), path, outcome);
                });
            } else if args.transfer.verbose > 0 && self.is_directory() {
                let peers = peers.clone();
                // The lines would tear the bars.
                bars.clear();
                transfer = transfer.on_progress(drop).on_entry(move |addr, path, outcome| {
                    printer::changed_entry(output, &peers.label(addr), path, outcome);
                });
            }
            let sent = peers.found.iter().zip(transfer.await);
            let sent = sent.map(|((label, addr), (_, result))| ((label.clone(), bars.tally(*addr)), result));
            let missing = peers.missing.iter().cloned();
            Ok(sent.chain(missing.map(|(label, e)| ((label, Tally::default()), Err(e.into())))).unzip())
        });
        let (peers, mut results): (Vec<_>, Vec<_>) = match sent.await.and_then(|sent| sent) {
            Ok(sent) => sent,
            Err(failure) => return self.result(Err(failure)),
        };
        let (has_one_peer, elapsed) = (peers.len() == 1, started.elapsed());
        let printer = Printer { output, path: &self.path, has_several, has_one_peer, elapsed };
        let is_skipped = results.iter().all(|result| result.as_ref().is_err_and(printer::is_skipped));
        if self.is_directory() {
            let not_a_directory = || SourceError::NotADirectory(self.path.clone()).into();
            let reports: Vec<_> =
                results.drain(..).map(|result| result?.tree.ok_or_else(not_a_directory)).collect();
            peers
                .iter()
                .zip(&reports)
                .for_each(|((peer, _), r)| printer.directory(peer, r.as_deref(), dry_run));
            let strict = args.directory.strict;
            let entries = || check_entries(reports.iter().flatten().map(|report| &**report), strict);
            let outcome = check_peers("directory", &reports, None).and_then(|()| entries());
            return ItemResult { is_skipped, ..self.result(outcome) };
        }
        peers.iter().zip(&results).for_each(|((peer, tally), result)| printer.file(peer, result, *tally));
        let outcome = check_peers("file", &results, args.quorum.map(usize::from));
        let (good, all) = (results.iter().flatten().count(), results.len());
        if let Some(quorum) = args.quorum.filter(|_| outcome.is_ok() && good < all) {
            output.line(format_args!(
                "success: {good} of {all} peers have the file, and the quorum is {quorum}"
            ));
        }
        let digest = results.iter().flatten().next().map(|receipt| receipt.digest);
        ItemResult { digest, is_skipped, ..self.result(outcome) }
    }

    /// Asks all peers whether they need the file, and prints the answer of each.
    async fn ask(
        &self,
        delivery: &mut Delivery<'_>,
        args: &Send,
        has_several: bool,
    ) -> Result<ItemResult, Failure> {
        let Delivery { node, output, .. } = *delivery;
        let asked = delivery.run("stopped; nothing was sent", async |peers, _| {
            let answers = self.transfer(node, peers.addresses(), args)?.would_send().await;
            let answers =
                peers.found.iter().zip(answers).map(|((label, _), (_, answer))| (label.clone(), answer));
            let missing = peers.missing.iter().cloned().map(|(label, e)| (label, Err(e.into())));
            Ok::<_, Failure>(answers.chain(missing).unzip())
        });
        let (peers, answers): (Vec<_>, Vec<_>) = asked.await??;
        let found = self
            .path
            .metadata()
            .map_err(|e| Failure::failed(format!("{}: {e}", display_path(&self.path))))?;
        let (has_one_peer, elapsed) = (peers.len() == 1, Duration::ZERO);
        let printer = Printer { output, path: &self.path, has_several, has_one_peer, elapsed };
        peers.iter().zip(&answers).for_each(|(peer, answer)| printer.dry_run_file(peer, answer, found.len()));
        let is_skipped = answers.iter().all(|answer| answer.as_ref().is_err_and(printer::is_skipped));
        let outcome = check_peers("file", &answers, args.quorum.map(usize::from));
        let is_unchanged =
            outcome.is_ok() && !is_skipped && !answers.iter().any(|answer| matches!(answer, Ok(true)));
        Ok(ItemResult { is_skipped, is_unchanged, ..self.result(outcome) })
    }

    /// Returns a transfer with the options of the command. Starts the producer of a stream.
    pub(super) fn transfer(
        &self,
        node: &OctopiiNode,
        peers: impl Iterator<Item = impl Into<Address>>,
        args: &Send,
    ) -> Result<ToAll, Failure> {
        let peers = peers.map(Into::into);
        let transfer = match &self.kind {
            Kind::File => file_options(node.transfer_to_all(&self.path, peers), args),
            Kind::Stream(producer) => {
                let transfer = node.transfer_to_all(Source::stream(producer.clone().start()?), peers);
                file_options(transfer.name(encode_name(&self.path)), args)
            }
            Kind::Directory(exclude) => {
                directory_options(node.transfer_to_all(&self.path, peers), args).filter(exclude.clone())
            }
        };
        let transfer = match &args.name {
            Some(name) => transfer.name(name),
            None => transfer,
        };
        let transfer = match args.transfer.is_compression_automatic() {
            true => transfer.compress_auto(),
            false => transfer.compress(args.transfer.compress),
        };
        Ok(args
            .transfer
            .timeout()
            .into_iter()
            .fold(transfer, Transfer::timeout)
            .retries(args.transfer.retries)
            .rate_limit(args.transfer.limit_rate.map_or(0, NonZeroU64::get)))
    }
}

fn file_options(mut transfer: ToAll, args: &Send) -> ToAll {
    if args.directory.archive {
        transfer = transfer.archive();
    }
    if args.no_resume {
        transfer = transfer.no_resume();
    }
    if let Some(quorum) = args.quorum {
        transfer = transfer.quorum(quorum.get());
    }
    let Some(ack) = args.ack else { return transfer };
    transfer.ack(match ack {
        Ack::Received => AckLevel::Received,
        Ack::Verified => AckLevel::Verified,
        Ack::Durable => AckLevel::Durable,
    })
}

fn directory_options(mut transfer: ToAll, args: &Send) -> ToAll {
    if args.identity.identity.is_none() {
        // Without an identity file, the command has a new node id each time.
        transfer = transfer.temporary_node_id();
    }
    if let Some(id) = &args.source_id {
        transfer = transfer.source_id(id);
    }
    let args = &args.directory;
    if args.checksum {
        transfer = transfer.checksum();
    }
    if args.delete {
        transfer = transfer.delete();
    }
    if let Some(entries) = args.max_delete {
        transfer = transfer.max_delete(entries);
    }
    if args.archive {
        transfer = transfer.archive();
    }
    if args.links {
        transfer = transfer.links();
    }
    if args.strict {
        transfer = transfer.strict();
    }
    transfer
}
