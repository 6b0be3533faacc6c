//! Tests of replicated serde types, and of the key-value handle of nodes and clients.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii::internal::local_authority;
use octopii::{Code, Config, Replica, Replicated, testing};
use octopii_testkit::simulated;
use serde::{Deserialize, Serialize};

use crate::fixture;

#[derive(Default, Clone, Serialize, Deserialize)]
struct Counters(BTreeMap<String, u64>);

impl Replicated for Counters {
    type Command = (String, u64);
    type Reply = Result<u64, String>;

    fn apply(&mut self, (name, amount): (String, u64)) -> Self::Reply {
        if amount == 0 {
            return Err(format!("{name}: nothing to add"));
        }
        let count = self.0.entry(name).or_default();
        *count += amount;
        Ok(*count)
    }
}

async fn start(config: &Config) -> Replica<Counters> {
    fixture::builder(config.clone())
        .replicate(Counters::default())
        .start(&fixture::runtime())
        .await
        .unwrap()
}

#[simulated]
async fn replicated_state_survives_restarts() {
    let configs = testing::configs(3);
    let configs: Vec<Config> = configs
        .iter()
        .map(|config| {
            let mut config = config.clone();
            // The nodes take snapshots during the test and purge the entries before them.
            (config.raft.snapshot_every, config.raft.keep_bytes) = (20, 0);
            config
        })
        .collect();
    let mut replicas = Vec::new();
    for config in &configs {
        replicas.push(start(config).await);
    }
    for i in 1..=50 {
        let replica = &replicas[i % 3];
        assert_eq!(replica.propose(("a".into(), 2)).await.unwrap(), Ok(2 * i as u64));
    }
    assert_eq!(
        replicas[0].propose(("a".into(), 0)).await.unwrap(),
        Err("a: nothing to add".into())
    );
    for replica in &replicas {
        assert_eq!(
            replica.read(|counters| counters.0["a"]).await.unwrap(),
            100,
            "the read is not linearizable"
        );
        assert!(replica.consensus_status().unwrap().snapshot.is_some());
    }
    for replica in replicas.drain(..) {
        replica.shutdown().await;
    }
    for config in &configs {
        replicas.push(start(config).await);
    }
    assert_eq!(replicas[1].propose(("a".into(), 1)).await.unwrap(), Ok(101));
    // This state machine cannot decode commands of the key-value store.
    let error = replicas[0].kv().put("key", "value").await.unwrap_err();
    assert_eq!(error.code, Code::FailedPrecondition, "{error}");
    assert_eq!(replicas[2].read(|counters| counters.0.len()).await.unwrap(), 1);
    for replica in &replicas {
        replica.shutdown().await;
    }
}

#[tokio::test]
async fn nodes_and_clients_share_the_key_value_handle() {
    let cluster = fixture::cluster(3).await;
    let octopii::IdentitySource::LocalAuthority(dir) = &cluster.configs()[0].identity else {
        panic!()
    };
    let authority = local_authority(&octopii::vfs::RealVfs, dir).unwrap();
    let identity = authority.issue_as(1_000, octopii::identity::PeerRole::Client).unwrap();
    let addresses = cluster.iter().map(|node| node.local_addr());
    let client = fixture::client(&identity, addresses, Duration::from_secs(30));
    let (near, far) = (cluster[0].kv(), client.kv());
    assert_eq!(near.put("a", "1").await.unwrap(), 2, "an empty store has revision 1");
    assert_eq!(far.get("a").await.unwrap().as_deref(), Some(&b"1"[..]));
    assert!(far.compare_and_set("a", Some(b"1"), Some(b"2")).await.unwrap());
    assert!(!near.compare_and_set("a", Some(b"1"), Some(b"3")).await.unwrap());
    assert_eq!(near.delete("a").await.unwrap().as_deref(), Some(&b"2"[..]));
    assert_eq!(far.get("a").await.unwrap(), None);
    client.close().await;
    cluster.shutdown().await;
}
