//! One host of a command: chooses between UDP and the tunnel, and logs in again after a loss.
//!
//! The node knows a host under one address for the whole command. If possible, that is its UDP
//! address, even in a tunnel: the other hosts relay to that address. A host that has moved into its
//! tunnel stays there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use octopii::internal::pipe::Pipe;
use octopii::network::Tunnels;
use octopii::rpc::ECHO;
use octopii::{Bytes, NodeId, OctopiiNode};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::address::HostPath;
use super::channel::{pad, queue, unexpected};
use super::error::Error;
use super::event::{Event, Events, Route};
use super::login::{Login, Logins};
use super::message::{Message, Pong, Request, Started};
use super::node;
use super::paths::advice::ADVICE;
use super::throttle::{Sending, Throttle};
use super::transport::Transport;

/// Time by which the first UDP datagram can arrive later than a ping on the ssh connection.
const FIRST_DATAGRAM: Duration = Duration::from_millis(80);

/// Time by which an answer over UDP can arrive later than one on the ssh connection.
const UDP_DELAY: Duration = Duration::from_secs(3);

/// Number of pings that the host must answer within that time, before UDP counts as lost.
const LOST_CHECKS: u32 = 6;

/// Interval of the checks of both paths.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time that the command waits longer than the remote side, so that it has ended before another
/// login.
const LOST_DELAY: Duration = Duration::from_secs(5);

/// First and longest pause before another login. The pause doubles until a login lasts for the
/// longest one.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// What the hosts of a command share.
pub(super) struct Common {
    pub(super) logins: Logins,
    pub(super) node: OctopiiNode,
    pub(super) tunnels: Tunnels,
    /// For each address, the index of the host that the node knows under it.
    pub(super) owners: Mutex<BTreeMap<SocketAddr, usize>>,
    pub(super) events: Events,
    /// Maximum number of consecutive logins that fail after a loss.
    pub(super) retries: u32,
    /// Becomes true at the end of the command.
    pub(super) is_closing: watch::Sender<bool>,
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
}

#[derive(Debug, Clone)]
pub(super) struct Reached {
    pub(super) addr: SocketAddr,
    /// Paths with which the node fetches or lists what the host shares: the first of the requested
    /// ones, at least one.
    pub(super) shared: Vec<String>,
}

/// The pings of one ssh connection.
struct Pings<'a> {
    pipe: &'a Pipe,
    latest: watch::Receiver<Pong>,
    sent: u64,
}

impl Host {
    /// Runs until the command closes, or the host is lost for good.
    pub(super) async fn run(self) {
        let pipe = Arc::new(Pipe::default());
        let mut closing = self.common.is_closing.subscribe();
        let mut failures = 0;
        let mut pause = FIRST_PAUSE;
        loop {
            let port = self.addr().map_or(self.request.port, |addr| addr.port());
            let login =
                self.common.logins.start(&self.target, Request { port, ..self.request.clone() });
            let Some(login) = unless(&mut closing, Box::pin(login)).await else { return };
            let begun = Instant::now();
            let was_connected = login.is_ok();
            let loss = match login {
                Ok(login) => match self.serve(login, &pipe, &mut closing).await {
                    Some(loss) => loss,
                    None => return,
                },
                Err(failure) => failure,
            };
            self.state.send_modify(|state| state.loss = Some(loss.clone()));
            let Some(addr) = self.addr() else { return };
            failures = if was_connected { 0 } else { failures + 1 };
            pause = if begun.elapsed() > LONGEST_PAUSE { FIRST_PAUSE } else { pause };
            // Ctrl-C also ends ssh. The pause lets the command notice the signal first.
            let Some(()) = unless(&mut closing, sleep(pause)).await else { return };
            pause = (2 * pause).min(LONGEST_PAUSE);
            self.common.node.peer(addr).disconnect();
            if failures >= self.common.retries {
                return;
            }
            (self.common.events)(Event::Lost { host: &self.target, error: &loss });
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
            tracing::warn!(target: ADVICE, "{host} listens on port {port}, because {chosen} is in use or needs root: give each simultaneous command a port of its own, from 1024 on");
        }
    }

    /// Uses one ssh connection. Returns why it was lost, or `None` if the command has closed it.
    async fn serve(
        &self,
        login: Login,
        pipe: &Arc<Pipe>,
        closing: &mut watch::Receiver<bool>,
    ) -> Option<Error> {
        let Login { process, channel, started } = login;
        if self.addr().is_none() {
            self.warn_of_other_port(started.addr.port());
        }
        let (pongs, latest) = watch::channel(Pong::default());
        let moving =
            channel.carry(pipe, self.request.silence() + LOST_DELAY, |message| match message {
                Message::Pong(pong) => {
                    pongs.send_replace(pong);
                    Ok(())
                }
                _ => Err(unexpected()),
            });
        let serving = async {
            tokio::select! {
                ended = moving => ended.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()),
                Err(error) = self.route(&started, pipe, Pings { pipe, latest, sent: 0 }) => error,
            }
        };
        let error = unless(closing, Box::pin(serving)).await;
        let ending = process.end().await;
        error.map(|e| match e.kind() {
            io::ErrorKind::HostUnreachable => Error::unreachable(e),
            _ => Error::failed(format!("lost the ssh connection: {}", ending.reason(&e))),
        })
    }

    /// Connects the node to a new remote side, and then checks both paths.
    async fn route(
        &self,
        started: &Started,
        pipe: &Arc<Pipe>,
        mut pings: Pings<'_>,
    ) -> io::Result<Infallible> {
        let Common { node, tunnels, logins, .. } = &*self.common;
        let known = self.addr();
        let may_tunnel = matches!(logins.transport, Transport::Auto | Transport::Ssh);
        let is_tcp = logins.transport == Transport::Tcp;

        // A host that has moved to its tunnel stays there.
        let is_tunnelled = known.is_some_and(|addr| tunnels.contains(addr));
        let direct = if started.is_known && !is_tunnelled {
            tokio::select! {
                biased;
                found = self.dial(started.addr, known) => found,
                blocked = pings.until_udp_is_blocked(), if may_tunnel => blocked.map(|()| None)?,
            }
        } else {
            None
        };
        let direct = direct.filter(|addr| self.claim(*addr));
        let addr = known.or(direct).unwrap_or_else(|| self.tunnel_address(started));
        match direct {
            Some(_) if is_tcp => self.report(Route::Tcp(addr)),
            Some(_) => self.report(Route::Udp(addr)),
            None if may_tunnel => self.enter_tunnel(addr, pipe, Route::Ssh).await?,
            None => {
                let host = &self.target.host;
                let (path, word) = if is_tcp { ("TCP", "tcp") } else { ("UDP", "udp") };
                let message = format!(
                    "{path} does not reach {host}: open a port in its firewall and name it with --data-port or OCTOPII_DATA_PORT, or leave out --transport {word} and OCTOPII_TRANSPORT"
                );
                return Err(io::Error::new(io::ErrorKind::HostUnreachable, message));
            }
        }

        // A host must not answer for the sources of another one.
        let more = started.more.iter().flatten().take(self.request.more.len());
        let reached = Some(Reached {
            addr,
            shared: [&started.shared].into_iter().chain(more).cloned().collect(),
        });
        self.state.send_replace(State { reached, loss: None });

        let mut throttle = Throttle::default();
        loop {
            sleep(CHECK_INTERVAL).await;
            pings.send()?;
            if tunnels.contains(addr) || !may_tunnel {
                continue;
            }
            let is_lost = tokio::select! {
                biased;
                Ok(_) = node.rpc().call_raw(addr, ECHO, Bytes::new(), self.request.silence()) => false,
                lost = pings.until_udp_is_lost() => lost.map(|()| true)?,
            };
            if is_lost {
                self.enter_tunnel(addr, pipe, Route::SshAfterLoss).await?;
            } else if pings
                .is_ssh_faster(Sending::measure(node, self.node_id), &mut throttle)
                .await?
            {
                self.enter_tunnel(addr, pipe, Route::SshAfterThrottle).await?;
            }
        }
    }

    /// Returns the first address at which the remote side answers over UDP. Behind a translating
    /// router, only the name of the host leads there. A host with a `known` address must keep it.
    async fn dial(&self, listens: SocketAddr, known: Option<SocketAddr>) -> Option<SocketAddr> {
        let mut dials = JoinSet::new();
        dials.spawn(self.try_address(known.unwrap_or(listens)));

        let (found, mut resolved) = oneshot::channel::<Vec<SocketAddr>>();
        if known.is_none() {
            let program = self.common.logins.program.clone();
            let target = self.target.clone();
            // A look-up cannot be cancelled, and the end of the command must not wait for it.
            let resolving = std::thread::Builder::new().spawn(move || {
                let name = program.setting(&target.login(), "hostname").unwrap_or(target.host);
                found.send(
                    (name, listens.port())
                        .to_socket_addrs()
                        .into_iter()
                        .flatten()
                        .take(8)
                        .collect(),
                )
            });
            if let Err(e) = resolving {
                tracing::debug!(target: "octopii::ssh::host", "cannot look up the host: {e}");
            }
        } else {
            drop(found);
        }

        let mut is_resolved = false;
        loop {
            tokio::select! {
                others = &mut resolved, if !is_resolved => {
                    is_resolved = true;
                    for addr in others.into_iter().flatten().filter(|addr| *addr != listens) {
                        dials.spawn(self.try_address(addr));
                    }
                }
                Some(ended) = dials.join_next() => if let Ok(Some(addr)) = ended {
                    return Some(addr);
                },
                else => return None,
            }
        }
    }

    /// Returns `addr` if the remote side answers there, and no other node.
    fn try_address(&self, addr: SocketAddr) -> impl Future<Output = Option<SocketAddr>> + use<> {
        let peer = self.common.node.peer(addr);
        let expected = self.node_id;
        async move { peer.reconnect().await.is_ok_and(|id| id == expected).then_some(addr) }
    }

    /// Reserves `addr` for this host, unless another host has it. Hosts at two sites can have the
    /// same private address and port. Under one address, only one of them would get the files, and
    /// both would be reported with its result.
    fn claim(&self, addr: SocketAddr) -> bool {
        *self.common.owners.lock().entry(addr).or_insert(self.index) == self.index
    }

    /// Returns the address for a host that UDP has not reached.
    fn tunnel_address(&self, started: &Started) -> SocketAddr {
        let addr = started.addr;
        let is_dialable = addr.is_ipv4() || self.common.node.local_addr().is_ipv6();
        if is_dialable && !addr.ip().is_loopback() && self.claim(addr) {
            return addr;
        }
        // Every host has the same loopback address, so each gets another one here.
        let own = Ipv4Addr::new(127, 22, 0, 1).to_bits() + self.index as u32;
        SocketAddr::new(Ipv4Addr::from_bits(own).into(), addr.port())
    }

    /// Moves the host into its tunnel. Transfers in progress continue there. Later ones use a new
    /// connection, with large datagrams.
    async fn enter_tunnel(
        &self,
        addr: SocketAddr,
        pipe: &Arc<Pipe>,
        route: Route,
    ) -> io::Result<()> {
        self.common.tunnels.open(addr, Arc::<Pipe>::clone(pipe));
        node::connect(&self.common.node, addr, self.request.silence()).await?;
        self.report(route);
        Ok(())
    }

    fn report(&self, route: Route) {
        (self.common.events)(Event::Routed { host: &self.target, route });
    }
}

impl Pings<'_> {
    fn send(&mut self) -> io::Result<()> {
        self.sent += 1;
        queue(self.pipe, &Message::Ping(self.sent))
    }

    async fn ping(&mut self) -> io::Result<Pong> {
        self.send()?;
        self.latest
            .wait_for(|pong| pong.number >= self.sent)
            .await
            .map(|pong| *pong)
            .map_err(io::Error::other)
    }

    /// Waits until a dial that has begun together with this call should have succeeded. If no
    /// datagram reaches the host, that takes two round trips, or one and [`FIRST_DATAGRAM`].
    async fn until_udp_is_blocked(&mut self) -> io::Result<()> {
        // The first ping waits for a busy host, which could otherwise answer before it has read its
        // UDP socket.
        tokio::join!(self.ping(), sleep(FIRST_DATAGRAM)).0?;
        if self.ping().await?.has_received_udp {
            sleep(UDP_DELAY).await;
        }
        Ok(())
    }

    /// Waits until a call that has begun together with this one should have succeeded. A host that
    /// is only slow delays the pings too.
    async fn until_udp_is_lost(&mut self) -> io::Result<()> {
        for _ in 0..LOST_CHECKS {
            self.ping().await?;
            sleep(UDP_DELAY / LOST_CHECKS).await;
        }
        Ok(())
    }

    /// Checks the busier direction of UDP. If it seems throttled, measures the ssh connection in
    /// that direction.
    async fn is_ssh_faster(&mut self, own: Sending, throttle: &mut Throttle) -> io::Result<bool> {
        let begun = Instant::now();
        let Some(of_host) = self.ping().await?.sending else { return Ok(false) };
        let ping = begun.elapsed();
        let is_pull = of_host.rate > own.rate;
        let Some(len) = throttle.check(if is_pull { of_host } else { own }, ping) else {
            return Ok(false);
        };
        if is_pull { queue(self.pipe, &Message::Pad(len)) } else { pad(self.pipe, len) }?;
        // The answer arrives behind the padding.
        self.ping().await?;
        Ok(begun.elapsed() < 2 * ping + Duration::from_secs(1))
    }
}

/// Returns `None` if the command closes before `work` ends.
async fn unless<T>(
    closing: &mut watch::Receiver<bool>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        _ = closing.wait_for(|is_closing| *is_closing) => None,
        outcome = work => Some(outcome),
    }
}
