//! Tests of a first node that has lost its data, and starts again as the only initial member.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_raft::internal::Survivor;
use octopii_raft::{BootstrapError, RaftConfig, Role, StartError};
use octopii_testkit::simulated;

use crate::cluster::{Cluster, Node, form, leader};

async fn form_alone(node: &Node) -> Result<(), BootstrapError> {
    node.consensus.bootstrap(BTreeMap::from([(node.id, node.addr())])).await
}

/// Forms a cluster of node 1 and a learner, stops both, and wipes node 1.
async fn wiped_with_absent_member() -> Cluster {
    let mut cluster = Cluster::new(RaftConfig::default());
    let (first, second) = (cluster.start(1).await, cluster.start(2).await);
    form(std::slice::from_ref(&first)).await;
    first.consensus.add_learner(2, second.addr()).await.unwrap();
    first.put("k", "earlier").await.unwrap();
    assert_eq!(second.get("k").await.as_deref(), Some("earlier"));
    second.stop().await;
    first.stop().await;
    cluster.wipe(1).await;
    cluster
}

/// Waits until `caller` has asked the first node about its membership, and has been refused.
async fn call_first_node(caller: &Node, first: &Node) {
    caller.endpoint.connect(first.addr()).await.unwrap();
    assert!(!caller.consensus.is_removed().await);
}

/// The members still have connections to the killed node, on which their requests are lost.
#[simulated]
async fn wiped_node_forms_no_cluster_while_members_run() {
    let mut cluster = Cluster::new(RaftConfig::default());
    cluster.idle_timeout = Duration::from_secs(600);
    let first = cluster.start(1).await;
    let others = [cluster.start(2).await, cluster.start(3).await];
    form(std::slice::from_ref(&first)).await;
    for node in &others {
        first.consensus.add_learner(node.id, node.addr()).await.unwrap();
        first.consensus.promote_learner(node.id).await.unwrap();
    }
    others[1].put("k", "v").await.unwrap();
    first.kill().await;
    cluster.wipe(1).await;

    let wiped = cluster.start(1).await;
    wiped.consensus.wait_for_earlier_cluster().await;
    assert_eq!(form_alone(&wiped).await, Err(BootstrapError::DataLost { node: 1 }));
    assert_eq!(wiped.consensus.status().last_log, None);
    leader(&others).await;
    assert_eq!(others[0].get("k").await.as_deref(), Some("v"));
}

#[simulated]
async fn second_cluster_stops_until_it_is_recovered() {
    let mut cluster = wiped_with_absent_member().await;
    let wiped = cluster.start(1).await;
    form_alone(&wiped).await.unwrap();
    wiped.put("k", "second").await.unwrap();

    let earlier = cluster.start(2).await;
    let reason =
        tokio::time::timeout(Duration::from_secs(20), wiped.consensus.stopped()).await.unwrap();
    assert!(reason.contains("second cluster") && reason.contains("cluster replace 1"), "{reason}");
    assert!(wiped.put("k", "late").await.is_err());
    assert!(wiped.consensus.current_revision().await.is_err());
    let addr = wiped.addr();
    wiped.stop().await;
    earlier.stop().await;

    // No member calls this time.
    let endpoint = cluster.bind(1).await;
    let refused = cluster.open(&endpoint, cluster.machine()).await;
    assert!(
        matches!(refused, Err(StartError::SecondCluster { node: 1, member: 2 })),
        "{refused:?}"
    );
    endpoint.close(Duration::ZERO).await;
    drop(endpoint);

    // The operator decides for the second cluster.
    let wal = cluster.open_log(&cluster.dir_of(1)).await;
    Survivor::form_new_cluster(&wal, &addr.into()).unwrap();
    drop(wal);
    let (recovered, earlier) = (cluster.start(1).await, cluster.start(2).await);
    call_first_node(&earlier, &recovered).await;
    assert_eq!(recovered.get("k").await.as_deref(), Some("second"));
    assert_eq!(recovered.consensus.status().role, Role::Leader);
}

#[simulated]
async fn forgotten_member_does_not_stop_a_rebuilt_cluster() {
    let mut cluster = wiped_with_absent_member().await;
    let (first, added) = (cluster.start(1).await, cluster.start(3).await);
    form_alone(&first).await.unwrap();
    first.consensus.add_learner(3, added.addr()).await.unwrap();
    let forgotten = cluster.start(2).await;
    call_first_node(&forgotten, &first).await;
    first.put("k", "rebuilt").await.unwrap();
    assert_eq!(first.consensus.status().role, Role::Leader);
}
