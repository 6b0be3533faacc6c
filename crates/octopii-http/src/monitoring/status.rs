//! The data of the status page. Its shape belongs to the page, and is no API.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::extract::State;
use futures_util::future::join_all;
use octopii::metrics::{ConsensusMetrics, Event, Histogram, RunningTransfer};
use octopii::raft::NodeStatus;
use octopii::{Address, NodeId, OctopiiNode};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::app::App;
use crate::caller::Caller;
use crate::error::ApiError;

/// Time for the answer of a member, in addition to two round trips. A dead member delays the page by this much.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of transfers that the page lists.
const MAX_TRANSFERS: usize = 50;

pub(super) async fn status(caller: Caller, app: State<Arc<App>>) -> Result<Json<Value>, ApiError> {
    // The page shows the names of files.
    caller.reading_guest()?;
    let node = &app.node;
    let members = node.consensus_status().map(|status| status.members).unwrap_or_default();
    let others = members.iter().filter(|member| member.id != node.node_id());
    let answers = join_all(others.map(|member| ask(node, member.id, &member.addr))).await;
    let answers: Vec<_> = answers.into_iter().flatten().collect();
    let metrics = node.metrics().await;
    let transfers = &metrics.transfers;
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
        "running": transfers.running.len(),
        "transfers": transfers.running.iter().take(MAX_TRANSFERS).map(transfer).collect::<Value>(),
        "cluster": metrics.consensus.as_ref().map(|consensus| cluster(consensus, &answers)),
        "events": node.monitor().events().iter().map(event).collect::<Value>(),
    })))
}

/// Returns the view of another member, or `None` if it does not answer in time.
async fn ask(node: &OctopiiNode, id: NodeId, addr: &Address) -> Option<NodeStatus> {
    let round_trip =
        node.connections().iter().filter(|open| open.peer.node_id == id).map(|open| open.min_rtt).max();
    let limit = MEMBER_TIMEOUT + 2 * round_trip.unwrap_or_default();
    let asking = async {
        let peer = node.connect(addr.clone()).await.ok()?;
        peer.call::<_, NodeStatus>("octopii.status", &(), limit).await.ok()
    };
    timeout(limit, asking).await.ok()?.filter(|answer| answer.node_id == id)
}

fn cluster(
    ConsensusMetrics { status, progress, stats, watches, .. }: &ConsensusMetrics,
    answers: &[NodeStatus],
) -> Value {
    let answer = |id| answers.iter().find(|answer| answer.node_id == id);
    // Only the leader knows the lag.
    let lag = |id| match status.leader.and_then(answer) {
        Some(leader) => {
            let matched = leader.members.iter().find(|member| member.id == id)?.matched?;
            Some(leader.last_log?.saturating_sub(matched))
        }
        None => progress.iter().find(|member| member.id == id).map(|member| member.lag),
    };
    let members = status.members.iter().map(|member| {
        let is_self = member.id == status.node_id;
        json!({
            "id": member.id.to_string(),
            "addr": member.addr.to_string(),
            "voter": member.voter,
            "answers": is_self || answer(member.id).is_some(),
            "version": if is_self { Some(env!("CARGO_PKG_VERSION")) } else { answer(member.id).map(|it| &*it.version) },
            "lag": lag(member.id),
        })
    });
    json!({
        "leader": status.leader.map(|id| id.to_string()),
        "term": status.term,
        "has_quorum": stats.has_quorum,
        "is_removed": status.role == octopii::raft::Role::Removed,
        "stopped": status.stopped,
        "members": members.collect::<Value>(),
        "revision": stats.revision,
        "reads": stats.queries.latency.count(),
        "watches": watches.watches,
        "store_bytes": stats.store_bytes,
        "is_full": stats.store_room == Some(0),
        "write_latency": histogram(&stats.proposals.latency),
        "sync_latency": histogram(&stats.syncs),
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
