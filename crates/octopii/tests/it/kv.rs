//! Tests of transactions, lists, watches, leases, locks and backups, on nodes and through clients.

use std::io::Read;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use octopii::identity::PeerRole;
use octopii::internal::local_authority;
use octopii::kv::{KeyRange, KvEntry, KvEvent, WatchError};
use octopii::raft::testing::check_replicated;
use octopii::raft::{RestoreError, restore};
use octopii::vfs::RealVfs;
use octopii::{Client, Code, Config, IdentitySource, OctopiiNode, Replicated, testing};
use octopii_testkit::{eventually, simulated};
use serde::{Deserialize, Serialize};

use crate::fixture;

/// Runs a test with a cluster and a client of all its nodes.
pub(crate) async fn with_cluster(count: usize, test: impl AsyncFnOnce(&[OctopiiNode], Client)) {
    let (configs, mut nodes, patience) =
        (testing::configs(count), Vec::new(), Duration::from_secs(60));
    for mut config in configs.iter().cloned() {
        (config.raft.snapshot_every, config.raft.history_bytes, config.raft.request_timeout) =
            (20, 100_000, patience);
        nodes.push(fixture::start(config).await.unwrap());
    }
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { panic!() };
    let identity = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, nodes.iter().map(OctopiiNode::local_addr), patience);
    tokio::time::timeout(2 * patience, Box::pin(test(&nodes, client)))
        .await
        .expect("the test ends");
    join_all(nodes.iter().map(OctopiiNode::shutdown)).await;
}

#[simulated]
async fn transactions_take_effect_together_or_not_at_all() {
    with_cluster(1, async |_, client| {
        let kv = client.kv();
        let created = kv.put("a", "1").await.unwrap();
        let swap = || {
            kv.transaction()
                .when_revision("a", created)
                .put("a", "2")
                .put("b", "2")
                .otherwise()
                .get("a")
                .commit()
        };
        let (first, second) = (swap().await.unwrap(), swap().await.unwrap());
        let a = KvEntry {
            key: "a".into(),
            value: "2".into(),
            created,
            modified: first.revision,
            lease: None,
        };
        assert_eq!(
            (first.succeeded, second.succeeded, second.entries),
            (true, false, vec![Some(a.clone())])
        );
        let refused =
            kv.transaction().delete("a").put_leased("c", "3", 77).commit().await.unwrap_err();
        assert!(refused.message.contains("lease 77 has ended"), "{refused}");
        assert_eq!(kv.entry("a").await.unwrap(), (second.revision, Some(a)));
        // Keys beyond the limit of the store must not reach it.
        let long = vec![b'x'; 70_000];
        assert_eq!(kv.put(&long, "").await.unwrap_err().code, Code::FailedPrecondition);
        assert_eq!(kv.get(&long).await.unwrap(), None);
        assert_eq!(
            kv.transaction().delete_range(KeyRange::prefix(&long)).commit().await.unwrap().deleted,
            0
        );
        let searches = (0..17).fold(kv.transaction(), |steps, _| steps.delete_range("x".into()));
        assert!(searches.commit().await.unwrap_err().message.contains("at most 16 ranges"));
        assert_eq!(client.backup().await.err().unwrap().code, Code::PermissionDenied);
    })
    .await;
}

#[simulated]
async fn range_is_removed_atomically_up_to_the_limit_and_else_in_steps() {
    with_cluster(1, async |nodes, client| {
        // 70 of these keys fit into a transaction.
        let key = |n: u64| format!("k/{n:060000}");
        for (kv, count) in [(nodes[0].kv(), 70), (client.kv(), 71)] {
            for key in (0..count).map(key).chain(["k.".into(), "k0".into()]) {
                kv.put(key, "").await.unwrap();
            }
            let before = kv.revision().await.unwrap();
            let done = kv.delete_range("k/").await.unwrap();
            assert_eq!(
                (done.deleted, done.steps == 1, done.revision),
                (count, count == 70, before + done.steps)
            );
            let left: Vec<_> =
                kv.list("").await.unwrap().map_ok(|entry| entry.key).try_collect().await.unwrap();
            assert_eq!(left, [b"k.", b"k0"]);
        }
    })
    .await;
}

#[simulated]
async fn list_ends_at_its_limit() {
    with_cluster(1, async |nodes, client| {
        for key in ["k/a", "k/b", "k/c", "l"] {
            client.kv().put(key, "").await.unwrap();
        }
        for limit in [0, 2, 9] {
            for kv in [nodes[0].kv(), client.kv()] {
                let list = kv.list_first("k/", limit).await.unwrap();
                let keys: Vec<_> = list.map_ok(|entry| entry.key).try_collect().await.unwrap();
                assert_eq!(keys, [b"k/a", b"k/b", b"k/c"][..limit.min(3)]);
            }
        }
    })
    .await;
}

#[simulated]
async fn list_of_keys_transfers_no_values() {
    with_cluster(1, async |_, client| {
        let kv = client.kv();
        kv.put("k/a", "large").await.unwrap();
        let mut keys = kv.list_keys("k/".into(), usize::MAX).await.unwrap();
        let entry = keys.next().await.unwrap().unwrap();
        assert_eq!((&entry.key[..], &entry.value[..]), (&b"k/a"[..], &b""[..]));
        assert_eq!(kv.list("k/").await.unwrap().next().await.unwrap().unwrap().value, b"large");
    })
    .await;
}

#[simulated]
async fn list_stays_at_its_revision() {
    with_cluster(1, async |nodes, client| {
        for kv in [nodes[0].kv(), client.kv()] {
            let mut last = kv.put("k0", "outside").await.unwrap();
            for n in 10..60 {
                last = kv.put(format!("k/{n}"), vec![n; 100_000]).await.unwrap();
            }
            let list = kv.list("k/").await.unwrap();
            for n in 10..60 {
                kv.delete(format!("k/{n}")).await.unwrap();
            }
            assert_eq!(list.revision(), last);
            let values: Vec<u8> = list.map_ok(|entry| entry.value[0]).try_collect().await.unwrap();
            assert_eq!(values, Vec::from_iter(10..60));
        }
    })
    .await;
}

#[simulated]
async fn watch_continues_on_another_node_and_ends_if_it_is_too_slow() {
    with_cluster(3, async |nodes, client| {
        let (kv, mut changes) = (nodes[2].kv(), client.kv().watch("k/").await.unwrap());
        for n in 0..10 {
            if n == 5 {
                nodes[0].shutdown().await;
            }
            kv.put("other", "").await.unwrap();
            let (revision, change) = tokio::join!(kv.put("k/a", [n]), changes.next());
            let (change, event) =
                (change.unwrap().unwrap(), KvEvent { key: "k/a".into(), value: Some(vec![n]) });
            assert_eq!((change.revision, change.events), (revision.unwrap(), vec![event]));
        }
        for _ in 0..5 {
            kv.put("k/a", vec![0; 50_000]).await.unwrap();
        }
        nodes[1].kv().revision().await.unwrap();
        let last = kv.revision().await.unwrap();
        let Some(Err(WatchError::Compacted { first })) = changes.next().await else {
            panic!("not compacted")
        };
        assert!(first == last - 1 && changes.next().await.is_none(), "{first} of {last}");
        assert_eq!(
            kv.watch("k/").from(first).await.unwrap().next().await.unwrap().unwrap().revision,
            first
        );
    })
    .await;
}

#[simulated]
async fn keys_of_a_lease_stay_until_its_holder_is_gone() {
    with_cluster(1, async |_, client| {
        let (kv, ttl) = (client.kv(), Duration::from_secs(4));
        let lease = kv.lease(ttl).await.unwrap();
        for key in ["a", "b", "detached"] {
            lease.put(key, "").await.unwrap();
        }
        kv.put("detached", "").await.unwrap();
        let mut changes = kv.watch("").await.unwrap();
        assert!(
            tokio::time::timeout(ttl + ttl / 4, changes.next()).await.is_err(),
            "the lease was not renewed"
        );
        drop(lease);
        let removed = ["a", "b"].map(|key| KvEvent { key: key.into(), value: None });
        assert_eq!(changes.next().await.unwrap().unwrap().events, removed);
    })
    .await;
}

#[simulated]
async fn lock_has_one_holder_and_fences_the_previous_one() {
    with_cluster(1, async |nodes, client| {
        let kv = &nodes[0].kv();
        let count = |_| async {
            let lock = kv.lock("counter").await.unwrap();
            let before = kv.get("count").await.unwrap().unwrap_or_default();
            kv.put("count", [before, vec![1]].concat()).await.unwrap();
            lock.release().await.unwrap();
        };
        join_all((0..8).map(count)).await;
        assert_eq!(kv.get("count").await.unwrap().unwrap().len(), 8);

        let lease = client.kv().lease(Duration::from_secs(4)).await.unwrap();
        let cut_off = client.kv().lock_with("job", lease).await.unwrap();
        client.close().await;
        let (next, ()) = tokio::join!(kv.lock("job"), cut_off.lost());
        let next = next.unwrap();
        assert!(next.token() > cut_off.token());
        for (lock, is_held) in [(&cut_off, false), (&next, true)] {
            assert_eq!(
                kv.transaction()
                    .when_holding(lock)
                    .put("result", "")
                    .commit()
                    .await
                    .unwrap()
                    .succeeded,
                is_held
            );
        }
    })
    .await;
}

/// The lease of these locks lasts, so only their key shows the loss.
#[simulated]
async fn lock_is_lost_with_its_key() {
    with_cluster(1, async |nodes, client| {
        let ttl = Duration::from_secs(3600);
        for kv in [nodes[0].kv(), client.kv()] {
            let removed = kv.lock_with_ttl("a", ttl).await.unwrap();
            let overwritten = kv.lock_with("b", kv.lease(ttl).await.unwrap()).await.unwrap();
            // The history no longer contains the revisions of the locks.
            for _ in 0..5 {
                kv.put("other", vec![0; 50_000]).await.unwrap();
            }
            assert!(kv.try_lock("a", ttl, Duration::ZERO).await.unwrap().is_none());
            assert!(
                tokio::time::timeout(Duration::from_millis(500), removed.lost()).await.is_err()
            );
            assert!(removed.remaining() > ttl / 2 && removed.remaining() <= ttl - ttl / 10);
            kv.delete("locks/a").await.unwrap();
            kv.put("locks/b", "taken").await.unwrap();
            let both = join_all([removed.lost(), overwritten.lost()]);
            tokio::time::timeout(Duration::from_secs(30), both).await.expect("the locks are lost");
            assert_eq!(removed.remaining(), Duration::ZERO);
            kv.delete("locks/b").await.unwrap();
        }
    })
    .await;
}

#[simulated]
async fn wait_for_a_lock_ends_with_its_client_or_node() {
    with_cluster(1, async |nodes, client| {
        let (own, remote, long) = (nodes[0].kv(), client.kv(), Duration::from_secs(3600));
        let _held = own.lock_with_ttl("job", long).await.unwrap();
        let ending = async {
            let waiters = async || own.list("lock-queue/job/").await.unwrap().count().await;
            eventually("both waiters", async || waiters().await == 2).await;
            client.close().await;
            nodes[0].shutdown().await;
        };
        let (own, remote, ()) =
            tokio::join!(own.lock("job"), remote.try_lock("job", long, long), ending);
        assert!(own.is_err() && remote.is_err(), "{own:?} {remote:?}");
    })
    .await;
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct Numbers(Vec<u8>);

impl Replicated for Numbers {
    type Command = u8;
    type Reply = usize;

    fn apply(&mut self, number: u8) -> usize {
        self.0.push(number);
        self.0.len()
    }
}

#[simulated]
async fn state_machine_in_memory_is_restored_from_an_intact_backup_only() {
    check_replicated(&Numbers::default(), &[1, 2, 3], |numbers| format!("{numbers:?}")).unwrap();
    let start = async |config: &Config| {
        let builder = fixture::builder(config.clone()).replicate(Numbers::default());
        builder.start(&fixture::runtime()).await
    };
    let old = testing::configs(1);
    let node = start(&old[0]).await.unwrap();
    node.propose(7).await.unwrap();
    let (mut backup, mut bytes) = (node.backup().await.unwrap(), Vec::new());
    node.propose(8).await.unwrap();
    while let Some(part) = backup.next().await.unwrap() {
        bytes.extend(part);
    }
    node.shutdown().await;
    let new = testing::configs(1);
    assert!(matches!(restore(&old[0].data_dir, &mut &bytes[..]), Err(RestoreError::NotEmpty(_))));
    assert!(matches!(restore(&new[0].data_dir, &mut &bytes[1..]), Err(RestoreError::Damaged(_))));
    let mut image = std::io::repeat(0).take(64 << 20);
    assert!(matches!(restore(&new[0].data_dir, &mut image), Err(RestoreError::NotABackup(_))));
    assert!(image.limit() > 63 << 20, "the wrong file was copied");
    let newer = [b"OCTOBAK2", &bytes[8..]].concat();
    let error = restore(&new[0].data_dir, &mut &newer[..]).unwrap_err().to_string();
    assert!(error.contains("a newer version"), "{error}");
    assert_eq!(restore(&new[0].data_dir, &mut &bytes[..]).unwrap(), backup.revision());
    for expected in [2, 3] {
        let node = start(&new[0]).await.unwrap();
        assert_eq!(node.propose(9).await.unwrap(), expected);
        node.shutdown().await;
    }
}
