//! Tests of an application that keeps its own topics in the log of its node.

use octopii::wal::Error;
use octopii::{OctopiiNode, OctopiiRuntime};

use crate::evolution::configs;

#[test]
fn application_cannot_change_the_topic_of_consensus() {
    let (runtime, (configs, _dirs)) = (OctopiiRuntime::new(2), configs(1, 100_000));
    runtime.block_on(async {
        let mut config = configs[0].clone();
        config.wal.segment_size = Some(1 << 20);
        let start = || OctopiiNode::start(config.clone(), &runtime);
        let node = start().await.unwrap();
        node.kv().put("key", "value").await.unwrap();
        let log = node.wal().unwrap().clone();
        let (outbox, raft) = (log.topic("outbox").unwrap(), log.topic("raft").unwrap());
        for _ in 0..15 {
            outbox.append(vec![7; 100_000]).unwrap().durable().await.unwrap();
        }
        let lagging: Vec<_> =
            log.lagging_topics().into_iter().map(|lagging| lagging.topic).collect();
        assert_eq!(lagging, ["outbox"]);

        let mut cursor = raft.cursor("reader").unwrap();
        assert_eq!(cursor.next_batch(1 << 20).unwrap()[0].0, 0);
        let mut allowed = log.batch();
        allowed.purge(&outbox, 10).ack(&cursor, u64::MAX);
        log.commit(allowed).unwrap().durable().await.unwrap();
        let mut batches = [(); 4].map(|()| log.batch());
        batches[0].append(&outbox, "also refused").append(&raft, "entry");
        batches[1].truncate(&raft, 0);
        batches[2].purge(&raft, raft.next_index());
        batches[3].set_metadata(&raft, "vote", "");
        let [first, others @ ..] = batches;
        let changes = [
            raft.purge(raft.next_index()),
            raft.purge_acknowledged(),
            raft.truncate(0),
            raft.set_metadata("vote", ""),
            raft.append("entry"),
            raft.append_async("entry").await,
            log.commit_async(first).await,
        ];
        for (n, change) in
            changes.into_iter().chain(others.map(|batch| log.commit(batch))).enumerate()
        {
            assert!(matches!(change, Err(Error::ProtectedTopic { .. })), "change {n}: {change:?}");
        }
        log.close().unwrap();
        node.kv().put("later", "value").await.unwrap();
        node.shutdown().await;
        log.close().unwrap();

        let node = start().await.unwrap();
        assert_eq!(node.kv().get("key").await, Ok(Some(b"value".to_vec())));
        let outbox = node.wal().unwrap().topic("outbox").unwrap();
        assert_eq!((outbox.first_index(), outbox.next_index()), (10, 15));
    });
}
