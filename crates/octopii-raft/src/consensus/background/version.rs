//! Turns the cluster version into events, because its rise ends the way back to an older release.

use octopii_transport::EventKind;

use crate::network::member_client::MemberNetwork;

/// Runs until it is cancelled. `is_member` is whether this node has started with a membership.
pub(crate) async fn run(network: MemberNetwork, is_member: bool) {
    let record =
        |message: String| network.endpoint.monitor().record(EventKind::ClusterVersion, message);
    // A node without a membership has yet to learn the version of its cluster.
    let mut known = is_member.then(|| network.machine.version().number);
    if let Some(known) = known {
        record(format!("the cluster version is {known}"));
    }
    loop {
        network.machine.version_changed.notified().await;
        let now = network.machine.version().number;
        match known.replace(now) {
            None => record(format!("the cluster version is {now}")),
            Some(before) if now > before => record(format!(
                "the cluster version has risen from {before} to {now}, so the cluster uses newer \
                 data formats: an Octopii that is too old for these formats can no longer start on \
                 this data or join the cluster"
            )),
            Some(_) => {}
        }
    }
}
