//! `octopii send --to-all`: finds the members, and a way to each of them.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use octopii::raft::Member;
use octopii::{Address, Client};
use octopii_ssh::internal::{PeerName, StopSignal};

use crate::context::CommandContext;
use crate::delivery::{Delivery, Route};
use crate::exit::Failure;
use crate::members::ClusterStatus;
use crate::plan::SendPlan;

/// Time limit for asking nodes for the members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Replaces the nodes in the route of the plan with the members of their cluster, and opens the
/// route.
pub(crate) async fn open(
    cx: &mut CommandContext,
    plan: &mut SendPlan,
) -> Result<(Delivery, StopSignal), Failure> {
    let Route::Peers { peers, identity, .. } = &mut plan.route else {
        unreachable!("--to-all has a route to peers");
    };
    let client = cx.client(peers, identity.as_deref(), MEMBERS_TIMEOUT)?;
    let cluster = ClusterStatus::query(&client).await?;
    let hidden = hidden_members(&client, &cluster).await;
    cx.close().await;
    if cluster.members.is_empty() {
        let message =
            "the nodes that answer do not belong to a cluster: name the peers instead of --to-all";
        return Err(Failure::failed(message));
    }
    let members: BTreeSet<_> = cluster.members.iter().map(|member| member.addr.clone()).collect();
    *peers = members.into_iter().collect();
    plan.check_quorum()?;
    let mut stop = StopSignal::listen()?;
    let mut delivery = plan.route.start(cx, &mut stop).await?;
    if !hidden.is_empty()
        && let Some((via, _)) = cluster.answering_at().find(|(_, node)| node.is_active())
        && let Delivery::Peers(_, peers) = &mut delivery
        && let Some(own) = cx.nodes.last()
    {
        let client = own.client_of(via.clone(), MEMBERS_TIMEOUT);
        let reaching = reach(&client, &hidden, peers);
        stop.guard("stopped before anything was sent", pin!(reaching)).await?;
    }
    Ok((delivery, stop))
}

/// Returns the members that run, but have not answered the command at their own address.
async fn hidden_members<'a>(client: &Client, cluster: &'a ClusterStatus) -> Vec<&'a Member> {
    let has_answered =
        |member: &Member| cluster.answers.get(&member.addr).is_some_and(Result::is_ok);
    let mut silent: Vec<_> =
        cluster.members.iter().filter(|member| !has_answered(member)).collect();
    if !silent.is_empty() {
        // Behind a balancer, a member that is cut off can have answered.
        client.prefer_quorum().await;
        // A dead member must not delay a transfer that needs only a quorum.
        let (verdict, _) = cluster.judge(client).await;
        silent.retain(|member| verdict.standing.running.contains(&member.id));
    }
    silent
}

/// Gives the `hidden` members among the `peers` the addresses that lead to them through the node of
/// the client.
async fn reach(client: &Client, hidden: &[&Member], peers: &mut [(PeerName, Address)]) {
    client.prefer_quorum().await;
    let reaching = peers.iter_mut().map(async |(_, address)| {
        let Some(member) = hidden.iter().find(|member| member.addr == *address) else { return };
        match client.reach(member).await {
            Ok(found) => *address = found.into(),
            // The transfer tries again, and reports the member.
            Err(status) => tracing::debug!("cannot reach node {}: {status}", member.id),
        }
    });
    join_all(reaching).await;
}
