//! Judges the health of a cluster. The command, the metrics and the status page all show this
//! verdict.
//!
//! A [`Survey`] has what the members see of each other. A scrape sends no requests, so its
//! verdict rests on the leader's report, which lacks the links between followers.

mod causes;
mod consistency;
mod rise;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join4;
use octopii_macros::compile_once;
use octopii_raft::internal::{BrokenLink, MAX_LAG, MemberHealth, STILL_WORKING, Survey};
use octopii_rpc::Status;
use octopii_transport::{Address, NodeId};

use self::causes::OutageCauses;
use self::consistency::Consistency;
use self::rise::Rise;
use crate::certificates::renewal::describe_expiry;
use crate::service::health::{FAULTS, HEALTH, HISTORY_FAULTS, MEMBER_FAULTS, Report, earliest};
use crate::service::{Member, NodeStatus, STATUS, SURVEY};
use crate::{Client, OctopiiNode, Peer};

/// Maximum number of tokens, and of certificates, that get a warning of their own.
const NAMED_TOKENS: usize = 5;

/// Health of a cluster, as far as the nodes that were asked know it.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// Number of further voters that may fail before writes stop. `None` without a quorum.
    pub may_fail: Option<usize>,
    /// Reason why the store refuses writes that make it larger.
    pub refusal: Option<String>,
    /// Members that are revoked.
    pub revoked: BTreeSet<NodeId>,
    /// Members that another member cannot connect to, because a certificate is refused.
    pub refused: BTreeSet<NodeId>,
    /// Members whose store has no room.
    pub full: BTreeSet<NodeId>,
    /// Entries that each member lacks. A leader does not know that for a member that has never
    /// answered it.
    pub lag: BTreeMap<NodeId, u64>,
    /// Number of HTTP tokens that expire within seven days.
    pub expiring_tokens: usize,
    /// Number of certificates of nodes, HTTP ports and connected clients that expire soon.
    pub expiring_certificates: usize,
    /// All findings as sentences with their next step, the most urgent first.
    pub warnings: Vec<String>,
    /// The condition of the members.
    pub standing: MemberHealth,
    /// Members that a member has found silent. The caller may miss others that work.
    pub silent: BTreeSet<NodeId>,
    /// Members that another member has reached at their address.
    pub dialled: BTreeSet<NodeId>,
    /// The cluster version. `None` without a survey.
    pub version: Option<Rise>,
    /// Members that differ, or have lost entries.
    pub consistency: Consistency,
    causes: OutageCauses,
}

impl Verdict {
    /// Judges the answers of some nodes, without a survey. `is_down` names the members that the
    /// caller has asked in vain.
    pub fn new(
        members: &[Member],
        statuses: &[&NodeStatus],
        reports: &[Report],
        is_down: &dyn Fn(NodeId) -> bool,
    ) -> Self {
        let leader = latest_leader(statuses);
        let lag = leader.map(lag_behind).unwrap_or_default();
        let of_leader = leader_report(statuses, reports);
        let silent = of_leader.map(|it| it.troubles.silent.clone()).unwrap_or_default();
        let running: BTreeSet<_> = members
            .iter()
            .map(|member| member.id)
            .filter(|id| !is_down(*id) && !silent.contains(id))
            .collect();
        let is_behind =
            |id: &NodeId| match of_leader.and_then(|it| it.member_faults.behind.as_ref()) {
                Some(behind) => behind.contains(id),
                None => leader.is_some() && lag.get(id).is_none_or(|lag| *lag > MAX_LAG),
            };
        let standing = MemberHealth {
            voters: vec![
                members.iter().filter(|member| member.voter).map(|member| member.id).collect(),
            ],
            behind: running.iter().copied().filter(is_behind).collect(),
            running,
            ..MemberHealth::default()
        };
        Self { silent, ..Self::judge(standing, lag, members, statuses, reports) }
    }

    /// Like [`new`](Self::new), but the members have said which of them work.
    pub fn surveyed(
        survey: &Survey,
        members: &[Member],
        statuses: &[&NodeStatus],
        reports: &[Report],
    ) -> Self {
        let ids = members.iter().map(|member| member.id);
        // A leader that has missed the survey still has its figures in its status.
        let lag = match latest_leader(statuses) {
            Some(leader) if survey.lag.is_empty() => lag_behind(leader),
            _ => survey.lag.clone(),
        };
        Self {
            silent: ids.filter(|id| !survey.standing.running.contains(id)).collect(),
            dialled: survey.dialled.clone(),
            version: Some(Rise::new(survey, members)),
            ..Self::judge(survey.standing.clone(), lag, members, statuses, reports)
        }
    }

    /// Adds what the `reports` know to the `standing`, and draws the conclusions.
    fn judge(
        mut standing: MemberHealth,
        lag: BTreeMap<NodeId, u64>,
        members: &[Member],
        statuses: &[&NodeStatus],
        reports: &[Report],
    ) -> Self {
        let of_leader = leader_report(statuses, reports);
        let is_member = |id: &NodeId| members.iter().any(|member| member.id == *id);
        let revoked: BTreeSet<_> =
            reports.iter().flat_map(|it| it.revoked.clone()).filter(is_member).collect();
        let short: BTreeMap<_, _> = reports
            .iter()
            .flat_map(|it| it.troubles.short.clone())
            .filter(|(id, _)| is_member(id))
            .collect();
        standing.running.retain(|id| !revoked.contains(id));
        standing.full.extend(short.iter().filter(|(_, room)| **room < 0).map(|(id, _)| *id));
        let consistency = Consistency::new(reports, is_member);
        standing.add_diverged(&consistency.diverged);
        standing.disputed = consistency.disputed();
        standing.behind.extend(&consistency.copies);
        let mut causes = OutageCauses::new(reports, &revoked, &standing);
        // A node without consensus also refuses the calls of members. But it answers a status
        // request, so it is not starting.
        causes.starting.retain(|id| statuses.iter().all(|node| node.node_id != *id));
        standing.behind.extend(causes.hung_disks.keys().filter(|id| is_member(id)));
        // The leader cannot know whether reads work.
        let refusal = of_leader.and_then(|it| it.troubles.refusal.as_deref());
        let refusal = refusal.map(|why| why.trim_end_matches(STILL_WORKING).to_owned());
        let certificates = earliest(reports.iter().flat_map(|it| it.expiring_certificates.clone()));
        let has_names = |it: &&Report| it.expiring.first().is_some_and(|(_, name)| name.is_some());
        let with_tokens = reports.iter().find(has_names).or(of_leader).or(reports.first());

        let mut warnings = consistency.warnings(&standing, &causes.starting);
        warnings.extend(refusal.iter().map(|why| format!("the store refuses writes: {why}")));
        warnings.extend(revoked.iter().map(|id| {
            format!(
                "node {id} is revoked, so it cannot take part in the cluster: run `octopii \
                 cluster replace {id}` or `octopii cluster remove {id}`"
            )
        }));
        warnings.extend(causes.warnings());
        warnings.extend(member_warnings(&unexplained(&standing, &causes, &consistency), &lag));
        warnings.extend(short.iter().filter(|(id, _)| !standing.full.contains(id)).map(
            |(id, room)| {
                format!(
                    "the disk of node {id} has room for only {} MiB more: free some space there",
                    room >> 20
                )
            },
        ));
        warnings.extend(certificate_warnings(&certificates));
        let https_warnings = https_warnings(reports);
        let expiring_certificates = certificates.len() + https_warnings.len();
        warnings.extend(https_warnings);
        warnings.extend(with_tokens.into_iter().flat_map(token_warnings));
        Self {
            may_fail: standing.may_fail(),
            refusal,
            revoked,
            refused: causes.refused_members(),
            full: standing.full.clone(),
            lag,
            expiring_tokens: with_tokens.map_or(0, |it| it.expiring.len()),
            expiring_certificates,
            warnings,
            standing,
            silent: BTreeSet::new(),
            dialled: BTreeSet::new(),
            version: None,
            consistency,
            causes,
        }
    }

    /// Returns the voters that work and the number of all voters, if the former are no majority
    /// without the voter `id`.
    pub fn lacks_quorum_without(&self, id: NodeId) -> Option<(usize, usize)> {
        let voters: BTreeSet<_> = self.standing.voters.iter().flatten().collect();
        let left = self.standing.running_voters().iter().filter(|voter| **voter != id).count();
        (voters.contains(&id) && left <= voters.len() / 2).then_some((left, voters.len()))
    }

    /// Returns in a few words why members do not count, except silent ones. The most urgent reason
    /// comes first.
    pub fn ailments(&self) -> Vec<String> {
        let mut ailments = self.consistency.ailments();
        ailments.extend(self.revoked.iter().map(|id| format!("node {id} is revoked")));
        ailments.extend(self.causes.ailments());
        ailments.extend(unexplained(&self.standing, &self.causes, &self.consistency).ailments());
        ailments
    }

    /// Returns the error with which another member dials the member `id`.
    pub fn dial_error(&self, id: NodeId) -> Option<&str> {
        self.causes.dial_errors.get(&id).map(|(_, error)| error.as_str())
    }

    /// Returns whether the member `id` accepts connections, but serves no calls. It is starting,
    /// or for a moment stopping.
    pub fn is_starting(&self, id: NodeId) -> bool {
        self.causes.starting.contains(&id)
    }

    /// Returns whether a warning says why the other members do not reach the member `id`.
    pub fn explains_silence(&self, id: NodeId) -> bool {
        let is_barred = self.revoked.contains(&id) || self.refused.contains(&id);
        is_barred || self.is_starting(id) || self.dial_error(id).is_some()
    }
}

/// A deposed leader may not know it yet, so only the one with the latest term counts.
fn latest_leader<'a>(statuses: &[&'a NodeStatus]) -> Option<&'a NodeStatus> {
    statuses.iter().copied().filter(|node| node.role == "leader").max_by_key(|node| node.term)
}

fn lag_behind(leader: &NodeStatus) -> BTreeMap<NodeId, u64> {
    let lacks =
        |member: &Member| Some((member.id, leader.last_log?.saturating_sub(member.matched?)));
    leader.members.iter().filter_map(lacks).collect()
}

fn leader_report<'a>(statuses: &[&NodeStatus], reports: &'a [Report]) -> Option<&'a Report> {
    let leader = latest_leader(statuses)?;
    reports.iter().find(|report| report.node_id == leader.node_id)
}

/// Leaves out the faults that have a known cause. For example, a member with a hung disk is behind
/// too, but that would not tell the operator what to repair.
fn unexplained(
    standing: &MemberHealth,
    causes: &OutageCauses,
    consistency: &Consistency,
) -> MemberHealth {
    let mut standing = standing.clone();
    standing.damaged.retain(|id| !consistency.diverged.contains(id));
    standing.diverged.clear();
    standing.disputed.clear();
    standing.cuts.retain(|cut| !causes.dial_errors.contains_key(&cut.to));
    standing.behind.retain(|id| !causes.hung_disks.contains_key(id) && !consistency.has_cause(*id));
    standing
}

/// Explains why members that run do not count.
fn member_warnings(standing: &MemberHealth, lag: &BTreeMap<NodeId, u64>) -> Vec<String> {
    let mut warnings = Vec::new();
    for id in &standing.damaged {
        warnings.push(format!(
            "node {id} has found damage in its store: check the node's log messages, and restart \
             the node to repair the store"
        ));
    }
    for id in &standing.full {
        warnings
            .push(format!("the disk of node {id} is full: free some space there, or delete keys"));
    }
    for id in &standing.behind {
        // A member can have stored all entries, and still lag in applying them.
        let entries = lag
            .get(id)
            .filter(|lag| **lag > 0)
            .map(|lag| format!(" by {lag} entries"))
            .unwrap_or_default();
        warnings.push(format!(
            "node {id} is behind{entries}, and does not count as a working member until it has \
             caught up: if it stays behind, check its log messages"
        ));
    }
    for &BrokenLink { from, to } in &standing.cuts {
        let is_mutual = standing.cuts.contains(&BrokenLink { from: to, to: from });
        let finding = match is_mutual {
            true if from > to => continue,
            true => format!("node {from} and node {to} cannot reach each other"),
            false => format!("node {from} does not reach node {to}"),
        };
        warnings.push(format!(
            "{finding}: check their addresses, then check the network and the firewall between \
             them"
        ));
    }
    for id in &standing.unchecked {
        warnings.push(format!(
            "node {id} has not reported which members it can connect to, so it does not count as a \
             working member: ask another node for the status"
        ));
    }
    warnings
}

/// `certificates` has each node with the seconds that it has left, the most urgent first.
fn certificate_warnings(certificates: &[(NodeId, u64)]) -> Vec<String> {
    let named = certificates.iter().take(NAMED_TOKENS);
    let named =
        named.map(|(id, left)| describe_expiry(&format!("the certificate of node {id}"), *left));
    let mut warnings = Vec::from_iter(named);
    if certificates.len() > NAMED_TOKENS {
        warnings.push(format!("{} certificates expire within 7 days", certificates.len()));
    }
    warnings
}

fn https_warnings(reports: &[Report]) -> Vec<String> {
    let warning = |report: &Report| {
        let what = format!("the HTTPS certificate of node {}", report.node_id);
        Some(describe_expiry(&what, report.faults.https_certificate?))
    };
    reports.iter().filter_map(warning).collect()
}

fn token_warnings(Report { expiring, .. }: &Report) -> Vec<String> {
    let named = expiring.iter().take(NAMED_TOKENS).map(|(left, name)| {
        let token = name.as_ref().map_or("an HTTP token".to_owned(), |(id, name)| {
            format!("the HTTP token {id:016x} {name:?}")
        });
        format!(
            "{token} expires within {} h: replace it with `octopii http-token create`",
            left.div_ceil(3600)
        )
    });
    let mut warnings = Vec::from_iter(named);
    if expiring.len() > NAMED_TOKENS {
        warnings.push(format!(
            "{} HTTP tokens expire within 7 days: see `octopii http-token list`",
            expiring.len()
        ));
    }
    warnings
}

impl OctopiiNode {
    /// Lets the members probe each other. `None` unless consensus runs on this node.
    #[doc(hidden)]
    pub async fn survey(&self) -> Option<Survey> {
        self.consensus().ok()?.survey().await.ok()
    }
}

impl Peer {
    /// Asks for the status of this peer, which is a member.
    #[doc(hidden)]
    #[compile_once]
    pub async fn member_status(&self, limit: Duration) -> Result<NodeStatus, Status> {
        self.call(STATUS, &(), limit).await
    }

    /// Asks for the health report of this peer, which is a member.
    #[doc(hidden)]
    #[compile_once]
    pub async fn member_report(&self, limit: Duration) -> Result<Report, Status> {
        let (report, faults, member_faults, history) = join4(
            self.call(HEALTH, &(), limit),
            self.call(FAULTS, &(), limit),
            self.call(MEMBER_FAULTS, &(), limit),
            self.call(HISTORY_FAULTS, &(), limit),
        )
        .await;
        let member_faults = or_none_known(member_faults);
        let history = or_none_known(history);
        Ok(Report { faults: or_none_known(faults), member_faults, history, ..report? })
    }
}

impl Client {
    /// Returns the report of one node.
    #[doc(hidden)]
    #[compile_once]
    pub async fn report_of(&self, node: &Address) -> Result<Report, Status> {
        let (report, faults, member_faults, history) = join4(
            self.ask_for(node, HEALTH),
            self.ask_for(node, FAULTS),
            self.ask_for(node, MEMBER_FAULTS),
            self.ask_for(node, HISTORY_FAULTS),
        )
        .await;
        let member_faults = or_none_known(member_faults);
        let history = or_none_known(history);
        Ok(Report { faults: or_none_known(faults), member_faults, history, ..report? })
    }

    /// Lets one node survey the members.
    #[doc(hidden)]
    #[compile_once]
    pub async fn survey_at(&self, node: &Address) -> Result<Survey, Status> {
        self.ask_for(node, SURVEY).await
    }
}

/// If one call for faults fails, the rest of the report still counts.
fn or_none_known<T: Default>(faults: Result<T, Status>) -> T {
    faults
        .inspect_err(|status| tracing::debug!("cannot get a node's list of faults: {status}"))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
