//! The plan of `octopii send`.

pub(super) mod from;
pub(crate) mod sources;

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::Address;
use octopii::internal::CopyLinks;
use octopii::release::Batch;
use octopii::transfer::{
    AckLevel, Depth, Exclude, TicketUse, TransferPlan, check_file_name, decode_name, display_path,
    encode_name,
};
use octopii_sha256::internal::HashCache;
use octopii_ssh::internal::paths::{warn_of_followed_links, warn_of_foreign_links};
use octopii_ssh::internal::{Consent, HostPath, Hosts, LONGEST_OUTAGE, TICKET_VARIABLE, Task};
use serde_json::json;

use super::patterns::FilterPatterns;
use super::surprises::{looks_remote, warn_of_idle, warn_of_single_file};
use super::{
    LISTENS_ON_TCP, Plan, check_standard_input, check_transport, ends_with_slash, list, options,
    over_ssh, pairing_plan, to_peers, warn_of_slash,
};
use crate::args::{Ack, Send};
use crate::delivery::{Route, StreamProducer};
use crate::exit::{Failure, forbid};
use crate::output::log::ADVICE;
use crate::output::{CommandLine, Output, WithFileName};
use crate::process::hook::Hook;
use crate::ticket;

const ONE_NAME: &str = "--as works with only one file or directory";

/// The sources of a plan. Its route names the destinations.
pub(crate) struct Push {
    pub(crate) items: Vec<SendItem>,
    /// Whether the peers of the route only name the destinations, which are the members of their
    /// cluster.
    pub(crate) is_to_all: bool,
    /// Set if the only item becomes the current version on the hosts.
    pub(crate) release: Option<ReleaseOptions>,
}

/// The options of `send --release` that the sender acts on.
#[derive(Clone, Copy)]
pub(crate) struct ReleaseOptions {
    pub(crate) batch: Option<Batch>,
    pub(crate) undoes_on_failure: bool,
    pub(crate) hook_timeout: std::time::Duration,
}

/// Something to send.
pub(crate) struct SendItem {
    /// For a stream, its name at the peer.
    pub(crate) path: PathBuf,
    pub(crate) kind: SendItemKind,
    /// The options of the plan, as they apply to this item.
    pub(crate) options: TransferPlan,
}

#[derive(PartialEq)]
pub(crate) enum SendItemKind {
    File,
    Stream(StreamProducer),
    Directory,
    /// One of several paths, which exists but cannot be sent for this reason. A wildcard of the
    /// shell matches such paths.
    Unusable(String),
}

/// The positional arguments: the sources, and then the peers, the hosts or a ticket.
struct SendOperands {
    paths: Vec<PathBuf>,
    peers: Vec<Address>,
    hosts: Vec<HostPath>,
    /// The `-` that asks for a ticket on standard input.
    ticket: Option<PathBuf>,
}

impl Plan<Push> {
    /// Resolves the arguments, and prints the paths that the patterns exclude.
    pub(crate) fn send(args: Send, output: Output) -> Result<Self, Failure> {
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
        let mut items = items(&args, paths, &options, receivers, output)?;
        check_options(&args, &items, uses_ticket)?;

        let flags = &args.transfer;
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
            Route::Hosts(copy_to_hosts(&args, hosts, &mut items, is_alone))
        };
        check_transport(&route, &flags.ssh)?;

        let release = args.release.then_some(ReleaseOptions {
            batch: args.batch,
            undoes_on_failure: args.undo_on_failure,
            hook_timeout: args.hook_timeout,
        });
        let plan =
            Self::new(Push { items, is_to_all: args.to_all, release }, route, options, flags);
        if !args.to_all {
            plan.check_quorum()?;
        }
        plan.warn_of_links();
        plan.warn_of_surprises();
        Ok(plan)
    }

    pub(crate) fn items(&self) -> &[SendItem] {
        &self.content.items
    }

    /// Warns of surprising symbolic links among the sources, which are on this machine.
    fn warn_of_links(&self) {
        let items = self.items();
        if matches!(items[0].kind, SendItemKind::Stream(_)) {
            return;
        }
        warn_of_foreign_links(items.iter().map(|item| &item.path));
        let keeps_links = self.options.archive() || self.options.links();
        if keeps_links && self.options.copy_links() != CopyLinks::All {
            warn_of_followed_links(items.iter().map(|item| &item.path));
        }
    }

    fn warn_of_surprises(&self) {
        let items = self.items();
        let is_stream = matches!(items[0].kind, SendItemKind::Stream(_));
        if is_stream {
            warn_of_idle(&["exclude", "include", "exclude-from", "include-from"], "on a stream");
        }
        let directories = items.iter().filter(|item| item.kind == SendItemKind::Directory).count();
        if directories == 0 {
            warn_of_idle(
                &["delete", "source-id"],
                "on files: send the directory that contains them",
            );
        }
        if directories == items.len() {
            warn_of_idle(&["no-resume"], "on a directory");
        } else {
            warn_of_single_file(&self.options);
        }
        if !self.content.is_to_all {
            warn_of_idle(&["node"], "without --to-all");
        }
        if self.content.release.is_none() {
            warn_of_idle(&["hook-timeout"], "without --release");
        }
        if !matches!(self.route, Route::Ticket(_)) {
            warn_of_idle(&["keep", "ttl", "listen"], "without a ticket");
        } else if let [_, .., last] = items
            && looks_remote(&last.path)
        {
            let last = display_path(&last.path);
            tracing::warn!(
                target: ADVICE,
                "{last} exists on this machine, so it is treated as a source, not as a host"
            );
        }
    }

    /// Fails if the route has too few peers.
    pub(crate) fn check_quorum(&self) -> Result<(), Failure> {
        let peers = self.route.peers();
        let message = format!("the quorum is larger than the number of peers, which is {peers}");
        forbid(self.options.quorum() > Some(peers), &message)
    }
}

impl SendItem {
    fn new(path: PathBuf, kind: SendItemKind, options: &TransferPlan) -> Self {
        let mut options = options.clone();
        if kind == SendItemKind::Directory {
            // --no-resume and --ack are only for the files on the command line.
            options.set_only_directory(true).set_resume(true).set_ack(None);
        }
        Self { path, kind, options }
    }

    /// Returns the name under which the item arrives.
    fn name(&self) -> OsString {
        self.options.name().as_deref().map_or_else(|| name_of(&self.path), decode_name)
    }
}

impl SendOperands {
    fn parse(args: &Send) -> Result<Self, Failure> {
        let mut paths: Vec<_> = args.paths_and_peers.iter().map(PathBuf::from).collect();
        let peers = take_peers(&mut paths);
        let hosts = take_hosts(&mut paths, !peers.is_empty() || args.to_all, args.from.is_none())?;

        let mut operands = Self { paths, peers, hosts, ticket: None };
        if operands.uses_ticket(args) {
            operands.ticket = operands.paths.pop_if(|last| last.as_os_str() == "-");
        }
        Ok(operands)
    }

    fn receivers(&self) -> usize {
        self.peers.len() + self.hosts.len()
    }

    fn uses_ticket(&self, args: &Send) -> bool {
        self.receivers() == 0 && !args.to_all
    }

    /// Fails if the operands contradict each other, or the options.
    fn check(&self, args: &Send) -> Result<(), Failure> {
        let paths = &self.paths;
        let uses_ticket = self.uses_ticket(args);
        forbid(paths.is_empty(), "name the files to send, before the destination")?;

        let has_ticket = std::env::var_os(TICKET_VARIABLE).is_some();
        forbid(has_ticket && !uses_ticket, "use either a ticket or peers, not both")?;
        forbid(
            args.to_all && self.receivers() > 0,
            "use either --to-all or the addresses of peers, not both",
        )?;
        forbid(
            args.release && (self.hosts.is_empty() || paths.len() > 1),
            "--release needs exactly one source, and ssh destinations such as web1:/srv/site; for \
             a cluster, use `octopii release put`",
        )?;
        forbid(args.name.is_some() && paths.len() > 1, ONE_NAME)?;

        let has_stray_peer = paths.iter().any(|path| address(path).is_some() && !path.exists());
        forbid(uses_ticket && has_stray_peer, "name all files first, and then the peers")?;

        let readers = usize::from(self.ticket.is_some()) + usize::from(args.stdin);
        check_standard_input(&args.transfer, readers)
    }
}

/// Fails if an option does not work with these items, or on this kind of route.
fn check_options(args: &Send, items: &[SendItem], uses_ticket: bool) -> Result<(), Failure> {
    let has_directory = items.iter().any(|item| item.kind == SendItemKind::Directory);
    if args.quorum.is_some() && has_directory {
        return Err(Failure::failed(
            "--quorum does not work for a directory: leave it out to wait for all peers",
        ));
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

fn release_to_hosts(args: &Send, hosts: Vec<HostPath>) -> Result<Hosts, Failure> {
    let flags = &args.transfer;
    let hook = Hook(args.exec_after.clone(), args.hook_timeout);
    let job = serde_json::to_vec(&hook).map_err(Failure::failed)?;
    Ok(Hosts { job, ..over_ssh(hosts, Task::Release, &flags.ssh, Some(flags)) })
}

fn copy_to_hosts(
    args: &Send,
    hosts: Vec<HostPath>,
    items: &mut [SendItem],
    is_alone: bool,
) -> Hosts {
    let flags = &args.transfer;
    warn_of_slashes(args, &hosts, items);
    let file = only_file(args, &hosts, items, is_alone);
    let task = Task::Receive(consent(args));
    let mut hosts =
        Hosts { file, items: items.len() as u64, ..over_ssh(hosts, task, &flags.ssh, Some(flags)) };

    // A pipe can be read only once, so it cannot continue after a new login.
    if let [SendItem { kind: SendItemKind::Stream(_), options, .. }] = items {
        hosts.is_stream = true;
        hosts.silence = LONGEST_OUTAGE;
        options.set_idle_timeout(LONGEST_OUTAGE);
    }
    hosts
}

fn warn_of_slashes(args: &Send, hosts: &[HostPath], items: &[SendItem]) {
    if args.transfer.delete
        && args.name.is_none()
        && let Some(SendItem { path, .. }) = items.iter().find(|item| ends_with_slash(&item.path))
    {
        let copy = HostPath { path: hosts[0].path.join(name_of(path)), ..hosts[0].clone() };
        warn_of_slash(&display_path(path), &copy);
    }
}

/// Returns the name of the only file. If a host knows it, its path can be the full path of that
/// file. `is_alone` is whether the user has typed only one source, before the patterns excluded
/// any.
fn only_file(
    args: &Send,
    hosts: &[HostPath],
    items: &[SendItem],
    is_alone: bool,
) -> Option<OsString> {
    let name = items[0].name();
    let is_one_file = is_alone && items[0].kind != SendItemKind::Directory;
    // A path with another name must not override `--as`.
    let agrees = args.name.is_none()
        || hosts.iter().all(|host| host.path.file_name() == Some(name.as_os_str()));
    (is_one_file && agrees).then_some(name)
}

/// Unlike `get`, only a host refuses to mirror an empty source. Other peers cause a warning.
fn consent(args: &Send) -> Consent {
    let flags = &args.transfer;
    Consent {
        delete: flags.delete,
        force: args.force,
        archive: flags.archive,
        dry_run: flags.dry_run,
    }
}

/// Unlike `get`, `send` omits symbolic links by default, and the receiver decides about existing
/// names.
fn send_options(args: &Send) -> TransferPlan {
    let mut options = options(&args.transfer, TransferPlan::push());
    options.set_name(args.name.clone()).set_force(args.force);
    options.set_copy_links(args.transfer.copied.links().selected());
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
    if options.links() || options.archive() {
        recv = recv.words("--links");
    }
    if options.delete() {
        recv = recv.words("--delete");
    }
    recv
}

fn address(typed: &Path) -> Option<Address> {
    typed.to_str()?.parse().ok()
}

/// Takes the addresses from the end of the paths.
fn take_peers(paths: &mut Vec<PathBuf>) -> Vec<Address> {
    let count = paths.iter().rev().map_while(|path| address(path)).count();
    paths.drain(paths.len() - count..).filter_map(|path| address(&path)).collect()
}

/// Takes the hosts from the end of the paths. If the sources `are_local`, an existing file is no
/// host. Neither is the first argument: with `--stdin` it is any name.
fn take_hosts(
    paths: &mut Vec<PathBuf>,
    mut has_peers: bool,
    are_local: bool,
) -> Result<Vec<HostPath>, Failure> {
    let mut hosts = Vec::new();
    while let [_, .., last] = &paths[..]
        && !(are_local && last.symlink_metadata().is_ok())
    {
        has_peers |= address(last).is_some();
        match HostPath::parse(last.as_os_str()) {
            Ok(Some(host)) => hosts.insert(0, host),
            Err(error) if !has_peers => return Err(Failure::usage(error)),
            _ => break,
        }
        paths.pop();
    }
    forbid(
        has_peers && !hosts.is_empty(),
        "cannot mix ssh destinations (host:path) and peer addresses (host:port): use separate \
         commands",
    )?;
    let mut known = HashSet::new();
    hosts.retain(|host| known.insert(host.clone()));
    Ok(hosts)
}

/// Checks the paths. Prints and omits those that the patterns exclude.
fn items(
    args: &Send,
    paths: Vec<PathBuf>,
    options: &TransferPlan,
    receivers: usize,
    output: Output,
) -> Result<Vec<SendItem>, Failure> {
    if let Some(producer) = StreamProducer::of(args.exec.as_deref(), args.stdin)? {
        return Ok(vec![stream_item(&paths, producer, options.clone(), receivers)?]);
    }

    let patterns = FilterPatterns::read(&args.transfer.patterns.0)?;
    let is_alone = paths.len() == 1;
    let (excluded, paths): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| patterns.excludes(path, is_alone));
    report_excluded(&excluded, paths.len(), output)?;

    let mut items = Vec::new();
    for path in &paths {
        let kind = match kind_of(path, receivers) {
            Err(why) if paths.len() > 1 && path.symlink_metadata().is_ok() => {
                SendItemKind::Unusable(why.to_string())
            }
            Err(why) if paths.len() > 1 => {
                return Err(Failure::new(why.kind, format_args!("{why}. Nothing was sent")));
            }
            kind => kind?,
        };
        let mut item = SendItem::new(path.clone(), kind, options);
        if item.kind == SendItemKind::Directory {
            item.options.set_exclude(patterns.inside(path, is_alone)?);
        }
        items.push(item);
    }
    check_names_differ(&items, &|path| path.canonicalize())?;

    if !is_alone {
        tell_of_each_other(&mut items);
    }
    if let Some(list) = &args.transfer.files_from {
        let read =
            |dir: &Path| list::read(list, dir, args.transfer.recursive, options.copy_links());
        select_listed(&mut items, read)?;
    }
    Ok(items)
}

/// Prints the `excluded` paths. Fails if the number of those that are `left` is 0.
fn report_excluded(excluded: &[PathBuf], left: usize, output: Output) -> Result<(), Failure> {
    if left == 0 {
        return Err(Failure::failed(
            "the patterns exclude every path, so nothing was sent. Patterns also match the \
             names of the sources: to filter just the contents of a directory, make it the only \
             source, with a trailing slash",
        ));
    }
    for path in excluded {
        let object = json!({ "event": "excluded" }).with_name("path", path);
        output.result(format_args!("{}  excluded", display_path(path)), &object);
    }
    Ok(())
}

/// Gives each item the real paths of all sources, each with whether it is sent whole.
fn tell_of_each_other(items: &mut [SendItem]) {
    // Only a directory needs them, and a wildcard can have many matches.
    if items.iter().all(|item| item.kind != SendItemKind::Directory) {
        return;
    }

    let mut all = Vec::new();
    for item in &*items {
        if let Ok(real) = item.path.canonicalize() {
            let is_whole = *item.options.exclude() == Exclude::default();
            all.push((real, is_whole));
        }
    }

    let all: Arc<[_]> = all.into();
    for item in items {
        item.options.set_all_sources(Arc::clone(&all));
    }
}

/// Restricts the only item to the paths of `--files-from`, which `read` returns for its directory.
fn select_listed(
    items: &mut [SendItem],
    read: impl FnOnce(&Path) -> Result<Vec<(PathBuf, Depth)>, Failure>,
) -> Result<(), Failure> {
    let [SendItem { path, kind: SendItemKind::Directory, options }] = items else {
        let message = "with --files-from, name one source: the directory that the listed paths are \
                       relative to, such as `.`";
        return Err(Failure::usage(message));
    };

    let mut exclude = options.exclude().clone();
    exclude.select(read(path)?);
    if options.delete() {
        exclude.protected().map_err(Failure::failed)?;
    }
    options.set_exclude(exclude);
    Ok(())
}

fn stream_item(
    names: &[PathBuf],
    producer: StreamProducer,
    mut options: TransferPlan,
    receivers: usize,
) -> Result<SendItem, Failure> {
    let (option, what) = match producer {
        StreamProducer::Stdin => ("--stdin", "standard input"),
        StreamProducer::Command { .. } => ("--exec", "the output of a command"),
    };
    let [name] = names else {
        return Err(Failure::failed(format!(
            "{option} needs exactly one name for the received file"
        )));
    };
    if receivers > 1 {
        let advice = "write it to a file, and send that file";
        return Err(Failure::failed(format!("{what} can be sent to one peer only: {advice}")));
    }
    // The peer would refuse the name only after the command has started.
    check_file_name(&encode_name(name))
        .map_err(|why| Failure::at(name, format!("{why}; choose another name")))?;
    options.set_name(Some(encode_name(name)));
    Ok(SendItem { path: name.clone(), kind: SendItemKind::Stream(producer), options })
}

/// Fails unless `path` is a readable file or directory.
fn kind_of(path: &Path, receivers: usize) -> Result<SendItemKind, Failure> {
    let metadata = path.metadata().map_err(|e| explain_missing(path, &e, receivers))?;
    let shown = display_path(path);
    if !metadata.is_dir() && !metadata.is_file() {
        return Err(Failure::failed(format!("{shown} is neither a file nor a directory")));
    }
    std::fs::File::open(path).map_err(|e| Failure::failed(format!("cannot read {shown}: {e}")))?;
    Ok(if metadata.is_dir() { SendItemKind::Directory } else { SendItemKind::File })
}

/// Returns the failure for a source that cannot be found, with advice on its likely cause.
fn explain_missing(path: &Path, error: &io::Error, receivers: usize) -> Failure {
    let why = if path.is_symlink() {
        format!(
            "cannot follow this symlink: {error}; to keep it as a symlink, send its directory with -a"
        )
    } else if receivers == 0 {
        format!(
            "{error}; if you meant an ssh host, add a colon, as in `web1:`. If you meant a peer, \
             add its port, as in `web1:4700`"
        )
    } else if looks_remote(path) {
        format!(
            "{error}; the sources of `send` are local paths. To fetch from a host, use `octopii \
             get`; to copy between hosts, use --from"
        )
    } else {
        error.to_string()
    };
    Failure::at(path, why)
}

/// Returns the name under which a source arrives.
fn name_of(path: &Path) -> OsString {
    if let Some(name) = path.file_name() {
        return name.to_owned();
    }
    path.canonicalize().unwrap_or_default().file_name().unwrap_or_default().to_owned()
}

/// Fails if two sources have one name. At a peer that replaces, the second would destroy the first.
/// `identify` returns the same for two paths of one file.
fn check_names_differ(
    items: &[SendItem],
    identify: &dyn Fn(&Path) -> io::Result<PathBuf>,
) -> Result<(), Failure> {
    let mut known = BTreeMap::new();
    for SendItem { path, .. } in
        items.iter().filter(|item| !matches!(item.kind, SendItemKind::Unusable(_)))
    {
        let name = name_of(path);
        let real = |path| identify(path).map_err(|e| Failure::at(path, e));
        if let Some(other) = known.insert(name.clone(), path)
            && real(other)? != real(path)?
        {
            return Err(Failure::failed(format!(
                "{} and {} would both arrive as {}: rename one, or send their parent directories",
                display_path(other),
                display_path(path),
                display_path(Path::new(&name)),
            )));
        }
    }
    Ok(())
}
