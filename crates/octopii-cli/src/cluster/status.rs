//! `octopii cluster status`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, Code, NodeId, OctopiiRuntime, Status};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::args::{MemberName, Target};
use crate::exit::Failure;
use crate::kv::client;
use crate::output::Output;

pub(super) async fn show(runtime: &OctopiiRuntime, output: Output, target: Target) -> Result<(), Failure> {
    let cluster = ClusterStatus::query(runtime, target).await?;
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
                output.result(
                    format_args!(
                        "{:<8} {:<21} {:<11} {:>6} {:>10} {:>10} {:>8}",
                        s.node_id,
                        s.addr.to_string(),
                        s.role,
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
    for node in cluster.non_members() {
        output.line(format_args!(
            "node {0} is not a member of the cluster: `octopii cluster add {0} {1}` adds it",
            node.node_id, node.addr
        ));
    }
    cluster.check_quorum()?;
    cluster.members.iter().filter_map(|member| cluster.advice(member)).for_each(|advice| output.line(advice));
    Ok(())
}

pub(super) async fn member_id(
    runtime: &OctopiiRuntime,
    target: &Target,
    name: MemberName,
) -> Result<NodeId, Failure> {
    let addr = match name {
        MemberName::Id(id) => return Ok(id),
        MemberName::At(addr) => addr,
    };
    let cluster = ClusterStatus::query(runtime, target.clone()).await?;
    match cluster.members.iter().filter(|member| member.addr == addr).collect::<Vec<_>>()[..] {
        [member] => Ok(member.id),
        ref all => Err(Failure::failed(format!(
            "{} members have the address {addr}: use an id from `octopii cluster status`",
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
struct ClusterStatus {
    answers: BTreeMap<Address, Result<NodeStatus, Status>>,
    /// Members according to the most advanced node.
    members: Vec<Member>,
}

/// Maximum number of nodes to ask. Real clusters are far smaller.
const MAX_ASKED: usize = 256;

/// Once a node has answered, the others have this long before they count as unreachable. An answer needs
/// almost no work.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

impl ClusterStatus {
    async fn query(runtime: &OctopiiRuntime, target: Target) -> Result<Self, Failure> {
        let client = client(runtime, target)?;
        let answers = query_nodes(&client).await;
        client.close().await;
        let latest = answers
            .values()
            .flatten()
            .max_by_key(|status| (status.term, status.role == "leader", status.committed));
        let Some(members) = latest.map(|status| status.members.clone()) else {
            let reason = answers.into_values().find_map(Result::err).map(|status| status.message);
            return Err(Failure::unreachable(format!("no node answers: {}", reason.unwrap_or_default())));
        };
        Ok(Self { answers, members })
    }

    fn answering(&self) -> impl Iterator<Item = &NodeStatus> {
        self.answers.values().flatten()
    }

    fn member_at(&self, addr: &Address) -> Option<&Member> {
        self.members.iter().find(|member| member.addr == *addr)
    }

    /// Returns nodes that could join: they do not belong to a cluster, but there is one.
    fn non_members(&self) -> impl Iterator<Item = &NodeStatus> {
        // A new member has no membership until it has received its snapshot.
        let is_unknown = |id| !self.members.is_empty() && self.members.iter().all(|member| member.id != id);
        self.answering().filter(move |status| status.role == "no member" && is_unknown(status.node_id))
    }

    /// Returns the number of entries that a member lacks, if the leader has answered.
    fn lag(&self, id: NodeId) -> Option<u64> {
        let leader = self.answering().filter(|node| node.role == "leader").max_by_key(|node| node.term)?;
        let matched = leader.members.iter().find(|member| member.id == id)?.matched;
        Some(leader.last_log?.saturating_sub(matched?))
    }

    /// Returns the next step for a member that does not work as a voter.
    fn advice(&self, Member { id, addr, voter, .. }: &Member) -> Option<String> {
        let is_at_its_address =
            self.answers.get(addr).is_none_or(|answer| answer.as_ref().is_ok_and(|node| node.node_id == *id));
        Some(match self.answering().find(|node| node.node_id == *id) {
            None if *voter => {
                format!("node {id} does not answer: start it, or `octopii cluster replace {id}`")
            }
            None => format!("node {id} does not answer: start it, or `octopii cluster remove {id}`"),
            Some(node) if node.role == "stopped" => {
                format!("node {id} has stopped: read its log, and start it again")
            }
            Some(node) if !is_at_its_address => {
                format!("node {id} has moved: `octopii cluster move {id} {}`", node.addr)
            }
            Some(_) if *voter => return None,
            Some(_) => format!("node {id} does not vote: `octopii cluster promote {id}` makes it a voter"),
        })
    }

    /// Fails if the working voters are not a majority.
    fn check_quorum(&self) -> Result<(), Failure> {
        let works = |id| self.answering().any(|s| s.node_id == id && s.role != "stopped");
        let (up, down): (Vec<_>, Vec<_>) =
            self.members.iter().filter(|member| member.voter).partition(|member| works(member.id));
        let voters = up.len() + down.len();
        if voters == 0 || up.len() > voters / 2 {
            return Ok(());
        }
        let down: Vec<_> =
            down.iter().map(|member| format!("node {} at {}", member.id, member.addr)).collect();
        Err(Failure::failed(format!(
            "no quorum: {} of {voters} voters work, but reads and writes need {}; start {}. If they are lost for good, use \
             `octopii cluster recover`",
            up.len(),
            voters / 2 + 1,
            down.join(", ")
        )))
    }
}

/// Asks the given nodes and all members that they report, at most [`MAX_ASKED`].
async fn query_nodes(client: &Client) -> BTreeMap<Address, Result<NodeStatus, Status>> {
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
    // Remove duplicates of nodes that were asked both by host name and by IP address.
    let id = |answer: &Result<NodeStatus, Status>| answer.as_ref().ok().map(|status| status.node_id);
    let by_address: BTreeSet<_> =
        answers.iter().filter(|(addr, _)| addr.ip().is_some()).filter_map(|(_, answer)| id(answer)).collect();
    answers
        .retain(|addr, answer| addr.ip().is_some() || id(answer).is_none_or(|id| !by_address.contains(&id)));
    answers
}
