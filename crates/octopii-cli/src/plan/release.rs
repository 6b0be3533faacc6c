//! The plans of `octopii release status` and `release undo` with ssh hosts.

use std::time::Duration;

use octopii::transfer::TransferPlan;
use octopii_copy::internal::{CopyPlan, Mode, ReleaseOptions, Reporting};
use octopii_ssh::internal::{HostPath, LoginTimeout, SessionPlan, Task, Transport};

use super::{RETRIES, over_ssh};
use crate::args::{ReleaseCommand, ReleasePlace, SshArgs, Targeted};
use crate::exit::{Failure, forbid};
use crate::output::command_line::was_typed;
use crate::process::hook::Hook;

const CLUSTER_OPTIONS: [&str; 5] = ["node", "identity", "interrupt", "wait", "expect"];
const HOST_OPTIONS: [&str; 6] =
    ["exec-after", "hook-timeout", "rsh", "no-upload", "data-port", "insecure-links"];

/// The logins to the hosts, and a job without items.
pub(crate) struct HostReleasePlan {
    pub(crate) session: SessionPlan,
    pub(crate) copy: CopyPlan,
}

impl HostReleasePlan {
    /// `timeout` counts only if the user has typed it, because its default is for a cluster.
    pub(crate) fn new(
        places: &[ReleasePlace],
        ssh: &SshArgs,
        hook: &Hook,
        release: ReleaseOptions,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let hosts = hosts(places)?;
        forbid_typed(
            &CLUSTER_OPTIONS,
            "is for the release of a cluster, not for ssh destinations",
        )?;

        let timeout = was_typed("timeout").then_some(timeout);
        let session = SessionPlan {
            job: serde_json::to_vec(hook).map_err(Failure::failed)?,
            timeout: timeout.map_or(LoginTimeout::Default, LoginTimeout::AtMost),
            retries: RETRIES,
            ..over_ssh(hosts, Task::Release, ssh, None)
        };
        let mut options = TransferPlan::push();
        options.set_retries(RETRIES).set_timeout(timeout);
        let mode = Mode::Release(release);
        let copy = CopyPlan { items: Vec::new(), options, mode, reporting: Reporting::default() };
        Ok(Self { session, copy })
    }
}

/// Returns the name of the one release of a cluster that the `places` must be.
pub(crate) fn release_name(places: &[ReleasePlace]) -> Result<&str, Failure> {
    match places {
        [ReleasePlace::Cluster(name)] => Ok(name),
        _ => Err(mixed_places()),
    }
}

/// Fails if a command for a cluster has an option for hosts.
pub(crate) fn check_cluster_options(args: &Targeted<ReleaseCommand>) -> Result<(), Failure> {
    const NEEDS_HOSTS: &str = "needs ssh destinations, such as web1:/srv/site";
    let is_over_ssh = args.target.dial.transport == Some(Transport::Ssh);
    forbid(is_over_ssh, &format!("--transport ssh {NEEDS_HOSTS}"))?;
    // Other commands have options with the same names.
    if !matches!(args.command, ReleaseCommand::Status(_) | ReleaseCommand::Undo(_)) {
        return Ok(());
    }
    forbid(was_typed("to"), &format!("--to {NEEDS_HOSTS}: for a cluster, use `release use`"))?;
    forbid_typed(&HOST_OPTIONS, NEEDS_HOSTS)
}

fn hosts(places: &[ReleasePlace]) -> Result<Vec<HostPath>, Failure> {
    let mut hosts = Vec::new();
    for place in places {
        let ReleasePlace::Host(host) = place else { return Err(mixed_places()) };
        if !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    Ok(hosts)
}

fn mixed_places() -> Failure {
    Failure::usage(
        "name either one release of a cluster, or only ssh destinations such as web1:/srv/site",
    )
}

fn forbid_typed(options: &[&str], why: &str) -> Result<(), Failure> {
    match options.iter().find(|option| was_typed(option)) {
        Some(option) => Err(Failure::usage(format!("--{option} {why}"))),
        None => Ok(()),
    }
}
