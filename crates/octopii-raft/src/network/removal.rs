//! Detects that this node has been removed from its cluster.
//!
//! The leader stops sending to a removed member, so the log of that member may not contain the
//! removal. Therefore a member without a leader asks the other members whether it still belongs to
//! the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, HELLO_TIMEOUT, MembershipReply};
use crate::protocol::types::LogId;

/// Tracks whether this node has been removed.
pub(crate) struct RemovalDetector {
    local: LocalNode,
    network: MemberNetwork,
    /// Time at which this node last accepted entries or a heartbeat.
    last_leader_request: watch::Sender<Option<Instant>>,
    own_membership: watch::Sender<OwnMembership>,
}

/// What this node knows about its own membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OwnMembership {
    Member,
    /// The committed membership at this index of the log lacks this node.
    Removed {
        as_of: u64,
    },
}

impl OwnMembership {
    /// Returns whether the request of a leader that has committed up to `commit` shows that this
    /// node was added again.
    ///
    /// Leaders send only to members. But a request from before the removal can arrive long after
    /// it, for example if it has waited for this node to start.
    fn is_refuted_by(self, commit: u64) -> bool {
        matches!(self, Self::Removed { as_of } if commit > as_of)
    }
}

impl RemovalDetector {
    pub(crate) fn new(local: LocalNode, network: MemberNetwork) -> Arc<Self> {
        let last_leader_request = watch::Sender::new(None);
        let own_membership = watch::Sender::new(OwnMembership::Member);
        Arc::new(Self { local, network, last_leader_request, own_membership })
    }

    /// Records a request from a leader that has committed the log up to `commit`.
    pub(crate) fn record_leader_request(&self, commit: u64) {
        self.last_leader_request.send_replace(Some(Instant::now()));
        self.own_membership.send_if_modified(|own_membership| {
            let is_refuted = own_membership.is_refuted_by(commit);
            if is_refuted {
                *own_membership = OwnMembership::Member;
            }
            is_refuted
        });
    }

    /// Returns the time of the latest request from a leader.
    pub(crate) fn last_leader_request(&self) -> Option<Instant> {
        *self.last_leader_request.borrow()
    }

    /// Waits for the next request from a leader. Cancel-safe.
    pub(crate) async fn next_leader_request(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.last_leader_request.subscribe().changed().await;
    }

    /// Returns whether this node has detected its removal.
    pub(crate) fn is_removed(&self) -> bool {
        *self.own_membership.borrow() != OwnMembership::Member
    }

    /// Waits until this node has detected its removal. Cancel-safe.
    pub(crate) async fn wait_until_removed(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self
            .own_membership
            .subscribe()
            .wait_for(|own_membership| *own_membership != OwnMembership::Member)
            .await;
    }

    /// Runs [`check`](Self::check) repeatedly. Never returns.
    pub(crate) async fn watch(self: Arc<Self>) {
        loop {
            self.local.wait_while(|| self.local.is_leader()).await;
            self.check().await;
            tokio::time::sleep(self.leader_timeout()).await;
        }
    }

    /// Returns whether this node has been removed. If no leader has sent a request recently, asks
    /// the other members, which takes up to a second.
    pub(crate) async fn check(&self) -> bool {
        if self.last_leader_request().is_some_and(|at| at.elapsed() < self.leader_timeout()) {
            return self.is_removed();
        }
        self.ask().await
    }

    /// Like [`check`](Self::check), even if a leader has called a moment ago.
    pub(crate) async fn ask(&self) -> bool {
        let mut request = self.last_leader_request.subscribe();
        if self.is_removed() || self.local.raft.is_leader() {
            return self.is_removed();
        }
        let own_membership = tokio::select! {
            biased;
            _ = request.changed() => OwnMembership::Member,
            own_membership = self.ask_members() => own_membership,
        };
        if own_membership != OwnMembership::Member
            && self.own_membership.send_replace(own_membership) == OwnMembership::Member
        {
            let node = self.local.node_id;
            let message = format!(
                "node {node} has been removed from the cluster and refuses requests. To use this machine again, start a node with \
                 an empty data directory, and add it to the cluster"
            );
            self.network.endpoint.monitor().record(octopii_transport::EventKind::Removed, message);
        }
        self.is_removed()
    }

    /// Asks the other members whether this node has been removed. The answer with the newest
    /// membership decides, unless this node has a newer one.
    async fn ask_members(&self) -> OwnMembership {
        let membership = self.local.membership();
        let others = membership.nodes().filter(|(id, _)| **id != self.local.node_id);
        let answers = join_all(others.map(|(id, member)| {
            self.network.call::<_, MembershipReply>(
                *id,
                member,
                message::MEMBERSHIP,
                (),
                HELLO_TIMEOUT,
            )
        }));
        let answers = answers.await.into_iter().flatten();
        let newest = answers.max_by_key(|reply| reply.as_of.map(LogId::from));
        match newest {
            Some(MembershipReply { is_member: false, as_of })
                if as_of.map(LogId::from) >= *membership.log_id() =>
            {
                OwnMembership::Removed { as_of: as_of.map_or(0, |id| id.index) }
            }
            _ => OwnMembership::Member,
        }
    }

    /// Time without a leader after which this node asks the other members. It is also the shortest
    /// time after which a follower starts an election.
    fn leader_timeout(&self) -> Duration {
        self.network.config.election_timeout_max + self.network.config.election_timeout_min
    }
}

#[cfg(test)]
mod tests {
    use super::OwnMembership;

    #[test]
    fn late_request_from_before_a_removal_does_not_undo_it() {
        let removed = OwnMembership::Removed { as_of: 7 };
        assert_eq!([6, 7, 8].map(|commit| removed.is_refuted_by(commit)), [false, false, true]);
    }
}
