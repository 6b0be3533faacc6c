//! The members of a cluster, and their status.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::FuturesUnordered;
use octopii::internal::{Cause, Report, Survey, Verdict};
use octopii::raft::{Member, NodeStatus};
use octopii::{Address, Client, Code, NodeId, Status};
use tokio::time::timeout;

use crate::exit::Failure;

/// Once a node has answered, the others have this long before they count as unreachable. An answer
/// needs almost no work.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Status of the given nodes and of the members that they report.
pub(crate) struct ClusterStatus {
    pub(crate) answers: BTreeMap<Address, Result<NodeStatus, Status>>,
    /// Members according to the most advanced node.
    pub(crate) members: Vec<Member>,
}

/// Maximum number of nodes to ask. Real clusters are far smaller.
const MAX_ASKED: usize = 256;

impl ClusterStatus {
    pub(crate) async fn query(client: &Client) -> Result<Self, Failure> {
        let answers = query_nodes(client).boxed_local().await;
        let latest = answers.values().flatten().max_by_key(|status| {
            (status.is_active(), status.term, status.role == "leader", status.committed)
        });
        let Some(members) = latest.map(|status| status.members.clone()) else {
            return Err(without_answer(&answers));
        };
        Ok(Self { answers, members })
    }

    /// Lets the members judge their cluster, and returns the reports of the nodes that have
    /// answered.
    pub(crate) async fn judge(&self, client: &Client) -> (Verdict, Vec<Report>) {
        let reports = self.reports(client).await;
        // Without a survey, the verdict misses some faults. That suffices for a warning.
        let survey = self.survey(client, &BTreeSet::new()).await.unwrap_or_default();
        (self.verdict(survey.as_ref(), &reports), reports)
    }

    pub(crate) async fn reports(&self, client: &Client) -> Vec<Report> {
        let answering = self.answers.iter().filter(|(_, answer)| answer.is_ok());
        let reports = ask_all(
            answering.map(|(addr, _)| client.report_of(addr).boxed_local()).collect(),
            true,
        );
        reports.await.into_values().flatten().collect()
    }

    /// Lets one member survey the others: if possible one of those that are `committing`, and the
    /// leader. Returns `None` if no member is running.
    pub(crate) async fn survey(
        &self,
        client: &Client,
        committing: &BTreeSet<NodeId>,
    ) -> Result<Option<Survey>, Status> {
        let mut nodes: Vec<_> = self.answering_at().filter(|(_, node)| node.is_active()).collect();
        // A member that is cut off knows nothing of the others.
        nodes.retain(|(_, node)| committing.is_empty() || committing.contains(&node.node_id));
        nodes.sort_by_key(|(_, node)| Reverse((node.term, node.role == "leader", node.committed)));
        let mut outcome = Ok(None);
        for (addr, _) in nodes {
            match client.survey_at(addr).await {
                Ok(survey) => return Ok(Some(survey)),
                Err(status) => outcome = Err(status),
            }
        }
        outcome
    }

    pub(crate) fn verdict(&self, survey: Option<&Survey>, reports: &[Report]) -> Verdict {
        let statuses: Vec<_> = self.answers.values().flatten().collect();
        let is_down = |id| !statuses.iter().any(|node| node.node_id == id && node.is_active());
        match survey {
            Some(survey) => Verdict::surveyed(survey, &self.members, &statuses, reports),
            None => Verdict::new(&self.members, &statuses, reports, &is_down),
        }
    }

    /// Returns the nodes that have answered, each with the address at which it has.
    pub(crate) fn answering_at(&self) -> impl Iterator<Item = (&Address, &NodeStatus)> {
        self.answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?)))
    }
}

/// Returns the error for nodes of which none has told its status.
fn without_answer(answers: &BTreeMap<Address, Result<NodeStatus, Status>>) -> Failure {
    let errors =
        || answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().err()?)));
    let mut tried = String::new();
    if answers.len() > 1 {
        let nodes: Vec<_> = answers.keys().map(Address::to_string).collect();
        tried = format!(" (tried {})", nodes.join(", "));
    }
    if let Some((addr, _)) = errors().find(|(_, error)| error.cause == Some(Cause::NotServing)) {
        return Failure::unreachable(format!(
            "no node is ready{tried}: the node at {addr} is starting or stopping, so wait, or \
             read its log messages"
        ));
    }
    let reason = errors().next().map_or("", |(_, error)| &error.message);
    Failure::unreachable(format!("no node answers{tried}: {reason}"))
}

/// Asks the given nodes and all members that they report, at most [`MAX_ASKED`].
async fn query_nodes(client: &Client) -> BTreeMap<Address, Result<NodeStatus, Status>> {
    let mut answers: BTreeMap<Address, Result<NodeStatus, Status>> = BTreeMap::new();
    let mut waiting: BTreeSet<Address> = client.nodes().iter().cloned().collect();
    while !waiting.is_empty() {
        let asked = std::mem::take(&mut waiting);
        let queries = asked.iter().map(|addr| client.status_of(addr).boxed_local()).collect();
        let mut arrived = ask_all(queries, answers.values().any(Result::is_ok)).await;
        for (at, addr) in asked.iter().enumerate() {
            let silent = || Err(Status::new(Code::Unavailable, format!("no answer from {addr}")));
            let answer = arrived.remove(&at).unwrap_or_else(silent);
            waiting.extend(
                answer.iter().flat_map(|status| &status.members).map(|member| member.addr.clone()),
            );
            answers.insert(addr.clone(), answer);
        }
        waiting.retain(|addr| !answers.contains_key(addr));
        // The limit stops a faulty member that reports ever more members.
        while answers.len() + waiting.len() > MAX_ASKED && waiting.pop_last().is_some() {}
    }
    // A node can answer at several addresses. Keep the one in the membership, or else the first
    // one.
    let listed = |node: &NodeStatus| {
        Some(node.members.iter().find(|member| member.id == node.node_id)?.addr.clone())
    };
    let mut kept = BTreeMap::new();
    for (addr, node) in
        answers.iter().filter_map(|(addr, answer)| Some((addr, answer.as_ref().ok()?)))
    {
        let best =
            kept.entry((node.node_id, node.addr, listed(node))).or_insert_with(|| addr.clone());
        if listed(node).as_ref() == Some(addr) {
            *best = addr.clone();
        }
    }
    answers.retain(|addr, answer| answer.is_err() || kept.values().any(|kept| kept == addr));
    answers
}

/// Sends all requests at once. Returns the answers by the position of their request, without those
/// of stragglers. `has_answer` is whether a node has answered before.
pub(crate) async fn ask_all<T>(
    requests: Vec<LocalBoxFuture<'_, Result<T, Status>>>,
    has_answer: bool,
) -> BTreeMap<usize, Result<T, Status>> {
    let numbered = requests
        .into_iter()
        .enumerate()
        .map(|(at, request)| request.map(move |answer| (at, answer)));
    let mut pending = numbered.collect::<FuturesUnordered<_>>();
    let mut answers = BTreeMap::new();
    loop {
        // Until the first answer, only the time limit of the client applies.
        let limit = if has_answer || answers.values().any(Result::is_ok) {
            STRAGGLER_TIMEOUT
        } else {
            Duration::MAX
        };
        let Ok(Some((at, answer))) = timeout(limit, pending.next()).await else { return answers };
        answers.insert(at, answer);
    }
}
