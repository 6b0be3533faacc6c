//! Starts the node of a host, which permits the task of the command and nothing else.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii_files::internal::{FileNode, FileNodeBuilder, direct};
use octopii_transport::internal::{BulkRoute, Tunnels};
use octopii_transport::{Executor, Identity};
use tokio::time::Instant;

use super::RemoteSide;
use super::destination::InboxDir;
use super::inbox;
use super::jobs::JobHandler;
use super::limits::PermitEnforcer;
use super::shares;
use crate::error::Error;
use crate::machine::Machine;
use crate::node::{self, NodeNetworkConfig, TemporaryNode};
use crate::paths::mistakes::check_new_names;
use crate::paths::shell::expand_home;
use crate::protocol::message::{PORT_WAIT, Request, Started, Task};

/// Interval of the checks whether another process has freed the port.
const PORT_CHECK: Duration = Duration::from_millis(50);

/// A task with its paths. These are prepared once, even if the node needs a second start.
struct PreparedTask<'a> {
    request: &'a Request,
    destination: InboxDir,
    executor: &'a Executor,
    jobs: &'a dyn JobHandler,
    /// Set when the node runs.
    node: Arc<OnceLock<FileNode>>,
    /// The answer to the job of [`Task::Rsync`].
    answer: OnceLock<Vec<u8>>,
}

/// Returns the running node, and the answer to the request.
pub(super) async fn start(
    side: &RemoteSide<'_>,
    request: &Request,
    tunnels: &Tunnels,
) -> Result<(TemporaryNode, Started), Error> {
    let RemoteSide { executor, jobs, .. } = *side;
    let machine = &*side.machine;
    let task = request.task;
    let identity = Identity::from_pem(&request.identity).map_err(Error::failed)?;

    check_path(request)?;

    let login_ip = machine.login_address();
    let ip = login_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let bind = reclaim(machine, SocketAddr::new(ip, request.port)).await;

    let mut destination = InboxDir::default();
    if let Task::Receive(consent) | Task::ReceiveFrom(consent) = task {
        destination = InboxDir::prepare(&request.path, request.file.as_deref(), consent.dry_run)?;
    }

    let prepared = PreparedTask {
        request,
        destination,
        executor,
        jobs,
        node: Arc::default(),
        answer: OnceLock::new(),
    };
    let permit = |builder| prepared.permit(request.links.restrict(builder));
    let network = NodeNetworkConfig {
        machine,
        bind,
        listens: true,
        tunnels,
        is_tcp: request.tcp,
        silence: request.silence,
    };
    let mut local = node::start(executor, identity.clone(), network, &permit).await;
    if local.is_err() && bind.port() != 0 {
        // A simultaneous command can have taken the port since the check, or another program has it
        // for TCP.
        let free = SocketAddr::new(bind.ip(), 0);
        local =
            node::start(executor, identity, NodeNetworkConfig { bind: free, ..network }, &permit)
                .await;
    }
    let local = local?;

    if request.bulk {
        local.node().set_bulk_route(BulkRoute::Listen);
    }
    prepared.node.get_or_init(|| local.node().clone());

    let started = Started {
        addr: local.node().local_addr(),
        is_known: login_ip.is_some(),
        answer: prepared.answer.into_inner().unwrap_or_default(),
    };
    Ok((local, started))
}

impl PreparedTask<'_> {
    fn permit(&self, builder: FileNodeBuilder) -> Result<FileNodeBuilder, Error> {
        let Request { client, job, path, .. } = self.request;
        let node = Arc::clone(&self.node);
        match self.request.task {
            Task::Receive(consent) => {
                Ok(inbox::install(builder, &self.destination, *client, consent, None))
            }
            Task::ReceiveFrom(consent) => {
                let limits = Some(PermitEnforcer::decode(job)?);
                Ok(inbox::install(builder, &self.destination, *client, consent, limits))
            }
            Task::Share { archive, copied } => {
                let share = shares::open(job, *client, archive, copied);
                let router = self.jobs.serve_sources(*client, self.request.links, self.executor);
                Ok(builder.share_path(share).router(router))
            }
            Task::Rsync => {
                let (builder, answer) =
                    self.jobs.serve_rsync(job, builder, node).map_err(Error::failed)?;
                self.answer.get_or_init(|| answer);
                Ok(builder)
            }
            Task::Release => {
                let after_switch = self.jobs.after_switch(job).map_err(Error::failed)?;
                let router = direct::serve(node, *client, expand_home(path)?, after_switch);
                Ok(builder.router(router))
            }
        }
    }
}

/// Waits until `addr` is free. Returns it, or the address with any port if it stays in use.
async fn reclaim(machine: &dyn Machine, addr: SocketAddr) -> SocketAddr {
    let end = Instant::now() + PORT_WAIT;
    while addr.port() != 0 && !machine.can_bind(addr) {
        if Instant::now() >= end {
            return SocketAddr::new(addr.ip(), 0);
        }
        tokio::time::sleep(PORT_CHECK).await;
    }
    addr
}

/// Fails if the path of the request is a mistake.
fn check_path(request: &Request) -> Result<(), Error> {
    match request.task {
        // Their paths are in the job.
        Task::Rsync | Task::Share { .. } => return Ok(()),
        Task::Receive(_) | Task::ReceiveFrom(_) | Task::Release => check_new_names(&request.path)?,
    }
    let path = expand_home(&request.path)?;
    request.links.check(&path)?;
    request.suspects.iter().try_for_each(|suspect| suspect.check(&path))
}
