//! One host of a command: keeps a remote side running there, and logs in again after a loss.

mod path;
mod pings;
mod search;
mod trial;
mod udp_watch;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use octopii::network::Tunnels;
use octopii::{NodeId, OctopiiNode};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::path::Path;
use self::pings::Pings;
use super::address::HostPath;
use super::channel::unexpected;
use super::delegation::Delegation;
use super::error::Error;
use super::event::{Event, Events};
use super::login::{Login, Logins};
use super::message::{Message, Pong, Request};
use super::paths::advice::ADVICE;
use super::pauses::{LOST_DELAY, Pauses};
use super::probe::ProbeTokens;
use super::process::Process;
use super::transport::Transport;
use super::tunnel::Tunnel;

/// What the hosts of a command share.
pub(super) struct Common {
    pub(super) access: Access,
    pub(super) transport: Transport,
    pub(super) node: OctopiiNode,
    pub(super) tunnels: Tunnels,
    pub(super) events: Events,
    /// Maximum number of consecutive logins that fail after a loss.
    pub(super) retries: u32,
    pub(super) has_one_host: bool,
    /// Whether the test of UDP precedes the first connection.
    pub(super) chooses_first: bool,
    pub(super) phase: watch::Sender<Phase>,
}

/// Who runs ssh.
pub(super) enum Access {
    Own(Box<Logins>),
    /// This process is the source host of `send --from`.
    ThroughCommand(Delegation),
}

/// How far the command has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Running,
    /// The job has ended, and the node waits for its last calls and transfers.
    Draining,
    /// The node has nothing more to tell the hosts, except that its connections end.
    Finished,
    /// The node has stopped.
    Closed,
}

pub(super) struct Host {
    pub(super) common: Arc<Common>,
    pub(super) target: HostPath,
    /// Position among the hosts of the command.
    pub(super) index: usize,
    pub(super) node_id: NodeId,
    pub(super) request: Request,
    pub(super) state: watch::Sender<State>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// Set when the node has connected for the first time.
    pub(super) reached: Option<Reached>,
    /// Why the host has no ssh connection now.
    pub(super) loss: Option<Error>,
    /// Number of remote sides that the node has reached.
    pub(super) logins: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Reached {
    pub(super) addr: SocketAddr,
    /// Paths with which the node fetches or lists what the host shares: the first of the requested
    /// ones, at least one.
    pub(super) shared: Vec<String>,
}

impl Host {
    /// Runs until the command closes, or the host is lost for good.
    pub(super) async fn run(self) {
        let Common { node, tunnels, transport, chooses_first, .. } = &*self.common;
        let mut tunnel =
            Tunnel::new(node.clone(), tunnels.clone(), self.index, *transport, *chooses_first);
        let mut port = self.request.port;
        let mut failures = 0;
        let mut pauses = Pauses::default();
        loop {
            let probe = (!tunnel.is_final && !self.request.tcp).then(ProbeTokens::random);
            let request = Request { port, probe, ..self.request.clone() };
            let login = self.log_in(&request, &mut tunnel);
            let Some(login) = self.until(Phase::Finished, Box::pin(login)).await else { return };

            let begun = Instant::now();
            let loss = match login {
                Ok(login) => {
                    if self.addr().is_none() {
                        // Other hosts and TCP dial this port, so later remote sides take it over.
                        port = login.started.addr.port();
                        self.warn_of_other_port(port);
                    }
                    let Some(loss) = self.serve(login, &request, &mut tunnel).await else { return };
                    loss
                }
                Err(failure) => failure,
            };
            // A login also fails if the selected transport does not reach its remote side.
            let was_connected = self.state.borrow().loss.is_none();
            self.state.send_modify(|state| state.loss = Some(loss.clone()));
            let Some(addr) = self.addr() else { return };

            failures = if was_connected { 0 } else { failures + 1 };
            let pause = pauses.after(begun.elapsed());
            let Some(()) = self.until(Phase::Finished, sleep(pause)).await else { return };
            self.common.node.peer(addr).disconnect();
            if failures >= self.common.retries {
                return;
            }
            (self.common.events)(Event::Lost { host: &self.target, error: &loss });
        }
    }

    async fn log_in(&self, request: &Request, tunnel: &mut Tunnel) -> Result<Login, Error> {
        match &self.common.access {
            Access::Own(logins) => logins.start(&self.target, request, tunnel).await,
            Access::ThroughCommand(delegation) => {
                (self.common.events)(Event::LoggingIn);
                let is_first = self.addr().is_none();
                let login = delegation.log_in(self.index, request.probe, is_first).await?;
                tunnel.open().await;
                Ok(login)
            }
        }
    }

    fn addr(&self) -> Option<SocketAddr> {
        self.state.borrow().reached.as_ref().map(|reached| reached.addr)
    }

    /// Warns if the host has not got the port that the user has chosen. Its firewall then probably
    /// blocks UDP.
    fn warn_of_other_port(&self, port: u16) {
        let chosen = self.request.port;
        if chosen != 0 && chosen != port {
            let host = &self.target.host;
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
        let moving =
            channel.carry(&pipe, request.silence() + LOST_DELAY, |message| match message {
                Message::Pong(pong) => {
                    pongs.send_replace(pong);
                    Ok(())
                }
                Message::Failed(reason) => Err(io::Error::other(reason)),
                _ => Err(unexpected()),
            });
        let path = Path {
            host: self,
            tunnel,
            request,
            started: &started,
            settings: &settings,
            answer_time,
        };
        let serving = async {
            tokio::select! {
                ended = moving => ended.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()),
                Err(error) = path.run(Pings::new(&pipe, latest)) => error,
            }
        };

        // The end of ssh also ends QUIC. A version before 0.1.4 would wait for the end of QUIC.
        let ends_with_ssh = started.moves && !request.tcp;
        let last_phase = if ends_with_ssh { Phase::Finished } else { Phase::Closed };
        let error = self.until(last_phase, Box::pin(serving)).await;
        self.common.tunnels.mark_ended(tunnel.addr);

        let ending = OptionFuture::from(process.map(Process::end)).await;
        let error = error?;
        if error.kind() == io::ErrorKind::HostUnreachable {
            return Some(Error::unreachable(error));
        }
        let reason = ending.map_or_else(|| error.to_string(), |ending| ending.reason(&error));
        Some(Error::lost(reason))
    }

    /// Returns `None` if the command reaches `phase` before `work` ends.
    async fn until<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        let mut current = self.common.phase.subscribe();
        tokio::select! {
            biased;
            _ = current.wait_for(|current| *current >= phase) => None,
            outcome = work => Some(outcome),
        }
    }
}
