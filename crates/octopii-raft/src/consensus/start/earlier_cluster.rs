//! Keeps a node that lost its log from serving a second, empty cluster.
//!
//! The first node of a cluster starts as its only member. With the same command and an empty disk,
//! it would form a cluster again. The members of the earlier cluster still send requests to it, for
//! the incarnation of its lost log. Such a request prevents the formation. If the request arrives
//! too late for that, it stops the node. The log records the request, so a restart changes nothing.
//!
//! This applies only until the first change of the membership. A restore, a recovery and a join are
//! such changes. Therefore a forgotten member of an old cluster cannot stop a cluster that an
//! operator has built in its place.

use crate::core::shutdown;
use crate::log::store::LogStore;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;

/// Waits until the members of an earlier cluster would have called this node. Returns at once if
/// its log is not blank, and as soon as a member calls.
pub(crate) async fn wait_for_call(local: &LocalNode, network: &MemberNetwork, log: &LogStore) {
    if log.is_blank() {
        // `silent_members` needs up to three times the patience for a call, and an election can
        // come first.
        let _ = tokio::time::timeout(5 * network.patience(), local.wait_for_earlier_member()).await;
    }
}

/// Records the call of an earlier member, and stops consensus if this node has formed a cluster.
pub(crate) async fn stop_second_cluster(local: LocalNode, log: LogStore) {
    let member = local.wait_for_earlier_member().await;
    let recording = async {
        if let Err(error) = log.save_earlier_member(member).await {
            tracing::warn!(
                "cannot record that node {member} belongs to an earlier cluster: {error}"
            );
        }
    };
    let stopping = async {
        local.wait_while(|| local.second_cluster().is_none()).await;
        if let Some(error) = local.second_cluster() {
            shutdown(&local.raft).await;
            tracing::error!("{error}");
        }
    };
    tokio::join!(biased; recording, stopping);
}
