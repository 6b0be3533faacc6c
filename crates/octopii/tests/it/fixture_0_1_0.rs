//! Tests that the data of format 2 opens. `tests/fixtures/data-dir-2/README.md` describes the
//! fixture.

#[path = "../fixtures/data-dir-2/ledger.rs"]
mod ledger;
#[path = "../fixtures/unpack.rs"]
mod unpack;

use std::fs;
use std::path::Path;
use std::time::Duration;

use octopii::raft::{KvCommand, Migration};
use octopii::transfer::Digest;
use octopii::{Config, Kv, OctopiiNode, OctopiiRuntime, Replicated, testing};
use serde::{Deserialize, Serialize};

use self::ledger::{Account, Command, Ledger};
use self::unpack::{adopt_copy, hashed, unpack};

const LONG: Duration = Duration::from_secs(60);

/// Revisions of the store: the two leases, the backup, and the last command.
const EARLY_LEASE: u64 = 2;
const BACKUP: u64 = 53;
const LATE_LEASE: u64 = 65;
const LAST: u64 = 66;

fn config(home: &Path, dir: &str) -> Config {
    let mut config = Config {
        // The default would select the recorded port, which another test may use.
        bind: "127.0.0.2:0".parse().unwrap(),
        authority: Some(home.join("authority.pem")),
        ..Config::new(home.join(dir))
    };
    config.raft.request_timeout = LONG;
    config
}

fn value(i: u64) -> Vec<u8> {
    format!("value{i}").repeat(if i.is_multiple_of(10) { 100 } else { 1 }).into()
}

/// Checks the values and revisions of numbered keys.
async fn check_keys(kv: &Kv, numbers: impl Iterator<Item = u64>) {
    for i in numbers {
        let entry = kv.entry(format!("key{i}")).await.unwrap().1.unwrap();
        assert_eq!((entry.value, entry.created, entry.modified), (value(i), 3 + i, 3 + i));
    }
}

async fn lease_of(kv: &Kv, key: &str) -> Option<u64> {
    kv.entry(key).await.unwrap().1.map(|entry| entry.lease.unwrap())
}

#[test]
fn store_has_its_values_history_and_leases() {
    let (home, runtime) = (unpack("data-dir-2"), OctopiiRuntime::new(2));
    // The second start reads the files that this version has written.
    for round in 1..=2 {
        runtime.block_on(async {
            let node = OctopiiNode::start(config(home.path(), "store"), &runtime).await.unwrap();
            let kv = node.kv();
            check_keys(&kv, 3..=60).await;
            assert!(
                node.consensus_status().unwrap().purged.is_some(),
                "the first keys are only in the store"
            );
            assert_eq!(kv.get("key1").await.unwrap().unwrap(), b"changed");
            assert_eq!(kv.get("key2").await.unwrap(), None);

            let mut history = kv.watch("key").from(4).await.unwrap();
            for i in 1..=60 {
                let change = history.next().await.unwrap().unwrap();
                assert_eq!(
                    (change.revision, change.events[0].value.clone()),
                    (3 + i, Some(value(i)))
                );
            }
            let events = history.next().await.unwrap().unwrap().events;
            let values: Vec<_> = events.into_iter().map(|event| event.value).collect();
            assert_eq!(values, [Some(b"changed".to_vec()), None]);

            assert_eq!(lease_of(&kv, "leased/early").await, Some(EARLY_LEASE));
            assert_eq!(lease_of(&kv, "leased/late").await, Some(LATE_LEASE));
            if round == 1 {
                assert_eq!(kv.put("more", "1").await.unwrap(), LAST + 1);
            } else {
                assert_eq!(kv.get("more").await.unwrap().unwrap(), b"1");
                for (lease, key) in [(EARLY_LEASE, "leased/early"), (LATE_LEASE, "leased/late")] {
                    node.propose(KvCommand::RenewLease(lease).encode()).await.unwrap();
                    node.propose(KvCommand::RevokeLease(lease).encode()).await.unwrap();
                    assert_eq!(lease_of(&kv, key).await, None);
                }
            }
            node.shutdown().await;
        });
    }
}

fn rent() -> (String, Account) {
    ("rent".into(), Account { balance: (1..=50).sum(), note: Some("monthly".into()) })
}

#[test]
fn replicated_type_has_its_snapshot_and_the_commands_after_it() {
    let (home, runtime) = (unpack("data-dir-2"), OctopiiRuntime::new(2));
    for round in 0..2 {
        runtime.block_on(async {
            let builder =
                OctopiiNode::builder(config(home.path(), "ledger")).replicate(Ledger::default());
            let node = builder.start(&runtime).await.unwrap();
            let food = Account { balance: -300 + i64::from(round), note: None };
            let expected =
                Ledger { accounts: [rent(), ("food".into(), food)].into(), commands: 54 + round };
            assert_eq!(node.read(Ledger::clone).await.unwrap(), expected);
            assert!(
                node.consensus_status().unwrap().purged.is_some(),
                "only the snapshot has the beginning"
            );
            let reply = node.propose(Command::Book("food".into(), 1)).await.unwrap();
            assert_eq!(reply, Ok(-299 + i64::from(round)));
            node.shutdown().await;
        });
    }
}

/// A ledger with a field that the stored commands lack.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Dated<const VERSION: u32>(Ledger);

impl<const VERSION: u32> Replicated for Dated<VERSION> {
    type Command = (Command, Option<u64>);
    type Reply = Result<i64, String>;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, (command, _date): Self::Command) -> Self::Reply {
        self.0.apply(command)
    }
}

/// A state with a field that the snapshot lacks.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Longer(Ledger, #[serde(default)] u64);

impl Replicated for Longer {
    type Command = Command;
    type Reply = Result<i64, String>;

    fn apply(&mut self, command: Command) -> Self::Reply {
        self.0.apply(command)
    }
}

#[test]
fn changed_types_are_refused_and_a_migration_opens_the_data() {
    let (home, runtime) = (unpack("data-dir-2"), OctopiiRuntime::new(2));
    let builder = || OctopiiNode::builder(config(home.path(), "ledger"));
    runtime.block_on(async {
        let refused = builder()
            .replicate(Dated::<0>::default())
            .start(&runtime)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("in Raft log entry") && refused.contains("migration"),
            "{refused}"
        );
        let refused =
            builder().replicate(Longer::default()).start(&runtime).await.unwrap_err().to_string();
        assert!(
            refused.contains("snapshot")
                && refused.contains("migration")
                && !refused.contains("damaged"),
            "{refused}"
        );

        let migration = Migration::new(Ledger::default(), Dated::<1>);
        let node = builder()
            .replicate(Dated::default())
            .migration(migration)
            .start(&runtime)
            .await
            .unwrap();
        assert_eq!(node.propose((Command::Book("food".into(), 1), Some(2026))).await, Ok(Ok(-299)));
    });
}

#[test]
fn backups_restore() {
    let (home, runtime) = (unpack("data-dir-2"), OctopiiRuntime::new(2));
    let restore = |name: &str| {
        let configs = testing::configs(1);
        let mut config = configs[0].clone();
        config.raft.request_timeout = LONG;
        let mut backup = fs::File::open(home.path().join(name)).unwrap();
        (octopii::raft::restore(&config.data_dir, &mut backup).unwrap(), config, configs)
    };
    runtime.block_on(async {
        let (revision, config, _dir) = restore("store.backup");
        assert_eq!(revision, BACKUP);
        let node = OctopiiNode::start(config, &runtime).await.unwrap();
        check_keys(&node.kv(), 1..=50).await;
        assert_eq!(node.kv().get("key51").await.unwrap(), None);
        assert_eq!(lease_of(&node.kv(), "leased/early").await, Some(EARLY_LEASE));
        node.shutdown().await;

        let (_, config, _dir) = restore("ledger.backup");
        let node = OctopiiNode::builder(config)
            .replicate(Ledger::default())
            .start(&runtime)
            .await
            .unwrap();
        let expected = Ledger { accounts: [rent()].into(), commands: 51 };
        assert_eq!(node.read(Ledger::clone).await.unwrap(), expected);
        node.shutdown().await;
    });
}

#[test]
fn partial_file_resumes_and_received_directory_is_updated() {
    let (home, runtime) = (unpack("data-dir-2"), OctopiiRuntime::new(2));
    let (home, inbox) = (home.path(), home.path().join("store/inbox"));
    adopt_copy(
        &inbox.join(".octopii-trees").join(hashed("photos")).join("owner"),
        &inbox.join("photos"),
    );
    let large = [&b"first"[..], &vec![7; 8 << 20], b"last"].concat();
    fs::create_dir(home.join("shared")).unwrap();
    fs::write(home.join("shared/large"), &large).unwrap();
    fs::create_dir(home.join("changed")).unwrap();
    fs::write(home.join("changed/b.txt"), "b\n").unwrap();
    runtime.block_on(async {
        // The first start must keep the partial file.
        OctopiiNode::start(config(home, "store"), &runtime).await.unwrap().shutdown().await;
        let node = OctopiiNode::start(config(home, "store"), &runtime).await.unwrap();
        let sender = Config { node_id: Some(2), consensus: false, ..config(home, "sender") };
        let sender =
            OctopiiNode::builder(sender).share(home.join("shared")).start(&runtime).await.unwrap();

        let fetch =
            node.fetch_digest(Digest::of(&large), [sender.local_addr()], inbox.join("large"));
        assert_eq!(fetch.await.unwrap().resumed, 4 << 20);
        assert!(fs::read(inbox.join("large")).unwrap() == large);

        let sending = sender.transfer(home.join("changed"), node.local_addr()).name("photos");
        assert_eq!(sending.source_id("photos").await.unwrap().name.unwrap(), Path::new("photos"));
        assert_eq!(fs::read(inbox.join("photos/a.txt")).unwrap(), b"a\n");
        assert_eq!(fs::read(inbox.join("photos/b.txt")).unwrap(), b"b\n");
        sender.shutdown().await;
        node.shutdown().await;
    });
}
