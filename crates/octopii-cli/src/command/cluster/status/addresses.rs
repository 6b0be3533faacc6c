//! Compares where the members answer the command with where the other members look for them.

use octopii::Address;
use octopii::internal::Verdict;
use octopii::raft::{Member, NodeStatus};

use crate::members::ClusterStatus;

/// Returns why members that answer the command do not find each other, while no write commits.
pub(super) fn causes_of_outage(cluster: &ClusterStatus, verdict: &Verdict) -> Vec<String> {
    let mut moved = Vec::new();
    let mut causes = Vec::new();
    for member in &cluster.members {
        let Member { id, addr, .. } = member;
        let is_member = |(_, node): &(_, &NodeStatus)| node.node_id == *id && node.is_active();
        let Some((found, node)) = cluster.answering_at().find(is_member) else { continue };
        if verdict.revoked.contains(id) || verdict.refused.contains(id) {
            continue;
        }
        let is_elsewhere = has_moved(cluster, verdict, member, found, node);
        if is_elsewhere && addr.host().is_some() {
            causes.push(format!(
                "node {id} answers at {found}, but not at {addr} (repair that name)"
            ));
        } else if is_elsewhere {
            moved.push(format!("node {id} has moved from {addr} to {found}"));
        } else if verdict.silent.contains(id) && !verdict.explains_silence(*id) {
            causes.push(format!(
                "node {id} answers this command, but other members do not reach it at {addr} (check the network and the \
                 firewall between them)"
            ));
        }
    }
    if !moved.is_empty() {
        causes.push(format!(
            "{} (changing an address needs a quorum: start a majority of the voters at their old \
             addresses, and then move one node at a time; if those addresses are lost, use \
             `octopii cluster recover`)",
            moved.join(", ")
        ));
    }
    causes
}

/// Returns whether the `member`, which has answered at `found`, is no longer at its address. A
/// forwarded port or a balancer is no move.
pub(super) fn has_moved(
    cluster: &ClusterStatus,
    verdict: &Verdict,
    member: &Member,
    found: &Address,
    node: &NodeStatus,
) -> bool {
    let at_its_address = cluster.answers.get(&member.addr);
    let is_there =
        at_its_address.is_none_or(|answer| answer.as_ref().is_ok_and(|it| it.node_id == member.id));
    if is_there || verdict.dialled.contains(&member.id) {
        return false;
    }
    let listens_at_found = found.ip() == Some(node.addr);
    let is_forwarded = is_loopback(found) && !is_loopback(&member.addr);
    !is_forwarded && (listens_at_found || verdict.silent.contains(&member.id))
}

fn is_loopback(addr: &Address) -> bool {
    addr.ip().is_some_and(|addr| addr.ip().is_loopback())
}
