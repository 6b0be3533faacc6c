//! `octopii cluster remove` and `replace` with `--force`.

use std::collections::BTreeSet;

use octopii::internal::ChangeDelay;
use octopii::raft::MembershipChange;
use octopii::{Client, NodeId};
use serde_json::json;

use crate::exit::Failure;
use crate::members::ClusterStatus;
use crate::output::Output;
use crate::output::log::ADVICE;

/// Removes the member `old`, and gives its vote to a `successor`. Names what the cluster loses.
pub(super) async fn force(
    client: &Client,
    output: Output,
    cluster: &ClusterStatus,
    old: NodeId,
    successor: Option<NodeId>,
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

    let lost = client.releases().give_up(old).await?;
    // The leader must still refuse a loss of which this command has not warned.
    let mut needs_force = is_suspect;
    if !needs_force {
        let change = match successor {
            Some(new) => MembershipChange::Replace { old, new },
            None => MembershipChange::Remove { id: old },
        };
        match client.change_membership(&change).await {
            Err(refusal) if ChangeDelay::of(&refusal) == Some(ChangeDelay::Unconfirmed) => {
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
    for id in &kept {
        tracing::warn!(
            target: ADVICE,
            "node {id} no longer counts as diverged: its state is now that of the cluster"
        );
    }
    output
        .result("ok", &json!({ "ok": true, "may_lose_writes": may_lose_writes, "diverged": kept }));
    Ok(())
}

fn warn_of_loss(causes: &str) {
    tracing::warn!(
        target: ADVICE,
        "the forced change can lose acknowledged writes, because the remaining voters are not \
         known to have a good state: {causes}"
    );
}
