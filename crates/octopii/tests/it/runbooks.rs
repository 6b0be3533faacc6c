//! Tests of the steps with which an operator repairs a cluster, with a store that is slow to copy
//! or hardly fits.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii::identity::PeerRole;
use octopii::internal::local_authority;
use octopii::kv::WatchError;
use octopii::raft::MembershipChange;
use octopii::vfs::{RealVfs, Vfs, VfsLayer};
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, testing};
use octopii_testkit::{eventually, simulated};
use tokio::time::{Instant, sleep};

use crate::fixture;

const VALUE_BYTES: usize = 100_000;

async fn fill(node: &OctopiiNode, keys: usize) {
    for key in 0..keys {
        node.kv().put(key.to_string(), vec![7; VALUE_BYTES]).await.unwrap();
    }
}

fn operator(nodes: &[Config], timeout: Duration) -> Client {
    let IdentitySource::LocalAuthority(dir) = &nodes[0].identity else { unreachable!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Operator);
    fixture::client(&identity.unwrap(), nodes.iter().map(|node| node.bind), timeout)
}

/// A disk that always has this many bytes free.
#[derive(Debug)]
struct FreeSpace(u64);

impl VfsLayer for FreeSpace {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, _: &Path) -> std::io::Result<u64> {
        Ok(self.0)
    }
}

/// Beside the 16 MiB of the log, the import of a file needs twice its size.
#[simulated]
async fn repair_needs_no_room_for_the_whole_snapshot_file() {
    let cluster = fixture::cluster(2).await;
    fill(&cluster[0], 60).await;
    // This writes a checkpoint, which the small disk would not permit.
    drop(cluster[1].backup().await.unwrap());
    cluster[1].shutdown().await;

    let config = cluster.configs()[1].clone();
    let request = config.data_dir.join("state/repair");
    std::fs::write(&request, "").unwrap();
    let builder = fixture::builder(config).vfs(Arc::new(FreeSpace(24 << 20)));
    let repaired = builder.start(&fixture::runtime()).await.unwrap();

    assert!(!request.exists());
    for key in 0..60 {
        let value = eventually("a read", async || repaired.kv().get(key.to_string()).await).await;
        assert_eq!(value.map(|value| value.len()), Some(VALUE_BYTES));
    }

    // The history has stayed behind, to save space.
    let latest = repaired.kv().revision().await.unwrap();
    let change = repaired.kv().watch("").from(latest).await.unwrap().next().await;
    assert!(matches!(change, Some(Err(WatchError::Compacted { .. }))), "{change:?}");
}

#[simulated]
async fn new_voter_has_the_whole_timeout_to_copy_the_store() {
    for change in
        [MembershipChange::Promote { id: 2 }, MembershipChange::Replace { old: 1, new: 2 }]
    {
        let dirs = testing::configs(2);
        let mut configs = dirs.to_vec();
        configs[0].members.remove(&2);
        configs[1].members.clear();
        let raft = &mut configs[0].raft;
        raft.snapshot_every = 5;
        raft.keep_bytes = 0;
        raft.snapshot_rate = 50_000;
        let first = fixture::start(configs[0].clone()).await.unwrap();
        fill(&first, 20).await;
        sleep(Duration::from_secs(5)).await;
        let second = fixture::start(configs[1].clone()).await.unwrap();
        first.add_learner(2, configs[1].bind).await.unwrap();

        let begun = Instant::now();
        let short = Duration::from_secs(15);
        let refusal = operator(&configs[..1], short).change_membership(&change).await.unwrap_err();
        assert_eq!(refusal.code, Code::FailedPrecondition, "{refusal}");
        assert!(begun.elapsed() >= short, "{:?}: {refusal}", begun.elapsed());

        operator(&configs[..1], Duration::from_secs(600)).change_membership(&change).await.unwrap();
        second.current_revision().await.unwrap();
        let members = second.consensus_status().unwrap().members;
        assert!(members.iter().any(|member| member.id == 2 && member.voter), "{members:?}");
    }
}

#[simulated]
async fn errors_name_a_missing_quorum_and_all_silent_nodes() {
    let cluster = fixture::cluster(3).await;
    fixture::lead(&cluster[0]).await;
    cluster[1].shutdown().await;
    cluster[2].shutdown().await;

    // The node gives up after the first timeout, and before the second one.
    for seconds in [3, 60] {
        let client = operator(cluster.configs(), Duration::from_secs(seconds));
        let removal = client.change_membership(&MembershipChange::Remove { id: 2 }).await;
        for error in [removal.unwrap_err(), client.kv().put("k", "v").await.unwrap_err()] {
            assert!(error.message.contains("quorum"), "{error}");
        }
    }

    cluster[0].shutdown().await;
    let client = operator(cluster.configs(), Duration::from_secs(3));
    let error = client.kv().get("k").await.unwrap_err();
    for config in cluster.configs() {
        assert!(error.message.contains(&config.bind.to_string()), "{error}");
    }
}
