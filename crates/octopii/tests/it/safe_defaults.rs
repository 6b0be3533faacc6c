//! Ordinary programs that must not lose data without an error.

use octopii::kv::KeyRange;
use octopii::{Code, Replicated, testing};
use octopii_testkit::simulated;
use serde::{Deserialize, Serialize};

use crate::fixture;

#[simulated]
async fn only_delete_all_removes_every_key() {
    let cluster = fixture::cluster(1).await;
    let kv = cluster[0].kv();
    kv.put("orders/1", "paid").await.unwrap();
    assert_eq!(kv.delete_range("").await.unwrap_err().code, Code::InvalidArgument);
    let transaction = kv.transaction().put("other", "").delete_range(KeyRange::prefix(""));
    assert_eq!(transaction.commit().await.unwrap_err().code, Code::InvalidArgument);
    assert_eq!(kv.delete_all().await.unwrap().deleted, 1);
}

#[simulated]
async fn the_release_of_a_lost_lock_fails() {
    let cluster = fixture::cluster(3).await;
    let first = cluster[0].kv().lock("nightly").await.unwrap();
    cluster[1].kv().delete("locks/nightly").await.unwrap();
    let second = cluster[1].kv().lock("nightly").await.unwrap();
    assert_eq!(first.release().await.unwrap_err().code, Code::Aborted);
    second.release().await.unwrap();
}

#[derive(Clone, Serialize, Deserialize)]
struct Stock(u64);

impl Replicated for Stock {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, delivered: u64) -> u64 {
        self.0 += delivered;
        self.0
    }
}

#[simulated]
async fn members_with_different_initial_states_notice_it() {
    let (configs, runtime) = (testing::configs(3), fixture::runtime());
    let mut nodes = Vec::new();
    for (config, initial) in configs.iter().zip([100, 100, 50]) {
        let builder = fixture::builder(config.clone()).replicate(Stock(initial));
        nodes.push(builder.start(&runtime).await.unwrap());
    }

    let refusal = nodes[0].joined().await.unwrap_err();
    assert!(refusal.to_string().contains("begins with another state"), "{refusal}");
    assert!(nodes[2].propose(1).await.is_err());
}
