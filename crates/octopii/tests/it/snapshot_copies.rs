//! Tests of the snapshot of a large replicated type.

use std::collections::HashMap;

use octopii::{Replicated, testing};
use octopii_testkit::simulated;
use serde::{Deserialize, Serialize};

use crate::fixture::replicas;

#[derive(Default, Clone, Serialize, Deserialize)]
struct Catalog(HashMap<String, File>);

#[derive(Clone, Serialize, Deserialize)]
struct File {
    size: u64,
    holders: Vec<u8>,
    #[serde(skip_deserializing)]
    is_lost: bool,
}

impl Replicated for Catalog {
    /// Whether one file gets a value that its decoding loses.
    type Command = bool;
    type Reply = ();

    fn apply(&mut self, has_loss: bool) {
        for size in 0..50_000 {
            let file = File { size, holders: vec![1, 2, 3], is_lost: has_loss && size == 7 };
            self.0.insert(format!("photos/{size:06}.jpg"), file);
        }
    }
}

/// A simulated test has a process of its own.
#[cfg(target_os = "linux")]
#[simulated]
async fn snapshot_needs_one_copy_and_its_encoding() {
    let kib = |field: &str| -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let configs = testing::configs(1);
    let node = replicas::<Catalog>(&configs).await.remove(0);
    // The code of a snapshot takes memory too.
    node.backup().await.unwrap();
    let empty = kib("VmRSS");
    node.propose(false).await.unwrap();
    let full = kib("VmRSS");
    node.backup().await.unwrap();

    let state = full - empty;
    let more = kib("VmHWM") - full;
    assert!(more < 2 * state, "a state of {state} KiB needed {more} KiB more");
}

#[simulated]
async fn large_state_that_does_not_survive_its_encoding_gets_no_snapshot() {
    let configs = testing::configs(1);
    let node = replicas::<Catalog>(&configs).await.remove(0);
    node.propose(true).await.unwrap();
    assert!(node.backup().await.is_err(), "the loss went unnoticed");
}
