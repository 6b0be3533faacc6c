//! The local node of a command, connected to all its hosts.

mod host;
pub(super) mod remote_host;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use octopii_files::internal::{FileNode, FileNodeBuilder, client_bind_address};
use octopii_transport::internal::pipe::Pipe;
use octopii_transport::internal::{BulkRoute, MemoryLink, Tunnels};
use octopii_transport::{Address, Executor, Identity};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::host::{HostSupervisor, LoginMethod, SessionContext, SessionPhase};
use self::remote_host::{LoginsOnDemand, RemoteHost};
use super::delegation::Delegation;
use super::error::{Error, ErrorKind};
use super::event::{Event, EventCallback};
use super::login::authority::{SessionAuthority, node_id};
use super::login::{LoginManager, SessionPlan};
use super::machine::real::this_machine;
use super::node::{self, NodeNetworkConfig, TemporaryNode};
use super::protocol::message::Request;
use super::protocol::transport::Transport;
use super::signals::StopSignal;
use super::signals::watchdog::MustFinish;

/// What the user learns after a signal during the first logins.
pub const STOPPED_AT_START: &str = "stopped before the transfer began";

/// A node with a temporary authority, and the remote sides of its hosts. End it with
/// [`close`](Self::close).
pub struct Session {
    local: TemporaryNode,
    context: Arc<SessionContext>,
    hosts: Vec<RemoteHost>,
    tasks: JoinSet<()>,
}

/// What differs between a command and the source host of `send --from`.
struct SessionSetup {
    identity: Identity,
    /// The UDP port of the node, or 0.
    port: u16,
    /// One for each host.
    requests: Vec<Request>,
    /// Maximum number of hosts that are logged in at the same time.
    at_once: usize,
    login_method: LoginMethod,
}

impl Session {
    /// Logs in to all hosts and connects to them. Fails if none is reached, or when `stop`
    /// completes. Of several hosts, each failed one is an [`Event::Failed`].
    ///
    /// The local node refuses all files, unless `prepare` gives it a policy.
    pub fn open<'a>(
        executor: &'a Executor,
        hosts: &'a SessionPlan,
        events: EventCallback,
        stop: &'a mut StopSignal,
        prepare: &'a dyn Fn(FileNodeBuilder) -> FileNodeBuilder,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let session = Self::start(executor, hosts, events, prepare).await?;
            let waited = stop.guard(STOPPED_AT_START, pin!(session.first_logins())).await;
            if let Err(error) = waited.map_err(Error::from).flatten() {
                session.close().await;
                return Err(error);
            }
            Ok(session)
        })
    }

    /// Like [`open`](Self::open), but waits for no login.
    ///
    /// The hosts that exceed the limits of the system wait, in their order, until the job has
    /// [released](RemoteHost::release) earlier ones.
    pub fn start<'a>(
        executor: &'a Executor,
        hosts: &'a SessionPlan,
        events: EventCallback,
        prepare: &'a dyn Fn(FileNodeBuilder) -> FileNodeBuilder,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let at_once = hosts.hosts_at_once()?;
            let logins = LoginManager::new(hosts, Arc::clone(&events));
            let authority = SessionAuthority::generate()?;
            let client = node_id("client", rustix::system::uname().nodename().to_bytes());
            let identity = authority.issue(client)?;
            let requests = hosts.requests(&authority, client)?;

            let setup = SessionSetup {
                identity,
                port: 0,
                requests,
                at_once,
                login_method: LoginMethod::Own(Box::new(logins)),
            };
            Self::connect(executor, hosts, setup, events, prepare).await
        })
    }

    /// Like [`start`](Self::start), on the source host of `send --from`. Its command logs in.
    pub fn start_delegated<'a>(
        executor: &'a Executor,
        delegation: &'a Delegation,
        events: EventCallback,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let hosts = delegation.hosts();
            let identity = delegation.identity()?;
            // The command completes each request.
            let request = |index| hosts.request(index, String::new(), identity.node_id());
            let requests = (0..hosts.paths.len()).map(request).collect();

            let setup = SessionSetup {
                identity,
                port: delegation.free_port(),
                requests,
                at_once: delegation.hosts_at_once(),
                login_method: LoginMethod::ThroughCommand(delegation.clone()),
            };
            Self::connect(executor, &hosts, setup, events, &|builder| builder).await
        })
    }

    async fn connect(
        executor: &Executor,
        hosts: &SessionPlan,
        setup: SessionSetup,
        events: EventCallback,
        prepare: &dyn Fn(FileNodeBuilder) -> FileNodeBuilder,
    ) -> Result<Self, Error> {
        let SessionSetup { identity, port, requests, at_once, login_method } = setup;

        // A host name selects both address families.
        let mut bind =
            client_bind_address(&["localhost:1".parse::<Address>().map_err(Error::failed)?]);
        bind.set_port(port);
        let tunnels = Tunnels::with_shared_window();
        let network = NodeNetworkConfig {
            machine: &*hosts.machine,
            bind,
            listens: false,
            tunnels: &tunnels,
            is_tcp: hosts.transport == Transport::Tcp,
            silence: hosts.silence,
        };
        let permit = |builder| Ok(prepare(hosts.links.restrict(builder)));
        let local = node::start(executor, identity, network, &permit).await?;
        if hosts.transport == Transport::Auto {
            local.node().set_bulk_route(BulkRoute::Listen);
        }

        let executor = local.node().executor().clone();
        // A connection that can move keeps searching for a larger MTU, even while it is idle. A
        // watch or a pipe can be idle for long. The tunnel of a source host is a detour.
        let chooses_first = hosts.is_watch
            || hosts.is_stream
            || matches!(login_method, LoginMethod::ThroughCommand(_));
        let context = Arc::new(SessionContext {
            login_method,
            transport: hosts.transport,
            node: local.node().clone(),
            tunnels,
            events,
            may_log_in_again: hosts.retries > 0,
            is_watch: hosts.is_watch,
            hosts: hosts.paths.len(),
            chooses_first,
            admitted: watch::Sender::new(at_once),
            phase: watch::Sender::new(SessionPhase::Running),
        });

        let remotes: Vec<_> =
            hosts.paths.iter().map(|path| RemoteHost::new(path.clone(), hosts.retries)).collect();
        context.node.transfer_service().set_reconnect(Arc::new(LoginsOnDemand(remotes.clone())));

        let mut tasks = JoinSet::new();
        for (index, request) in requests.into_iter().enumerate() {
            let RemoteHost { target, state, .. } = remotes[index].clone();
            let node_id = hosts.node_id(index);
            let host = HostSupervisor {
                context: Arc::clone(&context),
                target,
                index,
                node_id,
                request,
                state,
            };
            tasks.spawn_on(host.run(), executor.handle());
        }
        Ok(Self { local, context, hosts: remotes, tasks })
    }

    /// Waits for the first login to each host. Fails if none has worked.
    pub async fn first_logins(&self) -> Result<(), Error> {
        let mut failures = Vec::new();
        for host in &self.hosts {
            failures.extend(host.first_login().await.err());
        }

        if failures.len() < self.hosts.len() {
            return Ok(());
        }
        if failures.len() == 1 {
            return Err(failures.remove(0));
        }
        if failures.iter().all(|failure| failure.kind() == ErrorKind::Unreachable) {
            return Err(Error::unreachable("no host could be reached"));
        }
        if failures.iter().all(|failure| failure.kind() == ErrorKind::Usage) {
            return Err(Error::usage("every host has refused the arguments, so nothing was sent"));
        }
        Err(Error::failed("cannot start the transfer on any of the hosts"))
    }

    /// Returns the local node.
    pub fn node(&self) -> &FileNode {
        &self.context.node
    }

    /// Returns all hosts, in the order of the command.
    pub fn hosts(&self) -> &[RemoteHost] {
        &self.hosts
    }

    /// Returns the host, if the node has reached exactly one.
    fn only_host(&self) -> Option<&RemoteHost> {
        let mut reached = self.hosts.iter().filter(|host| host.addr().is_some());
        let first = reached.next();
        if reached.next().is_none() { first } else { None }
    }

    /// Returns why the only host has no ssh connection now. The error of a transfer is then only a
    /// consequence, so report this one instead.
    pub fn loss(&self) -> Option<Error> {
        let host = self.only_host()?;
        let loss = host.loss()?;
        Some(Error::new(loss.kind(), format!("{}: {loss}; run the command again", host.target)))
    }

    /// Closes the session, and returns the `outcome` of its job. If the only host is lost, that loss
    /// replaces a failure. Otherwise, the failure names that host.
    pub async fn finish(self, outcome: Result<(), Error>) -> Result<(), Error> {
        let outcome = outcome.map_err(|error| match (self.loss(), self.only_host()) {
            _ if error.kind() == ErrorKind::Stopped => error,
            (Some(loss), _) => loss,
            (None, Some(host)) => error.naming(&host.name()),
            (None, None) => error,
        });
        self.close().await;
        outcome
    }

    /// Stops the node, and waits until the remote sides and their logins have ended.
    pub fn close(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _closing = MustFinish::begin();
            let Self { local, context, tasks, .. } = self;
            context.phase.send_replace(SessionPhase::Draining);
            (context.events)(Event::Closing);

            let finishing = async {
                context.node.disconnecting().await;
                // A host must still learn of a cancelled transfer, to remove its partial file.
                let stats = context.node.transfer_service().stats();
                if stats.sent.failed == 0 && stats.received.failed == 0 {
                    context.phase.send_replace(SessionPhase::Finished);
                }
            };
            tokio::join!(local.close(), finishing);
            context.phase.send_replace(SessionPhase::Closed);
            tasks.join_all().await;
            if let LoginMethod::Own(logins) = &context.login_method {
                logins.close().await;
            }
        })
    }
}

/// Starts a node for both ends of a local copy. Returns it with the address under which it reaches
/// itself, in memory.
///
/// The copy survives a suspension of the process for `silence`.
pub fn start_alone<'a>(
    executor: &'a Executor,
    silence: Duration,
    prepare: &'a dyn Fn(FileNodeBuilder) -> FileNodeBuilder,
) -> LocalBoxFuture<'a, Result<(TemporaryNode, SocketAddr), Error>> {
    Box::pin(async move {
        let identity = SessionAuthority::generate()?.issue(node_id("local", b""))?;

        let tunnels = Tunnels::default();
        let bind = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let own = SocketAddr::from((Ipv4Addr::LOCALHOST, 22));
        tunnels.open(own, Arc::new(Pipe::looped()));
        // A pipe without a connection replaces UDP, so the copy also works where sockets are
        // forbidden.
        let permit = |builder: FileNodeBuilder| {
            Ok(prepare(builder.socket(Arc::new(Pipe::default()), [0; 32])))
        };
        let network = NodeNetworkConfig {
            machine: &*this_machine(),
            bind,
            listens: true,
            tunnels: &tunnels,
            is_tcp: false,
            silence,
        };
        let local = node::start(executor, identity, network, &permit).await?;

        local.node().set_bulk_route(BulkRoute::Memory(MemoryLink::default()));
        local.node().transfer_service().receive_whole_files();
        let connected = timeout(silence, node::connect(local.node(), own)).await;
        if let Err(error) = connected.map_err(io::Error::from).flatten() {
            local.close().await;
            return Err(Error::failed(error));
        }
        Ok((local, own))
    })
}
