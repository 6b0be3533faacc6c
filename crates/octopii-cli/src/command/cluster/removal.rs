//! `octopii cluster remove` and `replace` with `--force`.

use std::collections::BTreeSet;
use std::time::Duration;

use octopii::internal::Cause;
use octopii::raft::MembershipChange;
use octopii::{Client, NodeId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::exit::Failure;
use crate::members::ClusterStatus;
use crate::output::Output;
use crate::output::log::ADVICE;

/// Interval at which the command polls a diverged member.
const PAUSE: Duration = Duration::from_millis(100);

/// Removes the member `old`, and gives its vote to a `successor`. Names what the cluster loses.
/// If only diverged voters remain, waits up to `timeout` until they answer again.
pub(super) async fn force(
    client: &Client,
    output: Output,
    cluster: &ClusterStatus,
    old: NodeId,
    successor: Option<NodeId>,
    timeout: Duration,
) -> Result<(), Failure> {
    let (verdict, _) = cluster.judge(client).await;
    let health = &verdict.standing;
    let mut voters: BTreeSet<_> = health.voters.iter().flatten().copied().collect();
    if voters.remove(&old) {
        voters.extend(successor);
    }
    let is_suspect = !health.damaged.is_empty() || !health.disputed.is_empty();
    let mut may_lose_writes = is_suspect && !voters.is_empty() && !health.keeps_good_state(&voters);
    let kept = health.beyond_repair(&voters);
    if may_lose_writes {
        warn_of_loss(&verdict.ailments().join(", "));
    }

    if let Some(new) = successor.filter(|new| health.damaged.contains(new)) {
        tracing::warn!(
            target: ADVICE,
            "node {new} gets a vote although its state has diverged or is damaged: repair it, as \
             `octopii cluster status` describes"
        );
    }

    let lost = client.releases().give_up(old).await?;
    // The leader must still refuse a loss of which this command has not warned.
    let mut needs_force = is_suspect;
    if !needs_force {
        let change = match successor {
            Some(new) => MembershipChange::Replace { old, new },
            None => MembershipChange::Remove { id: old },
        };
        match client.change_before_force(&change).await {
            Err(refusal) if refusal.cause == Some(Cause::Unconfirmed) => {
                warn_of_loss("none of them has applied the log in time");
                may_lose_writes = true;
                needs_force = true;
            }
            changed => changed?,
        }
    }
    if needs_force {
        client.force_removal(old, successor).await?;
    }

    for (name, version) in lost {
        tracing::warn!(
            target: ADVICE,
            "version {version} of the release {name} is lost, because the removed node had the \
             only copy"
        );
    }
    let end = Instant::now() + timeout;
    let mut cleared = BTreeSet::new();
    for &id in &kept {
        if wait_until_cleared(client, cluster, id, end).await {
            cleared.insert(id);
            tracing::warn!(
                target: ADVICE,
                "node {id} no longer counts as diverged: its state is now that of the cluster"
            );
        } else {
            tracing::warn!(
                target: ADVICE,
                "node {id} has not confirmed that it answers again, which needs a leader of 0.1.6 \
                 or later: if `octopii cluster status` still calls it diverged, stop it, and keep \
                 its state with `octopii cluster recover`"
            );
        }
    }
    let object = json!({
        "ok": true,
        "may_lose_writes": may_lose_writes,
        "no_longer_diverged": cleared,
        "still_diverged": &kept - &cleared,
    });
    output.result("ok", &object);
    Ok(())
}

/// Returns whether the member `id` says before `end` that it no longer counts as diverged.
async fn wait_until_cleared(
    client: &Client,
    cluster: &ClusterStatus,
    id: NodeId,
    end: Instant,
) -> bool {
    let Some((addr, _)) = cluster.answering_at().find(|(_, node)| node.node_id == id) else {
        return false;
    };
    loop {
        match client.report_of(addr).await {
            Ok(report) => {
                let verdict = cluster.verdict(None, &[report]);
                if !verdict.standing.diverged.contains(&id) {
                    return true;
                }
            }
            Err(status) => tracing::debug!("cannot get the report of node {id}: {status}"),
        }
        if Instant::now() >= end {
            return false;
        }
        sleep(PAUSE).await;
    }
}

fn warn_of_loss(causes: &str) {
    tracing::warn!(
        target: ADVICE,
        "the forced change can lose acknowledged writes, because the remaining voters are not \
         known to have a good state: {causes}"
    );
}
