//! `octopii recv`.

mod event;
mod progress;
mod stdout;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use octopii::HttpSettings;
use octopii::internal::{RefusingPolicy, create_dir_durable, sweep_after_success};
use octopii::transfer::{
    FailureCode, INBOX, InboxPolicy, Pairing, PairingError, ReceivePolicy, TicketUse, TreeInbox,
    TreePolicy, display_path,
};
use octopii_ssh::internal::StopSignal;
use serde_json::json;
use tokio::sync::mpsc;

use self::event::ReceiveEvent;
use self::progress::{PolicyWithBars, ReceiveBars};
use self::stdout::StdoutPolicy;
use crate::args::RecvArgs;
use crate::context::CommandContext;
use crate::exit::{Failure, FailureKind, forbid};
use crate::identity::check_bind;
use crate::output::{CommandLine, counted};
use crate::plan;
use crate::ticket::{self, PairingPlan};

/// Address for local nodes.
const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4700);

const NO_DIRECTORY: &str = "`recv --stdout` cannot receive a directory: send an archive, as in \
    `send --exec 'tar -c DIR' dir.tar`";

/// Where the files of all senders go.
struct RecvInbox {
    args: RecvArgs,
    bars: ReceiveBars,
    arrived: mpsc::Sender<ReceiveEvent>,
    stdout: Option<StdoutPolicy>,
}

pub(crate) async fn run(cx: &mut CommandContext, mut args: RecvArgs) -> Result<(), Failure> {
    let pairing_plan = prepare(&mut args)?;
    let output = cx.output;
    let holds_ticket =
        pairing_plan.as_ref().is_some_and(|pairing_plan| pairing_plan.ticket.is_some());
    let mut stop = StopSignal::listen()?;
    let (arrived, mut arrivals) = mpsc::channel(1024);
    let stdout = args.stdout.then(|| StdoutPolicy::new(arrived.clone()));
    let inbox = RecvInbox { bars: ReceiveBars::new(output, args.count), args, arrived, stdout };
    if !holds_ticket {
        match inbox.listen(cx).await {
            Err(e) if pairing_plan.is_some() => {
                tracing::warn!(
                    "cannot open the port for senders on this machine, so they need the ticket \
                     too: {e}"
                );
            }
            listening => listening?,
        }
    }
    let serves_nodes = !cx.nodes.is_empty();
    let mut pairing = None;
    if let Some(pairing_plan) = &pairing_plan {
        let (files, trees) = inbox.policies(false);
        pairing.insert(pairing_plan.pair(cx, inbox.takes_any_order()).await?).accept(files, trees);
    }
    let serves_many = pairing_plan.as_ref().is_some_and(PairingPlan::serves_many);
    let mut outcome = tokio::select! {
        () = &mut stop.0 => inbox.stopped(cx, holds_ticket),
        outcome = inbox.print_arrivals(cx, &mut arrivals) => outcome,
        outcome = receive_all(pairing.as_ref(), serves_many, serves_nodes) => outcome,
    };
    if outcome.is_ok() {
        for node in &cx.nodes {
            sweep_after_success(&node.files(), 1).await;
        }
    }
    cx.close().await;
    // Report files that were acknowledged during the shutdown.
    while let Ok(event) = arrivals.try_recv() {
        event.print(output);
        // It has the cause, while the other machine reports only that a transfer has failed.
        if let ReceiveEvent::End(Err(failure)) = event {
            outcome = Err(failure);
        }
    }
    outcome.and_then(|()| inbox.stdout.as_ref().map_or(Ok(()), StdoutPolicy::check))
}

/// Checks the arguments, and creates the directory. Returns `None` if the command is only for
/// peers.
fn prepare(args: &mut RecvArgs) -> Result<Option<PairingPlan>, Failure> {
    // In `octopii recv -`, the directory is missing.
    if args.ticket.is_none() && args.dir.as_os_str() == "-" {
        args.ticket = Some(std::mem::replace(&mut args.dir, ".".into()).into());
    }
    plan::mistakes::check_inbox(&args.dir)?;
    args.followed.policy().check(&args.dir)?;
    let ticket = ticket::read(args.ticket.as_deref(), TicketUse::Receive)?;
    let identity = args.identity.identity.as_deref();
    let has_http = args.http.http.is_some();
    forbid(args.bind.is_some() && ticket.is_some(), "use either a ticket or --bind, not both")?;
    forbid(
        has_http && (ticket.is_some() || args.stdout),
        "--http does not work with a ticket or with --stdout",
    )?;
    let pairing_plan = if ticket.is_none()
        && (args.bind.is_some() || identity.is_some() || has_http)
    {
        let message = "--advertise applies only when this command prints a ticket, and it prints \
            none with --bind, --identity or --http: leave out either --advertise or those options. \
            With a ticket, --listen sets the address to listen on";
        forbid(args.issued.advertise.is_some(), message)?;
        check_bind("recv", std::slice::from_ref(&args.dir), args.bind.unwrap_or(LOCAL), identity)?;
        None
    } else {
        let other = CommandLine::new("send FILE");
        Some(plan::pairing_plan(&args.issued, ticket, TicketUse::Send, other)?)
    };
    match args.stdout {
        true => forbid(args.dir != Path::new("."), "use either a directory or --stdout, not both")?,
        false => prepare_directory(&args.dir)?,
    }
    Ok(pairing_plan)
}

impl RecvInbox {
    /// A receiver that counts its files must get them one by one.
    fn takes_any_order(&self) -> bool {
        self.args.count.is_none() && !self.args.stdout
    }

    /// Starts a node that receives from peers, or from this user's local nodes.
    async fn listen(&self, cx: &mut CommandContext) -> Result<(), Failure> {
        let args = &self.args;
        let bind = self.args.bind.unwrap_or(LOCAL);
        let (files, trees) = self.policies(true);
        // Other machines decide what arrives here, so they must not fill the disk.
        let reserve = octopii::transfer::TransferOptions::default().min_free_space;
        let builder = cx.listening_node(bind, args.identity.identity.as_deref(), reserve)?;
        // A command that ends after some files must get the first ones of a sender, and no more.
        let builder = builder.any_order(self.takes_any_order());
        let node = cx.start(builder.receive(INBOX, files).receive_trees(INBOX, trees)).await?;
        let addr = node.local_addr();
        let into = if args.stdout { Path::new("standard output") } else { &args.dir };
        let line = format!("receiving into {} on {addr}", display_path(into));
        let http = args.http.apply(HttpSettings::default());
        cx.announce(&node, &http, &line, &json!({ "event": "listening", "addr": addr })).await
    }

    /// Returns policies that report every arrival, for a node or else for a ticket.
    fn policies(
        &self,
        is_node: bool,
    ) -> (PolicyWithBars<dyn ReceivePolicy>, PolicyWithBars<dyn TreePolicy>) {
        let Self { args, bars, arrived, stdout } = self;
        if let Some(stdout) = stdout {
            return (
                bars.watch(Box::new(stdout.ending(is_node))),
                bars.watch(Box::new(RefusingPolicy(FailureCode::Rejected, NO_DIRECTORY))),
            );
        }
        // The callbacks run before the sender gets its acknowledgement. The channel blocks if
        // printing is slower than receiving.
        let arrived = arrived.clone();
        let arrivals = Arc::clone(&bars.arrivals);
        let report = move |event| {
            arrivals.fetch_add(1, Ordering::Relaxed);
            drop(arrived.blocking_send(event));
        };
        let files = report.clone();
        let trees = report;
        let files = InboxPolicy::new(&args.dir)
            .existing(args.existing.files)
            .privileged(args.privileged)
            .on_received(move |chunk| files(ReceiveEvent::File(Box::new(chunk))));
        let trees = TreeInbox::new(&args.dir)
            .existing(args.existing.directories)
            .fresh(args.existing.is_fresh)
            .privileged(args.privileged)
            .delete(args.delete)
            .on_received(move |tree| trees(ReceiveEvent::Tree(Box::new(tree))));
        (bars.watch(Box::new(files)), bars.watch(Box::new(trees)))
    }

    /// Prints what arrives, until `--count` is reached or nothing more can arrive. Cancel safe.
    async fn print_arrivals(
        &self,
        cx: &CommandContext,
        arrivals: &mut mpsc::Receiver<ReceiveEvent>,
    ) -> Result<(), Failure> {
        let mut incomplete = 0;
        for _ in 0..self.args.count.unwrap_or(u64::MAX) {
            let Some(event) = arrivals.recv().await else { break };
            if let ReceiveEvent::Tree(tree) = &event {
                let mut failures = tree.report.failures.iter();
                incomplete += u64::from(failures.any(|entry| !entry.error.reason.is_omission()));
            }
            match event {
                ReceiveEvent::End(outcome) => return outcome,
                event => event.print(cx.output),
            }
        }
        if incomplete > 0 {
            return Err(Failure::failed(format!(
                "entries have failed in {}",
                counted(incomplete, "transfer")
            )));
        }
        Ok(())
    }

    /// Returns the result of a command that the user has stopped.
    fn stopped(&self, cx: &CommandContext, holds_ticket: bool) -> Result<(), Failure> {
        let count = self.bars.count();
        if count > 0 && self.stdout.is_none() {
            let advice = "Start this command again to continue";
            cx.output.line(format_args!("unfinished transfers: {count}. {advice}"));
        }
        if holds_ticket {
            Err(Failure::new(FailureKind::Stopped, "stopped before everything arrived"))
        } else {
            Ok(())
        }
    }
}

/// Waits until the other side of the ticket has sent everything. With `serves_many`, waits for
/// further machines. With `serves_nodes`, the command continues after the expiry of an unused
/// ticket.
async fn receive_all(
    pairing: Option<&Pairing>,
    serves_many: bool,
    serves_nodes: bool,
) -> Result<(), Failure> {
    let Some(pairing) = pairing else { return std::future::pending().await };
    let mut has_served = false;
    loop {
        match pairing.receive().await {
            Ok(failed) if serves_many => has_served |= failed == 0,
            Ok(0) => return Ok(()),
            Ok(failed) => {
                return Err(Failure::failed(format!(
                    "{} failed on the other machine",
                    counted(failed.into(), "transfer")
                )));
            }
            Err(PairingError::Unused) if has_served => return Ok(()),
            Err(PairingError::Unused) if serves_nodes => {
                tracing::warn!(
                    "the ticket has expired, so only your own commands on this machine can still \
                     send files here: to receive from another machine, restart this command for a \
                     new ticket"
                );
                return std::future::pending().await;
            }
            Err(e) => return Err(ticket::failure(e)),
        }
    }
}

/// Creates the directory if it is missing. Detects a read-only one before a sender connects.
fn prepare_directory(dir: &Path) -> Result<(), Failure> {
    if dir.exists() && !dir.is_dir() {
        return Err(Failure::failed(format!("{} is not a directory", dir.display())));
    }
    create_dir_durable(dir)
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
    tracing::warn!("{problem}; only its existing subdirectories can be updated");
    Ok(())
}
