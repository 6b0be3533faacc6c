//! The members of a cluster, and their status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, Code, OctopiiRuntime, Status};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::args::Target;
use crate::exit::Failure;
use crate::identity::client;

/// Once a node has answered, the others have this long before they count as unreachable. An answer needs
/// almost no work.
pub(crate) const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the addresses of all members.
pub(crate) async fn members(runtime: &OctopiiRuntime, target: Target) -> Result<BTreeSet<Address>, Failure> {
    let cluster = ClusterStatus::query(runtime, target).await?;
    let members: BTreeSet<_> = cluster.members.iter().map(|member| member.addr.clone()).collect();
    if members.is_empty() {
        return Err(Failure::failed(
            "the nodes that answer belong to no cluster: name the peers instead of --to-all",
        ));
    }
    Ok(members)
}

/// Status of the given nodes and of the members that they report.
pub(crate) struct ClusterStatus {
    pub(crate) answers: BTreeMap<Address, Result<NodeStatus, Status>>,
    /// Members according to the most advanced node.
    pub(crate) members: Vec<Member>,
}

/// Maximum number of nodes to ask. Real clusters are far smaller.
const MAX_ASKED: usize = 256;

impl ClusterStatus {
    pub(crate) async fn query(runtime: &OctopiiRuntime, target: Target) -> Result<Self, Failure> {
        let client = client(runtime, target)?;
        let answers = query_nodes(&client).await;
        client.close().await;
        Self::from_answers(answers)
    }

    pub(crate) fn from_answers(
        answers: BTreeMap<Address, Result<NodeStatus, Status>>,
    ) -> Result<Self, Failure> {
        let latest = answers
            .values()
            .flatten()
            .max_by_key(|status| (is_active(status), status.term, status.role == "leader", status.committed));
        let Some(members) = latest.map(|status| status.members.clone()) else {
            let reason = answers.into_values().find_map(Result::err).map(|status| status.message);
            return Err(Failure::unreachable(format!("no node answers: {}", reason.unwrap_or_default())));
        };
        Ok(Self { answers, members })
    }
}

/// Returns whether a node takes part in a cluster.
pub(crate) fn is_active(node: &NodeStatus) -> bool {
    ["leader", "follower", "candidate", "learner"].contains(&node.role.as_str())
}

/// Asks the given nodes and all members that they report, at most [`MAX_ASKED`].
pub(crate) async fn query_nodes(client: &Client) -> BTreeMap<Address, Result<NodeStatus, Status>> {
    let mut answers: BTreeMap<Address, _> = BTreeMap::new();
    let mut waiting: BTreeSet<Address> = client.nodes().iter().cloned().collect();
    while !waiting.is_empty() {
        let mut pending = std::mem::take(&mut waiting);
        let mut queries = JoinSet::new();
        for addr in pending.iter().cloned() {
            let client = client.clone();
            queries.spawn(async move {
                let answer = client.status_of(&addr).await;
                (addr, answer)
            });
        }
        loop {
            // Until the first answer, only the time limit of the client applies.
            let limit = if answers.values().any(Result::is_ok) { STRAGGLER_TIMEOUT } else { Duration::MAX };
            let Ok(Some(answer)) = timeout(limit, queries.join_next()).await else { break };
            let Ok((addr, answer)) = answer else { continue };
            if let Ok(status) = &answer {
                waiting.extend(status.members.iter().map(|member| member.addr.clone()));
            }
            pending.remove(&addr);
            answers.insert(addr, answer);
        }
        for addr in pending {
            let status = Status::new(Code::Unavailable, format!("no answer from {addr}"));
            answers.insert(addr, Err(status));
        }
        waiting.retain(|addr| !answers.contains_key(addr));
        // The limit stops a faulty member that reports ever more members.
        while answers.len() + waiting.len() > MAX_ASKED && waiting.pop_last().is_some() {}
    }
    // A node can answer at several addresses. Keep the one in the membership, or else the first one.
    let listed =
        |node: &NodeStatus| Some(node.members.iter().find(|member| member.id == node.node_id)?.addr.clone());
    let mut kept = BTreeMap::new();
    for (addr, node) in answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?))) {
        let best = kept.entry((node.node_id, node.addr, listed(node))).or_insert_with(|| addr.clone());
        if listed(node).as_ref() == Some(addr) {
            *best = addr.clone();
        }
    }
    answers.retain(|addr, answer| answer.is_err() || kept.values().any(|kept| kept == addr));
    answers
}
