//! Splits the positional arguments of `octopii send` into sources and destinations.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use octopii::Address;
use octopii_ssh::internal::{HostPath, TICKET_VARIABLE};

use crate::args::SendArgs;
use crate::exit::{Failure, forbid};
use crate::plan::check_standard_input;

pub(super) const ONE_NAME: &str = "--as works with only one file or directory";

/// The positional arguments: the sources, and then the peers, the hosts or a ticket.
pub(super) struct SendOperands {
    pub(super) paths: Vec<PathBuf>,
    pub(super) peers: Vec<Address>,
    pub(super) hosts: Vec<HostPath>,
    /// The `-` that asks for a ticket on standard input.
    pub(super) ticket: Option<PathBuf>,
}

impl SendOperands {
    pub(super) fn parse(args: &SendArgs) -> Result<Self, Failure> {
        let mut paths: Vec<_> = args.paths_and_peers.iter().map(PathBuf::from).collect();
        let peers = take_peers(&mut paths);
        let hosts = take_hosts(&mut paths, !peers.is_empty() || args.to_all, args.from.is_none())?;

        let mut operands = Self { paths, peers, hosts, ticket: None };
        if operands.uses_ticket(args) {
            operands.ticket = operands.paths.pop_if(|last| last.as_os_str() == "-");
        }
        Ok(operands)
    }

    pub(super) fn receivers(&self) -> usize {
        self.peers.len() + self.hosts.len()
    }

    pub(super) fn uses_ticket(&self, args: &SendArgs) -> bool {
        self.receivers() == 0 && !args.to_all
    }

    /// Fails if the operands contradict each other, or the options.
    pub(super) fn check(&self, args: &SendArgs) -> Result<(), Failure> {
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
