//! The transfers of `octopii get`: one item from its peer, or many small files in a bundle.

pub(crate) mod place;

use std::path::{Path, PathBuf};

use octopii_files::internal::{Fetch, FetchError, Fetched};
use octopii_ssh::internal::{Error, PeerName};
use octopii_transfer::{AckLevel, FailureCode, TransferError, TransferPlan, encode_name};
use octopii_transport::Address;
use octopii_vfs::internal::check_creatable;
use tokio::io::stdout;

use self::place::LocalPlace;
use crate::event::{Event, TransferKind};
use crate::job::CopyJob;
use crate::outcome::directory::DirectoryReport;
use crate::outcome::{Cause, Content, FileReport, Outcome, Skipped};
use crate::peer::Peer;
use crate::plan::{Item, ItemKind};
use crate::report::{Reached, TransferReporter};

/// Fetches the item. The future is large.
pub(crate) async fn item(
    job: CopyJob<'_>,
    item: &Item,
    peers: &[Reached],
    kind: TransferKind,
) -> Outcome {
    fetch(job, item, peers, &[], kind).await
}

/// Fetches a digest from the first of the `peers` that has it.
pub(crate) async fn from_any(job: CopyJob<'_>, item: &Item, peers: &[&Peer]) -> Outcome {
    match Peer::resolve_some(peers, job.node).await {
        Ok(found) => fetch(job, item, &found.reached, &found.silent, TransferKind::Item).await,
        Err(error) => Outcome::of_error(item, &peers[0].name(), error.into()),
    }
}

/// Only a digest has several `peers`, and `silent` ones that it asks last.
async fn fetch(
    job: CopyJob<'_>,
    item: &Item,
    peers: &[Reached],
    silent: &[Address],
    kind: TransferKind,
) -> Outcome {
    let mut options = item.options.clone();
    let place = LocalPlace::of(item, &mut options);
    let named = named_as_typed(item, peers);
    let reporter = TransferReporter::begin(job, &place::name_of(item), &named, kind, &mut options);

    let fetched = request(job, item, peers, silent, place.as_ref(), options).dial_once().await;
    let fetched = fetched.or_else(FetchError::into_fetched);
    let sender = fetched.as_ref().map_or(peers[0].1, |fetched| fetched.peer);
    let name = named.iter().find(|(_, addr)| *addr == sender).map(|(name, _)| name.clone());
    // This machine can have had the content of a digest already.
    let name = name.unwrap_or_else(|| PeerName::node(&sender.into()));
    let outcome = match fetched {
        Ok(fetched) => {
            place.iter().for_each(|place| place.warn_if_numbered(job, &fetched.path));
            arrived(item, &name, fetched)
        }
        Err(error) => failed(item, &name, place.as_ref(), error),
    };
    reporter.complete(sender, Outcome { peer: name.to_string(), ..outcome })
}

/// Fetches the files in one transfer. Returns an outcome for each one that has arrived.
pub(crate) async fn bundle(
    job: CopyJob<'_>,
    items: &[&Item],
    peer: &Reached,
) -> Result<Vec<Option<Outcome>>, FetchError> {
    let first = items[0];
    let mut options = first.options.clone();
    let dir = first.landing.as_ref().and_then(|it| it.destination.clone()).unwrap_or_default();
    let named = named_as_typed(first, std::slice::from_ref(peer));
    let source = first.path.with_file_name("");
    let reporter =
        TransferReporter::begin(job, &source, &named, TransferKind::Bundle, &mut options);

    let paths = items.iter().map(|item| encode_name(&item.path)).collect();
    let (whole, mut files) =
        job.node.fetch(peer.1, "", dir).plan(options).dial_once().bundle(paths).await?;
    reporter.end(peer.1, Some(whole.bytes));
    for warning in whole.tree.iter().flat_map(|report| &report.warnings) {
        job.emit(Event::Warning(format!("{}  {warning}", named[0].0)));
    }

    let outcome =
        |item: &&Item| Some(arrived(item, &peer.0, files.remove(item.path.file_name()?)?));
    Ok(items.iter().map(outcome).collect())
}

/// Returns the fetch of an item. Without a `place`, it writes to standard output.
fn request(
    job: CopyJob<'_>,
    item: &Item,
    peers: &[Reached],
    silent: &[Address],
    place: Option<&LocalPlace>,
    options: TransferPlan,
) -> Fetch {
    let addresses = peers.iter().map(|(_, addr)| Address::from(addr)).chain(silent.iter().cloned());
    let path = encode_name(&item.path);
    let fetch = match (&item.kind, place.map(|place| &place.destination)) {
        (ItemKind::Digest(digest), Some(to)) => job.node.fetch_digest(*digest, addresses, to),
        (ItemKind::Digest(digest), None) => {
            job.node.fetch_digest(*digest, addresses, "").into_writer(stdout())
        }
        (_, Some(to)) => job.node.fetch(peers[0].1, path, to),
        (_, None) => job.node.fetch(peers[0].1, path, "").into_writer(stdout()),
    };
    fetch.plan(options)
}

/// Gives a host the name of the argument that has named the item.
fn named_as_typed(item: &Item, peers: &[Reached]) -> Vec<Reached> {
    match (&item.landing, peers) {
        (Some(landing), [(name, addr)]) if name.is_host() => {
            vec![(landing.argument.clone(), *addr)]
        }
        _ => peers.to_vec(),
    }
}

fn arrived(item: &Item, peer: &PeerName, fetched: Fetched) -> Outcome {
    let Fetched { path, digest, bytes, resumed, duration, tree, .. } = fetched;
    let is_on_disk = !path.is_empty();
    let outcome = match tree {
        Some(report) => {
            Outcome::new(item, peer, Content::Directory(DirectoryReport::from(*report)))
        }
        None if item.options.dry_run() => predict(item, peer, &path, bytes, resumed),
        None => {
            let file = FileReport {
                name: path.file_name().map(PathBuf::from),
                bytes,
                resumed,
                sha256: Some(digest),
                level: Some(if is_on_disk { AckLevel::Durable } else { AckLevel::Verified }),
                ..FileReport::default()
            };
            Outcome::new(item, peer, Content::File(file))
        }
    };
    let path = Some(if is_on_disk { path } else { "-".into() });
    Outcome { path, seconds: duration.as_secs_f64(), ..outcome }
}

/// Returns the outcome of a dry run for a file, of which `copy` has `equal` bytes.
fn predict(item: &Item, peer: &PeerName, copy: &Path, size: u64, equal: u64) -> Outcome {
    // An empty file has all its bytes even if it is missing.
    let is_unchanged = equal == size && copy.metadata().is_ok_and(|found| found.len() == size);
    if !is_unchanged && let Err(e) = check_creatable(copy) {
        return Outcome::failed(item, peer, Cause::Refused, &Error::at(copy, e));
    }
    Outcome::planned(item, peer, !is_unchanged, size)
}

fn failed(item: &Item, peer: &PeerName, place: Option<&LocalPlace>, error: FetchError) -> Outcome {
    let cause = match &error {
        FetchError::Transfer(TransferError::Unacceptable(refusal)) => match refusal.code {
            FailureCode::Skipped => Cause::Skipped,
            FailureCode::Busy => Cause::Busy,
            _ => Cause::Refused,
        },
        FetchError::Transfer(error) => Cause::of(error),
        FetchError::Timeout(_) => Cause::Timeout,
        error => Cause::of_kind(Error::from(error.clone()).kind()),
    };
    let described = describe(item, peer, place, error.clone());
    let outcome = Outcome::failed(item, peer, cause, &described);
    match error {
        FetchError::Transfer(TransferError::Unacceptable(refusal)) if cause == Cause::Skipped => {
            let path = place.map(|place| place.copy.clone());
            let skipped = Skipped::Reason(refusal.message);
            Outcome { path, skipped, success: true, error: None, ..outcome }
        }
        _ => outcome,
    }
}

/// Returns the message for an error. Those of the destination are worded for the sender, and have no
/// path.
pub(crate) fn describe(
    item: &Item,
    peer: &PeerName,
    place: Option<&LocalPlace>,
    error: FetchError,
) -> Error {
    use TransferError::{StorageFull, Store, Unacceptable};
    match (error, place) {
        (
            FetchError::Transfer(error @ (Unacceptable(_) | StorageFull(_) | Store { .. })),
            Some(to),
        ) => to.describe(&error),
        (error @ FetchError::Transfer(Unacceptable(_)), None) => {
            Error::at(&place::name_of(item), error)
        }
        // Its message would promise that another fetch continues the file.
        (FetchError::Interrupted { reason, .. }, None) => Error::failed(format!(
            "standard output is incomplete: {peer} stopped sending ({reason}); discard the output, \
             and start again"
        )),
        (error, _) => Error::of_peer(peer, error),
    }
}
