//! Decides whether the nodes that answer are one cluster that can commit a write.
//!
//! Only a write that fails shows that there is no quorum. The command may reach a single member of
//! a healthy cluster.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt;
use octopii::internal::{Report, Verdict};
use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, NodeId, Status};

use super::addresses::causes_of_outage;
use crate::exit::{Failure, one_line};
use crate::members::{ClusterStatus, ask_all};

/// A node, with the address at which it has answered.
type RespondingNode<'a> = (&'a Address, &'a NodeStatus);

/// One examination of a cluster.
pub(super) struct ClusterHealth {
    pub(super) cluster: ClusterStatus,
    pub(super) reports: Vec<Report>,
    pub(super) verdict: Verdict,
    /// Why the members have not been surveyed.
    pub(super) survey_error: Option<Status>,
    /// Why the test write has failed, for each node through which it has.
    pub(super) failed_writes: BTreeMap<NodeId, String>,
    /// Whether most voters run, or a write has proved it.
    pub(super) has_majority: bool,
    /// Fails unless one cluster commits a write.
    pub(super) outcome: Result<(), Failure>,
}

impl ClusterHealth {
    /// Fails only if no node answers.
    pub(super) async fn examine(client: &Client) -> Result<Self, Failure> {
        let mut cluster = ClusterStatus::query(client).await?;
        if has_found_other_member(client, &cluster).await {
            cluster = ClusterStatus::query(client).await?;
        }
        let mut reports = cluster.reports(client).await;
        let revoked = cluster.verdict(None, &reports).revoked;
        let is_active =
            |(_, node): &RespondingNode<'_>| node.is_active() && !revoked.contains(&node.node_id);
        let active: Vec<_> = cluster.answering_at().filter(is_active).collect();
        let one_cluster = check_one_cluster(client, &active).await;
        // The write comes first, so that the survey sees which members store it.
        let TestWriteResults { committing, failed } = write_through(client, &active).await;
        let has_leader = active.iter().any(|(_, node)| node.role == "leader");
        if !committing.is_empty() && !has_leader {
            // The write may have waited for an election.
            cluster = ClusterStatus::query(client).await?;
            reports = cluster.reports(client).await;
        } else if !failed.is_empty() {
            // An idle node notices only now that its disk hangs.
            reports = cluster.reports(client).await;
        }
        let survey = cluster.survey(client, &committing).await;
        let mut verdict = cluster.verdict(survey.as_ref().ok().and_then(Option::as_ref), &reports);
        let quorum = match committing.is_empty() {
            true => Err(explain_outage(&cluster, &verdict, &failed)),
            false => Ok(()),
        };
        let has_majority = quorum.is_ok() || lacks_majority(&cluster, &verdict).is_none();
        let outcome = one_cluster.and(quorum);
        verdict.may_fail = if outcome.is_err() {
            None
        } else if survey.is_err() {
            Some(0)
        } else {
            Some(verdict.may_fail.unwrap_or(0))
        };
        if !has_majority {
            // Nothing is committed any more, so a dead member would seem up to date.
            verdict.lag.retain(|id, _| verdict.standing.running.contains(id));
        }
        let survey_error = survey.err();
        Ok(Self {
            cluster,
            reports,
            verdict,
            survey_error,
            failed_writes: failed,
            has_majority,
            outcome,
        })
    }

    /// Fails unless the cluster works, also without the member `may_stop`, and its members agree.
    pub(super) fn check(&self, may_stop: Option<NodeId>) -> Result<(), Failure> {
        self.outcome.clone()?;
        // A diverged member counts as failed below. Its repair needs a restart, and so does the
        // upgrade of a voter that could decide a difference.
        let consistency = &self.verdict.consistency;
        let is_acceptable = match may_stop {
            Some(id) => !self.verdict.standing.disputed.contains(&id),
            None => consistency.is_equal(),
        };
        if !is_acceptable {
            return Err(Failure::failed(format!(
                "the members do not have the same state: {}",
                consistency.ailments().join(", ")
            )));
        }
        let Some(id) = may_stop else { return Ok(()) };
        if let Some(status) = &self.survey_error {
            return Err(Failure::failed(format!(
                "it is unknown whether it is safe to stop node {id}, because the health check of \
                 the members failed: {}",
                status.message
            )));
        }
        if self.verdict.standing.may_stop(id) {
            return Ok(());
        }
        let running = &self.verdict.standing.running;
        let voters = self.cluster.members.iter().filter(|member| member.voter && member.id != id);
        let missing = voters.filter(|voter| {
            !running.contains(&voter.id) && !self.verdict.explains_silence(voter.id)
        });
        let describe = |voter: &Member| {
            describe_running(&self.cluster, voter.id)
                .unwrap_or_else(|| format!("node {} does not answer", voter.id))
        };
        let mut causes: Vec<_> = missing.map(describe).collect();
        causes.extend(self.verdict.ailments());
        if causes.is_empty() && self.verdict.standing.is_lag_unknown {
            return Err(Failure::failed(format!(
                "it is unknown whether it is safe to stop node {id}, because the leader has \
                 changed during the check: try again"
            )));
        }
        // With one or two voters, the quorum needs every voter, even if all are healthy.
        let voters = || self.cluster.members.iter().filter(|member| member.voter);
        let is_needed_anyway = voters().count() < 3 && voters().any(|voter| voter.id == id);
        let remedy = match causes.is_empty() || is_needed_anyway {
            true => {
                "the cluster has too few voters. Grow the cluster to three voters first".to_owned()
            }
            false => format!("{}. Resolve that first", causes.join(", ")),
        };
        Err(Failure::failed(format!("writes could stop if you stop node {id}: {remedy}")))
    }
}

/// Leaves the only member that has answered, if that member is cut off and its address is that of a
/// balancer.
async fn has_found_other_member(client: &Client, cluster: &ClusterStatus) -> bool {
    let [(addr, only)] = cluster.answering_at().collect::<Vec<_>>()[..] else { return false };
    let is_own_address = only.members.iter().any(|member| member.addr == *addr);
    if is_own_address || !client.prefer_quorum().await {
        return false;
    }
    client.status_of(addr).await.is_ok_and(|now| now.node_id != only.node_id)
}

/// Outcomes of a test write through each node.
struct TestWriteResults {
    committing: BTreeSet<NodeId>,
    failed: BTreeMap<NodeId, String>,
}

async fn write_through(client: &Client, nodes: &[RespondingNode<'_>]) -> TestWriteResults {
    let checks = nodes.iter().map(|(addr, _)| client.check_commit_at(*addr).boxed_local());
    let mut checks = ask_all(checks.collect(), false).await;
    let mut writes = TestWriteResults { committing: BTreeSet::new(), failed: BTreeMap::new() };
    for (at, (_, node)) in nodes.iter().enumerate() {
        match checks.remove(&at) {
            Some(Ok(())) => writes.committing.extend([node.node_id]),
            Some(Err(status)) => writes.failed.extend([(node.node_id, status.message)]),
            None => writes.failed.extend([(node.node_id, "the check took too long".to_owned())]),
        }
    }
    writes
}

async fn check_one_cluster(client: &Client, nodes: &[RespondingNode<'_>]) -> Result<(), Failure> {
    let known = nodes.iter().map(|(addr, _)| client.incarnations_of(*addr).boxed_local());
    let known = ask_all(known.collect(), false).await;
    for (a, (first_addr, first)) in nodes.iter().enumerate() {
        for (b, (second_addr, second)) in nodes.iter().enumerate().skip(a + 1) {
            let are_separate = match (known.get(&a), known.get(&b)) {
                (Some(Ok(a)), Some(Ok(b))) => {
                    a.iter().all(|(id, incarnation)| b.get(id) != Some(incarnation))
                }
                // A node can fail to answer this second question.
                _ => leads_without(first, second) || leads_without(second, first),
            };
            if are_separate {
                return Err(Failure::failed(format!(
                    "two clusters answer: node {} at {first_addr} belongs to one, and node {} at \
                     {second_addr} to another. Clients can write to both clusters, so stop the \
                     nodes of the wrong cluster",
                    first.node_id, second.node_id
                )));
            }
        }
    }
    Ok(())
}

/// Returns whether `node` leads a cluster, and `other` neither is its member nor follows it.
fn leads_without(node: &NodeStatus, other: &NodeStatus) -> bool {
    node.role == "leader"
        && other.leader != Some(node.node_id)
        && node.members.iter().all(|member| member.id != other.node_id)
}

/// Says why no write commits, as far as there is evidence.
fn explain_outage(
    cluster: &ClusterStatus,
    verdict: &Verdict,
    failed: &BTreeMap<NodeId, String>,
) -> Failure {
    if cluster.members.is_empty() {
        return Failure::failed(
            "the nodes that answer do not belong to a cluster: start all initial members, or name \
             a member with --node",
        );
    }
    if failed.is_empty() {
        // No write was tried, so the other members can be healthy.
        let describe = |(_, node): RespondingNode<'_>| match verdict.revoked.contains(&node.node_id)
        {
            true => format!("node {} is revoked", node.node_id),
            false => format!("node {} has the role \"{}\"", node.node_id, one_line(&node.role)),
        };
        return Failure::failed(format!(
            "no working member answers this command ({}): name another member with --node, or read \
             the log messages of these nodes",
            cluster.answering_at().map(describe).collect::<Vec<_>>().join(", ")
        ));
    }
    let Some(down) = lacks_majority(cluster, verdict) else {
        let cause = failed.values().next().map(|cause| format!(" ({cause})")).unwrap_or_default();
        let mut ailments = verdict.ailments();
        ailments.extend(causes_of_outage(cluster, verdict));
        let answers = |id| cluster.answering_at().any(|(_, node)| node.node_id == id);
        for Member { id, addr, .. } in cluster.members.iter().filter(|member| member.voter) {
            if verdict.silent.contains(id) && !verdict.explains_silence(*id) && !answers(*id) {
                ailments.push(format!("node {id} does not answer at {addr}"));
            }
        }
        let evidence = match ailments.is_empty() {
            true => "Read the logs of the members".to_owned(),
            false => format!("Resolve this: {}", ailments.join(", ")),
        };
        return Failure::failed(format!(
            "no quorum: enough voters answer, but they cannot commit a write{cause}. {evidence}"
        ));
    };
    let voters = cluster.members.iter().filter(|member| member.voter).count();
    let step = |Member { id, addr, .. }: &&Member| {
        if verdict.revoked.contains(id) {
            format!("node {id} is revoked")
        } else if verdict.refused.contains(id) {
            format!(
                "node {id} runs, but cannot connect with another member, because one of them \
                 refuses the other's certificate"
            )
        } else if let Some(error) = verdict.dial_error(*id) {
            format!("node {id} cannot be dialled ({error})")
        } else if verdict.is_starting(*id) {
            format!("node {id} is starting or stopping")
        } else {
            describe_running(cluster, *id).unwrap_or_else(|| format!("start node {id} at {addr}"))
        }
    };
    Failure::failed(format!(
        "no quorum: {} of {voters} voters work, but reads and writes need {}; {}. If these nodes \
         are already running, add their addresses to --node, and check the network to them. Use \
         `octopii cluster recover` only if they are lost for good",
        voters - down.len(),
        voters / 2 + 1,
        down.iter().map(step).collect::<Vec<_>>().join(", ")
    ))
}

/// Says what a member lacks that does not work. `None` unless it has answered this command.
fn describe_running(cluster: &ClusterStatus, id: NodeId) -> Option<String> {
    let (_, node) = cluster.answering_at().find(|(_, node)| node.node_id == id)?;
    Some(one_line(node.describe_lack()))
}

/// Returns the voters that neither the members nor the command reach, if the others are no
/// majority.
fn lacks_majority<'a>(cluster: &'a ClusterStatus, verdict: &Verdict) -> Option<Vec<&'a Member>> {
    let answers =
        |id| cluster.answering_at().any(|(_, node)| node.node_id == id && node.is_active());
    let works = |id| {
        (verdict.standing.running.contains(&id) || answers(id)) && !verdict.revoked.contains(&id)
    };
    let (up, down): (Vec<_>, Vec<_>) =
        cluster.members.iter().filter(|member| member.voter).partition(|member| works(member.id));
    (up.len() <= down.len()).then_some(down)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn outage_does_not_ask_to_start_a_node_that_answers() {
        let addr = |id| format!("192.0.2.{id}:4701").parse::<Address>().unwrap();
        let member = |id| Member { id, addr: addr(id), voter: true, matched: None };
        let members = Vec::from_iter((1..=4).map(member));
        let answer = |id, role, members: &[Member]| {
            let status = json!({
                "node_id": id, "addr": addr(id).to_string(), "version": "", "role": role,
                "term": 1, "members": members,
            });
            (addr(id), Ok(serde_json::from_value(status).unwrap()))
        };
        let answers = [
            answer(1, "follower", &members),
            answer(2, "no member", &[]),
            answer(3, "stopped", &members),
        ];
        let cluster = ClusterStatus { answers: answers.into(), members };

        let failed = [(1, "no leader".to_owned())].into();
        let message = explain_outage(&cluster, &cluster.verdict(None, &[]), &failed).to_string();
        let steps = "node 2 runs without its data, consensus has stopped on node 3, start node 4";
        assert!(message.contains(steps), "{message}");
    }

    #[test]
    fn removed_node_is_no_evidence_of_an_outage() {
        let addr = |id| format!("192.0.2.{id}:4701").parse::<Address>().unwrap();
        let members = Vec::from([1, 2, 3].map(|id| Member {
            id,
            addr: addr(id),
            voter: true,
            matched: None,
        }));
        let status = json!({
            "node_id": 1, "addr": "192.0.2.1:4701", "version": "", "role": "removed", "term": 1, "members": members,
        });
        let cluster = ClusterStatus {
            answers: [(addr(1), Ok(serde_json::from_value(status).unwrap()))].into(),
            members,
        };
        let message =
            explain_outage(&cluster, &cluster.verdict(None, &[]), &BTreeMap::new()).to_string();
        assert!(
            message.starts_with("no working member answers this command (node 1 has the role"),
            "{message}"
        );
    }
}
