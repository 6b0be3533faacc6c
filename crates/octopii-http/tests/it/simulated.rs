//! Tests that depend on timers or elections, on virtual time. Their nodes have no HTTP port,
//! because a server needs TCP and a thread of its own.

use std::net::SocketAddr;

use octopii::identity::{ClusterAuthority, PeerRole, Rights};
use octopii::kv::WatchError;
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_http::internal::prometheus_text;
use octopii_testkit::{DEADLINE, SimDisk, eventually, loopback, simulated};
use octopii_transport::EndpointOptions;
use tokio::time::timeout;

use crate::rights::now;

async fn start_cluster(authority: &ClusterAuthority, count: u64) -> Vec<OctopiiNode> {
    let runtime = OctopiiRuntime::from_executor(loopback::executor());
    let addr = |id: u64| SocketAddr::from(([127, 0, 0, id as u8], 4400));
    let mut nodes = Vec::new();
    for id in 1..=count {
        let config = Config {
            bind: addr(id),
            node_id: Some(id),
            members: (1..=count).map(|id| (id, addr(id).into())).collect(),
            identity: IdentitySource::Identity(authority.issue(id).unwrap()),
            ..Config::new("/data")
        };
        let builder = OctopiiNode::builder(config)
            .vfs(SimDisk::new(id).vfs())
            .socket(loopback::bind(addr(id)).unwrap(), rand::random());
        nodes.push(builder.start(&runtime).await.unwrap());
    }
    nodes[0].wait_for_leader(DEADLINE).await.unwrap();
    nodes
}

/// Returns the position of the leader, as soon as it reports `count` spare voters.
async fn leader_with_spare_voters(nodes: &[OctopiiNode], count: usize) -> usize {
    let line = format!("\noctopii_spare_voters {count}\n");
    eventually(&line, async || {
        let at = nodes.iter().position(OctopiiNode::is_leader)?;
        prometheus_text(&nodes[at].metrics().await).contains(&line).then_some(at)
    })
    .await
}

/// A new leader has never heard from its predecessor, so it cannot know what that node lacks.
#[simulated]
async fn dead_leader_has_no_lag_and_is_not_spare() {
    let mut nodes = start_cluster(&ClusterAuthority::generate().unwrap(), 3).await;
    let old = nodes.remove(leader_with_spare_voters(&nodes, 1).await);
    let dead = old.local_addr();
    loopback::drop_where(move |from, to, _| from == dead || to == dead);

    let new = &nodes[leader_with_spare_voters(&nodes, 0).await];
    new.kv().put("key", "value").await.unwrap();
    let text = prometheus_text(&new.metrics().await);
    let has_lag = |node: &OctopiiNode| {
        text.contains(&format!("lag_entries{{member=\"{}\"}}", node.node_id()))
    };
    assert!(nodes.iter().all(has_lag), "{text}");
    assert!(!has_lag(&old), "{text}");
}

#[simulated]
async fn certificate_is_cut_off_at_its_end() {
    let authority = ClusterAuthority::generate().unwrap();
    let nodes = start_cluster(&authority, 1).await;
    let end = now() + 5;
    let identity =
        authority.issue_with(10, PeerRole::Client, &Rights::default().until(end)).unwrap();
    let endpoint = loopback::endpoint(&identity, EndpointOptions::default());
    let addresses = vec![nodes[0].local_addr().into()];
    let client = Client::on_endpoint(endpoint, addresses, DEADLINE, &Config::default());
    let mut watch = client.kv().watch("key").await.unwrap();

    eventually("the connection ends with the certificate", async || {
        let answer = client.kv().revision().await;
        answer.is_err_and(|status| status.message.contains("this node has expired"))
    })
    .await;
    assert!((end + 1..end + 25).contains(&now()), "cut off at {}, not at {end}", now());

    let ending = async {
        loop {
            match watch.next().await.unwrap().unwrap_err() {
                WatchError::Interrupted(_) => {}
                error => return error,
            }
        }
    };
    let error = timeout(DEADLINE, ending).await.expect("the watch outlives the certificate");
    assert!(
        matches!(&error, WatchError::Refused(status) if status.code == Code::PermissionDenied),
        "{error}"
    );
}
