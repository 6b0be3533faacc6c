//! What the flags of `send` and `get` mean.
//!
//! A command resolves its arguments once, into a [`SendPlan`] or a [`FetchPlan`]. That finds the
//! usage errors and checks the local files, but uses no network. The code that runs a plan never sees the arguments.
//!
//! A new option is a field of `TransferArgs` and a line of this module. The library's
//! `TransferPlan` carries it on every route. Only an option that needs the consent of an ssh host
//! is also part of the host's task. One that a source host acts on needs a row in
//! `source_host/message.rs` of `octopii-copy`.

mod list;
pub(crate) mod mistakes;
mod patterns;
mod pull;
mod push;
pub(crate) mod release;
#[cfg(test)]
mod tests;
pub(crate) mod to_all;

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use octopii::transfer::{Exclude, PairingOptions, Ticket, TicketUse, TransferPlan};
use octopii::{Address, NodeId};
use octopii_copy::internal::Reporting;
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{
    HostPath, LaunchMethod, LoginTimeout, REBOOT_TIME, SILENCE, SessionPlan, Task, Transport,
    this_machine,
};

pub(crate) use self::pull::{FetchGroup, FetchPlan, listing};
pub(crate) use self::push::SendPlan;
pub(crate) use self::push::from::{RemoteSources, complete_on_source_host};
use crate::args::{IdentityArgs, PatternArg, SshArgs, TicketArgs, TransferArgs};
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::output::log::ADVICE;
use crate::output::{CommandLine, Output};
use crate::ticket::PairingPlan;

/// The default of `--retries`.
const RETRIES: u32 = 5;

const LISTENS_ON_TCP: &str = "--tcp is for the side that listens: leave it out, because this side \
    falls back to TCP automatically. To force TCP, use --transport tcp";

/// Returns the patterns for the entries of a source. A file has none.
pub(crate) fn excluded_inside(
    args: &[PatternArg],
    source: &Path,
    links: LinkPolicy,
) -> Result<Exclude, Failure> {
    let patterns = patterns::FilterPatterns::read(args, &[source.to_owned()], links)?;
    if source.is_dir() { patterns.inside(source, true) } else { Ok(Exclude::default()) }
}

/// Applies the flags that `send` and `get` share to the defaults of one of them.
fn options(args: &TransferArgs, mut options: TransferPlan) -> TransferPlan {
    options.set_archive(args.archive);
    options.set_checksum(args.checksum);
    options
        .set_compress(args.compress.or((!args.no_compress).then_some(TransferPlan::COMPRESS_AUTO)));
    options.set_delete(args.delete);
    options.set_dry_run(args.dry_run);
    options.set_link_dest(args.link_dest.clone());
    options.set_links(!args.no_links).set_explicit_links(args.links);
    options.set_source_modes(args.perms || args.exit_code).set_only_compares(args.exit_code);
    options.set_max_delete(args.max_delete);
    options.set_rate_limit(args.limit_rate);
    options.set_resume(!args.no_resume);
    // A second attempt of a dry run would print all entries again.
    options.set_retries(if args.dry_run { 0 } else { args.retries.unwrap_or(RETRIES) });
    options.set_strict(args.strict);
    options.set_allow_changing(args.allow_changing);
    options.set_timeout(args.timeout.filter(|limit| !limit.is_zero()));
    options
}

fn reporting(args: &TransferArgs, output: Output) -> Reporting {
    Reporting {
        entries: args.verbose > 0 || args.dry_run,
        progress: output.shows_progress(),
        differences: args.exit_code,
    }
}

fn to_peers(peers: Vec<Address>, args: &IdentityArgs, id: Option<NodeId>) -> Route {
    Route::Peers { peers, identity: args.identity.clone(), id }
}

/// Only a `transfer` logs in again after a lost connection.
fn over_ssh(
    paths: Vec<HostPath>,
    task: Task,
    args: &SshArgs,
    transfer: Option<&TransferArgs>,
) -> SessionPlan {
    let retries = transfer
        .map_or(0, |args| if args.watch { u32::MAX } else { args.retries.unwrap_or(RETRIES) });
    // A watch has no limit, and the user's number is one.
    let is_patient = transfer.is_some_and(|args| !args.watch && args.retries.is_none());
    let timeout = transfer.and_then(|args| args.timeout).filter(|limit| !limit.is_zero());
    let program = args.rsh.clone();
    let transport = args.transport;
    let may_upload = !args.no_upload;
    SessionPlan {
        machine: this_machine(),
        paths,
        task,
        file: None,
        shared: Vec::new(),
        links: args.followed.policy(),
        suspects: Vec::new(),
        job: Vec::new(),
        launch: LaunchMethod::Script,
        timeout: timeout.map_or(LoginTimeout::Default, LoginTimeout::AtMost),
        silence: SILENCE,
        items: 1,
        program,
        may_upload,
        transport,
        data_port: args.data_port.unwrap_or(0),
        retries,
        patience: if is_patient { REBOOT_TIME } else { Duration::ZERO },
        is_watch: transfer.is_some_and(|args| args.watch),
        is_stream: false,
        revisits_hosts: false,
    }
}

/// Fails if the route does not have the selected transport.
fn check_transport(route: &Route, args: &SshArgs) -> Result<(), Failure> {
    let is_missing = args.transport == Transport::Ssh && !matches!(route, Route::Hosts(_));
    forbid(is_missing, "--transport ssh needs an address of the form [user@]host:path")
}

fn ends_with_slash(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"/")
}

/// Warns that a slash after a source does not mean its content. With `--delete`, a user of rsync
/// expects another directory to lose files.
fn warn_of_slash(source: &dyn Display, copy: &dyn Display) {
    tracing::warn!(
        target: ADVICE,
        "{source} arrives as {copy} despite the trailing slash (unlike in rsync), so --delete \
         removes files in {copy}; --as NAME gives the copy another name"
    );
}

/// Resolves the flags for a ticket. Without a `ticket`, the command prints one that `permits` the
/// `other` command.
pub(crate) fn pairing_plan(
    args: &TicketArgs,
    ticket: Option<Ticket>,
    permits: TicketUse,
    other: CommandLine,
) -> Result<PairingPlan, Failure> {
    let TicketArgs { keep: reusable, ttl, listen: bind, advertise, tcp } = args.clone();
    forbid(ticket.is_some() && tcp, LISTENS_ON_TCP)?;
    forbid(
        ticket.is_some() && advertise.is_some(),
        "--advertise is for the machine that prints the ticket: leave it out here",
    )?;
    let options = PairingOptions { bind, reusable, ..PairingOptions::default() };
    let lifetime = ttl.or((!reusable).then_some(options.lifetime));
    Ok(PairingPlan { ticket, permits, other, options, lifetime, advertise })
}

/// Fails if two inputs would share standard input. The second one would be empty. `others` counts
/// those beside patterns and list.
fn check_standard_input(args: &TransferArgs, others: usize) -> Result<(), Failure> {
    let patterns = args.patterns.0.iter().filter_map(|arg| arg.file.as_ref());
    let files =
        patterns.chain(&args.files_from).filter(|file| *file == "-" || *file == "/dev/stdin");
    let message =
        "standard input can be read only once: use a file, or OCTOPII_TICKET for a ticket";
    forbid(files.count() + others > 1, message)
}
