//! Writes keys to three nodes and reads them back from each.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::{StreamExt, TryStreamExt, stream};
use octopii::OctopiiNode;
use octopii::raft::{KvCommand, KvQuery, KvResponse};
use serde_json::json;
use tokio::time::Instant;

use super::{DemoCluster, claim_failed};
use crate::args::Sabotage;
use crate::exit::Failure;

/// Acknowledged keys with their values. They must never be lost.
pub(super) type AcknowledgedKeys = BTreeMap<String, String>;

const KEYS: usize = 1_000;
const WRITERS: usize = 32;

pub(super) async fn show(
    demo: &DemoCluster,
    sabotage: Option<Sabotage>,
) -> Result<AcknowledgedKeys, Failure> {
    let started = Instant::now();
    let write = async |n| {
        let key = format!("key-{n:05}");
        let value = format!("value-{n}");
        put(&demo.node, &key, &value)
            .await
            .map_err(|e| claim_failed(format!("{key} is replicated: {e}")))?;
        Ok::<_, Failure>((key, value))
    };
    let acknowledged: AcknowledgedKeys =
        stream::iter(0..KEYS).map(&write).buffer_unordered(WRITERS).try_collect().await?;
    let duration = started.elapsed();
    if sabotage == Some(Sabotage::AcknowledgedKey) {
        demo.cluster.client.kv().delete(b"key-00007").await?;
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

pub(super) async fn put(
    node: &OctopiiNode,
    key: &str,
    value: &str,
) -> Result<(), octopii::ConsensusError> {
    let command = KvCommand::Put { key: key.as_bytes().to_vec(), value: value.as_bytes().to_vec() };
    node.propose(command.encode()).await.map(|_| ())
}

/// Checks that one node returns every acknowledged key with its value.
pub(super) async fn check(
    demo: &DemoCluster,
    acknowledged: &AcknowledgedKeys,
    node: &str,
    addr: SocketAddr,
) -> Result<(), Failure> {
    let found = read_all(demo, addr)
        .await
        .map_err(|e| claim_failed(format!("{node} answers reads: {e}")))?;
    for (key, value) in acknowledged {
        let claim = match found.get(key) {
            Some(found) if found == value => continue,
            Some(other) => {
                format!("{node} has {key} = {value} (it returned {other})")
            }
            None => format!("{node} has every acknowledged key ({key} is missing)"),
        };
        return Err(claim_failed(claim));
    }
    Ok(())
}

/// Reads all keys through one node. The reads are linearizable.
async fn read_all(
    demo: &DemoCluster,
    addr: SocketAddr,
) -> Result<AcknowledgedKeys, octopii::Status> {
    let mut found = AcknowledgedKeys::new();
    let mut start = Vec::new();
    loop {
        let query = KvQuery::Range { start: start.clone(), end: None, limit: 1_000 };
        let answer = demo.cluster.client.query_at(addr, query.encode()).await?;
        let Ok(KvResponse::Entries { entries, more }) = KvResponse::decode(&answer) else {
            return Err(octopii::Status::new(
                octopii::Code::DataLoss,
                "the answer is not a list of keys and values",
            ));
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
