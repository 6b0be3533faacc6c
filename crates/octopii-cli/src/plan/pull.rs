//! The plans of `octopii get` and `ls`.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use octopii::Address;
use octopii::transfer::{
    Depth, Digest, Exclude, Existing, Ticket, TransferPlan, decode_name, display_path, encode_name,
};
use octopii_ssh::internal::paths::WILDCARDS;
use octopii_ssh::internal::{HostPath, SessionPlan, Task};

use super::mistakes::{check_is_no_port, check_is_not_remote, misread};
use super::patterns::{DirectoryEntries, FilterPatterns, TransferEnd};
use super::{
    Plan, check_standard_input, check_transport, ends_with_slash, list, options, over_ssh,
    to_peers, warn_of_slash,
};
use crate::args::{GetArgs, LsArgs};
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::identity::fetcher_id;
use crate::output::CommandLine;

/// Maximum size of the further paths of one login. In JSON, they are four times as large, and must
/// fit into a frame.
const MAX_MORE: usize = 12_000;

const SHARES_FOLLOW_NO_LINKS: &str = "a peer that shares a directory never follows symbolic \
    links: leave out --copy-links and --copy-unsafe-links, or fetch over ssh, with a source such \
    as web1:/srv";

/// The source and the destination of a plan. Its route names the peers that have the source.
#[derive(Clone)]
pub(crate) struct PullContent {
    /// Path of the source at the peer. `None` for a digest, and if only the host knows the name.
    pub(crate) path: Option<String>,
    /// Whether the user has typed a wildcard. A host cannot turn another path into a pattern.
    pub(crate) is_pattern: bool,
    pub(crate) digest: Option<Digest>,
    pub(crate) destination: PathBuf,
    /// Whether the destination is standard output.
    pub(crate) is_piped: bool,
    /// Whether the options allow only one source, also for a wildcard.
    pub(crate) needs_one: bool,
    /// Whether the user has typed `--existing replace`, and so allows the update of a directory
    /// from another source.
    pub(crate) restores: bool,
    patterns: Rc<FilterPatterns>,
    list: Option<Vec<(PathBuf, Depth)>>,
}

enum FetchSource {
    /// A path that a peer shares, or a digest that one of several peers has.
    Peers(Vec<Address>, Option<String>),
    Host(HostPath),
}

impl Plan<PullContent> {
    /// Returns a plan for each source.
    pub(crate) fn get(args: GetArgs) -> Result<Vec<Self>, Failure> {
        let (sources, destination) = split(&args)?;
        let is_piped = args.is_piped();
        let flags = &args.transfer;
        let has_several = sources.len() > 1;
        let needs_one =
            is_piped || args.name.is_some() || flags.watch || flags.files_from.is_some();
        forbid(
            has_several && needs_one,
            "--as, --files-from, --watch and the destination `-` (standard output) work with only \
             one source",
        )?;
        check_destination(&args, &destination)?;
        check_standard_input(flags, 0)?;
        let followed = flags.ssh.followed.policy();
        if !is_piped {
            followed.check(&destination)?;
        }

        let patterns = Rc::new(FilterPatterns::read(&flags.patterns.0, &[], followed)?);
        let list = match &flags.files_from {
            Some(list) => Some(list::read_for_peer(list, flags.recursive, followed)?),
            None => None,
        };
        let common = PullContent {
            path: None,
            is_pattern: false,
            digest: args.sha256,
            // Several sources need a directory.
            destination: if has_several { destination.join("") } else { destination },
            is_piped,
            needs_one,
            restores: args.existing == Some(Existing::Replace),
            patterns,
            list,
        };

        let mut plans = Vec::new();
        for source in sources {
            let plan = match source {
                FetchSource::Peers(peers, path) => {
                    Self::from_peers(&args, peers, path, common.clone())?
                }
                FetchSource::Host(host) => Self::from_host(&args, host, common.clone())?,
            };
            check_transport(&plan.route, &flags.ssh)?;
            plan.check_path_of_copy()?;
            plans.push(plan);
        }
        Ok(plans)
    }

    fn from_peers(
        args: &GetArgs,
        peers: Vec<Address>,
        path: Option<String>,
        mut pull: PullContent,
    ) -> Result<Self, Failure> {
        let flags = &args.transfer;
        forbid(flags.copied.links().selected().is_on(), SHARES_FOLLOW_NO_LINKS)?;

        let content = match args.sha256 {
            Some(digest) => digest.to_string(),
            None => path.clone().unwrap_or_default(),
        };
        let id = fetcher_id(&peers, &content, &pull.destination);
        let route = to_peers(peers, &flags.identity, Some(id));

        pull.is_pattern = path.as_ref().is_some_and(|path| path.contains(WILDCARDS));
        pull.path = path;
        let options = fetch_options(args, args.name.as_deref(), None);
        Ok(Self::new(pull, route, options, flags))
    }

    fn from_host(args: &GetArgs, host: HostPath, mut pull: PullContent) -> Result<Self, Failure> {
        let flags = &args.transfer;
        // Only the host knows the name of its home directory.
        let requested = if host.path == Path::new("~") { None } else { host.path.file_name() };
        let mut name = args.name.clone();
        if name.is_none() && !pull.is_piped {
            name = name_for_host(&host.path, requested.is_some(), &mut pull.destination)?;
        }

        if flags.delete
            && name.is_none()
            && ends_with_slash(&host.path)
            && let Some(last) = requested
        {
            warn_of_slash(&host, &display_path(&pull.destination.join(last)));
        }
        let last = requested.unwrap_or_default();
        pull.patterns.check_whole_path(&host.path, last.as_ref(), TransferEnd::Source)?;
        let suspects = pull.patterns.suspects(last, last.as_ref(), TransferEnd::Source);

        pull.is_pattern = encode_name(&host.path).contains(WILDCARDS);
        pull.path = requested.map(encode_name);
        let task = Task::Share { archive: flags.archive, copied: flags.copied.links() };
        let hosts = over_ssh(vec![host], task, &flags.ssh, Some(flags));
        let route = Route::Hosts(SessionPlan { suspects, ..hosts });
        let options = fetch_options(args, name.as_deref(), Some(Existing::Replace));
        Ok(Self::new(pull, route, options, flags))
    }

    /// Fails if a pattern begins with the absolute path of the copy.
    fn check_path_of_copy(&self) -> Result<(), Failure> {
        let PullContent { path, destination, patterns, .. } = &self.content;
        let source = PathBuf::from(decode_name(path.as_deref().unwrap_or_default()));
        let check =
            |copy: &Path| patterns.check_local_path(copy, &source, TransferEnd::Destination);
        if let Some(name) = self.options.name() {
            return check(&destination.join(decode_name(name)));
        }

        let may_be_copy = !ends_with_slash(destination) && destination.file_name().is_some();
        if may_be_copy {
            check(destination)?;
        }
        source.file_name().map_or(Ok(()), |name| check(&destination.join(name)))
    }

    /// Returns the source, if it is on a host.
    pub(crate) fn host(&self) -> Option<&HostPath> {
        if let Route::Hosts(hosts) = &self.route { hosts.paths.first() } else { None }
    }

    /// Lets the login of this plan also ask for the sources of the `next` plans, as long as they
    /// are on its host.
    pub(crate) fn share_login(&mut self, next: &[Self]) {
        let Route::Hosts(hosts) = &mut self.route else { return };
        let login = hosts.paths[0].login();
        let mut size = 0;
        // A host compares patterns only with the first path of a login.
        let has_no_suspects =
            |plan: &&Self| matches!(&plan.route, Route::Hosts(it) if it.suspects.is_empty());
        let next =
            next.iter().take_while(has_no_suspects).map_while(Self::host).take_while(|host| {
                size += host.path.as_os_str().len() + 4;
                host.login() == login && size <= MAX_MORE
            });
        hosts.more = next.map(|host| host.path.clone().into()).collect();
    }

    /// Returns the plan for a match of the wildcards, as if the user had typed its path. `None` for
    /// other peers than hosts.
    pub(crate) fn of_match(&self, found: &str) -> Option<Self> {
        let Route::Hosts(hosts) = &self.route else { return None };
        // The first name is that of the share.
        let (_, below) = found.split_once('/')?;

        // The match replaces as many names of the typed pattern as it has itself.
        let mut hosts = hosts.clone();
        let dir = match hosts.paths[0].path.ancestors().nth(below.split('/').count()) {
            Some(dir) if !dir.is_empty() => dir,
            _ => Path::new("."),
        };
        hosts.paths[0].path = dir.join(decode_name(below));

        let name = below.rsplit('/').next().map(str::to_owned);
        let content = PullContent { path: name, is_pattern: false, ..self.content.clone() };
        Some(Self { content, route: Route::Hosts(hosts), options: self.options.clone(), ..*self })
    }
}

impl PullContent {
    /// Returns the patterns for the names that a wildcard matches.
    pub(crate) fn exclude_matches(&self) -> Result<Exclude, Failure> {
        self.patterns.inside_remote(Path::new(""))
    }

    /// Fails if the two readings of a pattern match different entries. `list` reads a directory
    /// below `path`.
    pub(crate) async fn check_readings(
        &self,
        path: &str,
        list: impl AsyncFn(&Path) -> DirectoryEntries,
    ) -> Result<(), Failure> {
        self.patterns.check_readings(Path::new(path), true, &list).await
    }

    /// Returns the patterns and the list for the content of `path`. A pattern can begin with the
    /// name of the source.
    pub(crate) fn exclude(&self, path: &str) -> Result<Exclude, Failure> {
        let mut exclude = self.patterns.inside_remote(Path::new(path))?;
        if let Some(list) = self.list.clone() {
            exclude.select(list);
        }
        Ok(exclude)
    }
}

/// Returns the route of `ls`, and the path to list unless the host names it.
pub(crate) fn listing(args: LsArgs) -> Result<(Route, Option<String>), Failure> {
    let (route, path) = match locate(&args.from)?.ok_or_else(|| no_source(&args.from))? {
        FetchSource::Peers(peers, path) => (to_peers(peers, &args.identity, None), path),
        FetchSource::Host(host) => {
            (Route::Hosts(over_ssh(vec![host], Task::plain_share(), &args.ssh, None)), None)
        }
    };
    check_transport(&route, &args.ssh).map(|()| (route, path))
}

/// Fails if the destination cannot take a copy with these options.
fn check_destination(args: &GetArgs, destination: &Path) -> Result<(), Failure> {
    let flags = &args.transfer;
    if args.is_piped() {
        let needs_disk = flags.watch || args.name.is_some() || flags.dry_run || flags.delete;
        return forbid(
            needs_disk,
            "--as, --delete, --dry-run and --watch need a destination on disk, not `-` (standard \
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
    if let Some(existing) = args.existing.or(existing) {
        options.set_existing(existing);
    }
    options.set_force(args.force);
    options.set_name(name.map(encode_name));
    options
}

/// Splits the positional arguments into the sources and the destination. The last of several is
/// always local.
fn split(args: &GetArgs) -> Result<(Vec<FetchSource>, PathBuf), Failure> {
    let mut sources = Vec::new();
    let mut rest = &args.from[..];
    if args.sha256.is_some() {
        let peers: Vec<_> = rest.iter().map_while(|typed| typed.to_str()?.parse().ok()).collect();
        forbid(peers.is_empty(), "name a peer, such as 127.0.0.1:4700")?;
        rest = &rest[peers.len()..];
        sources.push(FetchSource::Peers(peers, None));
    }
    while args.sha256.is_none() && (sources.is_empty() || rest.len() > 1) {
        match locate(&rest[0])? {
            Some(FetchSource::Peers(peers, Some(path))) if path.is_empty() => {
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
        Ok(Some(FetchSource::Host(last))) => has_several || last.path.as_os_str().is_empty(),
        Ok(Some(FetchSource::Peers(..))) => has_several,
        Ok(None) | Err(_) => false,
    };
    if is_source {
        return Err(misread(destination, advice));
    }
    check_is_not_remote(destination, advice)?;
    check_is_no_port(destination)
}

/// Parses `HOST:PORT[:PATH]` as a peer, and other text with a colon as a path on a host.
fn locate(typed: &OsStr) -> Result<Option<FetchSource>, Failure> {
    let text = encode_name(typed);
    let splits = text.match_indices(':').map(|(at, _)| (&text[..at], &text[at + 1..]));
    match splits.chain([(&*text, "")]).find_map(|(peer, path)| Some((peer.parse().ok()?, path))) {
        Some((peer, path)) => Ok(Some(FetchSource::Peers(vec![peer], Some(path.to_owned())))),
        None => Ok(HostPath::parse(typed).map_err(Failure::usage)?.map(FetchSource::Host)),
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
