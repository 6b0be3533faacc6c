//! The plan of `octopii send --from`. The user's machine makes it, and asks the source host only
//! what its paths lead to.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use octopii::transfer::display_path;
use octopii_copy::internal::{
    CopyPlan, DelegatedPlan, DirectoryEntries, Found, FoundKind, Item, ItemKind, SourceHost,
    SourcePlanner,
};
use octopii_ssh::internal::{HostPath, Permit, Permits, SessionPlan, Task};

use super::hosts::{consent, only_file, suspect_patterns, warn_of_slashes};
use super::items::{
    check_names_differ, name_at_peer, report_excluded, select_listed, tell_of_each_other,
};
use super::operands::{ONE_NAME, SendOperands};
use super::{SendPlan, check_options, send_options, warn_of_links};
use crate::args::SendArgs;
use crate::delivery::Route;
use crate::exit::{Failure, forbid};
use crate::output::Output;
use crate::output::command_line::was_typed;
use crate::plan::list::{self, PathList};
use crate::plan::mistakes::looks_remote;
use crate::plan::over_ssh;
use crate::plan::patterns::{FilterPatterns, PathKind, TransferEnd};

/// The options that do not work with a source host, after the advice for them.
const REFUSED: [(&str, &[&str]); 3] = [
    ("write the data to a file on the source host, and send the file", &["stdin", "exec"]),
    (
        "run `octopii send --release` on the source host, or fetch the directory with `octopii get`",
        &["release", "exec-after", "batch", "undo-on-failure", "hook-timeout"],
    ),
    (
        "the destinations are ssh hosts, so leave out this option",
        &["to-all", "node", "identity", "keep", "ttl", "listen", "advertise", "tcp"],
    ),
];

/// The arguments of `send --from`, checked as far as that needs no host.
pub(crate) struct RemoteSources {
    pub(crate) host: HostPath,
    /// The sources, as typed.
    paths: Vec<PathBuf>,
    pub(crate) destinations: SessionPlan,
    args: SendArgs,
    patterns: FilterPatterns,
    list: Option<PathList>,
    output: Output,
}

impl RemoteSources {
    /// Finds the usage errors, and reads the lists and the files of patterns.
    pub(crate) fn new(host: HostPath, args: SendArgs, output: Output) -> Result<Self, Failure> {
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
        let read_list =
            |list: &PathBuf| PathList::read(list, flags.recursive, followed)?.for_peer();
        let list = flags.files_from.as_ref().map(read_list).transpose()?;
        let task = Task::ReceiveFrom(consent(&args));
        let suspects = suspect_patterns(&args, &patterns, paths.iter().map(PathBuf::as_path));
        let destinations =
            SessionPlan { suspects, ..over_ssh(hosts, task, &flags.ssh, Some(flags)) };
        Ok(Self { host, paths, destinations, args, patterns, list, output })
    }

    /// Makes the plan for what the host has `found` for each path, and prints the paths that the
    /// patterns exclude. `entries` reads a directory of the host.
    async fn plan_for(
        &self,
        found: Vec<Vec<Found>>,
        entries: &impl AsyncFn(&Path) -> DirectoryEntries,
    ) -> Result<DelegatedPlan, Failure> {
        let args = &self.args;
        if let Some((typed, _)) = self.paths.iter().zip(&found).find(|(_, all)| all.is_empty()) {
            let why = Failure::at(typed, "nothing matches the wildcards");
            return Err(self.explain_missing(typed, &why));
        }
        let found: Vec<_> = found.into_iter().flatten().collect();
        let is_alone = found.len() == 1;
        forbid(args.name.is_some() && !is_alone, ONE_NAME)?;

        let items = self.items(found, entries).await?;
        check_options(args, &items, false)?;
        let hosts = &self.destinations.paths;
        warn_of_slashes(args, hosts, &items);
        let file = only_file(args, hosts, &items, is_alone);
        let permits = self.permits(&items);

        let route = Route::Hosts(self.destinations.clone());
        let plan = SendPlan::of_items(args, items, send_options(args), route, self.output);
        plan.check_quorum()?;
        plan.warn_of_surprises();
        Ok(DelegatedPlan { plan: plan.copy, permits, file })
    }

    async fn items(
        &self,
        found: Vec<Found>,
        entries: &impl AsyncFn(&Path) -> DirectoryEntries,
    ) -> Result<Vec<Item>, Failure> {
        let is_alone = found.len() == 1;
        let (excluded, found): (Vec<_>, Vec<_>) = found.into_iter().partition(|found| {
            let is_file = matches!(found.kind, FoundKind::File);
            let is_dir = found.is_directory();
            self.patterns.excludes_remote(
                found.path.as_ref(),
                PathKind { is_file, is_dir },
                is_alone,
            )
        });
        let excluded: Vec<_> = excluded.into_iter().map(|found| found.path.into()).collect();
        report_excluded(&excluded, found.len(), self.output)?;

        let options = send_options(&self.args);
        let has_several = found.len() > 1;
        let mut items = Vec::new();
        let mut listed = Vec::new();
        for Found { path, kind, size, .. } in found {
            let path = PathBuf::from(path);
            let kind = match kind {
                FoundKind::File | FoundKind::Unknown => ItemKind::File,
                FoundKind::Directory(real) => {
                    let below = async |below: &Path| entries(&path.join(below)).await;
                    self.patterns.check_whole_path(real.as_ref(), &path, TransferEnd::Source)?;
                    self.patterns.check_readings(&path, is_alone, &below).await?;
                    if let Some(list) = self.list.as_ref().filter(|_| !has_several) {
                        listed = list.select_remote(&path, real.as_ref(), &below).await;
                    }
                    ItemKind::Directory
                }
                FoundKind::Refused(why) => {
                    return Err(Failure::usage(format!("{}: {why}", self.host.login())));
                }
                FoundKind::Unusable(why) if has_several => ItemKind::Unusable(Failure::failed(why)),
                FoundKind::Unusable(why) | FoundKind::Missing(why) => {
                    return Err(self.explain_missing(&path, &why));
                }
            };
            let mut item = Item::new(path, kind, size, &options);
            if item.is_directory() {
                item.options.set_exclude(self.patterns.inside_at(&item.path, None, is_alone)?);
            }
            items.push(item);
        }

        check_names_differ(&items, &|path| Ok(path.to_owned()))?;
        if self.list.is_some() {
            select_listed(&mut items, |_| Ok(listed))?;
        }
        Ok(items)
    }

    fn explain_missing(&self, path: &Path, why: &Failure) -> Failure {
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

    fn permits(&self, items: &[Item]) -> Permits {
        let flags = &self.args.transfer;
        let permit = |item: &Item| match item.kind {
            ItemKind::File => Some(Permit::file(name_at_peer(item))),
            ItemKind::Directory => {
                Some(Permit::directory(name_at_peer(item), item.options.exclude()))
            }
            _ => None,
        };
        Permits {
            items: items.iter().filter_map(permit).collect(),
            links: !flags.no_links,
            explicit_links: flags.links,
            source_modes: flags.perms || flags.exit_code,
            only_compares: flags.exit_code,
            max_delete: flags.max_delete,
            is_watch: flags.watch,
            link_dest: flags.link_dest.iter().map(OsString::from).collect(),
        }
    }
}

impl SourcePlanner for RemoteSources {
    async fn plan(&self, host: &SourceHost<'_>) -> io::Result<Result<DelegatedPlan, Failure>> {
        // A lost login fails again when the job is sent.
        let entries = async |dir: &Path| host.entries(dir).await.unwrap_or_default();
        Ok(match host.find(&self.paths).await? {
            Ok(found) => self.plan_for(found, &entries).await,
            Err(failure) => Err(failure),
        })
    }
}

/// Makes the checks that need the files of the source host.
pub(crate) fn complete_on_source_host(plan: &mut CopyPlan) -> Result<(), Failure> {
    for item in &plan.items {
        list::check_selected(&item.path, item.options.exclude(), plan.options.copy_links())?;
    }
    if plan.items.len() > 1 {
        tell_of_each_other(&mut plan.items);
    }
    warn_of_links(plan);
    Ok(())
}

fn refuse_other_options() -> Result<(), Failure> {
    for (advice, names) in REFUSED {
        if let Some(name) = names.iter().find(|name| was_typed(name)) {
            return Err(Failure::usage(format!("--{name} does not work with --from: {advice}")));
        }
    }
    Ok(())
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
