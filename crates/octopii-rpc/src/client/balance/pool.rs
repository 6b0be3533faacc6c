//! The servers of one client, and the choice among them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Address, Endpoint};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::load::{ServerLoad, cheapest};
use super::pooled_server::CallClass;
use super::pooled_server::{BalancerTurn, LoadGuard, PooledServer, ServerHealth};
use crate::status::{Advice, Status, dial_status};

/// Number of servers that one choice compares, and that an error names.
const COMPARED: usize = 8;

/// The endpoint dials no more addresses at once.
pub(super) const MAX_SERVERS: usize = 1024;

/// Time after which a name without an answer stands for its last addresses.
pub(super) const DNS_PATIENCE: Duration = Duration::from_secs(1);

const RECENT: Duration = Duration::from_secs(10);

pub(super) struct ServerPool {
    pub(super) list: watch::Receiver<Vec<Address>>,
    pub(super) state: Mutex<ServerPoolState>,
    /// Wakes the calls that wait for a server.
    pub(super) changed: Notify,
}

#[derive(Default)]
pub(super) struct ServerPoolState {
    pub(super) servers: Vec<Arc<PooledServer>>,
    latest_to_leave: Option<(SocketAddr, Instant)>,
    /// `None` while the pool rests.
    pub(super) monitor: Option<AbortHandle>,
    /// Whether the first probes have ended. Before that, a burst of calls would all go to the first
    /// server that answers.
    pub(super) is_ready: bool,
    /// The error of the latest look-up of a name.
    pub(super) unresolved: Option<Status>,
    /// The last addresses of each name. They outlast a rest, because DNS can be down after it.
    pub(super) names: BTreeMap<Address, Vec<SocketAddr>>,
    /// Number of attempts to pick a server.
    pub(super) turns: u64,
    /// Position at which the next comparison begins, so that equal servers take turns.
    next: usize,
}

impl ServerPoolState {
    /// Returns the position of the cheapest among the next servers that have a `load`.
    fn choose(&self, load: impl Fn(&PooledServer) -> Option<ServerLoad>) -> Option<usize> {
        let mut positions = [0; COMPARED];
        let mut loads = [ServerLoad::default(); COMPARED];
        let mut count = 0;
        let first = self.next.checked_rem(self.servers.len())?;
        for position in (first..self.servers.len()).chain(0..first) {
            if let Some(load) = load(&self.servers[position]) {
                positions[count] = position;
                loads[count] = load;
                count += 1;
            }
            if count == COMPARED {
                break;
            }
        }
        Some(positions[cheapest(&loads[..count])?])
    }
}

impl ServerPool {
    pub(super) fn new(list: watch::Receiver<Vec<Address>>) -> Self {
        // Clients that make a single call must not all choose the same server.
        let state =
            ServerPoolState { next: rand::random::<u16>().into(), ..ServerPoolState::default() };
        Self { list, state: Mutex::new(state), changed: Notify::new() }
    }

    pub(super) fn pick(
        &self,
        now: Instant,
        class: CallClass,
        tried: &[SocketAddr],
    ) -> Option<LoadGuard> {
        let mut state = self.state.lock();
        state.turns += 1;
        if !state.is_ready {
            return None;
        }
        let turn = BalancerTurn { number: state.turns, at: now };
        let load = |server: &PooledServer| {
            if tried.contains(&server.addr) { None } else { server.load(turn, class) }
        };
        let mut loads = state.servers.iter().filter_map(|server| load(server));
        let has_working_server = loads.any(|load| !load.is_ejected && !load.is_failing);
        let is_eligible = |load: &ServerLoad| !load.is_ejected || !has_working_server;
        let eligible = state.choose(|server| load(server).filter(is_eligible));
        // A call can have ended since, and ejected the working server.
        let chosen = eligible.or_else(|| state.choose(load))?;
        state.next = chosen + 1;
        let mut guard = state.servers[chosen].begin_call(turn, class);
        guard.had_working_server = has_working_server;
        Some(guard)
    }

    /// Returns the addresses of a name, and remembers them.
    pub(super) async fn look_up(
        &self,
        endpoint: &Endpoint,
        name: &Address,
    ) -> Result<Vec<SocketAddr>, Status> {
        let found = endpoint.resolve_up_to(MAX_SERVERS, name).await;
        let found = found.map_err(|error| dial_status(endpoint, &error))?;
        self.state.lock().names.insert(name.clone(), found.clone());
        Ok(found)
    }

    pub(super) fn has(&self, health: ServerHealth) -> bool {
        self.state.lock().servers.iter().any(|server| server.health() == health)
    }

    /// Returns whether a server is up, and no suspect.
    pub(super) fn has_confirmed(&self) -> bool {
        self.state.lock().servers.iter().any(|server| {
            let record = server.record.lock();
            record.health == ServerHealth::Up && !record.is_suspect
        })
    }

    /// Returns whether a server that is not among the `tried` ones awaits its probe.
    pub(super) fn has_suspect(&self, tried: &[SocketAddr]) -> bool {
        let state = self.state.lock();
        let mut others = state.servers.iter().filter(|server| !tried.contains(&server.addr));
        others.any(|server| server.record.lock().is_suspect)
    }

    /// Returns whether another server than `current` may be up.
    pub(super) fn has_spare(&self, current: SocketAddr) -> bool {
        let state = self.state.lock();
        let mut others = state.servers.iter().filter(|server| server.addr != current);
        others.any(|server| matches!(server.health(), ServerHealth::Up | ServerHealth::Unknown))
    }

    /// Returns a server that is listed, or has just left the list and may be restarting.
    pub(super) fn any_other(&self, now: Instant, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let state = self.state.lock();
        let left = state.latest_to_leave.filter(|(_, at)| now - *at < RECENT).map(|(addr, _)| addr);
        state
            .servers
            .iter()
            .map(|server| server.addr)
            .chain(left)
            .find(|addr| !tried.contains(addr))
    }

    pub(super) fn set_servers(&self, servers: Vec<Arc<PooledServer>>) {
        let mut state = self.state.lock();
        let listed = BTreeSet::from_iter(servers.iter().map(|server| server.addr));
        if let Some(left) =
            state.servers.iter().map(|server| server.addr).find(|addr| !listed.contains(addr))
        {
            state.latest_to_leave = Some((left, Instant::now()));
        }
        state.servers = servers;
        self.changed.notify_waiters();
    }

    pub(super) fn set_health(
        &self,
        server: &PooledServer,
        health: ServerHealth,
        cause: Option<Status>,
    ) {
        // What has cut off one server can have hit the idle ones too, and nobody has asked them.
        // This comes first, so that no call moves to one of them.
        let is_lost = matches!(health, ServerHealth::Silent | ServerHealth::Dead);
        if is_lost && server.health() != health && !server.is_unused() {
            self.state.lock().servers.iter().for_each(|other| other.suspect());
        }

        let mut record = server.record.lock();
        if record.health == health && record.cause == cause && !record.is_suspect {
            return;
        }
        tracing::debug!(server = %server.addr, ?health, cause = cause.as_ref().map(Status::to_string));
        record.set_health(health);
        record.cause = cause;
        drop(record);
        server.changed.notify_waiters();
        self.changed.notify_waiters();
    }

    /// Returns an error if every server has one that no retry can cure.
    pub(super) fn lasting_error(&self) -> Option<Status> {
        let is_lasting =
            |cause: &Status| !cause.code.is_retryable() || cause.advice == Advice::Never;
        let state = self.state.lock();
        if state.servers.is_empty() {
            return state.unresolved.clone().filter(is_lasting);
        }
        let causes = state
            .servers
            .iter()
            .map(|server| server.record.lock().cause.clone().filter(is_lasting));
        causes.reduce(Option::and)?
    }

    /// Says why no server of the list with the name `origin` is up.
    pub(super) fn describe_outage(&self, origin: &str) -> String {
        let state = self.state.lock();
        let describe = |server: &Arc<PooledServer>| {
            let record = server.record.lock();
            format!(
                "{}: {}",
                server.addr,
                record.cause.as_ref().map_or("no answer yet", |cause| &cause.message)
            )
        };
        let unresolved = state.unresolved.iter().map(|cause| cause.message.clone());
        let causes =
            Vec::from_iter(state.servers.iter().take(COMPARED).map(describe).chain(unresolved));
        if causes.is_empty() {
            format!("no server address was found in {origin}")
        } else {
            causes.join("; ")
        }
    }

    pub(super) fn stop_monitor(&self) {
        let monitor = self.state.lock().monitor.take();
        monitor.iter().for_each(AbortHandle::abort);
    }
}
