//! `octopii send --watch`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::try_join_all;
use octopii::Address;
use octopii::transfer::{Watch, WatchEvent};
use octopii_ssh::internal::{RemoteHost, STOPPED_AT_START, Session};
use serde_json::json;
use tokio::time::sleep;

use super::describe_absent;
use super::destination_groups::DestinationGrouper;
use super::item::ItemSender;
use crate::delivery::{Delivery, printer, report_watch};
use crate::exit::{Failure, one_line};
use crate::output::Output;
use crate::output::log::ADVICE;
use crate::plan::{Plan, PushContent, SendItem};

/// Time after the start of the first watch from which a host without a connection counts as late.
/// It leaves room for a password, or for the logins to a fleet.
const LATE_LOGIN: Duration = Duration::from_secs(10);

/// Sends a directory and its changes until the user stops the command. Prints a line for each
/// transfer.
pub(super) async fn watch(
    delivery: &mut Delivery,
    plan: &Plan<PushContent>,
) -> Result<(), Failure> {
    let Delivery { node, peers, output, stop, session, .. } = delivery;
    let sender = ItemSender { node, output: *output, plan };
    let session = session.as_ref();
    let has_started = Cell::new(session.is_none());
    let watching = async {
        match session {
            Some(session) => watch_hosts(sender, session, &has_started).await,
            None => watch_peers(sender, peers).await,
        }
    };
    match stop.guard_transfer(node, STOPPED_AT_START, pin!(watching)).await {
        Ok(outcome) => outcome,
        // A signal is the regular end.
        Err(_) if has_started.get() => {
            if let Some(session) = session {
                warn_of_unreached(session.hosts(), "has stopped before it could connect to");
            }
            Ok(())
        }
        Err(stopped) => Err(stopped.into()),
    }
}

/// Starts a watch for each group of hosts whose logins end at about the same time.
///
/// A login that fails before the first watch starts is probably a mistake, and ends the command. A
/// later one is repeated for ever, unless the host has answered and refused it.
async fn watch_hosts(
    sender: ItemSender<'_>,
    session: &Session,
    has_started: &Cell<bool>,
) -> Result<(), Failure> {
    let hosts = session.hosts();
    let grouper = DestinationGrouper::new(hosts.len());
    let absent = Cell::new(0);
    let watch_host = async |(at, host): (usize, &RemoteHost)| {
        let addr = loop {
            match host.first_login().await {
                Ok(addr) => break addr,
                Err(error) if has_started.get() && error.is_silence() => host.restore().await,
                Err(error) if has_started.get() => return Err(Failure::failed(error)),
                Err(_) => {
                    absent.set(absent.get() + 1);
                    grouper.leave(at);
                    return Ok(());
                }
            };
        };

        let peer = (host.target().to_string(), addr.into());
        let Some(peers) = grouper.join(at, 0, peer).await else { return Ok(()) };
        if absent.get() > 0 {
            let absent = describe_absent(absent.get(), hosts.len());
            let message = format!("{absent}, and --watch starts only if every host is ready");
            return Err(Failure::failed(message));
        }

        let is_first_watch = !has_started.get();
        has_started.set(true);
        tokio::select! {
            ended = watch_peers(sender, &peers) => ended,
            never = warn_of_late_hosts(hosts), if is_first_watch => match never {},
        }
    };
    try_join_all(hosts.iter().enumerate().map(watch_host)).await?;
    Ok(session.first_logins().await?)
}

/// The login to a silent host fails only after minutes. Until then, the user would read nothing but
/// "in sync" from the other hosts.
async fn warn_of_late_hosts(hosts: &[RemoteHost]) -> Infallible {
    sleep(LATE_LOGIN).await;
    warn_of_unreached(hosts, "has not connected yet to");
    std::future::pending().await
}

fn warn_of_unreached(hosts: &[RemoteHost], situation: &str) {
    let unreached = hosts.iter().filter(|host| host.addr().is_none());
    let names: Vec<_> = unreached.map(|host| host.target().to_string()).collect();
    if !names.is_empty() {
        tracing::warn!(target: ADVICE, "--watch {situation} {}", names.join(", "));
    }
}

async fn watch_peers(sender: ItemSender<'_>, peers: &[(String, Address)]) -> Result<(), Failure> {
    let ItemSender { node, output, plan } = sender;
    let dir = &plan.items()[0];
    let mut options = dir.options.clone();
    report_watch(output, peers, &dir.path, &mut options);
    if plan.lists_entries {
        printer::list_entries(output, &mut options, |addr| addr.to_string());
    }

    let addresses = peers.iter().map(|(_, address)| address.clone());
    let transfer = node.transfer_to_all(&dir.path, addresses).plan(options);
    let watch = transfer.watch().map_err(Failure::failed)?;
    print_events(output, dir, peers, watch).await
}

async fn print_events(
    output: Output,
    dir: &SendItem,
    peers: &[(String, Address)],
    mut watch: Watch,
) -> Result<(), Failure> {
    let label = |address: &Address| {
        let known = peers.iter().find(|peer| peer.1 == *address);
        known.map_or_else(|| address.to_string(), |peer| peer.0.clone())
    };
    let mut has_started = false;
    let mut interrupted = BTreeSet::new();
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                // The report does not count the directories that have not changed.
                if report.removed > 0
                    && dir.path.read_dir().is_ok_and(|mut names| names.next().is_none())
                {
                    printer::warn_if_emptied(&label(&peer), &report, &dir.options);
                }
                printer::changes(
                    output,
                    &label(&peer),
                    "sent",
                    &report,
                    in_step,
                    interrupted.remove(&peer),
                );
            }
            WatchEvent::Interrupted { peer, error } => {
                printer::interruption(output, &label(&peer), error);
                interrupted.insert(peer);
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Err(Failure::failed(error)),
            WatchEvent::Unwatched { error } => output.quiet(false).result(
                format_args!("not watched: {}; waiting for the directory", one_line(&error)),
                &json!({ "event": "unwatched", "error": error.to_string() }),
            ),
            _ => {}
        }
        has_started = true;
    }
    Err(Failure::failed("the node has shut down"))
}
