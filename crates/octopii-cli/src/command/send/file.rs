//! `octopii send` for files and standard input.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use octopii::transfer::{AckLevel, Source, display_path};
use octopii::{Address, Receipt, TransferError};
use serde_json::json;
use tokio::time::Instant;

use super::stream::Producer;
use super::{ItemResult, Sender, is_skipped};
use crate::args::Ack;
use crate::compat;
use crate::exit::{Failure, one_line};
use crate::output::bytes;
use crate::progress::{Tally, TransferBars};
use crate::resolve::{Resolution, resolve_all};

#[derive(Debug, Clone)]
pub(super) enum Chunk {
    Stream { name: String, producer: Producer },
    File(PathBuf),
}

/// Sends a file or a stream to all peers, and prints the result of each.
pub(super) async fn send(
    sender: &Sender<'_>,
    chunk: Chunk,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> ItemResult {
    let Sender { node, output, args, peers, .. } = *sender;
    let is_stream = matches!(chunk, Chunk::Stream { .. });
    let (path, source) = match chunk {
        Chunk::File(path) => (path.display().to_string(), Source::from(path)),
        Chunk::Stream { name, producer } => match producer.start() {
            Ok(stream) => (name, Source::stream(stream)),
            Err(failure) => return ItemResult { path: name, digest: None, failure: Some(failure) },
        },
    };
    // Resolve the names again for each file, because addresses can change.
    let Resolution { found, missing } = tokio::select! {
        peers = resolve_all(node, peers) => peers,
        () = stop.as_mut() => {
            let failure = Failure::stopped("stopped before anything was sent");
            return ItemResult { path, digest: None, failure: Some(failure) };
        }
    };
    let bars = TransferBars::new(output, &found);
    let mut transfer = node
        .transfer_to_all(source, found.iter().map(|peer| peer.addr))
        .on_progress(bars.callback())
        .timeout(args.timeout)
        .retries(args.retries)
        .rate_limit(args.limit_rate.map_or(0, NonZeroU64::get))
        .compress(args.compress)
        .ack(match args.ack {
            Ack::Received => AckLevel::Received,
            Ack::Verified => AckLevel::Verified,
            Ack::Durable => AckLevel::Durable,
        });
    if is_stream {
        transfer = transfer.name(&path);
    }
    if args.no_resume {
        transfer = transfer.no_resume();
    }
    if let Some(quorum) = args.quorum {
        transfer = transfer.quorum(quorum.get());
    }
    let started = Instant::now();
    let mut sending = transfer.into_future();
    let results = tokio::select! {
        results = &mut sending => results,
        () = stop => {
            bars.clear();
            // Dropping the future first would cancel the transfer, and the receiver would remove its partial
            // file.
            node.shutdown().await;
            let failure = match is_stream || args.no_resume {
                true => "stopped before every peer had the file; send it again",
                false => "stopped; the peers keep the received part for a day, so send the file again to continue",
            };
            return ItemResult { path, digest: None, failure: Some(Failure::stopped(failure)) };
        }
    };
    bars.clear();
    let sent = found.into_iter().zip(results);
    let sent = sent.map(|(peer, (addr, result))| (peer.name, bars.tally(addr), result));
    let missing = missing.into_iter().map(|(name, error)| (name, Tally::default(), Err(error.into())));
    let mut results = Vec::new();
    for (name, tally, result) in sent.chain(missing) {
        print_sent(sender, &path, &name, &result, (tally, started.elapsed()));
        results.push(result);
    }
    let quorum = args.quorum.map(usize::from);
    let failure = delivery_failure(&results, quorum);
    let good = results.iter().flatten().count();
    if let (None, Some(quorum)) = (&failure, quorum)
        && good < results.len()
    {
        output.line(format_args!(
            "success: {good} of {} peers have the file, and the quorum is {quorum}",
            results.len()
        ));
    }
    let digest = results.iter().flatten().next().map(|receipt| receipt.digest);
    ItemResult { path, digest, failure }
}

/// Returns the error of the command if too few peers have the file.
fn delivery_failure(results: &[Result<Receipt, TransferError>], quorum: Option<usize>) -> Option<Failure> {
    if let [Err(error)] = results
        && !is_skipped(error)
    {
        return Some(Failure::transfer(error));
    }
    let good = results.iter().filter(|result| result.as_ref().err().is_none_or(is_skipped)).count();
    let missing = results.len() - good;
    let unreachable = |result: &Result<_, _>| matches!(result, Err(TransferError::Connect(_)));
    match quorum {
        _ if missing == 0 => None,
        Some(quorum) if good >= quorum => None,
        _ if good == 0 && results.iter().all(unreachable) => {
            Some(Failure::unreachable("no peer received the file"))
        }
        _ if good == 0 => Some(Failure::failed("no peer received the file")),
        Some(quorum) => Some(Failure::failed(format!("{good} peers received the file, not {quorum}"))),
        None => {
            Some(Failure::failed(format!("{missing} of {} peers did not receive the file", results.len())))
        }
    }
}

/// Prints the result of one peer. A failed transfer has taken `elapsed`.
fn print_sent(
    sender: &Sender<'_>,
    path: &str,
    peer: &Address,
    result: &Result<Receipt, TransferError>,
    (tally, elapsed): (Tally, Duration),
) {
    let Tally { resumed, resent, verified, .. } = tally;
    let name = if sender.has_several { format!("{}  ", one_line(path)) } else { String::new() };
    let mut object = json!({
        "path": path,
        "peer": peer,
        "name": null,
        "success": result.is_ok(),
        "bytes": verified,
        "resumed": resumed,
        "resent": resent,
        "sent_bytes": null,
        "sha256": null,
        "level": null,
        "seconds": elapsed.as_secs_f64(),
        "error": null,
    });
    let line = match result {
        Ok(Receipt { digest, bytes: size, name: received, sent_bytes, level, duration, .. }) => {
            object["name"] = json!(received.as_deref().map(display_path));
            object["bytes"] = json!(size);
            object["sent_bytes"] = json!(sent_bytes);
            object["sha256"] = json!(digest.to_string());
            object["level"] = json!(level.to_string());
            object["seconds"] = json!(duration.as_secs_f64());
            let mut notes = Vec::new();
            if let Some(received) =
                received.as_deref().filter(|name| Path::new(path).file_name() != name.file_name())
            {
                notes.push(format!("as {}", display_path(received)));
            }
            if resumed > 0 {
                notes.push(format!("{} already there", bytes(resumed)));
            }
            if sent_bytes + resumed < *size && *sent_bytes > 0 {
                notes.push(format!("{} uploaded", bytes(*sent_bytes)));
            }
            let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
            format!("{digest}  {name}{peer}  {}{notes} in {duration:.2?}, {level}", bytes(*size))
        }
        Err(error) => {
            object["error"] = json!(error.to_string());
            if is_skipped(error) {
                let line = format!("{name}{peer}  skipped: {}", one_line(error));
                return sender.output.result(line, &compat::sent_file(object));
            }
            if sender.peers.len() == 1 {
                // The command ends with this error.
                return sender.output.object(&compat::sent_file(object));
            }
            if matches!(error, TransferError::Unfinished) {
                format!("{name}{peer}  stopped, because the quorum has the file; send it again to continue")
            } else {
                format!("{name}{peer}  failed: {}", one_line(error))
            }
        }
    };
    sender.output.result(line, &compat::sent_file(object));
}
