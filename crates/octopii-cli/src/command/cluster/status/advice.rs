//! The next step for a member of a cluster that commits writes. A cause is named only if there is
//! evidence for it.

use octopii::Address;
use octopii::raft::{Member, NodeStatus};

use super::health::Health;
use crate::output::CommandLine;

/// Returns the next step for a member that does not work as a voter, or that the command does not
/// reach.
pub(super) fn for_member(health: &Health, member: &Member) -> Option<String> {
    let Member { id, addr, voter, .. } = member;
    let verdict = &health.verdict;
    let command = |words| CommandLine::new(words).arg(id).same_peers();
    let promotion =
        || format!("node {id} does not vote: `{}` makes it a voter", command("cluster promote"));
    let Some((found, node)) = health.cluster.answering_at().find(|(_, node)| node.node_id == *id)
    else {
        return Some(if verdict.standing.running.contains(id) {
            format!("node {id} answers the members, but this command does not reach it at {addr}")
        } else if verdict.silent.contains(id) {
            let change = command(if *voter { "cluster replace" } else { "cluster remove" });
            format!("node {id} does not answer: start it, or `{change}`")
        } else {
            format!("node {id} does not answer this command: check whether it runs")
        });
    };
    if node.role == "stopped" {
        return Some(format!("node {id} has stopped: read its log, and start it again"));
    }
    // A voter that waits for its first snapshot has no members either, but the others accept it.
    if *voter && node.members.is_empty() && !verdict.dialled.contains(id) {
        return Some(format!(
            "node {id} runs without its data: start it with its data directory, or `{}`",
            command("cluster replace")
        ));
    }
    if has_moved(health, member, found, node) {
        let change = CommandLine::new("cluster move").arg(id).arg(found).same_peers();
        return Some(format!("node {id} has moved: `{change}`"));
    }
    if verdict.silent.contains(id) {
        return Some(format!(
            "node {id} answers this command, but not the members: check the network and the firewall between them"
        ));
    }
    if let Some(cause) = health.failed_writes.get(id) {
        return Some(format!("a write through node {id} has failed: {cause}"));
    }
    (!voter).then(promotion)
}

/// Returns whether the `member`, which has answered at `found`, is no longer at its address. A
/// forwarded port or a balancer is no move.
fn has_moved(health: &Health, member: &Member, found: &Address, node: &NodeStatus) -> bool {
    let at_its_address = health.cluster.answers.get(&member.addr);
    let is_there =
        at_its_address.is_none_or(|answer| answer.as_ref().is_ok_and(|it| it.node_id == member.id));
    if is_there || health.verdict.dialled.contains(&member.id) {
        return false;
    }
    let listens_at_found = found.ip() == Some(node.addr);
    let is_forwarded = is_loopback(found) && !is_loopback(&member.addr);
    !is_forwarded && (listens_at_found || health.verdict.silent.contains(&member.id))
}

fn is_loopback(addr: &Address) -> bool {
    addr.ip().is_some_and(|addr| addr.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use octopii::internal::Survey;
    use octopii::{Code, Status};
    use serde_json::json;

    use super::*;
    use crate::members::ClusterStatus;

    /// Node 1 does not answer the command at its address `listed`. It may answer at `found`, and
    /// then `listens` there or elsewhere.
    struct Case {
        listed: &'static str,
        found: Option<&'static str>,
        listens: &'static str,
        /// Whether the other members reach it. `None` if they run an earlier release.
        is_dialled: Option<bool>,
    }

    const LISTED: &str = "192.0.2.1:4701";
    const OTHER: &str = "192.0.2.2:4701";
    const UNSEEN: Case = Case { listed: LISTED, found: None, listens: LISTED, is_dialled: None };

    fn advice(case: &Case) -> Option<String> {
        let member =
            Member { id: 1, addr: case.listed.parse().unwrap(), voter: true, matched: None };
        let status = json!({
            "node_id": 1, "addr": case.listens, "version": "", "role": "follower", "term": 1, "members": [member],
        });
        let found = case
            .found
            .map(|found| (found.parse().unwrap(), Ok(serde_json::from_value(status).unwrap())));
        let listed = (member.addr.clone(), Err(Status::new(Code::Unavailable, "no answer")));
        let answers = found.into_iter().chain([listed]).collect();
        let cluster = ClusterStatus { answers, members: vec![member.clone()] };
        let survey = case.is_dialled.map(|is_dialled| {
            let mut survey = Survey::default();
            survey.dialled.extend(is_dialled.then_some(1));
            survey.standing.running.clone_from(&survey.dialled);
            survey
        });
        let health = Health {
            verdict: cluster.verdict(survey.as_ref(), &[]),
            cluster,
            reports: Vec::new(),
            survey_error: None,
            failed_writes: [].into(),
            has_majority: true,
            outcome: Ok(()),
        };
        for_member(&health, &member)
    }

    #[test]
    fn forwarded_port_is_no_move() {
        assert_eq!(advice(&Case { found: Some("127.0.0.1:4701"), ..UNSEEN }), None);
        assert_eq!(advice(&Case { found: Some(OTHER), ..UNSEEN }), None);
        assert_eq!(
            advice(&Case { found: Some(OTHER), listens: OTHER, is_dialled: Some(true), ..UNSEEN }),
            None
        );
        for moved in [
            Case { found: Some(OTHER), listens: OTHER, ..UNSEEN },
            Case { found: Some(OTHER), listens: "0.0.0.0:4701", is_dialled: Some(false), ..UNSEEN },
            Case {
                listed: "127.0.0.1:4701",
                found: Some("127.0.0.1:4702"),
                listens: "127.0.0.1:4702",
                ..UNSEEN
            },
        ] {
            assert!(advice(&moved).unwrap().contains("has moved"));
        }
    }

    #[test]
    fn only_the_members_can_call_for_a_replacement() {
        let advice = |is_dialled| advice(&Case { is_dialled, ..UNSEEN }).unwrap();
        assert!(advice(Some(false)).contains("cluster replace 1"));
        assert!(advice(Some(true)).starts_with("node 1 answers the members"));
        assert!(advice(None).starts_with("node 1 does not answer this command"));
    }
}
