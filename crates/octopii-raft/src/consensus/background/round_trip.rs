//! Compares the round trips to other members with the configured timeouts.

use std::time::Duration;

use octopii_transport::{NodeId, Profile};

use crate::config::RaftConfig;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;

const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Number of consecutive slow round trips that cause a warning. A new connection has few samples.
const SLOW_LIMIT: u32 = 5;

/// Monitors the round trips until a member is too far away for the heartbeat interval. Then logs a
/// warning and returns.
pub(crate) async fn monitor_round_trips(local: LocalNode, network: MemberNetwork) {
    let mut slow = 0;
    while slow < SLOW_LIMIT {
        local.wait_while_alone().await;
        tokio::time::sleep(CHECK_EVERY).await;
        let Some((node, round_trip)) = farthest(&local, &network) else { continue };
        let Some(advice) = advice(&network.config, round_trip) else {
            slow = 0;
            continue;
        };
        slow += 1;
        if slow == SLOW_LIMIT {
            tracing::warn!(
                "a round trip to node {node} takes {} ms, which is too long for raft.heartbeat_interval = {} ms: elections and failed \
                 writes will follow. On every member, {advice}",
                round_trip.as_millis(),
                network.config.heartbeat_interval.as_millis()
            );
        }
    }
}

fn farthest(local: &LocalNode, network: &MemberNetwork) -> Option<(NodeId, Duration)> {
    let connections = network.endpoint.connections();
    // Without a membership, check every connection: nodes that are too far apart may fail to form a
    // cluster.
    let is_formed = local.membership().nodes().next().is_some();
    let members =
        connections.iter().filter(|c| !is_formed || local.member(c.peer.node_id).is_some());
    members.map(|c| (c.peer.node_id, c.min_rtt)).max_by_key(|(_, rtt)| *rtt)
}

/// Returns the settings to change for members that are a round trip of `round_trip` apart, or
/// `None` if the current settings fit.
///
/// A heartbeat takes a round trip and some processing, and must finish within the interval.
fn advice(config: &RaftConfig, round_trip: Duration) -> Option<String> {
    let fits = |config: &RaftConfig| round_trip * 2 <= config.heartbeat_interval;
    if fits(config) {
        None
    } else if fits(&RaftConfig::default().with_profile(Profile::Wan)) {
        Some("set profile = \"wan\" in the configuration".to_owned())
    } else {
        let heartbeat = round_trip.as_millis() * 2;
        Some(format!(
            "set raft.heartbeat_interval = \"{heartbeat}ms\", raft.election_timeout_min = \"{}ms\" and raft.election_timeout_max = \
             \"{}ms\" or more",
            heartbeat * 3,
            heartbeat * 5
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recommended_settings_fit_the_round_trip() {
        let (lan, wan) = (RaftConfig::default(), RaftConfig::default().with_profile(Profile::Wan));
        assert_eq!(advice(&lan, Duration::from_millis(20)), None);
        let far = advice(&lan, Duration::from_millis(80)).unwrap();
        assert!(far.contains("profile = \"wan\""), "{far}");
        assert_eq!(advice(&wan, Duration::from_millis(80)), None);
        // Exceeds the limit of the `wan` profile.
        let farther = advice(&wan, Duration::from_millis(2600)).unwrap();
        assert!(farther.contains("raft.heartbeat_interval = \"5200ms\""), "{farther}");
    }
}
