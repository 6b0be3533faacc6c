//! Tests that commands, replies and states of replicated types stay as they are, or fail without an
//! effect.

#[path = "../../../octopii-rpc/tests/it/samples.rs"]
#[expect(unused_macros, unused_imports, reason = "this test combines all types in one")]
mod samples;

use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii::rpc::{Bincode, Codec};
use octopii::{ConsensusError, Replicated};
use octopii_testkit::{eventually, simulated};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::de::DeserializeOwned;
use serde::ser::Error;
use serde::{Deserialize, Serialize, Serializer};

use self::samples::{
    Adjacent, Exotic, External, Flat, Internal, Labelled, OneWay, Order, Pair, Sample, Untagged,
};
use crate::evolution::{assert_rejected, configs, start};
use crate::fixture;

/// Keeps every command, and returns it as the reply.
#[derive(Clone, Serialize, Deserialize)]
struct List<T>(Vec<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Replicated for List<T> {
    type Command = T;
    type Reply = T;

    fn apply(&mut self, value: T) -> T {
        self.0.push(value.clone());
        value
    }
}

#[simulated]
async fn random_values_arrive_equal_and_survive_a_snapshot() {
    type All = (
        Order,
        Flat,
        Internal,
        Adjacent,
        Untagged,
        External,
        OneWay,
        Labelled,
        Exotic,
        serde_json::Value,
    );
    fn any<T: Sample>(rng: &mut StdRng) -> T {
        T::random(rng)
    }
    let (configs, _dirs) = configs(1, 10);
    let r = &mut StdRng::seed_from_u64(23);
    let (node, mut sent) = (start::<List<All>>(&configs[0]).await, Vec::new());
    for _ in 0..100 {
        let value: All =
            (any(r), any(r), any(r), any(r), any(r), any(r), any(r), any(r), any(r), any(r));
        assert_eq!(node.propose(value.clone()).await.as_ref(), Ok(&value));
        sent.push(value);
    }
    eventually("a purge", async || node.consensus_status().unwrap().purged).await;
    node.shutdown().await;
    let node = start::<List<All>>(&configs[0]).await;
    assert_eq!(node.read(|list| list.0.clone()).await, Ok(sent));
}

/// Decoding takes the first variant for both, and drops `note`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Ambiguous {
    Plain { amount: u32 },
    Noted { amount: u32, note: String },
}

fn noted() -> Ambiguous {
    Ambiguous::Noted { amount: 1, note: "rent".into() }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Filter {
    All,
    Not(Box<Filter>),
}

#[simulated]
async fn bad_commands_have_no_effect() {
    let (configs, _dirs) = configs(1, 100_000);
    type Command = Result<Filter, (Ambiguous, Pair)>;
    let node = start::<List<Command>>(&configs[0]).await;
    // A client outside the cluster sends and receives bincode.
    let all = Bincode::encode(&Command::Ok(Filter::All)).unwrap();
    assert_eq!(node.deref().propose(all.clone()).await.unwrap(), all);
    node.propose(Ok(Filter::All)).await.unwrap().unwrap();

    let before = node.consensus_status().unwrap().last_log;
    assert_rejected(node.propose(Err((noted(), Pair(1, Some(2))))).await, &["note"]);
    assert_rejected(
        node.propose(Err((Ambiguous::Plain { amount: 1 }, Pair(1, None)))).await,
        &["tuple"],
    );
    assert_rejected(
        node.deref().propose([vec![0], vec![1; 100_000], vec![0]].concat()).await,
        &["nested"],
    );
    assert_rejected(node.deref().propose("junk").await, &["does not fit"]);
    assert_eq!(node.consensus_status().unwrap().last_log, before);
    node.shutdown().await;
    assert_eq!(start::<List<Command>>(&configs[0]).await.read(|list| list.0.len()).await, Ok(2));
}

#[simulated]
async fn size_limit_is_that_of_bincode() {
    let (configs, _dirs) = configs(1, 100_000);
    let mut config = configs[0].clone();
    config.raft.max_command = 1000;
    let node = start::<List<Vec<u8>>>(&config).await;
    assert_eq!(node.propose(vec![255; 990]).await, Ok(vec![255; 990]));
    assert!(matches!(node.propose(vec![255; 1001]).await, Err(ConsensusError::TooLarge { .. })));
}

/// Builds values that its own types cannot carry.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Careless(Vec<Ambiguous>);

#[derive(Debug, Deserialize)]
struct Unencodable;

impl Serialize for Unencodable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("the reply is secret"))
    }
}

impl Replicated for Careless {
    type Command = ();
    type Reply = Unencodable;

    fn apply(&mut self, (): ()) -> Unencodable {
        self.0.push(noted());
        Unencodable
    }
}

#[simulated]
async fn bad_reply_fails_its_caller_and_bad_snapshot_keeps_the_log() {
    let (configs, _dirs) = configs(1, 2);
    let node = start::<Careless>(&configs[0]).await;
    for _ in 0..20 {
        let error = node.propose(()).await.unwrap_err();
        assert!(
            matches!(&error, ConsensusError::UnknownReply(why) if why.contains("secret")),
            "{error}"
        );
        // The node looks for a due snapshot every 20 ms.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(node.consensus_status().unwrap().purged, None);
    node.shutdown().await;
    let node = start::<Careless>(&configs[0]).await;
    assert_eq!(node.read(|state| state.0.clone()).await, Ok(vec![noted(); 20]));
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Gated(u32, #[serde(skip)] Arc<Mutex<()>>);

impl Replicated for Gated {
    type Command = ();
    type Reply = u32;

    fn apply(&mut self, (): ()) -> u32 {
        drop(self.1.lock());
        self.0 += 1;
        self.0
    }
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock blocks the leader")]
async fn leader_with_a_blocked_apply_hands_over() {
    let (mut configs, _dirs) = configs(3, 100_000);
    configs[0].raft.request_timeout = Duration::from_secs(2);
    let mut nodes = Vec::new();
    for config in &configs {
        nodes.push(start::<Gated>(config).await);
    }
    assert_eq!(nodes[1].propose(()).await, Ok(1));
    fixture::lead(&nodes[0]).await;
    let gate =
        eventually("a read", async || nodes[0].read(|state| Arc::clone(&state.1)).await).await;
    let held = gate.lock().unwrap();
    assert_eq!(nodes[1].propose(()).await, Ok(2), "the retry at the next leader is applied once");
    drop(held);
    eventually("the old leader", async || nodes[0].read(|state| state.0).await == Ok(2)).await;
}
