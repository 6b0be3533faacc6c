//! The plans of `octopii get` and `ls`.

mod items;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use octopii::Address;
use octopii::transfer::{
    Digest, Existing, Ticket, TransferPlan, decode_name, display_path, encode_name,
};
use octopii_copy::internal::Reporting;
use octopii_ssh::internal::{HostPath, PeerName, SessionPlan, Task};

use super::list::PathList;
use super::mistakes::{check_is_no_port, check_is_not_remote, misread};
use super::patterns::{FilterPatterns, TransferEnd};
use super::{
    check_standard_input, check_transport, ends_with_slash, options, over_ssh, reporting, to_peers,
    warn_of_slash,
};
use crate::args::{GetArgs, LsArgs};
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::identity::fetcher_id;
use crate::output::{CommandLine, Output};

const SHARES_FOLLOW_NO_LINKS: &str = "a peer that shares a directory never follows symbolic \
    links: leave out --copy-links and --copy-unsafe-links, or fetch over ssh, with a source such \
    as web1:/srv";

/// The sources of `get`, with all that needs no peer. `items` completes the plan.
pub(crate) struct FetchPlan {
    /// One for all hosts, and one for all peers, as far as the command has them.
    pub(crate) routes: Vec<Route>,
    pub(crate) groups: Vec<FetchGroup>,
    pub(crate) is_by_host: bool,
    /// See [`Landing::restores`](octopii_copy::internal::Landing::restores).
    pub(crate) restores: bool,
    pub(crate) reporting: Reporting,
    is_watch: bool,
    digest: Option<Digest>,
    /// Whether the options allow only one source for a destination, also for a wildcard.
    needs_one: bool,
    patterns: FilterPatterns,
    list: Option<PathList>,
    /// The copies that earlier groups have planned.
    copies: RefCell<BTreeSet<PathBuf>>,
}

/// Sources at one peer that follow each other in the command.
pub(crate) struct FetchGroup {
    /// Position in [`FetchPlan::routes`].
    pub(crate) route: usize,
    /// Positions in that route. Only a digest has several.
    pub(crate) peers: Vec<usize>,
    pub(super) sources: Vec<FetchSource>,
}

/// One argument of the command.
pub(super) struct FetchSource {
    argument: PeerName,
    /// `None` for a digest.
    pub(super) path: Option<PathBuf>,
    /// `None` for standard output.
    pub(super) destination: Option<PathBuf>,
    restores: bool,
    pub(super) options: TransferPlan,
}

enum TypedSource {
    /// A path that a peer shares, or a digest that one of several peers has.
    Peers(Vec<Address>, Option<String>),
    Host(HostPath),
}

impl FetchPlan {
    pub(crate) fn new(args: &GetArgs, output: Output) -> Result<Self, Failure> {
        let (sources, destination) = split(args)?;
        let flags = &args.transfer;
        check_destination(args, &destination)?;
        check_standard_input(flags, 0)?;
        let followed = flags.ssh.followed.policy();
        if !args.is_piped() {
            followed.check(&destination)?;
        }

        let destinations = destinations(args, &sources, &destination)?;
        let needs_one =
            args.is_piped() || args.name.is_some() || flags.watch || flags.files_from.is_some();
        forbid(
            needs_one && BTreeSet::from_iter(&destinations).len() < sources.len(),
            "--as, --files-from, --watch and the destination `-` (standard output) work with only \
             one source",
        )?;
        let read_list =
            |list: &PathBuf| PathList::read(list, flags.recursive, followed)?.for_peer();
        let mut plan = Self {
            routes: routes(args, &sources, &destinations[0])?,
            groups: Vec::new(),
            is_by_host: args.by_host,
            restores: args.existing == Some(Existing::Replace),
            reporting: reporting(flags, output),
            is_watch: flags.watch,
            digest: args.sha256,
            needs_one,
            patterns: FilterPatterns::read(&flags.patterns.0, &[], followed)?,
            list: flags.files_from.as_ref().map(read_list).transpose()?,
            copies: RefCell::default(),
        };
        for (typed, destination) in sources.iter().zip(destinations) {
            let source = FetchSource::new(args, typed, destination)?;
            plan.check_path_of_copy(&source)?;
            plan.add(typed, source);
        }

        for (at, route) in plan.routes.iter_mut().enumerate() {
            if let Route::Hosts(hosts) = route {
                let visits = plan.groups.iter().filter(|group| group.route == at).count();
                hosts.revisits_hosts = !args.by_host && visits > hosts.paths.len();
            }
        }
        Ok(plan)
    }

    pub(crate) fn has_several_sources(&self) -> bool {
        self.groups.len() > 1 || self.groups[0].sources.len() > 1
    }

    fn add(&mut self, typed: &TypedSource, source: FetchSource) {
        let locate = |(at, route): (usize, &Route)| {
            let peers = match (route, typed) {
                (Route::Hosts(hosts), TypedSource::Host(host)) => {
                    vec![hosts.paths.iter().position(|known| known.login() == host.login())?]
                }
                (Route::Peers { peers: known, .. }, TypedSource::Peers(peers, _)) => {
                    peers.iter().filter_map(|peer| known.iter().position(|it| it == peer)).collect()
                }
                _ => return None,
            };
            Some((at, peers))
        };
        let (route, peers) =
            self.routes.iter().enumerate().find_map(locate).expect("it has a route");
        match self.groups.last_mut() {
            Some(last) if last.route == route && last.peers == peers => last.sources.push(source),
            _ => self.groups.push(FetchGroup { route, peers, sources: vec![source] }),
        }
    }

    /// Fails if a pattern begins with the absolute path of the copy.
    fn check_path_of_copy(&self, source: &FetchSource) -> Result<(), Failure> {
        let Some(destination) = &source.destination else { return Ok(()) };
        let path = source.path.as_deref().unwrap_or(Path::new(""));
        let check =
            |copy: &Path| self.patterns.check_local_path(copy, path, TransferEnd::Destination);
        if let Some(name) = source.options.name() {
            return check(&destination.join(decode_name(name)));
        }

        let may_be_copy = !ends_with_slash(destination) && destination.file_name().is_some();
        if may_be_copy {
            check(destination)?;
        }
        path.file_name().map_or(Ok(()), |name| check(&destination.join(name)))
    }
}

impl FetchGroup {
    pub(crate) fn typed(&self) -> Vec<PathBuf> {
        self.sources.iter().filter_map(|source| source.path.clone()).collect()
    }
}

impl FetchSource {
    fn new(args: &GetArgs, typed: &TypedSource, mut destination: PathBuf) -> Result<Self, Failure> {
        let flags = &args.transfer;
        let (argument, path, options) = match typed {
            TypedSource::Peers(peers, path) => {
                forbid(flags.copied.links().is_on(), SHARES_FOLLOW_NO_LINKS)?;
                let path = path.as_deref().map(|path| decode_name(path).into());
                (PeerName::node(&peers[0]), path, fetch_options(args, args.name.as_deref(), None))
            }
            TypedSource::Host(host) => {
                // Only the host knows the name of its home directory.
                let last = if host.path == Path::new("~") { None } else { host.path.file_name() };
                let mut name = args.name.clone();
                if name.is_none() && !args.is_piped() {
                    name = name_for_host(&host.path, last.is_some(), &mut destination)?;
                }
                if flags.delete
                    && name.is_none()
                    && ends_with_slash(&host.path)
                    && let Some(last) = last
                {
                    warn_of_slash(host, &display_path(&destination.join(last)));
                }
                let options = fetch_options(args, name.as_deref(), Some(Existing::Replace));
                (host.peer_name(), Some(host.path.clone()), options)
            }
        };
        let destination = (!args.is_piped()).then_some(destination);
        let restores = args.existing == Some(Existing::Replace);
        Ok(Self { argument, path, destination, restores, options })
    }
}

/// Returns the destination of each source.
///
/// With `--by-host`, each host gets a directory with its name. Two users or ports of one host get
/// names such as `ann@web1` and `vault:4700`.
fn destinations(
    args: &GetArgs,
    sources: &[TypedSource],
    typed: &Path,
) -> Result<Vec<PathBuf>, Failure> {
    if !args.by_host {
        // Several sources need a directory.
        let shared = if sources.len() > 1 { typed.join("") } else { typed.to_owned() };
        return Ok(vec![shared; sources.len()]);
    }

    // The short name, and one that also tells users and ports apart.
    let names = |source: &TypedSource| match source {
        TypedSource::Host(host) => (host.host.clone(), host.login()),
        TypedSource::Peers(peers, _) => {
            let address = peers[0].to_string();
            let (host, _port) = address.rsplit_once(':').unwrap_or_default();
            (host.trim_matches(['[', ']']).to_owned(), address.clone())
        }
    };
    let all: BTreeSet<_> = sources.iter().map(names).collect();
    let directory = |source| {
        let (host, exact) = names(source);
        let is_ambiguous = all.iter().filter(|(other, _)| *other == host).count() > 1;
        let name = if is_ambiguous { exact } else { host };
        let message = format!("--by-host cannot name a directory after the host {name}");
        forbid(Path::new(&name).file_name() != Some(name.as_ref()), &message)?;
        Ok(typed.join(name).join(""))
    };
    sources.iter().map(directory).collect()
}

/// Returns the routes, which name each host and each peer once.
fn routes(args: &GetArgs, sources: &[TypedSource], first: &Path) -> Result<Vec<Route>, Failure> {
    let flags = &args.transfer;
    let mut hosts = Vec::<HostPath>::new();
    let mut shared = Vec::<Vec<OsString>>::new();
    let mut nodes = Vec::new();
    let mut id = None;
    for source in sources {
        match source {
            TypedSource::Host(host) => {
                let known = hosts.iter().position(|known| known.login() == host.login());
                if known.is_none() {
                    hosts.push(host.clone());
                    shared.push(Vec::new());
                }
                shared[known.unwrap_or(hosts.len() - 1)].push(host.path.clone().into());
            }
            TypedSource::Peers(peers, path) => {
                let digest = args.sha256.map(|digest| digest.to_string());
                let content = digest.or_else(|| path.clone()).unwrap_or_default();
                id.get_or_insert_with(|| fetcher_id(peers, &content, first));
                for peer in peers {
                    if !nodes.contains(peer) {
                        nodes.push(peer.clone());
                    }
                }
            }
        }
    }

    let mut routes = Vec::new();
    if !hosts.is_empty() {
        let task = Task::Share { archive: flags.archive, copied: flags.copied.links() };
        let plan = over_ssh(hosts, task, &flags.ssh, Some(flags));
        routes.push(Route::Hosts(SessionPlan { shared, ..plan }));
    }
    if !nodes.is_empty() {
        routes.push(to_peers(nodes, &flags.identity, id));
    }
    routes.iter().try_for_each(|route| check_transport(route, &flags.ssh))?;
    Ok(routes)
}

/// Returns the route of `ls`, and the path to list.
pub(crate) fn listing(args: LsArgs) -> Result<(Route, PathBuf), Failure> {
    let (route, path) = match locate(&args.from)?.ok_or_else(|| no_source(&args.from))? {
        TypedSource::Peers(peers, path) => {
            (to_peers(peers, &args.identity, None), decode_name(&path.unwrap_or_default()).into())
        }
        TypedSource::Host(host) => {
            let path = host.path.clone();
            (Route::Hosts(over_ssh(vec![host], Task::plain_share(), &args.ssh, None)), path)
        }
    };
    check_transport(&route, &args.ssh).map(|()| (route, path))
}

/// Fails if the destination cannot take a copy with these options.
fn check_destination(args: &GetArgs, destination: &Path) -> Result<(), Failure> {
    let flags = &args.transfer;
    if args.is_piped() {
        let needs_disk =
            args.by_host || flags.watch || args.name.is_some() || flags.dry_run || flags.delete;
        return forbid(
            needs_disk,
            "--as, --by-host, --delete, --dry-run and --watch need a destination on disk, not `-` (standard \
             output)",
        );
    }

    // The file would be refused only after connecting.
    if destination.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Err(Failure::failed(format!(
            "{} is a device, a pipe or a socket: name a file or a directory as the destination, or \
             `-` for standard output",
            display_path(destination)
        )));
    }
    Ok(())
}

/// Unlike `send`, `get` decides about existing names itself. `existing` is the default of the
/// route, if that differs from the default of the library.
fn fetch_options(args: &GetArgs, name: Option<&OsStr>, existing: Option<Existing>) -> TransferPlan {
    let mut options = options(&args.transfer, TransferPlan::fetch());
    // A check compares the copy under its own name.
    let existing = existing.or(args.transfer.exit_code.then_some(Existing::Replace));
    if let Some(existing) = args.existing.or(existing) {
        options.set_existing(existing);
    }
    options.set_force(args.force);
    options.set_name(name.map(encode_name));
    options
}

/// Splits the positional arguments into the sources and the destination. The last of several is
/// always local.
fn split(args: &GetArgs) -> Result<(Vec<TypedSource>, PathBuf), Failure> {
    let mut sources = Vec::new();
    let mut rest = &args.from[..];
    if args.sha256.is_some() {
        let peers: Vec<_> = rest.iter().map_while(|typed| typed.to_str()?.parse().ok()).collect();
        forbid(peers.is_empty(), "name a peer, such as 127.0.0.1:4700")?;
        rest = &rest[peers.len()..];
        sources.push(TypedSource::Peers(peers, None));
    }
    while args.sha256.is_none() && (sources.is_empty() || rest.len() > 1) {
        match locate(&rest[0])? {
            Some(TypedSource::Peers(peers, Some(path))) if path.is_empty() => {
                let peer = &peers[0];
                let ls = CommandLine::new("ls").arg(&peers[0]).same_peers();
                let message =
                    format!("name a file or directory, such as {peer}:logs; `{ls}` lists them");
                return Err(Failure::usage(message));
            }
            Some(source) => sources.push(source),
            None if sources.is_empty() => return Err(no_source(&rest[0])),
            None => break,
        }
        rest = &rest[1..];
    }

    let destination = match rest {
        [_, other, ..] => {
            return Err(Failure::usage(format!("unexpected {other:?} after the destination")));
        }
        _ => rest.first().map_or_else(|| ".".into(), PathBuf::from),
    };
    check_is_local(&destination, sources.len() > 1)?;
    Ok((sources, destination))
}

/// Fails if the user may have meant the last argument as another source, or as a port.
fn check_is_local(destination: &Path, has_several: bool) -> Result<(), Failure> {
    let advice = "the last argument looks remote, but would be the local destination: add a \
                  directory after it, or use `octopii send --from` to copy between hosts";
    // Here even a name with a time of day is more likely a source.
    let is_source = match locate(destination.as_os_str()) {
        Ok(Some(TypedSource::Host(last))) => has_several || last.path.as_os_str().is_empty(),
        Ok(Some(TypedSource::Peers(..))) => has_several,
        Ok(None) | Err(_) => false,
    };
    if is_source {
        return Err(misread(destination, advice));
    }
    check_is_not_remote(destination, advice)?;
    check_is_no_port(destination)
}

/// Parses `HOST:PORT[:PATH]` as a peer, and other text with a colon as a path on a host.
fn locate(typed: &OsStr) -> Result<Option<TypedSource>, Failure> {
    let text = encode_name(typed);
    let splits = text.match_indices(':').map(|(at, _)| (&text[..at], &text[at + 1..]));
    match splits.chain([(&*text, "")]).find_map(|(peer, path)| Some((peer.parse().ok()?, path))) {
        Some((peer, path)) => Ok(Some(TypedSource::Peers(vec![peer], Some(path.to_owned())))),
        None => Ok(HostPath::parse(typed).map_err(Failure::usage)?.map(TypedSource::Host)),
    }
}

fn no_source(typed: &OsStr) -> Failure {
    let typed = encode_name(typed);
    if Ticket::resembles(&typed) {
        return Failure::usage("this is a ticket: type octopii recv, and then the ticket");
    }
    Failure::usage(format!(
        "{typed:?} should look like web1:logs for ssh, or web1:4700:logs for a peer"
    ))
}

/// Returns the name that a pull from a host may replace, if `destination` ends with it.
/// `destination` then becomes its parent.
fn name_for_host(
    source: &Path,
    has_name: bool,
    destination: &mut PathBuf,
) -> Result<Option<OsString>, Failure> {
    // With a slash after the source, the user has asked for the content of a directory, as with
    // rsync. It would otherwise go into a subdirectory of an existing destination.
    if ends_with_slash(source)
        && !ends_with_slash(destination)
        && let Some(parent) = destination.parent()
        && let Some(name) = destination.file_name()
    {
        let name = name.to_owned();
        *destination = Path::new(".").join(parent);
        return Ok(Some(name));
    }

    // The host must not choose what is replaced here.
    if !has_name && (ends_with_slash(destination) || destination.is_dir()) {
        return Err(Failure::failed(format!(
            "the path {source:?} on the host does not end in a file or directory name, so the \
             copy would have no name: add --as NAME, or write the whole path"
        )));
    }
    Ok(None)
}
