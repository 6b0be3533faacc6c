//! The data of the status page. Its shape belongs to the page, and is no API.
//!
//! The status page is three static files. It polls, and computes its plots from counters. Its
//! content security policy forbids scripts to write markup.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::extract::State;
use futures_util::future::{join, join_all};
use octopii::internal::{Report, Survey, Verdict};
use octopii::metrics::{
    ConsensusMetrics, Event, Histogram, NotReady, ReleaseMetrics, RunningTransfer,
};
use octopii::raft::{Member, NodeStatus};
use octopii::{Address, NodeId, OctopiiNode, Peer, Status};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::app::AppState;
use crate::caller::Caller;
use crate::error::ApiError;

/// Time for the answer of a member, in addition to two round trips.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(300);

/// Time for the survey, which is less than the page waits for an answer. A dead member delays a
/// survey by a second.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of transfers that the page lists.
const MAX_TRANSFERS: usize = 50;

pub(super) async fn status(
    caller: Caller,
    app: State<Arc<AppState>>,
) -> Result<Json<Value>, ApiError> {
    // The page shows the names of files.
    caller.reading_guest()?;
    let node = &app.node;
    let members = node.consensus_status().map(|status| status.members).unwrap_or_default();
    let others = members.iter().filter(|member| member.id != node.node_id());
    let answers = join_all(others.map(|member| async move {
        let id = member.id;
        let addr = &member.addr;
        let (status, report) = join(
            ask(node, id, addr, Peer::member_status),
            ask(node, id, addr, Peer::member_report),
        )
        .await;
        (status.filter(|it| it.node_id == id), report.filter(|it| it.node_id == id))
    }));
    let (answers, survey) = join(answers, timeout(SURVEY_TIMEOUT, node.survey())).await;
    let survey = survey.ok().flatten();
    let metrics = node.metrics().await;
    let (own, report) = &metrics.answers;
    let statuses: Vec<_> = answers.iter().flat_map(|(status, _)| status).chain([own]).collect();
    let reports = answers.iter().flat_map(|(_, report)| report).chain([report]);
    let reports: Vec<_> =
        reports.map(|report| report.clone().for_reader(caller.token.is_operator)).collect();
    let transfers = &metrics.transfers;
    let releases = metrics.consensus.iter().flat_map(|consensus| &consensus.releases).flatten();
    Ok(Json(json!({
        "node": metrics.node_id.to_string(),
        "addr": node.local_addr(),
        "version": env!("CARGO_PKG_VERSION"),
        "started": milliseconds(metrics.started),
        "now": milliseconds(SystemTime::now()),
        "connections": metrics.connections.len(),
        "disk_free": metrics.disk.and_then(|disk| disk.data_free.into_iter().chain(disk.inbox_free).min()),
        "calls": metrics.calls.total,
        "call_latency": histogram(&metrics.calls.latency),
        "sent_bytes": transfers.sent.bytes,
        "received_bytes": transfers.received.bytes,
        "network_bytes": report.traffic.bytes(),
        "http_responses": report.traffic.http_responses.iter().sum::<u64>(),
        "running": transfers.running.len(),
        "transfers": transfers.running.iter().take(MAX_TRANSFERS).map(transfer).collect::<Value>(),
        "cluster": metrics.consensus.as_ref().map(|consensus| cluster(node, consensus, own, &statuses, &reports, survey.as_ref())),
        "releases": releases.map(|it| release(it, caller.can_read_release(&it.name))).collect::<Value>(),
        "events": node.monitor().events().iter().map(event).collect::<Value>(),
    })))
}

/// Returns the answer of another member, or `None` if it does not answer in time.
async fn ask<T>(
    node: &OctopiiNode,
    id: NodeId,
    addr: &Address,
    question: impl AsyncFnOnce(&Peer, Duration) -> Result<T, Status>,
) -> Option<T> {
    let round_trip = node
        .connections()
        .iter()
        .filter(|open| open.peer.node_id == id)
        .map(|open| open.min_rtt)
        .max();
    let limit = MEMBER_TIMEOUT + 2 * round_trip.unwrap_or_default();
    let asking = async {
        let peer = node.connect(addr.clone()).await.ok()?;
        question(&peer, limit).await.ok()
    };
    timeout(limit, asking).await.ok()?
}

fn cluster(
    node: &OctopiiNode,
    ConsensusMetrics { status, stats, watches, .. }: &ConsensusMetrics,
    own: &NodeStatus,
    statuses: &[&NodeStatus],
    reports: &[Report],
    survey: Option<&Survey>,
) -> Value {
    let answer = |id| statuses.iter().find(|answer| answer.node_id == id);
    let mut verdict = match survey {
        Some(survey) => Verdict::surveyed(survey, &own.members, statuses, reports),
        None => Verdict::new(&own.members, statuses, reports, &|id| {
            !answer(id).is_some_and(|it| it.is_active())
        }),
    };
    if let Some(listed) = node.unreachable_member_address() {
        verdict.warnings.insert(0, NotReady::Unreachable(listed).to_string());
    }
    if verdict.may_fail.is_none() {
        let silent = own.members.iter().filter(|it| verdict.silent.contains(&it.id));
        let unexplained: Vec<_> = silent.filter(|it| !verdict.explains_silence(it.id)).collect();
        verdict.warnings.extend(unexplained.into_iter().map(|Member { id, addr, .. }| {
            if let Some(answer) = answer(*id) {
                return format!("{}: see `octopii cluster status`", answer.describe_lack());
            }
            format!(
                "node {id} does not answer at {addr}: check that the node is running at this \
                 address, then check the network and the firewall"
            )
        }));
    }
    // Until the first checkpoint, all keys are only in the log.
    let store_bytes =
        stats.store_bytes.zip(stats.store_unsaved_bytes).map(|(saved, unsaved)| saved + unsaved);
    let paths =
        reports.iter().find(|report| report.node_id == own.node_id).map(|report| &report.over_tcp);
    let members = own.members.iter().map(|member| {
        let report = reports.iter().find(|report| report.node_id == member.id);
        json!({
            "id": member.id.to_string(),
            "addr": member.addr.to_string(),
            "voter": member.voter,
            "answers": verdict.standing.running.contains(&member.id),
            "version": answer(member.id).map(|it| &it.version),
            "path": paths.and_then(|paths| paths.get(&member.id)).map(|is_tcp| if *is_tcp { "TCP" } else { "UDP" }),
            "lag": verdict.lag.get(&member.id),
            "disk_free": report.and_then(|report| report.disk_free),
            "is_full": verdict.full.contains(&member.id),
            "is_starting": verdict.is_starting(member.id),
            "is_revoked": verdict.revoked.contains(&member.id),
        })
    });
    json!({
        "leader": status.leader.map(|id| id.to_string()),
        "term": status.term,
        // A leader without a majority still calls its followers.
        "has_quorum": stats.has_quorum && verdict.may_fail.is_some(),
        "version": verdict.version.as_ref().map(ToString::to_string),
        "is_removed": status.role == octopii::raft::Role::Removed,
        "stopped": status.stopped,
        "members": members.collect::<Value>(),
        "revision": stats.revision,
        "reads": stats.queries.latency.count(),
        "watches": watches.watches,
        "store_bytes": store_bytes,
        "is_full": stats.store_room == Some(0),
        "refuses_writes": verdict.refusal.is_some(),
        "may_fail": verdict.may_fail,
        "ailments": verdict.ailments(),
        "warnings": verdict.warnings,
        "write_latency": histogram(&stats.proposals.latency),
        "sync_latency": histogram(&stats.syncs),
    })
}

/// The errors of followers and the note can quote the content, so they need the right to read the
/// release.
fn release(release: &ReleaseMetrics, can_read: bool) -> Value {
    let rollout = release.rollout.as_ref().map(|rollout| {
        json!({
            "version": rollout.version().to_string(),
            "state": rollout.state(),
            "batch": rollout.batch(),
            "reason": if can_read { rollout.reason() } else { None },
        })
    });
    json!({
        "name": release.name,
        "current": release.current.map(|version| version.to_string()),
        "versions": release.versions,
        "without_majority": release.without_majority,
        "missing": release.missing,
        "staged": release.staged.map(|version| version.to_string()),
        "followers": {
            "all": release.followers_ok + release.followers_behind + release.followers_failing,
            "switched": release.followers_switched,
            "checked": release.followers_staged,
            "failing": release.followers_failing,
        },
        "can_read": can_read,
        "errors": if can_read { &release.errors[..] } else { &[] },
        "rollout": rollout,
        "publisher": if can_read { release.publisher.as_ref() } else { None },
        "note": if can_read { release.note.as_ref() } else { None },
    })
}

fn transfer(transfer: &RunningTransfer) -> Value {
    json!({
        "number": transfer.number,
        "name": transfer.name,
        "purpose": transfer.purpose,
        "is_incoming": transfer.is_incoming,
        "is_directory": transfer.is_directory,
        "peer": transfer.peer,
        "bytes": transfer.bytes,
        "total": transfer.total,
    })
}

fn event(event: &Event) -> Value {
    json!({
        "time": milliseconds(event.time),
        "kind": event.kind.name(),
        "is_warning": event.kind.is_warning(),
        "message": event.message,
    })
}

fn histogram(histogram: &Histogram) -> Value {
    let (bounds, counts): (Vec<_>, Vec<_>) =
        histogram.buckets().map(|(bound, count)| (bound.as_secs_f64(), count)).unzip();
    json!({ "bounds": bounds, "counts": counts, "count": histogram.count() })
}

fn milliseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
