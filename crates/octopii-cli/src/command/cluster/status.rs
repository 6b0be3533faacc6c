//! `octopii cluster status`.

mod health;

use std::collections::BTreeSet;

use octopii::internal::{Report, Verdict};
use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, NodeId};
use serde_json::json;

use crate::args::MemberName;
use crate::exit::{Failure, one_line};
use crate::members::ClusterStatus;
use crate::output::{CommandLine, Output, bytes};

pub(super) async fn show(client: &Client, output: Output) -> Result<(), Failure> {
    let mut cluster = ClusterStatus::query(client).await?;
    let (mut verdict, mut reports) = cluster.judge(client).await;
    let nodes: Vec<_> = cluster.answering_at().collect();
    let health = health::check(client, &nodes, &cluster.members, &verdict.revoked).await;
    // The check has waited for an election.
    if health.is_ok() && cluster.answering().all(|node| node.role != "leader") {
        cluster = ClusterStatus::query(client).await?;
        (verdict, reports) = cluster.judge(client).await;
    }
    verdict.may_fail = verdict.may_fail.filter(|_| health.is_ok());
    let voters = cluster.members.iter().filter(|member| member.voter);
    let answering = voters.clone().filter(|voter| cluster.answering().any(|node| node.node_id == voter.id));
    let lacks_quorum = health.is_err() && 2 * answering.count() <= voters.count();
    if lacks_quorum {
        // Nothing is committed any more, so a dead member would seem up to date.
        verdict.lag.retain(|id, _| cluster.answering().any(|node| node.node_id == *id));
    }
    table(&cluster, &verdict, &reports, lacks_quorum, output);
    for Report { node_id, over_tcp, .. } in &reports {
        let others: Vec<_> =
            over_tcp.iter().filter(|(_, is)| **is).map(|(id, _)| format!("node {id}")).collect();
        if !others.is_empty() {
            output.line(format_args!("node {node_id} uses TCP to reach {}", others.join(" and ")));
        }
    }
    let uses_tcp = reports.iter().flat_map(|report| report.over_tcp.values()).any(|is_tcp| *is_tcp);
    if uses_tcp && cluster.answers.values().any(Result::is_err) {
        output.line("where UDP does not pass, a node without --tcp is unreachable although it runs");
    }
    verdict.warnings.iter().for_each(|warning| output.line(warning));
    for (addr, node) in cluster.non_members() {
        output.line(format_args!(
            "node {} is not a member of the cluster: `{}` adds it",
            node.node_id,
            CommandLine::new("cluster add").arg(node.node_id).arg(addr).same_peers()
        ));
    }
    let committing = health?;
    for member in cluster.members.iter().filter(|member| !verdict.revoked.contains(&member.id)) {
        cluster.advice(member, &committing).into_iter().for_each(|advice| output.line(advice));
    }
    verdict
        .may_fail
        .into_iter()
        .for_each(|spare| output.line(format_args!("voters that may still fail: {spare}")));
    Ok(())
}

fn table(cluster: &ClusterStatus, verdict: &Verdict, reports: &[Report], lacks_quorum: bool, output: Output) {
    output.line(row([
        "NODE",
        "ADDRESS",
        "ROLE",
        "TERM",
        "LAST LOG",
        "APPLIED",
        "LAG",
        "FREE DISK",
        "SENT",
        "RECEIVED",
    ]));
    let number = |n: Option<u64>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
    for (addr, answer) in &cluster.answers {
        let member = || cluster.members.iter().find(|member| member.addr == *addr).map(|member| member.id);
        let id = answer.as_ref().map_or_else(|_| member(), |node| Some(node.node_id));
        let addr = addr.to_string();
        let lag = id.and_then(|id| verdict.lag.get(&id).copied());
        let shown_id = id.map_or_else(|| "?".to_owned(), |id| id.to_string());
        let (role, [term, last_log, applied], mut object) = match answer {
            Ok(node) => {
                let mut object = json!(node);
                object["lag"] = json!(lag);
                object["listens"] = json!(node.addr);
                if node.addr.ip().is_unspecified() {
                    object["addr"] = json!(addr);
                }
                (one_line(&node.role), [Some(node.term), node.last_log, node.applied].map(number), object)
            }
            Err(e) => {
                let object = json!({ "node_id": id, "addr": addr, "lag": lag, "error": e.message });
                ("unreachable".to_owned(), Default::default(), object)
            }
        };
        let report = reports.iter().find(|report| answer.is_ok() && Some(report.node_id) == id);
        let [sent, received] = [0, 1].map(|direction| report.map(|report| report.traffic.bytes()[direction]));
        let sizes = [report.and_then(|report| report.disk_free), sent, received];
        let [is_revoked, is_full] =
            [&verdict.revoked, &verdict.full].map(|ids| id.is_some_and(|id| ids.contains(&id)));
        [object["disk_free"], object["sent_bytes"], object["received_bytes"]] = sizes.map(|size| json!(size));
        object["revoked"] = json!(is_revoked);
        object["disk_full"] = json!(is_full);
        object["formation"] =
            json!(report.and_then(|report| report.formation).map(|id| format!("{id:016x}")));
        let paths = report.iter().flat_map(|report| &report.over_tcp);
        object["paths"] = paths.map(|(id, is)| (id.to_string(), if *is { "tcp" } else { "udp" })).collect();
        // Scripts take each line for a node, so the verdict has no line of its own.
        object["cluster"] = json!({
            "may_fail": verdict.may_fail, "refuses_writes": verdict.refusal.is_some(), "warnings": verdict.warnings,
        });
        let [free, sent, received] = sizes.map(|size| size.map_or_else(|| "-".to_owned(), bytes));
        let role = if lacks_quorum && role == "leader" { "no quorum" } else { &role };
        let role = if is_revoked { "revoked" } else { role };
        output.result(
            row([&shown_id, &addr, role, &term, &last_log, &applied, &number(lag), &free, &sent, &received]),
            &object,
        );
    }
}

fn is_loopback(addr: &Address) -> bool {
    addr.ip().is_some_and(|addr| addr.ip().is_loopback())
}

fn row([node, addr, role, term, last_log, applied, lag, free, sent, received]: [&str; 10]) -> String {
    format!(
        "{node:<8} {addr:<21} {role:<11} {term:>6} {last_log:>10} {applied:>10} {lag:>8} {free:>11} {sent:>11} {received:>11}"
    )
}

/// Returns the id of a member. Fails if there is no such member.
pub(super) fn member_id(cluster: &ClusterStatus, name: MemberName) -> Result<NodeId, Failure> {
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
pub(super) fn spare(cluster: &ClusterStatus, old: NodeId) -> Result<NodeId, Failure> {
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

    /// Returns nodes that could join: they do not belong to a cluster, but there is one.
    fn non_members(&self) -> impl Iterator<Item = (&Address, &NodeStatus)> {
        // A new member has no membership until it has received its snapshot.
        let is_unknown = |id| !self.members.is_empty() && self.members.iter().all(|member| member.id != id);
        self.answering_at()
            .filter(move |(_, status)| status.role == "no member" && is_unknown(status.node_id))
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
            // That is a forwarded port.
            Some((found, _)) if !is_at_its_address && is_loopback(found) && !is_loopback(addr) => {
                return None;
            }
            Some((found, _)) if !is_at_its_address => {
                format!(
                    "node {id} has moved: `{}`",
                    CommandLine::new("cluster move").arg(id).arg(found).same_peers()
                )
            }
            Some((_, node)) if node.is_active() && !committing.contains(id) => {
                format!(
                    "node {id} does not reach the leader: check the network and the firewall between the members"
                )
            }
            Some(_) if *voter => return None,
            Some(_) => format!("node {id} does not vote: `{}` makes it a voter", command("cluster promote")),
        })
    }
}

#[cfg(test)]
mod tests {
    use octopii::{Code, Status};

    use super::*;

    #[test]
    fn forwarded_port_is_no_move() {
        let advice = |listed: &str, found: &str| {
            let member = Member { id: 1, addr: listed.parse().unwrap(), voter: true, matched: None };
            let status = json!({
                "node_id": 1, "addr": listed, "version": "", "role": "leader", "term": 1, "members": [member],
            });
            let answers = [
                (member.addr.clone(), Err(Status::new(Code::Unavailable, "no answer"))),
                (found.parse().unwrap(), Ok(serde_json::from_value(status).unwrap())),
            ];
            ClusterStatus { answers: answers.into(), members: vec![member.clone()] }
                .advice(&member, &[1].into())
        };
        assert_eq!(advice("192.0.2.1:4701", "127.0.0.1:4701"), None);
        for (listed, found) in [("192.0.2.1:4701", "192.0.2.2:4701"), ("127.0.0.1:4701", "127.0.0.1:4702")] {
            assert!(advice(listed, found).unwrap().contains("has moved"));
        }
    }
}
