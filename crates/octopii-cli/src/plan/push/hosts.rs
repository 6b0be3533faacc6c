//! The task that `octopii send` gives its ssh destinations.

use std::ffi::OsString;
use std::path::Path;

use octopii::transfer::{decode_name, display_path};
use octopii_copy::internal::{Item, ItemKind};
use octopii_ssh::internal::paths::SuspectPattern;
use octopii_ssh::internal::{HostPath, LONGEST_OUTAGE, ReceivePermissions, SessionPlan, Task};

use super::items::{name_at_peer, name_of};
use crate::args::SendArgs;
use crate::exit::Failure;
use crate::plan::patterns::FilterPatterns;
use crate::plan::{ends_with_slash, over_ssh, warn_of_slash};
use crate::process::hook::Hook;

pub(super) fn release_to_hosts(
    args: &SendArgs,
    hosts: Vec<HostPath>,
) -> Result<SessionPlan, Failure> {
    let flags = &args.transfer;
    let hook = Hook(args.exec_after.clone(), args.hook_timeout);
    let job = serde_json::to_vec(&hook).map_err(Failure::failed)?;
    Ok(SessionPlan { job, ..over_ssh(hosts, Task::Release, &flags.ssh, Some(flags)) })
}

pub(super) fn copy_to_hosts(
    args: &SendArgs,
    hosts: Vec<HostPath>,
    items: &mut [Item],
    is_alone: bool,
) -> SessionPlan {
    let flags = &args.transfer;
    warn_of_slashes(args, &hosts, items);
    let file = only_file(args, &hosts, items, is_alone);
    let task = Task::Receive(consent(args));
    let mut hosts = SessionPlan {
        file,
        items: items.len() as u64,
        ..over_ssh(hosts, task, &flags.ssh, Some(flags))
    };

    // A pipe can be read only once, so it cannot continue after a new login.
    if let [Item { kind: ItemKind::Stream(_), options, .. }] = items {
        hosts.is_stream = true;
        hosts.silence = LONGEST_OUTAGE;
        options.set_idle_timeout(LONGEST_OUTAGE);
    }
    hosts
}

/// Returns the patterns that can begin with the absolute path of the copy of one of the `sources`.
pub(super) fn suspect_patterns<'a>(
    args: &SendArgs,
    patterns: &FilterPatterns,
    sources: impl Iterator<Item = &'a Path>,
) -> Vec<SuspectPattern> {
    let name = |source| args.name.as_deref().map_or_else(|| name_of(source), decode_name);
    patterns.suspects_of_copies(&Vec::from_iter(sources.map(|source| (source, name(source)))))
}

pub(super) fn warn_of_slashes(args: &SendArgs, hosts: &[HostPath], items: &[Item]) {
    if args.transfer.delete
        && args.name.is_none()
        && let Some(Item { path, .. }) = items.iter().find(|item| ends_with_slash(&item.path))
    {
        let copy = HostPath { path: hosts[0].path.join(name_of(path)), ..hosts[0].clone() };
        warn_of_slash(&display_path(path), &copy);
    }
}

/// Returns the name of the only file. If a host knows it, its path can be the full path of that
/// file. `is_alone` is whether the user has typed only one source, before the patterns excluded
/// any.
pub(super) fn only_file(
    args: &SendArgs,
    hosts: &[HostPath],
    items: &[Item],
    is_alone: bool,
) -> Option<OsString> {
    let name = name_at_peer(&items[0]);
    let is_one_file = is_alone && !items[0].is_directory();
    // A path with another name must not override `--as`.
    let agrees = args.name.is_none()
        || hosts.iter().all(|host| host.path.file_name() == Some(name.as_os_str()));
    (is_one_file && agrees).then_some(name)
}

pub(super) fn consent(args: &SendArgs) -> ReceivePermissions {
    let flags = &args.transfer;
    ReceivePermissions {
        delete: flags.delete,
        force: args.force,
        archive: flags.archive,
        dry_run: flags.dry_run,
    }
}
