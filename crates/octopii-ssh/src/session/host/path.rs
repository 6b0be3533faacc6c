//! Chooses and changes the path of the data, during one ssh connection.
//!
//! The rule: the data begins in the ssh connection. It moves to UDP as soon as UDP has worked in
//! both directions. If UDP does not work, or later loses against ssh (`udp_watch`), the data stays
//! on ssh for the rest of the command. The connection and its streams survive each change.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use octopii_transport::PeerStats;
use octopii_transport::internal::DatagramPath;
use tokio::time::{Instant, sleep};

use super::pinger::{SshPinger, UDP_DELAY};
use super::search::UdpProber;
use super::{HostSupervisor, SessionPhase};
use crate::event::{Event, Route};
use crate::machine::login::SshHostConfig;
use crate::node::candidates::CandidateAddrs;
use crate::node::tunnel::Tunnel;
use crate::protocol::channel::queue;
use crate::protocol::message::{Message, Request, Started};
use crate::protocol::transport::Transport;
use crate::session::remote_host::ReachedHost;

/// Interval of the checks of both paths.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which `--transport udp` waits for the answer to a probe, and then for the handshake.
const UDP_PATIENCE: Duration = Duration::from_secs(5);

/// A job counts as large once it has transferred this number of bytes, or has run for this time.
const LARGE_BYTES: u64 = 256 << 10;
const LARGE_TIME: Duration = Duration::from_secs(3);

/// Interval of the checks whether a job has become large.
const LARGE_CHECK: Duration = Duration::from_millis(10);

/// The path to one remote side.
pub(super) struct PathSelector<'a> {
    pub(super) host: &'a HostSupervisor,
    pub(super) tunnel: &'a mut Tunnel,
    pub(super) request: &'a Request,
    pub(super) started: &'a Started,
    pub(super) settings: &'a SshHostConfig,
    pub(super) answer_time: Duration,
}

impl PathSelector<'_> {
    /// Connects the node to the remote side, and keeps it on the best path.
    pub(super) async fn run(mut self, mut pinger: SshPinger<'_>) -> io::Result<Infallible> {
        let transport = self.host.transport();
        let route = if transport == Transport::Tcp {
            Route::Tcp(self.dial_tcp().await?)
        } else {
            self.connect(&mut pinger).await?
        };
        self.report(route);
        self.publish(if let Route::Tcp(addr) = route { addr } else { self.tunnel.addr });

        if matches!(transport, Transport::Udp | Transport::Tcp) {
            // The ssh connection was idle during the dial, and the host ends after a long silence.
            pinger.send()?;
        }

        if let Route::Udp(addr) = route
            && transport == Transport::Auto
        {
            self.until_udp_loses(addr, &mut pinger).await?;
            self.stay_on_ssh()?;
            self.tunnel.dial(self.request.silence).await?;
        } else if matches!(route, Route::Ssh) && !self.tunnel.is_final {
            // MTU discovery sends padding, which would delay a small job.
            self.until_job_is_large().await;
            self.stay_on_ssh()?;
        }

        loop {
            sleep(CHECK_INTERVAL).await;
            pinger.send()?;
        }
    }

    /// Chooses between UDP and ssh, and connects. The job can begin before this returns.
    async fn connect(&mut self, pinger: &mut SshPinger<'_>) -> io::Result<Route> {
        let Some(early_dial) = self.tunnel.take_early_dial(self.request.silence) else {
            return self.choose_and_dial(pinger).await;
        };

        let mut dialling = pin!(early_dial);
        let mut choosing = pin!(self.choose(pinger));
        tokio::select! {
            biased;
            route = &mut choosing => dialling.await.and(route),
            dialled = &mut dialling => {
                dialled?;
                // Several hosts relay to each other, at the addresses that the choice finds.
                if self.host.is_only_host() {
                    self.host.emit(Event::Undecided { host: &self.host.target });
                    self.publish(self.tunnel.addr);
                }
                choosing.await
            }
        }
    }

    /// Chooses first, and then opens a connection that is made for that path.
    async fn choose_and_dial(&mut self, pinger: &mut SshPinger<'_>) -> io::Result<Route> {
        let route = self.choose(pinger).await?;
        // A transfer that resumes after a lost login can have dialled through the tunnel meanwhile.
        self.host.node().endpoint().disconnect(self.tunnel.addr);
        if matches!(route, Route::Udp(_)) && self.dial_udp(pinger).await? {
            return Ok(route);
        }

        self.stay_on_ssh()?;
        self.tunnel.dial(self.request.silence).await?;
        Ok(Route::Ssh)
    }

    /// Returns whether a handshake passes over UDP. A firewall can block QUIC, and pass the probes.
    async fn dial_udp(&self, pinger: &mut SshPinger<'_>) -> io::Result<bool> {
        if self.host.transport() == Transport::Udp {
            return match self.tunnel.dial(UDP_PATIENCE).await {
                Err(e) if e.kind() == io::ErrorKind::TimedOut => Err(self.unreachable("udp")),
                dialled => dialled.map(|()| true),
            };
        }
        tokio::select! {
            biased;
            dialled = self.tunnel.dial(self.request.silence) => dialled.map(|()| true),
            overdue = pinger.until_overdue(UDP_DELAY) => overdue.map(|()| false),
        }
    }

    /// Tests UDP, and moves the data there if it works.
    async fn choose(&self, pinger: &mut SshPinger<'_>) -> io::Result<Route> {
        let context = &self.host.context;
        let listens = self.started.addr;
        let found = if self.started.is_known && !self.tunnel.is_final {
            self.find_udp(pinger).await?
        } else {
            None
        };

        // Other hosts may reach an address that the command does not reach.
        let unverified = (!listens.ip().is_loopback()).then_some(listens);
        context.tunnels.set_public_addr(self.tunnel.addr, found.or(unverified));

        match found {
            Some(addr) => {
                context.tunnels.set_path(self.tunnel.addr, DatagramPath::Udp(addr));
                Ok(Route::Udp(addr))
            }
            None if context.transport == Transport::Udp => Err(self.unreachable("udp")),
            None => Ok(Route::Ssh),
        }
    }

    /// Returns the address at which the remote side answers over UDP.
    pub(super) async fn find_udp(
        &self,
        pinger: &mut SshPinger<'_>,
    ) -> io::Result<Option<SocketAddr>> {
        // A host that stays on ssh gets no tokens.
        let Some(tokens) = self.request.probe else { return Ok(None) };

        let context = &self.host.context;
        let needs_udp = context.transport == Transport::Udp;
        let prober = UdpProber {
            tunnels: &context.tunnels,
            pipe: &self.tunnel.pipe,
            tokens,
            candidates: &self.candidates(),
            knock_port: self.settings.is_direct.then(|| context.node.local_addr().port()),
            patience: if needs_udp { UDP_PATIENCE } else { Duration::ZERO },
            answer_time: self.answer_time,
            knocked: Default::default(),
        };
        let may_ping = async {
            if self.is_job_running() {
                self.until_job_is_large().await;
            }
        };
        prober.find(pinger, may_ping).await
    }

    /// Connects over TCP, and returns the address. After a new login, the host must keep it.
    async fn dial_tcp(&self) -> io::Result<SocketAddr> {
        if !self.started.is_known {
            return Err(self.unreachable("tcp"));
        }
        let candidates = self.host.addr().map_or_else(|| self.candidates(), CandidateAddrs::only);
        let found = candidates.dial(self.host.node(), self.host.node_id).await;
        found.ok_or_else(|| self.unreachable("tcp"))
    }

    fn candidates(&self) -> CandidateAddrs {
        let name = self.settings.host_name.as_deref().unwrap_or(self.host.name());
        CandidateAddrs::look_up(name.to_owned(), self.started.addr)
    }

    /// Returns the error for a `transport` that the user has selected.
    fn unreachable(&self, transport: &str) -> io::Error {
        let host = self.host.name();
        let path = transport.to_uppercase();
        let message = format!(
            "{path} does not reach {host}: open a port in the host's firewall, and pass that port \
             with --data-port or OCTOPII_DATA_PORT. Or leave out --transport {transport} and \
             unset OCTOPII_TRANSPORT, so that the data can go through ssh"
        );
        io::Error::new(io::ErrorKind::HostUnreachable, message)
    }

    fn is_job_running(&self) -> bool {
        let state = self.host.state.borrow();
        state.reached.is_some() && state.loss.is_none()
    }

    async fn until_job_is_large(&self) {
        let end = Instant::now() + LARGE_TIME;
        while Instant::now() < end && self.moved_bytes() < LARGE_BYTES {
            sleep(LARGE_CHECK).await;
        }
    }

    fn moved_bytes(&self) -> u64 {
        self.connections().map(|stats| stats.bytes_sent + stats.bytes_received).sum()
    }

    fn connections(&self) -> impl Iterator<Item = PeerStats> {
        let all = self.host.node().connections();
        all.into_iter().filter(|stats| stats.peer.node_id == self.host.node_id)
    }

    /// Keeps the host on ssh for the rest of the command. Its datagrams can now grow.
    fn stay_on_ssh(&mut self) -> io::Result<()> {
        queue(&self.tunnel.pipe, &Message::Stay)?;
        self.host.tunnels().set_path(self.tunnel.addr, DatagramPath::Tunnel);
        self.tunnel.is_final = true;
        Ok(())
    }

    /// Lets the job use the host.
    fn publish(&self, addr: SocketAddr) {
        if self.host.addr().is_none() {
            self.host.emit(Event::Ready { host: &self.host.target, addr });
        }

        self.host.state.send_modify(|state| {
            // A job that has begun before the choice of its path gets here twice.
            if state.reached.is_none() || state.loss.is_some() {
                state.logins += 1;
            }
            state.reached = Some(ReachedHost { addr, answer: self.started.answer.clone() });
            state.loss = None;
            state.is_silent = false;
            state.failed_logins_in_a_row = 0;
            state.is_wanted = false;
        });
    }

    pub(super) fn report(&self, route: Route) {
        let context = &self.host.context;
        if *context.phase.borrow() == SessionPhase::Running {
            (context.events)(Event::Routed { host: &self.host.target, route });
        }
    }
}
