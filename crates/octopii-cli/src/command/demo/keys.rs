//! Writes keys to three nodes and reads them back from each.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use octopii::OctopiiNode;
use octopii::raft::{KvCommand, KvQuery, KvResponse};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{DemoCluster, claim_failed};
use crate::args::Sabotage;
use crate::exit::Failure;

/// Acknowledged keys with their values. They must never be lost.
pub(super) type Acknowledged = BTreeMap<String, String>;

const KEYS: usize = 1_000;
const WRITERS: usize = 32;

pub(super) async fn show(
    demo: &DemoCluster<'_>,
    sabotage: Option<Sabotage>,
) -> Result<Acknowledged, Failure> {
    let started = Instant::now();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let node = demo.node.clone();
        writers.spawn(async move {
            let mut acknowledged = Acknowledged::new();
            for n in (writer..KEYS).step_by(WRITERS) {
                let (key, value) = (format!("key-{n:05}"), format!("value-{n}"));
                put(&node, &key, &value)
                    .await
                    .map_err(|e| claim_failed(format!("{key} is replicated: {e}")))?;
                acknowledged.insert(key, value);
            }
            Ok::<_, Failure>(acknowledged)
        });
    }
    let mut acknowledged = Acknowledged::new();
    while let Some(written) = writers.join_next().await {
        acknowledged.extend(written.map_err(Failure::failed)??);
    }
    let duration = started.elapsed();
    if sabotage == Some(Sabotage::AcknowledgedKey) {
        demo.client.delete(b"key-00007").await?;
    }
    for (id, addr) in &demo.cluster.members {
        check(demo, &acknowledged, &format!("node {id}"), *addr).await?;
    }
    demo.print_checked(
        format_args!(
            "{WRITERS} writers put {} keys in {duration:.2?}; each is durable on a majority, and every node returns all of them",
            acknowledged.len()
        ),
        &json!({ "event": "keys", "acknowledged": acknowledged.len(), "seconds": duration.as_secs_f64() }),
    );
    Ok(acknowledged)
}

pub(super) async fn put(node: &OctopiiNode, key: &str, value: &str) -> Result<(), octopii::ConsensusError> {
    let command = KvCommand::Put { key: key.as_bytes().to_vec(), value: value.as_bytes().to_vec() };
    node.propose(command.encode()).await.map(|_| ())
}

/// Checks that one node returns every acknowledged key with its value.
pub(super) async fn check(
    demo: &DemoCluster<'_>,
    acknowledged: &Acknowledged,
    node: &str,
    addr: SocketAddr,
) -> Result<(), Failure> {
    let found = read_all(demo, addr).await.map_err(|e| claim_failed(format!("{node} answers reads: {e}")))?;
    for (key, value) in acknowledged {
        match found.get(key) {
            Some(found) if found == value => {}
            Some(other) => {
                return Err(claim_failed(format!("{node} has {key} = {value}, but it has {other}")));
            }
            None => {
                return Err(claim_failed(format!("{node} has every acknowledged key, but {key} is missing")));
            }
        }
    }
    Ok(())
}

/// Reads all keys through one node. The reads are linearizable.
async fn read_all(demo: &DemoCluster<'_>, addr: SocketAddr) -> Result<Acknowledged, octopii::Status> {
    let mut found = Acknowledged::new();
    let mut start = Vec::new();
    loop {
        let query = KvQuery::Range { start: start.clone(), end: None, limit: 1_000 };
        let answer = demo.client.query_at(addr, query.encode()).await?;
        let Ok(KvResponse::Entries { entries, more }) = KvResponse::decode(&answer) else {
            return Err(octopii::Status::new(octopii::Code::DataLoss, "the answer is not a list of entries"));
        };
        if let Some((last, _)) = entries.last() {
            start = [last.as_slice(), &[0]].concat();
        }
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        found.extend(entries.into_iter().map(|(key, value)| (text(key), text(value))));
        if !more {
            return Ok(found);
        }
    }
}
