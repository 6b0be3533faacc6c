//! `octopii cluster status`.

mod health;

use std::collections::BTreeSet;

use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, NodeId, OctopiiRuntime};
use serde_json::json;

use crate::args::{MemberName, Target};
use crate::exit::{Failure, one_line};
use crate::identity::client;
use crate::members::{ClusterStatus, is_active, query_nodes};
use crate::output::{CommandLine, Output};

pub(super) async fn show(runtime: &OctopiiRuntime, output: Output, target: Target) -> Result<(), Failure> {
    let client = client(runtime, target)?;
    let examined = examine(&client).await;
    client.close().await;
    let (cluster, health) = examined?;
    output.line(format_args!(
        "{:<8} {:<21} {:<11} {:>6} {:>10} {:>10} {:>8}",
        "NODE", "ADDRESS", "ROLE", "TERM", "LAST LOG", "APPLIED", "LAG"
    ));
    let position = |p: Option<u64>| p.map_or_else(|| "-".to_owned(), |p| p.to_string());
    for (addr, answer) in &cluster.answers {
        match answer {
            Ok(s) => {
                let mut object = json!(s);
                object["lag"] = json!(cluster.lag(s.node_id));
                object["listens"] = json!(s.addr);
                if s.addr.ip().is_unspecified() {
                    object["addr"] = json!(addr.to_string());
                }
                output.result(
                    format_args!(
                        "{:<8} {:<21} {:<11} {:>6} {:>10} {:>10} {:>8}",
                        s.node_id,
                        addr.to_string(),
                        one_line(&s.role),
                        s.term,
                        position(s.last_log),
                        position(s.applied),
                        position(cluster.lag(s.node_id))
                    ),
                    &object,
                );
            }
            Err(e) => {
                let id = cluster.member_at(addr).map(|member| member.id);
                let lag = id.and_then(|id| cluster.lag(id));
                output.result(
                    format_args!(
                        "{:<8} {:<21} unreachable {:>37}",
                        id.map_or_else(|| "?".to_owned(), |id| id.to_string()),
                        addr.to_string(),
                        position(lag)
                    ),
                    &json!({ "node_id": id, "addr": addr.to_string(), "lag": lag, "error": e.message }),
                );
            }
        }
    }
    for (addr, node) in cluster.non_members() {
        output.line(format_args!(
            "node {} is not a member of the cluster: `{}` adds it",
            node.node_id,
            CommandLine::new("cluster add").arg(node.node_id).arg(addr).same_peers()
        ));
    }
    let committing = health?;
    for member in &cluster.members {
        cluster.advice(member, &committing).into_iter().for_each(|advice| output.line(advice));
    }
    Ok(())
}

/// Returns the status of the cluster, and the result of [`health::check`].
async fn examine(client: &Client) -> Result<(ClusterStatus, Result<BTreeSet<NodeId>, Failure>), Failure> {
    let mut cluster = ClusterStatus::from_answers(query_nodes(client).await)?;
    let health = health::check(client, &cluster.answering_at().collect::<Vec<_>>(), &cluster.members).await;
    // The check has waited for an election.
    if health.is_ok() && cluster.answering().all(|node| node.role != "leader") {
        cluster = ClusterStatus::from_answers(query_nodes(client).await)?;
    }
    Ok((cluster, health))
}

/// Returns the id of a member. Fails if there is no such member.
pub(super) async fn member_id(
    runtime: &OctopiiRuntime,
    target: &Target,
    name: MemberName,
) -> Result<NodeId, Failure> {
    let cluster = ClusterStatus::query(runtime, target.clone()).await?;
    let status = CommandLine::new("cluster status").same_peers();
    let addr = match name {
        MemberName::Id(id) if cluster.members.iter().any(|member| member.id == id) => return Ok(id),
        MemberName::Id(id) => {
            return Err(Failure::failed(format!(
                "node {id} is not a member, so nothing was changed: use an id from `{status}`"
            )));
        }
        MemberName::At(addr) => addr,
    };
    match cluster.members.iter().filter(|member| member.addr == addr).collect::<Vec<_>>()[..] {
        [member] => Ok(member.id),
        ref all => Err(Failure::failed(format!(
            "{} members have the address {addr}: use an id from `{status}`",
            all.len()
        ))),
    }
}

/// Returns the running learner that is best suited to replace `old`.
pub(super) async fn spare(runtime: &OctopiiRuntime, target: &Target, old: NodeId) -> Result<NodeId, Failure> {
    let cluster = ClusterStatus::query(runtime, target.clone()).await?;
    let is_spare = |id| id != old && cluster.members.iter().any(|member| member.id == id && !member.voter);
    let best = cluster.answering().filter(|node| is_spare(node.node_id)).max_by_key(|node| node.applied);
    let none = || {
        Failure::failed(format!(
            "no learner runs: start a new node with `octopii node --join TOKEN --replace {old}`"
        ))
    };
    best.map(|node| node.node_id).ok_or_else(none)
}

impl ClusterStatus {
    fn answering(&self) -> impl Iterator<Item = &NodeStatus> {
        self.answers.values().flatten()
    }

    fn answering_at(&self) -> impl Iterator<Item = (&Address, &NodeStatus)> {
        self.answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?)))
    }

    fn member_at(&self, addr: &Address) -> Option<&Member> {
        self.members.iter().find(|member| member.addr == *addr)
    }

    /// Returns nodes that could join: they do not belong to a cluster, but there is one.
    fn non_members(&self) -> impl Iterator<Item = (&Address, &NodeStatus)> {
        // A new member has no membership until it has received its snapshot.
        let is_unknown = |id| !self.members.is_empty() && self.members.iter().all(|member| member.id != id);
        self.answering_at()
            .filter(move |(_, status)| status.role == "no member" && is_unknown(status.node_id))
    }

    /// Returns the number of entries that a member lacks, if the leader has answered.
    fn lag(&self, id: NodeId) -> Option<u64> {
        let leader = self.answering().filter(|node| node.role == "leader").max_by_key(|node| node.term)?;
        let matched = leader.members.iter().find(|member| member.id == id)?.matched;
        Some(leader.last_log?.saturating_sub(matched?))
    }

    /// Returns the next step for a member that does not work as a voter. Writes succeed through `committing`.
    fn advice(
        &self,
        Member { id, addr, voter, .. }: &Member,
        committing: &BTreeSet<NodeId>,
    ) -> Option<String> {
        let is_at_its_address =
            self.answers.get(addr).is_none_or(|answer| answer.as_ref().is_ok_and(|node| node.node_id == *id));
        let command = |words| CommandLine::new(words).arg(id).same_peers();
        Some(match self.answering_at().find(|(_, node)| node.node_id == *id) {
            None if *voter => {
                format!("node {id} does not answer: start it, or `{}`", command("cluster replace"))
            }
            None => format!("node {id} does not answer: start it, or `{}`", command("cluster remove")),
            Some((_, node)) if node.role == "stopped" => {
                format!("node {id} has stopped: read its log, and start it again")
            }
            Some((_, node)) if *voter && node.members.is_empty() => {
                format!(
                    "node {id} runs without its data: start it with its data directory, or `{}`",
                    command("cluster replace")
                )
            }
            Some((found, _)) if !is_at_its_address => {
                format!(
                    "node {id} has moved: `{}`",
                    CommandLine::new("cluster move").arg(id).arg(found).same_peers()
                )
            }
            Some((_, node)) if is_active(node) && !committing.contains(id) => {
                format!(
                    "node {id} does not reach the leader: check the network and the firewall between the members"
                )
            }
            Some(_) if *voter => return None,
            Some(_) => format!("node {id} does not vote: `{}` makes it a voter", command("cluster promote")),
        })
    }
}
