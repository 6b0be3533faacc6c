//! Finds the issuing node if it is not among the nodes of a client.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::{Connection, PeerRole};
use tokio::time::Instant;

use super::Client;
use super::failover::RetryRule;
use crate::service::{Member, NodeStatus, STATUS};

/// Longest wait for the other members. One that is down must not use up the time of the request.
const SEARCH: Duration = Duration::from_secs(3);

/// Time for which the client tries only the address of a member.
const DIRECT_HEAD_START: Duration = Duration::from_millis(100);

/// The other members, and a connection to the one that has named them.
struct Others {
    via: Connection,
    members: Vec<Member>,
}

/// A connection for one request.
enum Reached {
    Direct(Connection),
    /// Dropping it closes it, because no later request would find it.
    Forwarded(Connection),
}

impl Reached {
    fn connection(&self) -> &Connection {
        let (Self::Direct(connection) | Self::Forwarded(connection)) = self;
        connection
    }
}

impl Drop for Reached {
    fn drop(&mut self) {
        if let Self::Forwarded(connection) = self {
            connection.close("the request has ended");
        }
    }
}

impl Client {
    /// Sends a request to the nodes of this client. If none of them issues certificates, asks the other members.
    pub(super) async fn ask_issuer(
        &self,
        method: &str,
        body: Bytes,
        rule: RetryRule,
    ) -> Result<Bytes, Status> {
        let end = self.executor().deadline(self.timeout);
        let refusal = match self.ask_until(end, method, body.clone(), rule).await {
            Err(status) if status.code == Code::Unavailable => status,
            answer => return answer,
        };
        let search_end = end.min(self.executor().deadline(SEARCH));
        let left = || search_end.saturating_duration_since(self.executor().now());
        let Some(Others { via, members }) = self.other_members_of_cluster(search_end).await else {
            return Err(refusal);
        };
        let mut reaching: FuturesUnordered<_> =
            members.iter().map(|it| self.reach_member(&via, it)).collect();
        while let Some(reached) = self.executor().timeout(left(), reaching.next()).await.flatten() {
            let Some(member) = reached else { continue };
            match self.call(member.connection(), method, body.clone(), end, rule).await {
                Err(status) if matches!(status.code, Code::Unavailable | Code::Unimplemented) => {}
                answer => return answer,
            }
        }
        Err(refusal)
    }

    /// Asks a node that has just refused a request. Returns `None` if no node is connected, because then none has answered.
    async fn other_members_of_cluster(&self, end: Instant) -> Option<Others> {
        let connected = self.endpoint.connections();
        for peer in &connected {
            let Some(via) = self.endpoint.cached_connection(&peer.remote.into()) else { continue };
            if !self.has_accepted(&via) {
                continue;
            }
            let Ok(body) = self.call(&via, STATUS, Bytes::new(), end, RetryRule::ReadOnly).await else {
                continue;
            };
            let mut members = Bincode::decode::<NodeStatus>(&body).ok()?.members;
            members.retain(|member| member.id != via.peer().node_id);
            return Some(Others { via, members });
        }
        None
    }

    /// Connects to a member at its own address or through `via`, whichever answers first. A member of an earlier release
    /// forwards nothing, and the address of a member can be out of reach for a client.
    async fn reach_member(&self, via: &Connection, member: &Member) -> Option<Reached> {
        let direct = self.endpoint.connect_to(member.id, &member.addr).map_ok(Reached::Direct).boxed();
        let forwarded = async {
            self.executor().sleep(DIRECT_HEAD_START).await;
            self.endpoint.connect_through(via, member.id, &member.addr).await.map(Reached::Forwarded)
        };
        match select_ok([direct, forwarded.boxed()]).await {
            Ok((reached, _)) => Some(reached).filter(|it| it.connection().peer().role == PeerRole::Member),
            Err(e) => {
                tracing::debug!("cannot ask node {} whether it issues certificates: {e}", member.id);
                None
            }
        }
    }
}
