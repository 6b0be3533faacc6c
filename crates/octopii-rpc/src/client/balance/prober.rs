//! Finds out whether one server takes calls. A server that answers its calls, or has none, gets no
//! probes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::Connection;
use octopii_transport::internal::{Backoff, RUNS_OLDER_VERSION};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::pool::ServerPool;
use super::pooled_server::{PooledServer, ServerHealth};
use crate::client::Client;
use crate::client::attempt::CallAttempt;
use crate::client::prepared::{CallProgress, PreparedCall};
use crate::status::dial_status;
use crate::status::{Code, Status};
use crate::wire::PROBE;

/// Pause before the next probe or dial of a server that is not up.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// Time without an answer to any call, after which the server gets a probe. It grows while the same
/// long calls wait.
const STALL: Backoff = Backoff::new(Duration::from_millis(40), Duration::from_secs(1));
/// Time without the answer to a probe, after which the server counts as silent. Four round trips
/// are added.
const SILENCE: Duration = Duration::from_millis(500);
/// Time in which a live server disproves the report of a closed port. Four round trips are added.
const REBUTTAL: Duration = Duration::from_millis(100);

pub(super) struct HealthProber {
    pub(super) client: Client,
    pub(super) pool: Arc<ServerPool>,
    pub(super) server: Arc<PooledServer>,
}

impl HealthProber {
    pub(super) async fn run(self) {
        let mut failures = 0_u32;
        let mut stalls = 0_u32;
        loop {
            match self.connect().await {
                Ok(connection) => {
                    self.examine(&connection).await;
                    if self.server.health() == ServerHealth::Up {
                        failures = 0;
                        self.wait_for_suspicion(&connection, &mut stalls).await;
                    }
                }
                Err(cause) => {
                    self.pool.set_health(&self.server, ServerHealth::Refusing, Some(cause));
                }
            }
            if self.server.health() != ServerHealth::Up {
                failures = failures.saturating_add(1);
                sleep(RETRY.jittered(failures)).await;
            }
        }
    }

    fn set_down(&self, health: ServerHealth, cause: &str) {
        self.pool.set_health(&self.server, health, Some(Status::new(Code::Unavailable, cause)));
    }

    fn current_connection(&self) -> Option<Connection> {
        self.client
            .endpoint
            .cached_connection(&self.server.addr.into())
            .filter(|connection| !connection.is_closed())
    }

    async fn connect(&self) -> Result<Connection, Status> {
        let endpoint = &self.client.endpoint;
        let addr = self.server.addr;
        let open = self.current_connection();
        match (&open, self.server.health()) {
            (Some(doubted), ServerHealth::Dead) if doubted.is_in_doubt() => {}
            (Some(open), _) => return Ok(open.clone()),
            (None, ServerHealth::Up) => {
                self.set_down(ServerHealth::Refusing, "the connection was lost");
            }
            (None, _) => {}
        }
        let dialling = async {
            match &open {
                Some(doubted) => endpoint.resolve_doubt(doubted, &addr.into()).await,
                None => endpoint.connect(addr).await,
            }
        };
        tokio::select! {
            biased;
            connection = self.knock() => Ok(connection),
            dialled = dialling => dialled.map_err(|error| dial_status(endpoint, &error)),
        }
    }

    /// Dials a server that was down in short intervals. An ordinary dial soon pauses for seconds,
    /// and would miss its restart.
    async fn knock(&self) -> Connection {
        let endpoint = &self.client.endpoint;
        if self.server.health() == ServerHealth::Unknown {
            endpoint.port_closed(self.server.addr).await;
            self.set_down(ServerHealth::Refusing, "its port is closed");
        }
        let mut next = Instant::now() + RETRY.pause(1);
        let mut knocks = 0_u32;
        loop {
            sleep_until(next).await;
            knocks = knocks.saturating_add(1);
            next = Instant::now() + RETRY.jittered(knocks);
            // The ordinary dial reports the errors.
            if let Ok(Ok(connection)) = timeout_at(next, endpoint.reconnect(self.server.addr)).await
            {
                return connection;
            }
        }
    }

    /// Sends a probe, and sets the health from its outcome.
    async fn examine(&self, connection: &Connection) {
        let round_trips = 4 * connection.stats().rtt;
        let patience = SILENCE + round_trips;
        let now = Instant::now();
        let prepared =
            &PreparedCall::new(now, now + patience, patience.into(), CallProgress::on_connection());
        let probe = CallAttempt {
            client: &self.client,
            method: PROBE,
            request: &Bytes::new(),
            prepared,
            types: None,
        };
        let answer = tokio::select! {
            biased;
            answer = probe.exchange(connection) => answer,
            () = self.died(connection, REBUTTAL + round_trips) => return self.set_down(ServerHealth::Dead, "its port is closed"),
            () = sleep(patience) => return self.set_down(ServerHealth::Silent, "it has stopped answering"),
        };
        match answer {
            Err(refusal) if refusal.code != Code::Unimplemented => {
                self.set_down(ServerHealth::Refusing, &refusal.message);
            }
            // A server that does not mark its refusals would never confirm a stream either.
            Err(refusal) if !refusal.is_declined() => {
                self.set_down(ServerHealth::Refusing, &format!("it {RUNS_OLDER_VERSION}"));
            }
            _ => self.pool.set_health(&self.server, ServerHealth::Up, None),
        }
    }

    /// Waits for a closed port, after which nothing arrives for `rebuttal`. The report alone can
    /// come from a firewall or a forger.
    async fn died(&self, connection: &Connection, rebuttal: Duration) {
        loop {
            connection.doubted().await;
            self.set_down(ServerHealth::Refusing, "its port is closed");
            let received = connection.stats().bytes_received;
            sleep(rebuttal).await;
            // A connection that another one has replaced is in doubt too.
            let is_current =
                self.current_connection().is_some_and(|current| current.id() == connection.id());
            if is_current && connection.stats().bytes_received == received {
                return;
            }
        }
    }

    async fn wait_for_suspicion(&self, connection: &Connection, stalls: &mut u32) {
        tokio::select! {
            biased;
            () = self.server.suspected.notified() => {}
            () = connection.closed() => {}
            () = connection.doubted() => {}
            () = self.stalled(stalls) => {}
        }
    }

    /// Waits until calls are in flight, and none has ended for a while. `stalls` counts how often
    /// that has happened in a row.
    async fn stalled(&self, stalls: &mut u32) {
        let progress = || {
            let record = self.server.record.lock();
            (record.calls > 0).then_some(record.answers)
        };
        loop {
            let before = progress();
            if before.is_none() {
                self.server.called.notified().await;
            } else {
                *stalls = stalls.saturating_add(1);
                sleep(STALL.pause(*stalls)).await;
                if progress() == before {
                    return;
                }
            }
            *stalls = 0;
        }
    }
}
