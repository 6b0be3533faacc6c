//! `octopii send` to hosts that ssh reaches.

use std::collections::HashSet;
use std::path::PathBuf;
use std::pin::pin;

use octopii::{Address, OctopiiRuntime};

use super::item::Item;
use super::send_all;
use crate::args::{DirectoryArgs, Send, exit_with_usage_error};
use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::output::Output;
use crate::process::signals::stop_signal;
use crate::ssh::{HostPath, Plan, Session, Task};

/// Takes the hosts from the end of the paths. An existing file is no host, and neither is the first argument: with
/// `--stdin` it is any name.
pub(super) fn split(paths: &mut Vec<PathBuf>, has_peers: bool) -> Vec<HostPath> {
    let mut hosts = Vec::new();
    let mut has_peers = has_peers;
    while let [_, .., last] = &paths[..]
        && last.symlink_metadata().is_err()
    {
        has_peers |= last.to_str().is_some_and(|text| text.parse::<Address>().is_ok());
        match HostPath::parse(last.as_os_str()) {
            Ok(Some(host)) => hosts.insert(0, host),
            Err(error) if !has_peers => exit_with_usage_error(error),
            _ => break,
        }
        paths.pop();
    }
    if has_peers && !hosts.is_empty() {
        exit_with_usage_error("send to hosts over ssh and to other peers with separate commands");
    }
    let mut known = HashSet::new();
    hosts.retain(|host| known.insert(host.clone()));
    hosts
}

/// Sends all items to the hosts. A host that cannot be reached does not stop the others.
pub(super) async fn send(
    runtime: &OctopiiRuntime,
    output: Output,
    args: &Send,
    items: &[Item],
    hosts: &[HostPath],
) -> Result<(), Failure> {
    let DirectoryArgs { delete, archive, dry_run, .. } = args.directory;
    let mut stop = pin!(stop_signal(false)?);
    let task = Task::Receive { delete, force: args.force, archive, dry_run };
    let retries = if args.watch { u32::MAX } else { args.transfer.retries };
    let plan = Plan { hosts, task, args: &args.ssh, retries, output };
    let session = Session::open(runtime, plan, stop.as_mut()).await?;
    let peers = session.peers();
    let is_enough = peers.len() >= args.quorum.map_or(hosts.len(), usize::from);
    let missing =
        format!("{} of {} hosts failed before the transfer", hosts.len() - peers.len(), hosts.len());
    let outcome = if args.watch && !is_enough {
        Err(Failure::failed(format!("{missing}, and --watch needs all of them to begin")))
    } else {
        let delivery = Delivery { node: session.node(), peers: &peers, output, stop, dry_run };
        send_all(delivery, items, args).await.and(if is_enough {
            Ok(())
        } else {
            Err(Failure::failed(missing))
        })
    };
    session.finish(outcome).await
}
