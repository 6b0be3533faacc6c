//! The plan of `octopii send --from`. The user's machine makes it, and asks the source host only
//! what its paths lead to.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use octopii::transfer::{Depth, Exclude, display_path};
use octopii_copy::internal::{DelegatedPlan, SendItem, SendItemKind};
use octopii_sha256::internal::HashCache;
use octopii_ssh::internal::{HostPath, Permit, Permits, SessionPlan, Task};

use super::hosts::{consent, only_file, suspect_patterns, warn_of_slashes};
use super::items::{
    check_names_differ, name_at_peer, report_excluded, select_listed, tell_of_each_other,
};
use super::operands::{ONE_NAME, SendOperands};
use super::sources::{FoundSource, FoundSourceKind, are_matches, locate};
use super::{PushContent, check_options, send_options};
use crate::args::SendArgs;
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::output::Output;
use crate::output::command_line::TYPED;
use crate::plan::mistakes::looks_remote;
use crate::plan::patterns::{DirectoryEntries, FilterPatterns, PathKind, TransferEnd};
use crate::plan::{Plan, list, over_ssh};

/// The options that the source host gets as they are typed.
const CARRIED: [&str; 28] = [
    "ack",
    "allow-changing",
    "archive",
    "as",
    "checksum",
    "compress",
    "copy-links",
    "copy-unsafe-links",
    "delete",
    "dry-run",
    "force",
    "json",
    "limit-rate",
    "links",
    "max-delete",
    "no-compress",
    "no-links",
    "no-resume",
    "perms",
    "progress-events",
    "quiet",
    "quorum",
    "resume",
    "retries",
    "strict",
    "timeout",
    "verbose",
    "watch",
];

/// The options that the user's machine acts on, or that have no effect. All others are refused.
const LOCAL: [&str; 16] = [
    "data-port",
    "exclude",
    "exclude-from",
    "files-from",
    "from",
    "hard-links",
    "include",
    "include-from",
    "insecure-links",
    "link-dest",
    "no-upload",
    "progress",
    "recursive",
    "rsh",
    "source-id",
    "transport",
];

/// The arguments of `send --from`, checked as far as that needs no host.
pub(crate) struct RemoteSources {
    pub(crate) host: HostPath,
    /// The sources, as typed.
    pub(crate) paths: Vec<PathBuf>,
    pub(crate) destinations: SessionPlan,
    args: SendArgs,
    patterns: FilterPatterns,
    listed: Option<Vec<(PathBuf, Depth)>>,
}

impl RemoteSources {
    /// Finds the usage errors, and reads the lists and the files of patterns.
    pub(crate) fn new(host: HostPath, args: SendArgs) -> Result<Self, Failure> {
        refuse_other_options()?;
        let operands = SendOperands::parse(&args)?;
        forbid(
            operands.hosts.is_empty(),
            "with --from, name the paths on the source host, and then the ssh destinations, such \
             as web1:/srv/",
        )?;
        operands.check(&args)?;
        let SendOperands { paths, hosts, .. } = operands;
        paths.iter().try_for_each(|path| check_source(path, &args))?;

        let flags = &args.transfer;
        let followed = flags.ssh.followed.policy();
        let patterns = FilterPatterns::read(&flags.patterns.0, &paths, followed)?;
        let list = flags.files_from.as_ref();
        let listed =
            list.map(|list| list::read_for_peer(list, flags.recursive, followed)).transpose()?;
        let task = Task::ReceiveFrom(consent(&args));
        let suspects = suspect_patterns(&args, &patterns, paths.iter().map(PathBuf::as_path));
        let destinations =
            SessionPlan { suspects, ..over_ssh(hosts, task, &flags.ssh, Some(flags)) };
        Ok(Self { host, paths, destinations, args, patterns, listed })
    }

    /// Makes the plan for what the host has `found` for each path, and prints the paths that the
    /// patterns exclude. `list` reads a directory of the host.
    pub(crate) async fn plan(
        &self,
        found: Vec<Vec<FoundSource>>,
        list: &impl AsyncFn(&Path) -> DirectoryEntries,
        output: Output,
    ) -> Result<DelegatedPlan, Failure> {
        let args = &self.args;
        let found = self.check_matches(found)?;
        let is_alone = found.len() == 1;
        forbid(args.name.is_some() && !is_alone, ONE_NAME)?;

        let items = self.items(found, output)?;
        check_options(args, &items, false)?;
        for item in items.iter().filter(|item| item.is_directory()) {
            let below = async |below: &Path| list(&item.path.join(below)).await;
            self.patterns.check_readings(&item.path, is_alone, &below).await?;
        }

        let hosts = &self.destinations.paths;
        warn_of_slashes(args, hosts, &items);
        let file = only_file(args, hosts, &items, is_alone);
        let permits = self.permits(&items);
        let plan = Plan::of_items(args, items, self.destinations.clone());
        plan.check_quorum()?;
        plan.warn_of_surprises();
        let mode = plan.for_engine().mode;
        Ok(DelegatedPlan { items: plan.content.items, options: plan.options, mode, permits, file })
    }

    /// Fails if the host names a path that the user has not asked for.
    fn check_matches(&self, found: Vec<Vec<FoundSource>>) -> Result<Vec<FoundSource>, Failure> {
        let mut answers = self.paths.iter().zip(&found);
        let is_as_typed = answers.all(|(typed, matches)| are_matches(typed, matches));
        if found.len() != self.paths.len() || !is_as_typed {
            let login = self.host.login();
            return Err(Failure::failed(format!(
                "the source host {login} offered different paths than you typed, so nothing was \
                 sent: check the Octopii binary on that host"
            )));
        }
        Ok(found.into_iter().flatten().collect())
    }

    fn items(&self, found: Vec<FoundSource>, output: Output) -> Result<Vec<SendItem>, Failure> {
        let is_alone = found.len() == 1;
        let (excluded, found): (Vec<_>, Vec<_>) = found.into_iter().partition(|found| {
            let is_file = matches!(found.kind, FoundSourceKind::File);
            let is_dir = matches!(found.kind, FoundSourceKind::Directory { .. });
            self.patterns.excludes_remote(
                found.path.as_ref(),
                PathKind { is_file, is_dir },
                is_alone,
            )
        });
        let excluded: Vec<_> = excluded.into_iter().map(|found| found.path.into()).collect();
        report_excluded(&excluded, found.len(), output)?;

        let options = send_options(&self.args);
        let has_several = found.len() > 1;
        let mut items = Vec::new();
        for FoundSource { path, kind } in found {
            let path = PathBuf::from(path);
            let kind = match kind {
                FoundSourceKind::File => SendItemKind::File,
                FoundSourceKind::Directory { real } => {
                    self.patterns.check_whole_path(real.as_ref(), &path, TransferEnd::Source)?;
                    SendItemKind::Directory
                }
                FoundSourceKind::Refused(why) => {
                    return Err(Failure::usage(format!("{}: {why}", self.host.login())));
                }
                FoundSourceKind::Unusable(why) if has_several => SendItemKind::Unusable(why),
                FoundSourceKind::Unusable(why) | FoundSourceKind::Missing(why) => {
                    return Err(self.explain_missing(&path, &why));
                }
            };
            let mut item = SendItem::new(path, kind, &options);
            if item.is_directory() {
                item.options.set_exclude(self.patterns.inside_at(&item.path, None, is_alone)?);
            }
            items.push(item);
        }

        check_names_differ(&items, &|path| Ok(path.to_owned()))?;
        if let Some(listed) = &self.listed {
            select_listed(&mut items, |_| Ok(listed.clone()))?;
        }
        Ok(items)
    }

    fn explain_missing(&self, path: &Path, why: &str) -> Failure {
        let is_in_own_home = std::env::home_dir()
            .is_some_and(|home| home.file_name().is_some() && path.starts_with(home));
        let is_in_other_home =
            matches!(path.as_os_str().as_encoded_bytes(), [b'~', next, ..] if *next != b'/');
        let advice = if is_in_own_home {
            "; for the home directory of the host, quote the ~"
        } else if is_in_other_home {
            "; ~USER is not expanded, so write the whole path"
        } else if looks_remote(path) {
            "; with --from, write each source without its host"
        } else {
            ""
        };
        Failure::failed(format!("{}: {why}, so nothing was sent{advice}", self.host.login()))
    }

    fn permits(&self, items: &[SendItem]) -> Permits {
        let flags = &self.args.transfer;
        let permit = |item: &SendItem| match item.kind {
            SendItemKind::File => Some(Permit::file(name_at_peer(item))),
            SendItemKind::Directory => {
                Some(Permit::directory(name_at_peer(item), item.options.exclude()))
            }
            SendItemKind::Stream(_) | SendItemKind::Unusable(_) => None,
        };
        Permits {
            items: items.iter().filter_map(permit).collect(),
            links: !flags.no_links,
            explicit_links: flags.links,
            source_modes: flags.perms,
            max_delete: flags.max_delete,
            is_watch: flags.watch,
            link_dest: flags.link_dest.iter().map(OsString::from).collect(),
        }
    }
}

impl Plan<PushContent> {
    /// Returns the plan on the source host. `args` has the [`carried_options`], and `sources` are
    /// the items of the command's plan.
    pub(crate) fn of_source_host(
        args: &SendArgs,
        sources: Vec<(PathBuf, SendItemKind, Exclude)>,
        destinations: SessionPlan,
    ) -> Result<Self, Failure> {
        let mut options = send_options(args);
        options.set_hash_cache(HashCache::for_readers(destinations.paths.len()));
        let mut items = Vec::new();
        for (typed, kind, exclude) in sources {
            let mut item = SendItem::new(locate(&typed)?, kind, &options);
            list::check_selected(&item.path, &exclude, options.copy_links())?;
            item.options.set_exclude(exclude);
            items.push(item);
        }
        forbid(items.is_empty(), "name the files to send, before the destination")?;
        if items.len() > 1 {
            tell_of_each_other(&mut items);
        }

        let plan = Self::of_items(args, items, destinations);
        plan.warn_of_links();
        Ok(plan)
    }

    fn of_items(args: &SendArgs, items: Vec<SendItem>, destinations: SessionPlan) -> Self {
        let push = PushContent { items, is_to_all: false, release: None };
        Self::new(push, Route::Hosts(destinations), send_options(args), &args.transfer)
    }
}

/// Returns the words of the command line that the source host needs. They never include `-e`, which
/// can contain a password.
pub(crate) fn carried_options() -> Vec<OsString> {
    let mut words = Vec::new();
    for (name, value) in TYPED.get().into_iter().flatten() {
        if CARRIED.contains(&name.as_str()) {
            let mut word = OsString::from(format!("--{name}"));
            word.extend(value.iter().flat_map(|value| ["=".as_ref(), value.as_os_str()]));
            words.push(word);
        }
    }
    words
}

fn refuse_other_options() -> Result<(), Failure> {
    let is_known = |name: &str| CARRIED.contains(&name) || LOCAL.contains(&name);
    let mut typed = TYPED.get().into_iter().flatten().map(|(name, _)| name.as_str());
    let Some(name) = typed.find(|name| !is_known(name)) else { return Ok(()) };
    let advice = match name {
        "stdin" | "exec" => "write the data to a file on the source host, and send the file",
        "release" | "exec-after" | "batch" | "undo-on-failure" | "hook-timeout" => {
            "run `octopii send --release` on the source host, or fetch the directory with \
             `octopii get`"
        }
        _ => "the destinations are ssh hosts, so leave out this option",
    };
    Err(Failure::usage(format!("--{name} does not work with --from: {advice}")))
}

/// Fails unless the command line itself says under which name a source arrives. The source host
/// could otherwise choose one, such as `.ssh`.
fn check_source(path: &Path, args: &SendArgs) -> Result<(), Failure> {
    forbid(path.as_os_str().is_empty(), "a source is empty: name a path on the host")?;
    let has_name = path.file_name().is_some() && path != Path::new("~");
    if has_name || args.name.is_some() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "with --from, {} does not end in a file or directory name, so the copy would have no \
         name: write a path that ends in the directory's name, or add --as NAME",
        display_path(path)
    )))
}
