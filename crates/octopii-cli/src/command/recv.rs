//! `octopii recv`.

mod arrival;
mod progress;
mod stdout;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;

use octopii::transfer::{INBOX, InboxPolicy, Pairing, PairingError, TicketUse, TreeInbox, display_path};
use octopii::vfs::{RealVfs, Vfs};
use octopii::{HttpSettings, OctopiiNode, OctopiiRuntime};
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::args::{Recv, exit_with_usage_error};
use crate::command::recv::arrival::Arrival;
use crate::command::recv::progress::ReceiveBars;
use crate::command::recv::stdout::Stdout;
use crate::exit::Failure;
use crate::http::HttpPort;
use crate::identity::{check_bind, start_temporary_node};
use crate::output::{CommandLine, Output, counted};
use crate::process::signals::stop_signal;
use crate::ticket;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, mut args: Recv) -> Result<(), Failure> {
    let (dir, ticket) = args.split_ticket();
    args.dir = dir;
    let ticket = ticket::read(ticket.as_deref(), TicketUse::Receive)?;
    if args.bind.is_some() && ticket.is_some() {
        exit_with_usage_error("use either a ticket or --bind, not both");
    }
    let has_http = args.http.http.is_some();
    if has_http && (ticket.is_some() || args.stdout) {
        exit_with_usage_error("--http works neither with a ticket nor with --stdout");
    }
    let for_peers = ticket.is_none() && (args.bind.is_some() || args.identity.identity.is_some() || has_http);
    if for_peers && args.issued.advertise.is_some() {
        exit_with_usage_error(
            "--advertise is for a printed ticket: use --listen instead of --bind and --identity",
        );
    }
    if for_peers {
        let identity = args.identity.identity.as_deref();
        check_bind("recv", &[&args.dir], args.bind.unwrap_or(LOCAL), identity)?;
    }
    match args.stdout {
        true if args.dir != Path::new(".") => {
            exit_with_usage_error("use either a directory or --stdout, not both")
        }
        true => {}
        false => prepare_directory(&args.dir)?,
    }
    let mut stop = pin!(stop_signal(false)?);
    let (arrived, mut arrivals) = mpsc::channel(1024);
    let stdout = args.stdout.then(|| Stdout::new(arrived.clone()));
    let bars = ReceiveBars::new(*output);
    let holds_ticket = ticket.is_some();
    let node = match holds_ticket {
        true => None,
        false => match listen(runtime, *output, &args, &bars, arrived.clone(), stdout.as_ref()).await {
            Err(e) if !for_peers => {
                tracing::warn!("local nodes cannot send to this command: {e}");
                None
            }
            node => Some(node?),
        },
    };
    let pairing = match for_peers {
        true => None,
        false => {
            let other = CommandLine::new("send FILE").typed(|name| name == "links");
            let pairing =
                ticket::pair(runtime, *output, ticket, TicketUse::Send, other, &args.issued).await?;
            let (files, trees) = policies(&args, arrived);
            match &stdout {
                Some(stdout) => pairing.accept(bars.watch(stdout.clone()), stdout.clone()),
                None => pairing.accept(bars.watch(files), bars.watch(trees)),
            }
            Some(pairing)
        }
    };
    let mut remaining = args.count.unwrap_or(u64::MAX);
    let mut outcome = {
        let serves_many = args.issued.keep && !holds_ticket;
        let mut receiving = pin!(receive_all(pairing.as_ref(), serves_many, node.is_some()));
        loop {
            if remaining == 0 {
                break Ok(());
            }
            tokio::select! {
                () = &mut stop => {
                    let count = bars.count();
                    if count > 0 && stdout.is_none() {
                        bars.suspend(|| output.line(format_args!(
                            "unfinished transfers: {count}. Their parts stay for a day: start this command again to continue"
                        )));
                    }
                    break match holds_ticket {
                        true => Err(Failure::stopped("stopped before everything arrived")),
                        false => Ok(()),
                    };
                }
                arrival = arrivals.recv() => match arrival {
                    Some(Arrival::End(outcome)) => break outcome,
                    Some(arrival) => bars.suspend(|| arrival.print(*output)),
                    None => break Ok(()),
                },
                outcome = &mut receiving => break outcome,
            }
            remaining -= 1;
        }
    };
    if let Some(pairing) = pairing {
        pairing.close().await;
    }
    if let Some((node, http, _dir)) = node {
        http.close().await;
        node.shutdown().await;
    }
    // Report files that were acknowledged during the shutdown.
    while let Ok(arrival) = arrivals.try_recv() {
        arrival.print(*output);
        // It has the cause, while the other machine reports only that a transfer has failed.
        if let Arrival::End(Err(failure)) = arrival {
            outcome = Err(failure);
        }
    }
    outcome.and_then(|()| stdout.as_ref().map_or(Ok(()), Stdout::check))
}

/// Waits until the other side of the ticket has sent everything. With `serves_many`, waits for further
/// machines. With `serves_nodes`, the command continues after the expiry of an unused ticket.
async fn receive_all(
    pairing: Option<&Pairing>,
    serves_many: bool,
    serves_nodes: bool,
) -> Result<(), Failure> {
    let Some(pairing) = pairing else { return std::future::pending().await };
    loop {
        match pairing.receive().await {
            Ok(_) if serves_many => {}
            Ok(0) => return Ok(()),
            Ok(failed) => {
                return Err(Failure::failed(format!(
                    "{} failed on the other machine",
                    counted(failed.into(), "transfer")
                )));
            }
            Err(PairingError::Unused) if serves_nodes => {
                tracing::warn!("the ticket has expired, but local nodes can still send");
                return std::future::pending().await;
            }
            Err(e) => return Err(ticket::failure(e)),
        }
    }
}

/// Starts a node that receives from peers, or from this user's local nodes.
async fn listen(
    runtime: &OctopiiRuntime,
    output: Output,
    args: &Recv,
    bars: &ReceiveBars,
    arrived: mpsc::Sender<Arrival>,
    stdout: Option<&Stdout>,
) -> Result<(OctopiiNode, HttpPort, TempDir), Failure> {
    let (files, trees) = policies(args, arrived);
    let (files, trees) = (bars.watch(files), bars.watch(trees));
    let identity = args.identity.identity.as_deref();
    let (node, dir) =
        start_temporary_node(runtime, args.bind.unwrap_or(LOCAL), identity, |builder| match stdout {
            Some(stdout) => {
                builder.receive(INBOX, bars.watch(stdout.ending())).receive_trees(INBOX, stdout.clone())
            }
            None => builder.receive(INBOX, files).receive_trees(INBOX, trees),
        })
        .await?;
    let http = HttpPort::open(&node, &args.http.apply(HttpSettings::default())).await?;
    let into = if args.stdout { Path::new("standard output") } else { &args.dir };
    output.result(
        format_args!("receiving into {} on {}", display_path(into), node.local_addr()),
        &json!({ "event": "listening", "addr": node.local_addr() }),
    );
    http.announce(output);
    Ok((node, http, dir))
}

/// Address for local nodes.
const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4700);

/// Returns policies that report every arrival to `arrived`.
fn policies(args: &Recv, arrived: mpsc::Sender<Arrival>) -> (InboxPolicy, TreeInbox) {
    let trees = arrived.clone();
    let files = InboxPolicy::new(&args.dir)
        .existing(args.existing.files)
        .privileged(args.privileged)
        .on_received(move |chunk| {
            // Runs before the sender gets its acknowledgement. The channel blocks if printing is slower than
            // receiving.
            let _ = arrived.blocking_send(Arrival::File(Box::new(chunk)));
        });
    let trees = TreeInbox::new(&args.dir)
        .existing(args.existing.directories)
        .fresh(args.existing.is_fresh)
        .links(args.links)
        .privileged(args.privileged)
        .delete(args.delete)
        .on_received(move |tree| {
            let _ = trees.blocking_send(Arrival::Tree(Box::new(tree)));
        });
    (files, trees)
}

/// Creates the directory if it is missing. Detects a read-only one before a sender connects.
fn prepare_directory(dir: &Path) -> Result<(), Failure> {
    if dir.exists() && !dir.is_dir() {
        return Err(Failure::failed(format!("{} is not a directory", dir.display())));
    }
    let is_new = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
    let new: Vec<_> = dir.ancestors().take_while(is_new).collect();
    // Received files are durable only if the names of the directories above them are.
    let sync_name = |dir: &&Path| RealVfs.sync_dir(&dir.join(".."));
    std::fs::create_dir_all(dir)
        .and_then(|()| new.iter().try_for_each(sync_name))
        .map_err(|e| Failure::failed(format!("cannot create {}: {e}", dir.display())))?;
    let Err(e) = tempfile::tempfile_in(dir) else { return Ok(()) };
    let problem = format!("cannot write into {}: {e}", dir.display());
    // An existing directory in it can be updated all the same, also if its name cannot be listed.
    let is_writable = |path: &Path| tempfile::tempfile_in(path).is_ok();
    let can_update = match std::fs::read_dir(dir) {
        Ok(entries) => entries.flatten().any(|entry| is_writable(&entry.path())),
        Err(_) => dir.join(".").is_dir(),
    };
    if !can_update {
        return Err(Failure::failed(problem));
    }
    tracing::warn!("{problem}; only the directories in it can be updated");
    Ok(())
}
