//! The local node of a command, connected to all its hosts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use octopii::identity::Identity;
use octopii::internal::pipe::Pipe;
use octopii::internal::{BulkRoute, MemoryLink};
use octopii::network::{Executor, Tunnels, client_bind_address};
use octopii::{Address, NodeBuilder, OctopiiNode, OctopiiRuntime};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::address::HostPath;
use super::authority::{Authority, node_id};
use super::delegation::Delegation;
use super::error::{Error, ErrorKind};
use super::event::{Event, Events};
use super::host::{Access, Common, Host, Phase, Reached, State};
use super::login::{Hosts, Logins};
use super::message::Request;
use super::node::{self, Network, TemporaryNode};
use super::signals::Stop;
use super::transport::Transport;

/// A node with a temporary authority, and the remote sides of its hosts. End it with
/// [`close`](Self::close).
pub struct Session {
    local: TemporaryNode,
    common: Arc<Common>,
    /// The hosts that the node has reached.
    hosts: Vec<ReachedHost>,
    tasks: JoinSet<()>,
}

/// What differs between a command and the source host of `send --from`.
struct Side {
    identity: Identity,
    /// The UDP port of the node, or 0.
    port: u16,
    /// One for each host.
    requests: Vec<Request>,
    access: Access,
}

struct ReachedHost {
    target: HostPath,
    reached: Reached,
    state: watch::Receiver<State>,
}

impl Session {
    /// Logs in to all hosts and connects to them. Fails if none is reached, or when `stop`
    /// completes. Of several hosts, each failed one is an [`Event::Failed`].
    ///
    /// The local node refuses all files, unless `prepare` gives it a policy.
    pub fn open<'a>(
        runtime: &'a OctopiiRuntime,
        hosts: &'a Hosts,
        events: Events,
        stop: &'a mut Stop,
        prepare: &'a dyn Fn(NodeBuilder) -> NodeBuilder,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let authority = Authority::generate()?;
            let client = node_id("client", rustix::system::uname().nodename().to_bytes());
            let identity = authority.issue(client)?;
            let requests = hosts.requests(&authority, client)?;

            let logins = Logins::new(hosts, Arc::clone(&events), Executor::new(Handle::current()));
            let side = Side { identity, port: 0, requests, access: Access::Own(Box::new(logins)) };
            Self::connect(runtime, hosts, side, events, stop, prepare).await
        })
    }

    /// Like [`open`](Self::open), on the source host of `send --from`. Its command logs in.
    pub fn open_delegated<'a>(
        runtime: &'a OctopiiRuntime,
        delegation: &'a Delegation,
        events: Events,
        stop: &'a mut Stop,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let hosts = delegation.hosts();
            let identity = delegation.identity()?;
            // The command completes each request.
            let request = |index| hosts.request(index, String::new(), identity.node_id());
            let requests = (0..hosts.paths.len()).map(request).collect();

            let access = Access::ThroughCommand(delegation.clone());
            let side = Side { identity, port: delegation.free_port(), requests, access };
            Self::connect(runtime, &hosts, side, events, stop, &|builder| builder).await
        })
    }

    async fn connect(
        runtime: &OctopiiRuntime,
        hosts: &Hosts,
        side: Side,
        events: Events,
        stop: &mut Stop,
        prepare: &dyn Fn(NodeBuilder) -> NodeBuilder,
    ) -> Result<Self, Error> {
        let Side { identity, port, requests, access } = side;

        // A host name selects both address families.
        let mut bind =
            client_bind_address(&["localhost:1".parse::<Address>().map_err(Error::failed)?]);
        bind.set_port(port);
        let tunnels = Tunnels::default();
        let network = Network {
            bind,
            listens: false,
            tunnels: &tunnels,
            is_tcp: hosts.transport == Transport::Tcp,
            silence: hosts.silence,
        };
        let permit = |builder| Ok(prepare(builder));
        let local = node::start(runtime, identity, network, &permit).await?;
        if hosts.transport == Transport::Auto {
            local.node().set_bulk_route(BulkRoute::Listen);
        }

        let executor = local.node().executor().clone();
        // A connection that can move keeps searching for a larger MTU, even while it is idle. A
        // watch or a pipe can be idle for long. The tunnel of a source host is a detour.
        let chooses_first =
            hosts.is_watch || hosts.is_stream || matches!(access, Access::ThroughCommand(_));
        let common = Arc::new(Common {
            access,
            transport: hosts.transport,
            node: local.node().clone(),
            tunnels,
            events,
            retries: hosts.retries,
            has_one_host: hosts.paths.len() == 1,
            chooses_first,
            phase: watch::Sender::new(Phase::Running),
        });
        let mut session = Self { local, common, hosts: Vec::new(), tasks: JoinSet::new() };

        let mut states = Vec::new();
        for (index, request) in requests.into_iter().enumerate() {
            let target = hosts.paths[index].clone();
            let node_id = hosts.node_id(index);
            let state = watch::Sender::default();
            states.push((target.clone(), state.subscribe()));
            let common = Arc::clone(&session.common);
            let host = Host { common, target, index, node_id, request, state };
            session.tasks.spawn_on(host.run(), executor.handle());
        }

        let waited =
            stop.guard("stopped before the transfer began", pin!(session.wait_for(states))).await;
        if let Err(error) = waited.map_err(Error::from).flatten() {
            session.close().await;
            return Err(error);
        }
        Ok(session)
    }

    async fn wait_for(
        &mut self,
        states: Vec<(HostPath, watch::Receiver<State>)>,
    ) -> Result<(), Error> {
        let all = states.len();
        let mut failures = Vec::new();
        for (target, mut state) in states {
            let settled =
                state.wait_for(|state| state.reached.is_some() || state.loss.is_some()).await;
            let State { reached, loss, .. } =
                settled.map(|state| state.clone()).unwrap_or_default();
            if let Some(reached) = reached {
                (self.common.events)(Event::Ready { host: &target, addr: reached.addr });
                self.hosts.push(ReachedHost { target, reached, state });
                continue;
            }
            let failure = loss.unwrap_or_else(|| {
                Error::failed(format!("the ssh connection to {target} has closed"))
            });
            if all == 1 {
                return Err(failure);
            }
            (self.common.events)(Event::Failed { host: &target, error: &failure });
            failures.push(failure);
        }

        if failures.len() < all {
            return Ok(());
        }
        if failures.iter().all(|failure| failure.kind() == ErrorKind::Unreachable) {
            return Err(Error::unreachable("no host could be reached"));
        }
        Err(Error::failed("cannot start the transfer on any of the hosts"))
    }

    /// Returns the local node.
    pub fn node(&self) -> &OctopiiNode {
        &self.common.node
    }

    /// Returns the hosts that the node has reached.
    pub fn peers(&self) -> Vec<(String, Address)> {
        self.hosts.iter().map(|host| (host.target.to_string(), host.reached.addr.into())).collect()
    }

    /// Returns the address of the first host.
    pub fn addr(&self) -> SocketAddr {
        self.hosts[0].reached.addr
    }

    /// Returns the paths with which the node fetches or lists the shares of the first host. There
    /// is at least one.
    pub fn shared(&self) -> Vec<String> {
        self.hosts[0].reached.shared.clone()
    }

    /// Returns whether the first host has no ssh connection now.
    pub fn is_lost(&self) -> bool {
        self.hosts[0].state.borrow().loss.is_some()
    }

    /// Returns the number of remote sides that the node has reached on the first host.
    pub fn logins(&self) -> u64 {
        self.hosts[0].state.borrow().logins
    }

    /// Waits until the host at `addr` has an ssh connection. Returns `false` if the command has
    /// given it up.
    pub fn is_restored(&self, addr: SocketAddr) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(host) = self.hosts.iter().find(|host| host.reached.addr == addr) else {
                return false;
            };
            host.state.clone().wait_for(|state| state.loss.is_none()).await.is_ok()
        })
    }

    /// Returns why the command has given up the host at `addr`, if it has.
    pub fn final_loss(&self, addr: SocketAddr) -> Option<Error> {
        let state = &self.hosts.iter().find(|host| host.reached.addr == addr)?.state;
        let has_ended = state.has_changed().is_err();
        state.borrow().loss.clone().filter(|_| has_ended)
    }

    /// Returns the host, if the node has reached exactly one.
    pub fn only_host(&self) -> Option<&HostPath> {
        let [ReachedHost { target, .. }] = &self.hosts[..] else { return None };
        Some(target)
    }

    /// Returns why the only host has no ssh connection now. The error of a transfer is then only a
    /// consequence, so report this one instead.
    pub fn loss(&self) -> Option<Error> {
        let [ReachedHost { target, state, .. }] = &self.hosts[..] else { return None };
        let loss = state.borrow().loss.clone()?;
        Some(Error::new(loss.kind(), format!("{target}: {loss}; run the command again")))
    }

    /// Stops the node, and waits until the remote sides and their logins have ended.
    pub fn close(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { local, common, tasks, .. } = self;
            common.phase.send_replace(Phase::Draining);
            (common.events)(Event::Closing);

            let finishing = async {
                common.node.disconnecting().await;
                // A host must still learn of a cancelled transfer, to remove its partial file.
                let stats = common.node.transfer_service().stats();
                if stats.sent.failed == 0 && stats.received.failed == 0 {
                    common.phase.send_replace(Phase::Finished);
                }
            };
            tokio::join!(local.close(), finishing);
            common.phase.send_replace(Phase::Closed);
            tasks.join_all().await;
        })
    }
}

/// Starts a node for both ends of a local copy. Returns it with the address under which it reaches
/// itself, in memory.
///
/// The copy survives a suspension of the process for `silence`.
pub fn start_alone<'a>(
    runtime: &'a OctopiiRuntime,
    silence: Duration,
    prepare: &'a dyn Fn(NodeBuilder) -> NodeBuilder,
) -> LocalBoxFuture<'a, Result<(TemporaryNode, SocketAddr), Error>> {
    Box::pin(async move {
        let identity = Authority::generate()?.issue(node_id("local", b""))?;

        let tunnels = Tunnels::default();
        let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let own = SocketAddr::from((Ipv4Addr::LOCALHOST, 22));
        tunnels.open(own, Arc::new(Pipe::looped()));
        // A pipe without a connection replaces UDP, so the copy also works where sockets are
        // forbidden.
        let permit =
            |builder: NodeBuilder| Ok(prepare(builder.socket(Arc::new(Pipe::default()), [0; 32])));
        let network = Network { bind, listens: true, tunnels: &tunnels, is_tcp: false, silence };
        let local = node::start(runtime, identity, network, &permit).await?;

        local.node().set_bulk_route(BulkRoute::Memory(MemoryLink::default()));
        let connected = timeout(silence, node::connect(local.node(), own)).await;
        if let Err(error) = connected.map_err(io::Error::from).flatten() {
            local.close().await;
            return Err(Error::failed(error));
        }
        Ok((local, own))
    })
}
