//! Replaces a leader after the end of its process, without the wait for its lease and for an
//! election timeout.
//!
//! If its connection to the leader is in doubt, a follower probes the leader, and asks the other
//! voters to do the same. If a majority has its own doubt and gets no sign of life, its most
//! up-to-date voter starts an election that ignores the lease. The election itself is an ordinary
//! one, so safety depends on none of this.
//!
//! The question replaces the pre-vote. For a pre-vote, each voter would have to end the lease, and
//! openraft would not renew it for the rest of the term. The question leaves no state behind.
//!
//! A leader that stops in order needs none of this, because it hands over (`handover.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_transport::Connection;
use octopii_transport::internal::HEAD_START;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::core::muted;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, LeaderGoneReply, MembershipReply};
use crate::network::removal::RemovalDetector;
use crate::protocol::types::{LogId, Vote, is_majority};
use crate::protocol::wire::WireVote;

/// Silence that confirms a doubt, in addition to the round trips. The last probe leaves after
/// 50 ms, and a firewall that reloads its rules rejects for less.
const SILENCE: Duration = Duration::from_millis(60);

/// Interval of the probes. Their silence counts, and not further reports of a closed port, because
/// Linux sends few of these.
const PROBE_EVERY: Duration = Duration::from_millis(10);

/// Number of times that a follower asks the voters about one silence. After that, the timeouts
/// apply.
const ROUNDS: usize = 3;

pub(crate) struct DeadLeaderDetector {
    local: LocalNode,
    network: MemberNetwork,
    /// The vote of the leader, and the connection to it. The endpoint forgets a connection when it
    /// is closed.
    followed: Mutex<Option<(Vote, Connection)>>,
    /// Arrival of the latest entries or heartbeat. Behind NAT, they use another connection than the
    /// probes.
    heard: Mutex<Option<Instant>>,
}

impl DeadLeaderDetector {
    pub(crate) fn new(local: LocalNode, network: MemberNetwork) -> Self {
        Self { local, network, followed: Mutex::default(), heard: Mutex::default() }
    }

    /// Records that a request of a leader has arrived.
    pub(crate) fn record_sign_of_life(&self) {
        *self.heard.lock() = Some(Instant::now());
    }

    /// Returns whether a leader has called since probes began at `begun`. Its last requests can
    /// still be on their way then.
    fn has_heard_since(&self, begun: Instant) -> bool {
        *self.heard.lock() > Some(begun + PROBE_EVERY)
    }

    /// Runs until it is cancelled.
    pub(crate) async fn run(self: Arc<Self>, removal: Arc<RemovalDetector>) {
        loop {
            // After a restart, the stored vote can name a leader that is long gone.
            removal.next_leader_request().await;
            while let vote = self.vote()
                && let Some(connection) = self.connect(vote).await
            {
                tokio::select! {
                    biased;
                    // With the same vote, consensus has stopped.
                    () = self.local.wait_while(|| self.vote() == vote) => if self.vote() == vote { break },
                    is_silent = self.act_on_doubt(vote, &connection) => if is_silent { break },
                }
            }
        }
    }

    fn vote(&self) -> Vote {
        self.local.raft.server_metrics().borrow_watched().vote
    }

    /// Returns the connection to the leader, if `vote` names an elected one besides this node.
    async fn connect(&self, vote: Vote) -> Option<Connection> {
        let leader = Some(vote.leader_id.node_id)
            .filter(|id| vote.committed && *id != self.local.node_id)?;
        let end = Instant::now() + self.network.patience();
        let connection =
            self.network.connect(leader, &self.local.member(leader)?, end).await.ok()?;
        *self.followed.lock() = Some((vote, connection.clone()));
        Some(connection)
    }

    /// Waits for a doubt, and starts an election if it is this node's turn. Returns false if the
    /// doubt was withdrawn.
    async fn act_on_doubt(&self, vote: Vote, connection: &Connection) -> bool {
        connection.doubted().await;
        for _ in 0..ROUNDS {
            let membership = self.local.membership();
            let is_voter = membership.voter_ids().any(|id| id == self.local.node_id);
            if !is_voter || !self.local.may_campaign() {
                break;
            }
            let question = WireVote::from(vote);
            let limit = 2 * silence(connection);
            let others = membership
                .voter_ids()
                .filter(|id| ![self.local.node_id, vote.leader_id.node_id].contains(id));
            // A voter that does not answer counts as having no doubt.
            let asking = others.map(async |id| {
                let member = membership.get_node(&id)?;
                let reply: LeaderGoneReply = self
                    .network
                    .call(id, member, message::LEADER_GONE, question, limit)
                    .await
                    .ok()?;
                Some((id, LogId::from(reply?)))
            });
            let begun = Instant::now();
            let (own, answers) = tokio::join!(self.confirm(vote), join_all(asking));
            let Some(own) = own else { return false };
            if !connection.is_in_doubt() || self.has_heard_since(begun) {
                return false;
            }
            let agreed: BTreeMap<_, _> =
                answers.into_iter().flatten().chain([(self.local.node_id, own)]).collect();
            // The others have a doubt of their own, so a better candidate asks too.
            let best = agreed.iter().max_by_key(|(id, last)| (**last, **id)).map(|(id, _)| *id);
            if best == Some(self.local.node_id)
                && is_majority(&membership, &agreed.into_keys().collect())
            {
                // The core ignores this if its vote has changed. The status reports a core that has
                // stopped.
                let succession = TransferLeaderRequest::new(vote, self.local.node_id, None);
                let started = muted(self.local.raft.handle_transfer_leader(succession)).await;
                tracing::debug!(
                    ?started,
                    "the process of the leader has exited, so this node starts an election"
                );
                break;
            }
        }
        true
    }

    /// Probes the leader with this vote. If its process seems to have ended, returns the last entry
    /// of this node.
    pub(crate) async fn confirm(&self, vote: Vote) -> Option<LogId> {
        let (_, connection) =
            self.followed.lock().clone().filter(|(followed, _)| *followed == vote)?;
        let leader = vote.leader_id.node_id;
        let member = self.local.member(vote.leader_id.node_id)?;
        let begun = Instant::now();
        let received = connection.stats().bytes_received;
        // A pause of this node must not count as silence of the leader, so the clock does not end
        // the loop.
        for _ in 0..silence(&connection).as_millis() / PROBE_EVERY.as_millis() {
            let next = Instant::now() + PROBE_EVERY;
            // Any datagram is a sign of life, so the outcome of the call does not matter.
            let _ = self
                .network
                .call::<_, MembershipReply>(leader, &member, message::MEMBERSHIP, (), PROBE_EVERY)
                .await;
            sleep_until(next).await;
            let current =
                self.network.endpoint.cached_connection(&member.addr).filter(|it| !it.is_closed());
            let is_alive = current.is_some_and(|current| match current.id() == connection.id() {
                true => current.stats().bytes_received != received,
                // A restarted process no longer leads.
                false => current.instance() == connection.instance(),
            });
            if is_alive || self.has_heard_since(begun) {
                return None;
            }
        }
        // Silence alone can be a pause of the leader, which the timeouts are meant to tolerate.
        let is_gone = connection.is_in_doubt() && self.vote() == vote;
        if !is_gone {
            return None;
        }
        self.local.raft.data_metrics().borrow_watched().last_log
    }
}

/// Returns the time in which a living leader answers a probe, even on a new connection.
fn silence(connection: &Connection) -> Duration {
    let rtt = connection.stats().rtt;
    // A new connection over TCP waits for UDP, and then has two handshakes of each protocol.
    SILENCE + if connection.is_tcp() { HEAD_START + 9 * rtt } else { 3 * rtt }
}

#[cfg(test)]
mod tests {
    use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, Transport};

    use super::*;

    /// If only the TCP connection of a living leader has ended, the next dial first waits for UDP.
    #[tokio::test]
    async fn silence_over_tcp_outlasts_the_head_start_of_udp() {
        let authority = ClusterAuthority::generate().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let bind = |id| {
            Endpoint::bind(&executor, &authority.issue(id).unwrap(), EndpointOptions::default())
        };
        let leader =
            (0..100).map(|_| bind(1).unwrap()).find(|node| node.listen_on_tcp().is_ok()).unwrap();
        let follower = bind(2).unwrap();
        follower.set_transport(Transport::Tcp);
        assert!(
            silence(&follower.connect(leader.local_addr()).await.unwrap()) >= HEAD_START + SILENCE
        );
    }
}
