//! `octopii send`.

mod hosts;
mod item;
mod paired;
mod stream;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use octopii::transfer::{TicketUse, check_file_name, display_path, encode_name};
use octopii::{Address, OctopiiRuntime};
use serde_json::json;

use crate::args::{Send, Target, exit_with_usage_error};
use crate::command::send::item::{Item, ItemResult, Kind};
use crate::command::send::stream::Producer;
use crate::delivery::list;
use crate::delivery::patterns::{Patterns, check_standard_input};
use crate::delivery::{Delivery, LabelledPeer};
use crate::exit::Failure;
use crate::identity::{require_identity, start_temporary_node};
use crate::output::{Output, WithName, counted};
use crate::process::signals::stop_signal;
use crate::ticket;

/// Time limit for asking nodes for the members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Send) -> Result<(), Failure> {
    let (mut paths, peers) = args.split_peers();
    let hosts = hosts::split(&mut paths, !peers.is_empty() || args.to_all);
    let receivers = peers.len() + hosts.len();
    let uses_ticket = receivers == 0 && !args.to_all;
    let ticket = if uses_ticket { paths.pop_if(|last| last.as_os_str() == "-") } else { None };
    if paths.is_empty() {
        exit_with_usage_error("name the files to send first");
    }
    if !uses_ticket && std::env::var_os(ticket::VARIABLE).is_some() {
        exit_with_usage_error("use either a ticket or peers, not both");
    }
    if args.to_all && !peers.is_empty() {
        exit_with_usage_error("use either --to-all or the addresses of peers, not both");
    }
    if args.name.is_some() && paths.len() > 1 {
        exit_with_usage_error("--as works for one file or directory");
    }
    let is_address = |path: &PathBuf| path.to_str().is_some_and(|text| text.parse::<Address>().is_ok());
    if uses_ticket && paths.iter().any(|path| is_address(path) && !path.exists()) {
        exit_with_usage_error("name all files first, and then the peers");
    }
    // Detect invalid paths before connecting.
    check_standard_input(
        &args.directory,
        &args.files_from,
        usize::from(ticket.is_some()) + usize::from(args.stdin),
    );
    let mut items = match Producer::of(&args)? {
        Some(producer) => vec![stream_item(&paths, producer, receivers)?],
        None => path_items(paths, &Patterns::read(&args.directory)?, *output, receivers)?,
    };
    if let Some(list) = &args.files_from {
        let [Item { path, kind: Kind::Directory(exclude) }] = &mut items[..] else {
            exit_with_usage_error(
                "with --files-from, name the one directory below which its paths begin, such as .",
            );
        };
        exclude.select(list::read(list, path, args.directory.recursive)?);
        if args.directory.delete {
            exclude.protected().map_err(Failure::failed)?;
        }
    }
    if args.quorum.is_some() && items.iter().any(Item::is_directory) {
        return Err(Failure::failed("a directory has no quorum: leave out --quorum, and wait for all peers"));
    }
    if uses_ticket && args.quorum.is_some_and(|quorum| quorum.get() > 1) {
        exit_with_usage_error("the quorum is larger than the number of peers, 1");
    }
    if !uses_ticket && args.issued.advertise.is_some() {
        exit_with_usage_error("--advertise is for a printed ticket: leave it out, or the peers");
    }
    if args.watch && (uses_ticket || !matches!(items[..], [Item { kind: Kind::Directory(_), .. }])) {
        exit_with_usage_error("--watch works for one directory, and hosts or the addresses of peers");
    }
    if uses_ticket {
        let ticket = ticket::read(ticket.as_deref().map(Path::as_os_str), TicketUse::Send)?;
        return paired::send(runtime, *output, &args, &items, ticket).await;
    }
    let identity = args.identity.identity.as_deref();
    let peers = if args.to_all { members(runtime, &args).await? } else { peers };
    let receivers = peers.len() + hosts.len();
    if args.quorum.is_some_and(|quorum| quorum.get() > receivers) {
        exit_with_usage_error(format_args!("the quorum is larger than the number of peers, {receivers}"));
    }
    if !hosts.is_empty() {
        return hosts::send(runtime, *output, &args, &items, &hosts).await;
    }
    require_identity(&peers, identity)?;
    let stop = pin!(stop_signal(false)?);
    let bind = octopii::network::client_bind_address(&peers);
    let (node, _dir) = start_temporary_node(runtime, bind, identity, |builder| builder).await?;
    let peers: Vec<_> = peers.into_iter().map(LabelledPeer::from).collect();
    let delivery =
        Delivery { node: &node, peers: &peers, output: *output, stop, dry_run: args.directory.dry_run };
    let outcome = send_all(delivery, &items, &args).await;
    node.shutdown().await;
    outcome
}

/// Sends the items one after the other, and prints the results.
async fn send_all(mut delivery: Delivery<'_>, items: &[Item], args: &Send) -> Result<(), Failure> {
    if args.watch {
        return watch::watch(&mut delivery, &items[0], args).await;
    }
    let mut results = Vec::new();
    for item in items {
        let result = item.send(&mut delivery, args, items.len() > 1).await;
        let is_stopped = result.failure.as_ref().is_some_and(Failure::is_stop);
        results.push(result);
        if is_stopped {
            break;
        }
    }
    if items.len() > 1 {
        print_summary(delivery.output, args, &results, items.len(), delivery.peers.len());
    }
    exit_result(results)
}

async fn members(runtime: &OctopiiRuntime, args: &Send) -> Result<Vec<Address>, Failure> {
    let identity = args.identity.identity.clone();
    require_identity(&args.nodes.concat(), identity.as_deref())?;
    let target = Target { nodes: args.nodes.clone(), timeout: MEMBERS_TIMEOUT, identity };
    Ok(crate::members::members(runtime, target).await?.into_iter().collect())
}

fn stream_item(names: &[PathBuf], producer: Producer, peers: usize) -> Result<Item, Failure> {
    let (option, what) = match producer {
        Producer::Stdin => ("--stdin", "standard input"),
        Producer::Command { .. } => ("--exec", "the output of a command"),
    };
    match (names, peers) {
        ([name], 0 | 1) => {
            // The peer would refuse the name only after the command has started.
            check_file_name(&encode_name(name)).map_err(|why| {
                Failure::failed(format!("{}: {why}; choose another one", display_path(name)))
            })?;
            Ok(Item { path: name.clone(), kind: Kind::Stream(producer) })
        }
        ([_], _) => Err(Failure::failed(format!(
            "{what} can be sent to one peer only: write it to a file, and send that file"
        ))),
        _ => Err(Failure::failed(format!("{option} takes one name for the received file"))),
    }
}

/// Checks the paths. Prints and omits those that the patterns exclude.
fn path_items(
    paths: Vec<PathBuf>,
    patterns: &Patterns,
    output: Output,
    peers: usize,
) -> Result<Vec<Item>, Failure> {
    let is_alone = paths.len() == 1;
    let (excluded, paths): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| patterns.excludes(path, is_alone));
    if paths.is_empty() {
        return Err(Failure::failed(
            "the patterns exclude every path, so nothing was sent; to apply them only inside a directory, name it alone, with a slash at the end",
        ));
    }
    for path in &excluded {
        let object = json!({ "event": "excluded" }).with_name("path", path);
        output.result(format_args!("{}  excluded", display_path(path)), &object);
    }
    let item = |path: PathBuf| {
        let metadata = std::fs::metadata(&path).map_err(|e| {
            let hint = if peers == 0 {
                "; a host has a colon, as in web1:, and the address of a peer has a port, such as web1:4700"
            } else {
                ""
            };
            Failure::failed(format!("{}: {e}{hint}", display_path(&path)))
        })?;
        if metadata.is_dir() || metadata.is_file() {
            std::fs::File::open(&path)
                .map_err(|e| Failure::failed(format!("cannot read {}: {e}", display_path(&path))))?;
        }
        if metadata.is_dir() {
            let exclude = patterns.inside(&path, is_alone)?;
            return Ok(Item { path, kind: Kind::Directory(exclude) });
        }
        if !metadata.is_file() {
            return Err(Failure::failed(format!(
                "{} is neither a file nor a directory",
                display_path(&path)
            )));
        }
        Ok(Item { path, kind: Kind::File })
    };
    let items = paths.iter().cloned().map(item).collect::<Result<_, _>>()?;
    check_names_differ(&paths)?;
    Ok(items)
}

/// Fails if two sources have one name. At a peer that replaces, the second would destroy the first.
fn check_names_differ(paths: &[PathBuf]) -> Result<(), Failure> {
    let mut known = BTreeMap::new();
    for path in paths {
        let real =
            path.canonicalize().map_err(|e| Failure::failed(format!("{}: {e}", display_path(path))))?;
        let name = path.file_name().or(real.file_name()).unwrap_or_default().to_owned();
        if let Some((other, other_real)) = known.insert(name.clone(), (path, real.clone()))
            && other_real != real
        {
            return Err(Failure::failed(format!(
                "{} and {} would both arrive as {}: rename one, or send the directories above them",
                display_path(other),
                display_path(path),
                display_path(Path::new(&name)),
            )));
        }
    }
    Ok(())
}

/// Prints the results of the items. There are fewer results than `items` if the user has stopped the command.
fn print_summary(output: Output, args: &Send, results: &[ItemResult], items: usize, peers: usize) {
    let good = results.iter().filter(|result| result.failure.is_none()).count();
    let skipped = results.iter().filter(|result| result.is_skipped).count();
    let verb = if args.directory.dry_run { "would be sent" } else { "sent" };
    let unchanged = results.iter().filter(|result| result.is_unchanged).count();
    let others = [(unchanged, "unchanged"), (skipped, "skipped")].into_iter().filter(|(count, _)| *count > 0);
    let others = others.map(|(count, what)| format!(", {count} {what}")).collect::<Vec<_>>().concat();
    let mut lines = vec![format!(
        "{} of {items} {verb} to {}{others}",
        good - skipped - unchanged,
        counted(peers as u64, "peer")
    )];
    for result in results {
        let digest = result.digest.map_or_else(|| "-".repeat(64), |digest| digest.to_string());
        let reason = match &result.failure {
            Some(failure) => format!("  ({failure})"),
            None if result.is_skipped => "  (skipped)".to_owned(),
            None if result.is_unchanged => "  (unchanged)".to_owned(),
            None => String::new(),
        };
        lines.push(format!("{digest}  {}{reason}", display_path(&result.path)));
    }
    let items = results.iter().map(|result| {
        json!({
            "skipped": result.is_skipped,
            "unchanged": result.is_unchanged,
            "sha256": result.digest.map(|digest| digest.to_string()),
            "error": result.failure.as_ref().map(ToString::to_string),
        })
        .with_name("path", &result.path)
    });
    let items: Vec<_> = items.collect();
    output.result(
        lines.join("\n"),
        &json!({ "event": "summary", "sent": good, "peers": peers, "items": items }),
    );
}

/// Returns the result of the whole command.
fn exit_result(mut results: Vec<ItemResult>) -> Result<(), Failure> {
    let all = results.len();
    let mut failures: Vec<_> = results.iter_mut().filter_map(|result| result.failure.take()).collect();
    match (failures.pop(), failures.len()) {
        (None, _) => Ok(()),
        (Some(only), 0) if all == 1 || only.is_stop() => Err(only),
        (Some(last), _) if last.is_stop() => Err(last),
        (Some(last), others) if others + 1 == all && last.is_unreachable() => {
            match failures.iter().all(Failure::is_unreachable) {
                true => Err(Failure::unreachable("no peer could be reached")),
                false => Err(Failure::failed(format!("{all} of {all} did not reach all peers"))),
            }
        }
        (Some(_), others) => Err(Failure::failed(format!("{} of {all} did not reach all peers", others + 1))),
    }
}
