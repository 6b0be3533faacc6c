//! One host of a command: keeps a remote side running there, and logs in again on request.

mod path;
mod pinger;
mod search;
mod silence;
mod trial;
mod udp_watch;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use octopii_files::internal::FileNode;
use octopii_transport::NodeId;
use octopii_transport::internal::Tunnels;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::path::PathSelector;
use self::pinger::SshPinger;
use self::silence::stays_silent;
use super::remote_host::HostState;
use crate::delegation::Delegation;
use crate::error::Error;
use crate::event::{Event, EventCallback};
use crate::login::backoff::{LOST_DELAY, LoginBackoff};
use crate::login::history::LoginHistory;
use crate::login::{Login, LoginManager};
use crate::machine::login::LoginProcess;
use crate::node::bytes_received_from;
use crate::node::tunnel::Tunnel;
use crate::paths::address::HostPath;
use crate::paths::advice::ADVICE;
use crate::protocol::channel::unexpected;
use crate::protocol::message::{Message, Pong, Request};
use crate::protocol::probe::ProbeTokens;
use crate::protocol::transport::Transport;

/// What the hosts of a command share.
pub(super) struct SessionContext {
    pub(super) login_method: LoginMethod,
    pub(super) transport: Transport,
    pub(super) node: FileNode,
    pub(super) tunnels: Tunnels,
    pub(super) events: EventCallback,
    pub(super) may_log_in_again: bool,
    pub(super) is_watch: bool,
    /// Number of hosts of the command.
    pub(super) hosts: usize,
    /// Number of hosts, from the first one on, that may log in. Each host that ends admits another.
    pub(super) admitted: watch::Sender<usize>,
    /// Whether the test of UDP precedes the first connection.
    pub(super) chooses_first: bool,
    pub(super) phase: watch::Sender<SessionPhase>,
}

/// Who runs ssh.
pub(super) enum LoginMethod {
    Own(Box<LoginManager>),
    /// This process is the source host of `send --from`.
    ThroughCommand(Delegation),
}

/// How far the command has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SessionPhase {
    Running,
    /// The job has ended, and the node waits for its last calls and transfers.
    Draining,
    /// The node has nothing more to tell the hosts, except that its connections end.
    Finished,
    /// The node has stopped.
    Closed,
}

pub(super) struct HostSupervisor {
    pub(super) context: Arc<SessionContext>,
    pub(super) target: HostPath,
    /// Position among the hosts of the command.
    pub(super) index: usize,
    pub(super) node_id: NodeId,
    pub(super) request: Request,
    pub(super) state: Arc<watch::Sender<HostState>>,
}

impl HostSupervisor {
    /// Runs until the command closes, a waiting host gets its place, or no further login is allowed.
    pub(super) async fn run(self) {
        self.log_in_on_request().await;
        self.state.send_modify(|state| state.has_ended = true);
        self.context.admitted.send_modify(|admitted| *admitted += 1);
    }

    async fn log_in_on_request(&self) -> Option<()> {
        let mut admitted = self.context.admitted.subscribe();
        let turn = async { drop(admitted.wait_for(|admitted| self.index < *admitted).await) };
        self.until(SessionPhase::Draining, turn).await?;

        let SessionContext { node, tunnels, transport, chooses_first, .. } = &*self.context;
        let mut tunnel =
            Tunnel::new(node.clone(), tunnels.clone(), self.index, *transport, *chooses_first);
        let mut port = self.request.port;
        let mut backoff = LoginBackoff::default();
        let mut history = LoginHistory::default();
        loop {
            let probe = (!tunnel.is_final && !self.request.tcp).then(ProbeTokens::random);
            let request = Request { port, probe, ..self.request.clone() };
            let logins_before = self.state.borrow().logins;
            let login = self.log_in(&request, &mut tunnel, &mut history);
            let login = self.until(SessionPhase::Finished, Box::pin(login)).await?;

            let begun = Instant::now();
            let loss = match login {
                Ok(login) => {
                    if self.addr().is_none() {
                        // Other hosts and TCP dial this port, so later remote sides take it over.
                        port = login.started.addr.port();
                        self.warn_of_other_port(port);
                    }
                    self.serve(login, &request, &mut tunnel).await?
                }
                Err(failure) => failure,
            };
            // A login also fails if the selected transport does not reach its remote side.
            let has_login_failed = self.state.borrow().logins == logins_before;
            self.record_loss(&loss, has_login_failed);

            self.until(SessionPhase::Finished, sleep(backoff.after(begun.elapsed()))).await?;
            if let Some(addr) = self.addr() {
                node.endpoint().disconnect(addr);
            }
            self.until_wanted().await?;
            // Ctrl-C also ends ssh, and a stopped transfer can still ask for a login.
            if node.transfer_service().is_aborted() {
                return None;
            }
            self.emit(Event::Lost { host: &self.target, error: &loss });
        }
    }

    fn record_loss(&self, loss: &Error, has_login_failed: bool) {
        let is_first_login = self.addr().is_none() && self.state.borrow().failed_logins == 0;
        if is_first_login && !self.is_only_host() {
            self.emit(Event::Failed { host: &self.target, error: loss });
        }

        self.state.send_modify(|state| {
            state.loss = Some(loss.clone());
            if has_login_failed {
                state.failed_logins += 1;
                state.failed_logins_in_a_row = state.failed_logins_in_a_row.saturating_add(1);
                state.is_wanted = false;
            }
        });
    }

    /// Waits until the job needs another login. Returns `None` if there must be none.
    async fn until_wanted(&self) -> Option<()> {
        if !self.context.may_log_in_again {
            return None;
        }
        // A watch must be ready for the next change.
        if self.context.is_watch && self.addr().is_some() {
            return Some(());
        }
        let mut state = self.state.subscribe();
        let wanted = async { drop(state.wait_for(|state| state.is_wanted).await) };
        self.until(SessionPhase::Finished, wanted).await
    }

    async fn log_in(
        &self,
        request: &Request,
        tunnel: &mut Tunnel,
        history: &mut LoginHistory,
    ) -> Result<Login, Error> {
        match &self.context.login_method {
            LoginMethod::Own(logins) => logins.start(&self.target, request, tunnel, history).await,
            LoginMethod::ThroughCommand(delegation) => {
                self.emit(Event::LoggingIn);
                let is_first = self.addr().is_none();
                let login = delegation.log_in(self.index, request.probe, is_first).await?;
                tunnel.open().await;
                Ok(login)
            }
        }
    }

    fn name(&self) -> &str {
        &self.target.host
    }

    fn is_only_host(&self) -> bool {
        self.context.hosts == 1
    }

    fn node(&self) -> &FileNode {
        &self.context.node
    }

    fn tunnels(&self) -> &Tunnels {
        &self.context.tunnels
    }

    fn transport(&self) -> Transport {
        self.context.transport
    }

    fn emit(&self, event: Event<'_>) {
        (self.context.events)(event);
    }

    fn addr(&self) -> Option<SocketAddr> {
        self.state.borrow().reached.as_ref().map(|reached| reached.addr)
    }

    /// Warns if the host has not got the port that the user has chosen. Its firewall then probably
    /// blocks UDP.
    fn warn_of_other_port(&self, port: u16) {
        let chosen = self.request.port;
        if chosen != 0 && chosen != port {
            let host = self.name();
            tracing::warn!(
                target: ADVICE,
                "port {chosen} on {host} is in use or needs root, so this command uses port {port} \
                 instead. Next time, choose a port of 1024 or higher, and a different one for each \
                 simultaneous command"
            );
        }
    }

    /// Uses one ssh connection. Returns why it was lost, or `None` if the command has closed it.
    async fn serve(&self, login: Login, request: &Request, tunnel: &mut Tunnel) -> Option<Error> {
        let Login { process, channel, started, settings, answer_time } = login;
        let pipe = Arc::clone(&tunnel.pipe);
        let (pongs, latest) = watch::channel(Pong::default());
        let received = || self.bytes_received();
        let silence = request.silence + LOST_DELAY;
        let moving = channel.carry(&pipe, silence, received, |message| match message {
            Message::Pong(pong) => {
                pongs.send_replace(pong);
                Ok(())
            }
            Message::Failed(reason) => Err(io::Error::other(reason)),
            _ => Err(unexpected()),
        });
        let idling = self.idle_when_released(tunnel.addr);
        let path = PathSelector {
            host: self,
            tunnel,
            request,
            started: &started,
            settings: &settings,
            answer_time,
        };
        let mut state = self.state.subscribe();
        let serving = async {
            tokio::select! {
                ended = moving => ended.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()),
                never = self.watch_silence(latest.clone()) => match never {},
                never = idling => match never {},
                Err(error) = path.run(SshPinger::new(&pipe, latest)) => error,
                _ = state.wait_for(|state| state.is_abandoned) => {
                    io::Error::other("the connection for the data has broken")
                }
            }
        };

        // The end of ssh also ends QUIC at the host, unless that has a TCP connection of its own.
        let last_phase = if request.tcp { SessionPhase::Closed } else { SessionPhase::Finished };
        let error = self.until(last_phase, Box::pin(serving)).await;
        self.context.tunnels.mark_ended(tunnel.addr);
        // The reason takes seconds if ssh hangs. Meanwhile, transfers must not spend their retries.
        if let Some(error) = &error
            && self.addr().is_some()
        {
            self.state.send_modify(|state| {
                state.loss = Some(Error::lost(error));
                state.is_abandoned = false;
            });
        }

        if error.is_none() {
            let is_replaced = *self.context.phase.borrow() == SessionPhase::Running;
            // The job has waited for this host already. Dropping the process ends it.
            if self.state.borrow().is_silent {
                return None;
            }
            if is_replaced && let Some(addr) = self.addr() {
                self.node().endpoint().disconnect(addr);
            }
        }

        let exit = OptionFuture::from(process.map(LoginProcess::end)).await;
        let error = error?;
        if error.kind() == io::ErrorKind::HostUnreachable {
            return Some(Error::unreachable(error));
        }
        let reason = exit.map_or_else(|| error.to_string(), |exit| exit.reason(&error));
        Some(Error::lost(reason))
    }

    fn bytes_received(&self) -> u64 {
        bytes_received_from(self.node(), self.node_id)
    }

    /// Notes whether the host answers its pings, or sends anything else.
    async fn watch_silence(&self, mut pongs: watch::Receiver<Pong>) -> Infallible {
        loop {
            let is_silent = stays_silent(&mut pongs, || self.bytes_received()).await;
            self.state.send_if_modified(|state| {
                std::mem::replace(&mut state.is_silent, is_silent) != is_silent
            });
        }
    }

    /// Leaves the window of the tunnel at `addr` to the other hosts, when the job is done with this
    /// one.
    async fn idle_when_released(&self, addr: SocketAddr) -> Infallible {
        // No error is possible, because this value holds the sender.
        drop(self.state.subscribe().wait_for(|state| state.is_released).await);
        self.context.tunnels.mark_idle(addr);
        std::future::pending().await
    }

    /// Waits until the job is done with this host, and another one needs its place.
    async fn until_replaced(&self) {
        // No error is possible, because this value holds the sender.
        drop(self.state.subscribe().wait_for(|state| state.is_released).await);
        if *self.context.admitted.borrow() >= self.context.hosts {
            std::future::pending::<()>().await;
        }
    }

    /// Returns `None` if the command reaches `phase`, or the host is replaced, before `work` ends.
    async fn until<T>(&self, phase: SessionPhase, work: impl Future<Output = T>) -> Option<T> {
        let mut current = self.context.phase.subscribe();
        tokio::select! {
            biased;
            _ = current.wait_for(|current| *current >= phase) => None,
            () = self.until_replaced() => None,
            outcome = work => Some(outcome),
        }
    }
}
