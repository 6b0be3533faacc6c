//! The next step for a member that does not work. A cause is named only if there is evidence for
//! it.

use octopii::raft::Member;

use super::addresses::has_moved;
use super::health::ClusterHealth;
use crate::output::CommandLine;

/// Returns the next step for a member that does not work as a voter, or that the command does not
/// reach. The cluster commits writes.
pub(super) fn for_member(health: &ClusterHealth, member: &Member) -> Option<String> {
    let Member { id, addr, voter, .. } = member;
    let verdict = &health.verdict;
    let command = |words| CommandLine::new(words).arg(id).same_peers();
    let promotion =
        || format!("node {id} does not vote: `{}` makes it a voter", command("cluster promote"));
    let removal = || command(if *voter { "cluster replace" } else { "cluster remove" });
    // The warnings of the verdict explain these.
    let needs_repair = verdict.consistency.diverged.contains(id) && !verdict.silent.contains(id);
    if needs_repair || verdict.revoked.contains(id) || verdict.refused.contains(id) {
        return None;
    }
    let disputed = &verdict.standing.disputed;
    let can_decide = *voter && !disputed.is_empty() && !disputed.contains(id);
    let Some((found, node)) = health.cluster.answering_at().find(|(_, node)| node.node_id == *id)
    else {
        if verdict.explains_silence(*id) {
            return None;
        }
        return Some(if verdict.standing.running.contains(id) {
            format!(
                "node {id} answers the other members, but this command does not reach it at {addr}"
            )
        } else if verdict.silent.contains(id) && can_decide {
            format!("node {id} does not answer: start it, so that it decides between the members")
        } else if verdict.silent.contains(id) {
            format!("node {id} does not answer: start it, or run `{}`", removal())
        } else {
            format!("node {id} does not answer this command: check whether the node is running")
        });
    };
    if node.role == "stopped" {
        return Some(format!("node {id} has stopped: read its log messages, and start it again"));
    }
    // A member that waits for its first snapshot has no members either, but the others accept it.
    let is_refused =
        if *voter { !verdict.dialled.contains(id) } else { verdict.silent.contains(id) };
    if node.members.is_empty() && is_refused {
        return Some(format!(
            "{}: start it with its data directory, or run `{}`",
            node.describe_lack(),
            removal()
        ));
    }
    if has_moved(&health.cluster, verdict, member, found, node) {
        let change = CommandLine::new("cluster move").arg(id).arg(found).same_peers();
        return Some(if addr.host().is_some() {
            format!(
                "node {id} answers at {found}, but not at {addr}: repair that name, or run `{change}`"
            )
        } else {
            format!("node {id} has moved: run `{change}`")
        });
    }
    if verdict.explains_silence(*id) {
        return None;
    }
    if verdict.silent.contains(id) {
        return Some(format!(
            "node {id} answers this command, but not the other members: check the network and the \
             firewall between the nodes"
        ));
    }
    if let Some(cause) = health.failed_writes.get(id) {
        return Some(format!("a write through node {id} has failed: {cause}"));
    }
    is_vote_needed(&health.cluster.members, member).then(promotion)
}

/// Returns whether the votes of this learner and of those before it would let one more voter fail.
/// With an even number of voters, no more may fail than with one less.
fn is_vote_needed(members: &[Member], member: &Member) -> bool {
    let (voters, learners): (Vec<_>, Vec<_>) = members.iter().partition(|it| it.voter);
    let next_odd = voters.len() | 1;
    let wanted = next_odd.max(3);
    let promoted = learners.get(..wanted - voters.len()).unwrap_or_default();
    promoted.iter().any(|learner| learner.id == member.id)
}

#[cfg(test)]
mod tests {
    use octopii::internal::Survey;
    use octopii::{Code, Status};
    use serde_json::json;

    use super::super::addresses::causes_of_outage;
    use super::*;
    use crate::members::ClusterStatus;

    /// Node 1 does not answer the command at its address `listed`. It may answer at `found`, and
    /// then `listens` there or elsewhere.
    struct AdviceCase {
        listed: &'static str,
        found: Option<&'static str>,
        listens: &'static str,
        /// Whether the other members reach it. `None` if the survey has failed.
        is_dialled: Option<bool>,
    }

    const LISTED: &str = "192.0.2.1:4701";
    const OTHER: &str = "192.0.2.2:4701";
    const UNSEEN: AdviceCase =
        AdviceCase { listed: LISTED, found: None, listens: LISTED, is_dialled: None };

    fn advice(case: &AdviceCase) -> Option<String> {
        let health = health(case);
        for_member(&health, &health.cluster.members[0])
    }

    fn health(case: &AdviceCase) -> ClusterHealth {
        let member =
            Member { id: 1, addr: case.listed.parse().unwrap(), voter: true, matched: None };
        let status = json!({
            "node_id": 1, "addr": case.listens, "version": "", "role": "follower", "term": 1, "members": [member],
        });
        let found = case
            .found
            .map(|found| (found.parse().unwrap(), Ok(serde_json::from_value(status).unwrap())));
        let listed = (member.addr.clone(), Err(Status::new(Code::Unavailable, "no answer")));
        let answers = [listed].into_iter().chain(found).collect();
        let cluster = ClusterStatus { answers, members: vec![member] };
        let survey = case.is_dialled.map(|is_dialled| {
            let mut survey = Survey::default();
            survey.dialled.extend(is_dialled.then_some(1));
            survey.standing.running.clone_from(&survey.dialled);
            survey
        });
        ClusterHealth {
            verdict: cluster.verdict(survey.as_ref(), &[]),
            cluster,
            reports: Vec::new(),
            survey_error: None,
            failed_writes: [].into(),
            has_majority: true,
            outcome: Ok(()),
        }
    }

    #[test]
    fn silent_voter_with_a_bad_state_can_be_replaced() {
        let mut health = health(&AdviceCase { is_dialled: Some(false), ..UNSEEN });
        let advice = |health: &ClusterHealth| for_member(health, &health.cluster.members[0]);
        health.verdict.standing.disputed = [2, 3].into();
        assert!(advice(&health).unwrap().contains("so that it decides"));
        health.verdict.standing.disputed = [1, 2].into();
        assert!(!advice(&health).unwrap().contains("so that it decides"));

        health.verdict.standing.disputed.clear();
        health.verdict.consistency.diverged.insert(1);
        assert!(advice(&health).unwrap().contains("cluster replace 1"));
    }

    #[test]
    fn an_outage_names_new_addresses_and_cut_links() {
        let causes = |case: &AdviceCase| {
            let health = health(case);
            causes_of_outage(&health.cluster, &health.verdict).concat()
        };
        let silent = AdviceCase { is_dialled: Some(false), ..UNSEEN };
        assert_eq!(causes(&silent), "");
        let moved = causes(&AdviceCase { found: Some(OTHER), listens: OTHER, ..silent });
        assert!(
            moved.starts_with(&format!("node 1 has moved from {LISTED} to {OTHER}")),
            "{moved}"
        );
        assert!(causes(&AdviceCase { found: Some(LISTED), ..silent }).contains("firewall"));
        let named = AdviceCase { listed: "pod:4701", found: Some(OTHER), listens: OTHER, ..silent };
        assert!(causes(&named).ends_with("but not at pod:4701 (repair that name)"));
    }

    #[test]
    fn no_promotion_ends_with_an_even_number_of_voters() {
        let promoted = |voters: u64, learners: u64| {
            let member = |id| Member {
                id,
                addr: LISTED.parse().unwrap(),
                voter: id <= voters,
                matched: None,
            };
            let members = Vec::from_iter((1..=voters + learners).map(member));
            members.iter().filter(|member| is_vote_needed(&members, member)).count()
        };
        assert_eq!([promoted(1, 1), promoted(3, 1), promoted(3, 2)], [0; 3]);
        assert_eq!([promoted(1, 2), promoted(2, 2), promoted(4, 1)], [2, 1, 1]);
    }

    #[test]
    fn learner_without_its_data_is_no_fault_of_the_network() {
        let mut health =
            health(&AdviceCase { found: Some(LISTED), is_dialled: Some(false), ..UNSEEN });
        health.cluster.members[0].voter = false;
        health.cluster.answers.values_mut().flatten().for_each(|node| node.members.clear());
        let advice = for_member(&health, &health.cluster.members[0]).unwrap();
        assert!(advice.contains("without its data") && advice.contains("remove 1"), "{advice}");
    }

    #[test]
    fn forwarded_port_is_no_move() {
        assert_eq!(advice(&AdviceCase { found: Some("127.0.0.1:4701"), ..UNSEEN }), None);
        assert_eq!(advice(&AdviceCase { found: Some(OTHER), ..UNSEEN }), None);
        assert_eq!(
            advice(&AdviceCase {
                found: Some(OTHER),
                listens: OTHER,
                is_dialled: Some(true),
                ..UNSEEN
            }),
            None
        );
        for moved in [
            AdviceCase { found: Some(OTHER), listens: OTHER, ..UNSEEN },
            AdviceCase {
                found: Some(OTHER),
                listens: "0.0.0.0:4701",
                is_dialled: Some(false),
                ..UNSEEN
            },
            AdviceCase {
                listed: "127.0.0.1:4701",
                found: Some("127.0.0.1:4702"),
                listens: "127.0.0.1:4702",
                ..UNSEEN
            },
        ] {
            assert!(advice(&moved).unwrap().contains("has moved"));
        }
        let named = AdviceCase { listed: "pod:4701", found: Some(OTHER), listens: OTHER, ..UNSEEN };
        assert!(advice(&named).unwrap().contains("repair that name"));
    }

    #[test]
    fn only_the_members_can_call_for_a_replacement() {
        let advice = |is_dialled| advice(&AdviceCase { is_dialled, ..UNSEEN }).unwrap();
        assert!(advice(Some(false)).contains("cluster replace 1"));
        assert!(advice(Some(true)).starts_with("node 1 answers the other members"));
        assert!(advice(None).starts_with("node 1 does not answer this command"));
    }
}
