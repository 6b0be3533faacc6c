//! The plan of `octopii send`.

pub(super) mod from;
mod hosts;
mod items;
mod operands;

use std::path::Path;

use octopii::internal::CopyLinks;
use octopii::transfer::{AckLevel, TicketUse, TransferPlan};
use octopii_copy::internal::{CopyPlan, Item, ItemKind, Mode, ReleaseOptions};
use octopii_sha256::internal::HashCache;
use octopii_ssh::internal::SessionPlan;
use octopii_ssh::internal::paths::warn_of_followed_links;

use self::hosts::{copy_to_hosts, release_to_hosts, suspect_patterns};
use self::items::local_items;
use self::operands::SendOperands;
use super::mistakes::check_is_not_remote;
use super::patterns::FilterPatterns;
use super::{LISTENS_ON_TCP, check_transport, options, pairing_plan, reporting, to_peers};
use crate::args::{Ack, SendArgs};
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::output::surprises::{warn_of_idle, warn_of_single_file};
use crate::output::{CommandLine, Output};
use crate::ticket;

/// What `send` copies, and the way to its destinations.
pub(crate) struct SendPlan {
    pub(crate) copy: CopyPlan,
    pub(crate) route: Route,
    /// Whether the peers of the route only name the destinations, which are the members of their
    /// cluster.
    pub(crate) is_to_all: bool,
}

impl SendPlan {
    /// Resolves the arguments, and prints the paths that the patterns exclude.
    pub(crate) fn new(args: SendArgs, output: Output) -> Result<Self, Failure> {
        let operands = SendOperands::parse(&args)?;
        operands.check(&args)?;
        let uses_ticket = operands.uses_ticket(&args);
        let receivers = operands.receivers();
        let SendOperands { paths, peers, hosts, ticket } = operands;

        let mut options = send_options(&args);
        // The members of a cluster are not known yet.
        let readers = if args.to_all { usize::MAX } else { receivers };
        options.set_hash_cache(HashCache::for_readers(readers));
        let is_alone = paths.len() == 1;
        let flags = &args.transfer;
        let patterns =
            FilterPatterns::read(&flags.patterns.0, &paths, flags.ssh.followed.policy())?;
        let mut items = local_items(&args, paths, &patterns, &options, receivers, output)?;
        check_options(&args, &items, uses_ticket)?;

        let route = if uses_ticket {
            let ticket = ticket::read(ticket.as_deref().map(Path::as_os_str), TicketUse::Send)?;
            let other = consenting_recv(&options);
            Route::Ticket(pairing_plan(&args.issued, ticket, TicketUse::Receive, other)?)
        } else if args.to_all {
            to_peers(args.nodes.concat(), &flags.identity, None)
        } else if hosts.is_empty() {
            to_peers(peers, &flags.identity, None)
        } else if args.release {
            Route::Hosts(release_to_hosts(&args, hosts)?)
        } else {
            let directories = items.iter().filter(|item| item.is_directory());
            let suspects = suspect_patterns(&args, &patterns, directories.map(|it| &*it.path));
            Route::Hosts(SessionPlan {
                suspects,
                ..copy_to_hosts(&args, hosts, &mut items, is_alone)
            })
        };
        check_transport(&route, &flags.ssh)?;

        let plan = Self::of_items(&args, items, options, route, output);
        if !args.to_all {
            plan.check_quorum()?;
        }
        warn_of_links(&plan.copy);
        plan.warn_of_surprises();
        Ok(plan)
    }

    fn of_items(
        args: &SendArgs,
        items: Vec<Item>,
        options: TransferPlan,
        route: Route,
        output: Output,
    ) -> Self {
        let mode = if args.release {
            Mode::Release(ReleaseOptions {
                batch: args.batch,
                undoes_on_failure: args.undo_on_failure,
                forced_run: args.force.then(rand::random),
                has_hook: args.exec_after.is_some(),
                hook_timeout: args.hook_timeout,
            })
        } else if args.transfer.watch {
            Mode::Watch
        } else {
            Mode::Copy
        };
        let copy = CopyPlan { items, options, mode, reporting: reporting(&args.transfer, output) };
        Self { copy, route, is_to_all: args.to_all }
    }

    fn warn_of_surprises(&self) {
        let items = &self.copy.items;
        let directories = items.iter().filter(|item| item.is_directory()).count();
        if directories == 0 {
            warn_of_idle(
                &["delete", "source-id"],
                "on files: send the directory that contains them",
            );
        }
        if directories == items.len() {
            warn_of_idle(&["no-resume"], "on a directory");
        } else {
            warn_of_single_file();
        }
        if !self.is_to_all {
            warn_of_idle(&["node"], "without --to-all");
        }
        if !matches!(self.copy.mode, Mode::Release(_)) {
            warn_of_idle(&["hook-timeout"], "without --release");
        }
        if !matches!(self.route, Route::Ticket(_)) {
            warn_of_idle(&["keep", "ttl", "listen"], "without a ticket");
        }
    }

    /// Fails if the route has too few peers.
    pub(crate) fn check_quorum(&self) -> Result<(), Failure> {
        let peers = self.route.peers();
        let message = format!("the quorum is larger than the number of peers, which is {peers}");
        forbid(self.copy.options.quorum() > Some(peers), &message)
    }
}

/// Warns of surprising symbolic links among the sources, which are on this machine.
fn warn_of_links(CopyPlan { items, options, .. }: &CopyPlan) {
    if matches!(items[0].kind, ItemKind::Stream(_)) {
        return;
    }
    let keeps_links = options.archive() || options.explicit_links();
    if keeps_links && options.copy_links() != CopyLinks::All {
        warn_of_followed_links(items.iter().map(|item| &item.path));
    }
}

/// Fails if an option does not work with these items, or on this kind of route.
fn check_options(args: &SendArgs, items: &[Item], uses_ticket: bool) -> Result<(), Failure> {
    let has_directory = items.iter().any(Item::is_directory);
    if args.quorum.is_some() && has_directory {
        return Err(Failure::failed(
            "--quorum does not work for a directory: leave it out to wait for all peers",
        ));
    }

    forbid(
        matches!(items[0].kind, ItemKind::Stream(_)) && !args.transfer.patterns.0.is_empty(),
        "--exclude and --include cannot filter a stream, so everything would be sent: give the \
         patterns to the program that writes it, or leave them out",
    )?;
    if uses_ticket && let [_, .., last] = items {
        let advice = "the last argument looks like a host, but exists on this machine: rename \
                      that file to send to the host";
        check_is_not_remote(&last.path, advice)?;
    }
    forbid(
        args.issued.advertise.is_some() && !uses_ticket,
        "--advertise applies only when this command prints a ticket: leave out either --advertise \
         or the peers",
    )?;
    forbid(args.issued.tcp && !uses_ticket, LISTENS_ON_TCP)?;

    let can_watch = has_directory && items.len() == 1 && !uses_ticket;
    forbid(
        args.transfer.watch && !can_watch,
        "--watch needs exactly one directory as the source, and ssh hosts or peer addresses as \
         the destinations",
    )
}

/// Unlike `get`, `send` lets the receiver decide about existing names.
fn send_options(args: &SendArgs) -> TransferPlan {
    let mut options = options(&args.transfer, TransferPlan::push());
    options.set_name(args.name.clone()).set_force(args.force);
    options.set_copy_links(args.transfer.copied.links());
    options.set_quorum(args.quorum.map(usize::from));
    options.set_source_id(args.source_id.clone());
    // Without an identity file, the command has a new node id each time.
    options.set_temporary_node_id(args.transfer.identity.identity.is_none());
    options.set_ack(args.ack.map(|ack| match ack {
        Ack::Received => AckLevel::Received,
        Ack::Verified => AckLevel::Verified,
        Ack::Durable => AckLevel::Durable,
    }));
    if args.transfer.watch {
        // The watch reports each interruption, and retries without a limit.
        options.set_retries(0);
    }
    options
}

/// Returns the command of a receiver that allows these options.
fn consenting_recv(options: &TransferPlan) -> CommandLine {
    let mut recv = CommandLine::new("recv");
    if options.delete() {
        recv = recv.words("--delete");
    }
    recv
}
