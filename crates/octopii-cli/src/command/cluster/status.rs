//! `octopii cluster status`.

mod addresses;
mod advice;
mod health;

use std::collections::BTreeSet;
use std::time::Duration;

use octopii::internal::Report;
use octopii::raft::NodeStatus;
use octopii::{Address, Client, NodeId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::health::ClusterHealth;
use crate::args::MemberName;
use crate::exit::{Failure, one_line};
use crate::members::ClusterStatus;
use crate::output::{CommandLine, Output, bytes};

/// Pause between two checks of `--wait`. Each one commits an entry.
const PAUSE: Duration = Duration::from_millis(500);

/// Checks the cluster, again until it passes or the time `wait` is over. Prints the last check.
pub(super) async fn show(
    client: &Client,
    output: Output,
    wait: Option<Duration>,
    may_stop: Option<NodeId>,
) -> Result<(), Failure> {
    let begun = Instant::now();
    loop {
        let health = ClusterHealth::examine(client).await;
        if let (Some(id), Ok(ClusterHealth { cluster, outcome: Ok(()), .. })) = (may_stop, &health)
            && cluster.members.iter().all(|member| member.id != id)
        {
            let status = CommandLine::new("cluster status").same_peers();
            return Err(Failure::failed(format!(
                "node {id} is not a member: use an id from `{status}`"
            )));
        }
        let checked =
            health.as_ref().map_err(Failure::clone).and_then(|health| health.check(may_stop));
        if checked.is_err() && wait.is_some_and(|wait| begun.elapsed() < wait) {
            sleep(PAUSE).await;
            continue;
        }
        print(&health?, output);
        checked?;
        if let Some(id) = may_stop {
            output.line(format_args!("node {id} may stop"));
        }
        return Ok(());
    }
}

fn print(health: &ClusterHealth, output: Output) {
    let ClusterHealth { cluster, reports, verdict, .. } = health;
    table(health, output);
    for Report { node_id, over_tcp, .. } in reports {
        let others: Vec<_> =
            over_tcp.iter().filter(|(_, is)| **is).map(|(id, _)| format!("node {id}")).collect();
        if !others.is_empty() {
            output.line(format_args!("node {node_id} uses TCP to reach {}", others.join(" and ")));
        }
    }
    let uses_tcp = reports.iter().flat_map(|report| report.over_tcp.values()).any(|is_tcp| *is_tcp);
    let runs_at = |addr: &Address| {
        cluster
            .members
            .iter()
            .any(|it| it.addr == *addr && verdict.standing.running.contains(&it.id))
    };
    if uses_tcp && cluster.answers.iter().any(|(addr, answer)| answer.is_err() && !runs_at(addr)) {
        output.line(
            "if the network blocks UDP, a running node is unreachable unless it was started \
                 with --tcp",
        );
    }
    verdict.warnings.iter().for_each(|warning| output.line(warning));
    for (addr, node) in cluster.non_members() {
        output.line(format_args!(
            "node {} is not a member of the cluster: `{}` adds it",
            node.node_id,
            CommandLine::new("cluster add").arg(node.node_id).arg(addr).same_peers()
        ));
    }
    if let Some(status) = &health.survey_error {
        output.line(format_args!(
            "cannot check the health of the members, so it is unknown how many more voters can \
             fail before writes stop: {}",
            status.message
        ));
    }
    if health.outcome.is_ok() {
        if let Some(leader) = cluster.unseen_leader() {
            output.line(format_args!("node {leader} is the leader"));
        }
        cluster
            .members
            .iter()
            .filter_map(|member| advice::for_member(health, member))
            .for_each(|advice| output.line(advice));
    }
    let Some(spare) = verdict.may_fail else { return };
    if let Some(version) = &verdict.version {
        output.line(format_args!("cluster version: {version}"));
    }
    output.line(format_args!("voters that may still fail: {spare}"));
}

fn table(
    ClusterHealth { cluster, reports, verdict, has_majority, .. }: &ClusterHealth,
    output: Output,
) {
    // After a restore, a term has 13 digits.
    let terms = cluster.answering_at().map(|(_, node)| node.term.to_string().len());
    let term_width = terms.fold(6, usize::max);
    output.line(row(
        [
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
        ],
        term_width,
    ));
    let number = |n: Option<u64>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
    for (addr, answer) in &cluster.answers {
        let member =
            || cluster.members.iter().find(|member| member.addr == *addr).map(|member| member.id);
        let id = answer.as_ref().map_or_else(|_| member(), |node| Some(node.node_id));
        let is_forwarded = |(_, node): (_, &NodeStatus)| {
            Some(node.node_id) == id && verdict.dialled.contains(&node.node_id)
        };
        if answer.is_err() && !output.is_json() && cluster.answering_at().any(is_forwarded) {
            // The member has a row with the address at which it has answered.
            continue;
        }
        let addr = addr.to_string();
        let lag = id.and_then(|id| verdict.lag.get(&id).copied());
        let shown_id = id.map_or_else(|| "?".to_owned(), |id| id.to_string());
        let is_starting = answer.is_err() && id.is_some_and(|id| verdict.is_starting(id));
        let (role, [term, last_log, applied], mut object) = match answer {
            Ok(node) => {
                let mut object = json!(node);
                object["lag"] = json!(lag);
                object["listens"] = json!(node.addr);
                if node.addr.ip().is_unspecified() {
                    object["addr"] = json!(addr);
                }
                (
                    one_line(&node.role),
                    [Some(node.term), node.last_log, node.applied].map(number),
                    object,
                )
            }
            Err(e) => {
                let object = json!({ "node_id": id, "addr": addr, "lag": lag, "error": e.message });
                let role = if is_starting { "starting" } else { "unreachable" };
                (role.to_owned(), Default::default(), object)
            }
        };
        let report = reports.iter().find(|report| answer.is_ok() && Some(report.node_id) == id);
        let [sent, received] =
            [0, 1].map(|direction| report.map(|report| report.traffic.bytes()[direction]));
        let sizes = [report.and_then(|report| report.disk_free), sent, received];
        let [is_revoked, is_full] =
            [&verdict.revoked, &verdict.full].map(|ids| id.is_some_and(|id| ids.contains(&id)));
        [object["disk_free"], object["sent_bytes"], object["received_bytes"]] =
            sizes.map(|size| json!(size));
        object["revoked"] = json!(is_revoked);
        object["starting"] = json!(is_starting);
        object["disk_full"] = json!(is_full);
        let standing = &verdict.standing;
        for (name, ids) in [
            ("runs", &standing.running),
            ("behind", &standing.behind),
            ("damaged", &standing.damaged),
            ("diverged", &verdict.consistency.diverged),
            ("reverted", &verdict.consistency.reverted),
        ] {
            object[name] = json!(id.is_some_and(|id| ids.contains(&id)));
        }
        object["differs"] = json!(id.is_some_and(|id| verdict.consistency.differs(id)));
        object["formation"] =
            json!(report.and_then(|report| report.formation).map(|id| format!("{id:016x}")));
        let paths = report.iter().flat_map(|report| &report.over_tcp);
        object["paths"] =
            paths.map(|(id, is)| (id.to_string(), if *is { "tcp" } else { "udp" })).collect();
        // Scripts take each line for a node, so the verdict has no line of its own.
        object["cluster"] = json!({
            "may_fail": verdict.may_fail, "refuses_writes": verdict.refusal.is_some(), "warnings": verdict.warnings,
            "version": verdict.version.as_ref().map(|version| version.current),
            "held_back_by": verdict.version.as_ref().map(|version| version.held_back_by()),
        });
        let [free, sent, received] = sizes.map(|size| size.map_or_else(|| "-".to_owned(), bytes));
        let role = if !has_majority && role == "leader" { "no quorum" } else { &role };
        let role = if is_revoked { "revoked" } else { role };
        output.result(
            row(
                [
                    &shown_id,
                    &addr,
                    role,
                    &term,
                    &last_log,
                    &applied,
                    &number(lag),
                    &free,
                    &sent,
                    &received,
                ],
                term_width,
            ),
            &object,
        );
    }
}

fn row(
    [node, addr, role, term, last_log, applied, lag, free, sent, received]: [&str; 10],
    term_width: usize,
) -> String {
    format!(
        "{node:<8} {addr:<21} {role:<11} {term:>term_width$} {last_log:>10} {applied:>10} {lag:>8} {free:>11} {sent:>11} {received:>11}"
    )
}

/// Returns the id of a member. Fails if there is no such member.
pub(super) fn member_id(cluster: &ClusterStatus, name: MemberName) -> Result<NodeId, Failure> {
    let status = CommandLine::new("cluster status").same_peers();
    let addr = match name {
        MemberName::Id(id) if cluster.members.iter().any(|member| member.id == id) => {
            return Ok(id);
        }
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
pub(super) async fn spare(
    client: &Client,
    cluster: &ClusterStatus,
    old: NodeId,
) -> Result<NodeId, Failure> {
    let reports = cluster.reports(client).await;
    let survey = cluster.survey(client, &BTreeSet::new()).await;
    let verdict = cluster.verdict(survey.as_ref().ok().and_then(Option::as_ref), &reports);
    let learners = cluster.members.iter().filter(|member| !member.voter).map(|member| member.id);
    let spares = learners.filter(|id| *id != old && verdict.standing.is_intact(*id));
    let best = spares.min_by_key(|id| verdict.lag.get(id).copied().unwrap_or(u64::MAX));
    let is_unfit = |id: &NodeId| *id != old && verdict.standing.damaged.contains(id);
    let unfit = cluster.members.iter().find(|member| !member.voter && is_unfit(&member.id));
    if let (None, Some(learner)) = (best, unfit) {
        return Err(Failure::failed(format!(
            "learner {} cannot replace node {old}, because its state has diverged or is damaged: \
             repair it as `octopii cluster status` describes, or start a new node",
            learner.id
        )));
    }
    best.ok_or_else(|| match survey {
        Ok(_) => Failure::failed(format!(
            "no learner is running that could replace node {old}: start a new node with `octopii \
             node --join TOKEN --replace {old}`"
        )),
        Err(status) => Failure::failed(format!(
            "it is unknown which learner could replace node {old}, because the health check of the \
             members failed ({}): try again, or name the learner",
            status.message
        )),
    })
}

impl ClusterStatus {
    /// Returns the leader, if the command knows it only from other members.
    fn unseen_leader(&self) -> Option<NodeId> {
        let active = || self.answers.values().flatten().filter(|node| node.is_active());
        let leader = active().max_by_key(|node| node.term)?.leader?;
        active().all(|node| node.node_id != leader).then_some(leader)
    }

    /// Returns nodes that could join: they do not belong to a cluster, but there is one.
    fn non_members(&self) -> impl Iterator<Item = (&Address, &NodeStatus)> {
        // A new member has no membership until it has received its snapshot.
        let is_unknown =
            |id| !self.members.is_empty() && self.members.iter().all(|member| member.id != id);
        self.answering_at()
            .filter(move |(_, status)| status.role == "no member" && is_unknown(status.node_id))
    }
}
