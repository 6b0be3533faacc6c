//! Tests of a leader that is replaced while it checks a request. Its answer must send the caller to
//! its successor.

use std::pin::pin;
use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_testkit::{DEADLINE, eventually, simulated};
use tokio::time::timeout;

use crate::cluster::{Cluster, Node, disconnect, reconnect, without_elections};

/// The leader waits eight heartbeat intervals for a member that does not answer.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Three voters, and a learner that does not hear from the second leader.
struct Scene {
    _cluster: Cluster,
    first: Node,
    second: Node,
    third: Node,
    learner: Node,
}

impl Scene {
    /// Returns when the first node leads, but cannot reach the third one.
    async fn start() -> Self {
        let config = RaftConfig { heartbeat_interval: HEARTBEAT, ..without_elections() };
        let (mut cluster, mut nodes) = Cluster::of_three(config).await;
        let first = nodes.remove(0);
        let second = nodes.remove(0);
        let third = nodes.remove(0);
        let learner = cluster.start(4).await;
        first.consensus.add_learner(4, learner.addr()).await.unwrap();
        assert_eq!(learner.get("key").await, None);
        assert_eq!(second.get("key").await, None);

        disconnect(&first, &third);
        disconnect(&second, &learner);
        Self { _cluster: cluster, first, second, third, learner }
    }

    async fn replace_leader(&self) {
        self.first.consensus.transfer_leader(self.second.id).await.unwrap();
        eventually("the second leader", async || self.second.consensus.is_leader()).await;
    }
}

#[simulated]
async fn deposed_leader_refuses_no_change() {
    let scene = Scene::start().await;
    // This change needs the third voter, which only the second leader reaches.
    let mut removing = pin!(scene.learner.consensus.remove(scene.first.id));
    assert!(timeout(HEARTBEAT, &mut removing).await.is_err());

    scene.replace_leader().await;
    let early = timeout(9 * HEARTBEAT, &mut removing).await;
    assert!(early.is_err(), "{early:?}");

    reconnect(&scene.second, &scene.learner);
    timeout(DEADLINE, removing).await.unwrap().unwrap();
}

#[simulated]
async fn deposed_leader_confirms_no_transfer() {
    let scene = Scene::start().await;
    let mut transferring = pin!(scene.learner.consensus.transfer_leader(scene.third.id));
    assert!(timeout(HEARTBEAT, &mut transferring).await.is_err());

    scene.replace_leader().await;
    reconnect(&scene.first, &scene.third);
    let early = timeout(5 * HEARTBEAT, &mut transferring).await;
    assert!(early.is_err(), "{early:?}");

    reconnect(&scene.second, &scene.learner);
    timeout(DEADLINE, transferring).await.unwrap().unwrap();
    eventually("the third leader", async || scene.third.consensus.is_leader()).await;
}
