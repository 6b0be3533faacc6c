//! Tests of replicated types that change between the programs of a cluster.

use std::ops::Deref;
use std::time::Duration;

use octopii::raft::Migration;
use octopii::rpc::{Bincode, Codec};
use octopii::testing::{self, Configs};
use octopii::{Config, ConsensusError, OctopiiNode, Replica, Replicated};
use octopii_testkit::{eventually, loopback, simulated};
use serde::{Deserialize, Serialize};

use crate::fixture::{self, lead, upgrade};

const LONG: Duration = Duration::from_secs(60);

/// The first program. It would notice any part of the second one.
#[derive(Default, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Old {
    balance: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum OldCommand {
    Deposit { amount: i64 },
}

impl Replicated for Old {
    type Command = OldCommand;
    type Reply = i64;

    fn apply(&mut self, OldCommand::Deposit { amount }: OldCommand) -> i64 {
        self.balance += amount;
        self.balance
    }
}

/// Adds a command, a field of a command, and a field of the state.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct New {
    #[serde(default)]
    notes: Vec<Option<String>>,
    balance: i64,
}

#[derive(Serialize, Deserialize)]
enum NewCommand {
    Withdraw(i64),
    Deposit { amount: i64, note: Option<String> },
}

impl Replicated for New {
    type Command = NewCommand;
    type Reply = i64;

    fn apply(&mut self, command: NewCommand) -> i64 {
        match command {
            NewCommand::Withdraw(amount) => self.balance -= amount,
            NewCommand::Deposit { amount, note } => {
                self.balance += amount;
                self.notes.push(note);
            }
        }
        self.balance
    }
}

fn deposit(amount: i64, note: Option<&str>) -> NewCommand {
    NewCommand::Deposit { amount, note: note.map(str::to_owned) }
}

/// Changes the meaning of the numbers.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Cents<const VERSION: u32> {
    cents: i64,
}

impl<const VERSION: u32> Replicated for Cents<VERSION> {
    type Command = i64;
    type Reply = i64;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, cents: i64) -> i64 {
        self.cents += cents;
        self.cents
    }
}

/// Returns configurations with a snapshot after every `snapshot_every` commands.
pub(crate) fn configs(count: usize, snapshot_every: u64) -> (Vec<Config>, Configs) {
    let dirs = testing::configs(count);
    let mut configs = dirs.to_vec();
    for Config { raft, .. } in &mut configs {
        (raft.request_timeout, raft.snapshot_every, raft.keep_bytes) = (LONG, snapshot_every, 0);
    }
    (configs, dirs)
}

pub(crate) async fn start<T: Replicated + Default>(config: &Config) -> Replica<T> {
    fixture::builder(config.clone())
        .replicate(T::default())
        .start(&fixture::runtime())
        .await
        .unwrap()
}

async fn refusal<T: Replicated + Default>(config: &Config) -> String {
    let started =
        fixture::builder(config.clone()).replicate(T::default()).start(&fixture::runtime()).await;
    started.unwrap_err().to_string()
}

#[track_caller]
pub(crate) fn assert_rejected<R: std::fmt::Debug>(
    result: Result<R, ConsensusError>,
    parts: &[&str],
) {
    let Err(ConsensusError::Rejected(rejected)) = result else { panic!("{result:?}") };
    assert!(parts.iter().all(|part| rejected.reason().contains(part)), "{rejected}");
}

#[simulated]
async fn additions_wait_for_the_last_member_and_start_equal() {
    let (mut configs, _dirs) = configs(3, 100_000);
    // Only the second member has a snapshot, so the upgraded members replay different commands.
    configs[1].raft.snapshot_every = 1;
    let mut old = Vec::new();
    for config in &configs {
        old.push(start::<Old>(config).await);
    }
    upgrade(&old[0]).await;
    assert_eq!(old[0].propose(OldCommand::Deposit { amount: 100 }).await, Ok(100));
    eventually("a snapshot", async || old[1].consensus_status().unwrap().snapshot.is_some()).await;
    let mut new = Vec::new();
    for at in 0..2 {
        old[at].shutdown().await;
        new.push(start::<New>(&configs[at]).await);
    }
    for leader in [&*new[0], &*old[2]] {
        lead(leader).await;
        assert_rejected(new[1].propose(NewCommand::Withdraw(30)).await, &["`Withdraw`", "node 3"]);
        assert_rejected(new[1].propose(deposit(1, Some("tip"))).await, &["note`", "node 3"]);
        new[1].propose(deposit(1, None)).await.unwrap();
        old[2].propose(OldCommand::Deposit { amount: 1 }).await.unwrap();
    }
    // The new types would read this deposit of a client as a withdrawal.
    let raw = Bincode::encode(&OldCommand::Deposit { amount: 1 }).unwrap();
    lead(&new[0]).await;
    assert_rejected(old[2].deref().propose(raw.clone()).await, &["ambiguous"]);
    assert_eq!(old[2].read(|state| state.balance).await, Ok(104));

    old[2].shutdown().await;
    assert_rejected(new[0].propose(NewCommand::Withdraw(30)).await, &["node 3 does not answer"]);
    new.push(start::<New>(&configs[2]).await);
    upgrade(&new[2]).await;
    assert_rejected(new[0].deref().propose(raw).await, &["ambiguous"]);
    assert_eq!(new[0].propose(NewCommand::Withdraw(30)).await, Ok(74));
    assert_eq!(new[1].propose(deposit(6, Some("tip"))).await, Ok(80));
    for node in &new {
        assert_eq!(
            node.read(New::clone).await,
            Ok(New { notes: vec![Some("tip".into())], balance: 80 })
        );
    }

    new[2].shutdown().await;
    let refused = refusal::<Old>(&configs[2]).await;
    assert!(refused.contains("`state.notes` is missing"), "{refused}");
}

#[simulated]
async fn upgraded_member_can_return_until_the_cluster_has_switched() {
    let (configs, _dirs) = configs(2, 3);
    let (new, old) = (start::<New>(&configs[0]).await, start::<Old>(&configs[1]).await);
    upgrade(&old).await;
    let mut balance = 0;
    eventually("a purge", async || {
        balance = new.propose(deposit(1, None)).await.unwrap();
        new.consensus_status().unwrap().purged.is_some()
    })
    .await;
    new.shutdown().await;
    let returned = start::<Old>(&configs[0]).await;
    assert_eq!(returned.read(|state| state.balance).await, Ok(balance));
}

#[simulated]
async fn undeclared_change_is_refused_at_the_start() {
    // The first node has its state in the log, and the second one in a snapshot.
    for snapshot_every in [100_000, 1] {
        let (configs, _dirs) = configs(1, snapshot_every);
        let node = start::<Old>(&configs[0]).await;
        node.propose(OldCommand::Deposit { amount: 100 }).await.unwrap();
        eventually("a snapshot", async || {
            snapshot_every > 1 || node.consensus_status().unwrap().snapshot.is_some()
        })
        .await;
        node.shutdown().await;
        let refused = refusal::<Cents<0>>(&configs[0]).await;
        assert!(
            refused.contains("`state.balance` is missing") && !refused.contains("damaged"),
            "{refused}"
        );
        let refused = refusal::<Cents<1>>(&configs[0]).await;
        assert!(
            refused.contains("version 1 instead of 0") && refused.contains("migration"),
            "{refused}"
        );

        let node = start::<New>(&configs[0]).await;
        assert_eq!(node.propose(NewCommand::Withdraw(1)).await, Ok(99));
    }
}

#[simulated]
async fn migration_converts_all_members_at_one_position() {
    let (configs, _dirs) = configs(3, 100_000);
    let migrating = async |config: &Config| {
        let migration =
            Migration::new(Old::default(), |old| Cents::<1> { cents: 100 * old.balance })
                .with_commands(
                    |cents| {
                        (cents % 100 == 0).then_some(OldCommand::Deposit { amount: cents / 100 })
                    },
                    |balance| 100 * balance,
                );
        fixture::builder(config.clone())
            .replicate(Cents::default())
            .migration(migration)
            .start(&fixture::runtime())
            .await
            .unwrap()
    };
    let mut old = Vec::new();
    for config in &configs {
        old.push(start::<Old>(config).await);
    }
    upgrade(&old[0]).await;
    let mut new = Vec::new();
    for (at, config) in (0..).zip(&configs) {
        assert_eq!(old[2].propose(OldCommand::Deposit { amount: 1 }).await, Ok(3 * at + 1));
        old[at as usize].shutdown().await;
        new.push(migrating(config).await);
        assert_eq!(new[0].propose(200).await, Ok(300 * at + 300));
        assert_eq!(new[0].read(|state| state.cents).await, Ok(300 * at + 300));
        if at < 2 {
            assert_rejected(new[0].propose(1).await, &["version 0", "node"]);
        }
    }
    for node in &new {
        upgrade(node).await;
    }
    // A command in bincode can be from before the migration.
    assert_rejected(new[0].deref().propose(Bincode::encode(&5i64).unwrap()).await, &["ambiguous"]);
    assert_eq!(new[0].propose(1).await, Ok(901));
    for node in &new {
        node.shutdown().await;
    }
    let mut later = Vec::new();
    for config in &configs {
        later.push(start::<Cents<1>>(config).await);
    }
    for node in &later {
        assert_eq!(node.read(|state| state.cents).await, Ok(901));
    }
}

#[simulated]
async fn joiner_needs_the_types_of_the_cluster_but_not_their_history() {
    let (configs, _dirs) = configs(3, 100_000);
    let with_members = |at: usize, count| Config {
        members: configs[0].members.clone().into_iter().take(count).collect(),
        ..configs[at].clone()
    };
    let first = start::<Old>(&with_members(0, 1)).await;
    first.propose(OldCommand::Deposit { amount: 1 }).await.unwrap();
    first.shutdown().await;
    let migration = Migration::new(Old::default(), |old| Cents::<1> { cents: 100 * old.balance });
    let builder = fixture::builder(with_members(0, 1)).replicate(Cents::default());
    let first = builder.migration(migration).start(&fixture::runtime()).await.unwrap();
    assert_eq!(first.propose(5).await, Ok(105));

    let older = start::<Old>(&with_members(1, 0)).await;
    let refused = first.add_learner(2, older.local_addr()).await.unwrap_err();
    assert!(
        matches!(&refused, ConsensusError::Refused(why) if why.contains("version 0 instead of 1")),
        "{refused}"
    );
    let newer = start::<Cents<1>>(&with_members(2, 0)).await;
    first.add_learner(3, newer.local_addr()).await.unwrap();
    assert_eq!(newer.read(|state| state.cents).await, Ok(105));
}

/// Defines a balance with commands that reflection cannot see.
macro_rules! tagged {
    ($state:ident, $command:ident, $($variant:ident => $sign:expr),*) => {
        #[derive(Default, Clone, Serialize, Deserialize)]
        struct $state(i64);

        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum $command { $($variant { amount: i64 }),* }

        impl Replicated for $state {
            type Command = $command;
            type Reply = i64;

            fn apply(&mut self, command: $command) -> i64 {
                self.0 += match command { $($command::$variant { amount } => amount.saturating_mul($sign)),* };
                self.0
            }
        }
    };
}
tagged!(OldTagged, OldTag, Deposit => 1);
tagged!(NewTagged, NewTag, Deposit => 1, Withdraw => -1);

#[simulated]
async fn hidden_command_is_refused_or_stops_the_member_that_lacks_it() {
    let (configs, _dirs) = configs(3, 100_000);
    let new = [start::<NewTagged>(&configs[0]).await, start::<NewTagged>(&configs[1]).await];
    let old = start::<OldTagged>(&configs[2]).await;
    upgrade(&old).await;
    for leader in [&*old, &*new[0]] {
        lead(leader).await;
        old.propose(OldTag::Deposit { amount: 50 }).await.unwrap();
        old.read(|_| ()).await.unwrap();
        assert_rejected(new[1].propose(NewTag::Withdraw { amount: 30 }).await, &["Withdraw"]);
    }
    old.shutdown().await;
    assert_eq!(new[1].propose(NewTag::Withdraw { amount: 30 }).await, Ok(70));

    let old = start::<OldTagged>(&configs[2]).await;
    let reason =
        tokio::time::timeout(LONG, old.consensus_stopped()).await.expect("the member goes on");
    assert!(
        reason.contains("Withdraw") && reason.contains("types as the other members"),
        "{reason}"
    );
    old.shutdown().await;
    let refused = refusal::<OldTagged>(&configs[2]).await;
    assert!(refused.contains("Withdraw"), "{refused}");
    assert_eq!(start::<NewTagged>(&configs[2]).await.read(|state| state.0).await, Ok(70));
}

/// A member that has not answered a new leader yet is not down. The command would stop it.
#[simulated]
async fn new_leader_asks_every_member_about_a_hidden_command() {
    let (mut configs, _dirs) = configs(3, 100_000);
    for Config { raft, .. } in &mut configs {
        // No member starts an election, or replaces a silent connection.
        raft.heartbeat_interval = Duration::from_secs(5);
        raft.election_timeout_min = LONG;
        raft.election_timeout_max = 2 * LONG;
    }
    let first = start::<NewTagged>(&configs[0]).await;
    let second = start::<NewTagged>(&configs[1]).await;
    let old = start::<OldTagged>(&configs[2]).await;
    upgrade(&old).await;
    first.transfer_leader(2).await.unwrap();
    eventually("the second leader", async || second.is_leader()).await;
    first.propose(NewTag::Deposit { amount: 50 }).await.unwrap();
    first.read(|_| ()).await.unwrap();

    testing::partition([&*first], [&*old]);
    second.transfer_leader(1).await.unwrap();
    eventually("the third term", async || first.is_leader()).await;
    let mut withdrawing = std::pin::pin!(first.propose(NewTag::Withdraw { amount: 30 }));
    let early = tokio::time::timeout(Duration::from_secs(1), &mut withdrawing).await;
    assert!(early.is_err(), "{early:?}");

    testing::heal([&*first, &*old]);
    assert_rejected(withdrawing.await, &["on node 3", "Withdraw"]);
}

/// The upgrade to cluster version 6 does not wait for the silent member, but the types must.
#[simulated]
async fn upgrade_beside_a_silent_member_agrees_on_no_types() {
    let (mut configs, _dirs) = configs(3, 100_000);
    // The first member restarts from its log, and the second one from a snapshot.
    configs[1].raft.snapshot_every = 1;
    let founder = start::<Old>(&configs[0]).await;
    let observed = OctopiiNode::clone(&founder);
    let silent = configs[2].bind;
    loopback::drop_where(move |from, to, _| {
        let is_formed = !observed.consensus_status().unwrap().members.is_empty();
        is_formed && (from == silent || to == silent)
    });
    let mut nodes = [founder, start::<Old>(&configs[1]).await, start::<Old>(&configs[2]).await];
    let version = |node: &Replica<Old>| node.consensus_status().unwrap().cluster_version;
    assert_eq!(nodes[1].propose(OldCommand::Deposit { amount: 100 }).await, Ok(100));
    assert_eq!(version(&nodes[0]), 6);
    let applied = nodes[0].consensus_status().unwrap().last_log;
    eventually("a snapshot", async || nodes[1].consensus_status().unwrap().snapshot >= applied)
        .await;

    nodes[0].shutdown().await;
    let refused = refusal::<New>(&configs[0]).await;
    assert!(refused.contains("have not agreed on their types"), "{refused}");
    nodes[0] = start::<Old>(&configs[0]).await;
    nodes[1].shutdown().await;
    nodes[1] = start::<Old>(&configs[1]).await;
    assert_eq!(nodes[0].propose(OldCommand::Deposit { amount: 10 }).await, Ok(110));
    assert_eq!(version(&nodes[0]), 6);

    loopback::repair();
    upgrade(&nodes[2]).await;
    assert_eq!(nodes[2].propose(OldCommand::Deposit { amount: 1 }).await, Ok(111));
    for node in &nodes {
        assert_eq!(node.read(|state| state.balance).await, Ok(111));
        assert_eq!(version(node), 7);
    }
}

/// Writes a log like that of 0.1.0: it has no types, and applies any bytes.
struct Untyped;

impl octopii::raft::StateMachine for Untyped {
    fn apply(&mut self, _: &[u8]) -> Result<octopii::Bytes, octopii::raft::Rejected> {
        Ok(Bincode::encode(&0).unwrap().into())
    }

    fn query(&self, _: &[u8]) -> Result<octopii::Bytes, octopii::raft::Rejected> {
        Ok(octopii::Bytes::new())
    }

    fn capture(&self) -> Box<dyn octopii::raft::SnapshotSource> {
        unreachable!("the tests are too short for a snapshot")
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
        unreachable!("the tests are too short for a snapshot")
    }
}

async fn untyped(config: &Config) -> OctopiiNode {
    fixture::builder(config.clone())
        .state_machine(Untyped)
        .start(&fixture::runtime())
        .await
        .unwrap()
}

#[simulated]
async fn undecodable_unmarked_command_refuses_the_start_until_a_remedy_is_used() {
    let (configs, _dirs) = configs(1, 100_000);
    let node = untyped(&configs[0]).await;
    node.propose(Bincode::encode(&OldCommand::Deposit { amount: 100 }).unwrap()).await.unwrap();
    node.propose("junk").await.unwrap();
    node.shutdown().await;

    let refused = refusal::<Old>(&configs[0]).await;
    assert!(
        refused.contains("previous types") && refused.contains("reject_undecodable_commands"),
        "{refused}"
    );
    let builder = fixture::builder(configs[0].clone()).replicate(Old::default());
    let node = builder.reject_undecodable_commands().start(&fixture::runtime()).await.unwrap();
    upgrade(&node).await;
    node.shutdown().await;
    assert_eq!(start::<New>(&configs[0]).await.read(|state| state.balance).await, Ok(100));
}

#[simulated]
async fn types_stay_as_recorded_while_a_member_has_none() {
    let (configs, _dirs) = configs(2, 100_000);
    let (earlier, other) = (untyped(&configs[0]).await, untyped(&configs[1]).await);
    earlier.joined().await.unwrap();
    earlier.shutdown().await;
    let node = start::<Cents<0>>(&configs[0]).await;
    lead(&other).await;
    assert_rejected(node.deref().propose("junk").await, &["does not fit"]);
    lead(&node).await;
    assert_eq!(node.propose(100).await, Ok(100));
    node.shutdown().await;

    /// Decodes the same bytes as other numbers.
    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Unsigned {
        cents: i64,
    }
    impl Replicated for Unsigned {
        type Command = u64;
        type Reply = i64;

        fn apply(&mut self, cents: u64) -> i64 {
            self.cents += cents as i64;
            self.cents
        }
    }
    let refused = refusal::<Unsigned>(&configs[0]).await;
    assert!(refused.contains("`command` is u64 instead of i64"), "{refused}");
    assert_eq!(start::<Cents<0>>(&configs[0]).await.read(|state| state.cents).await, Ok(100));
}
