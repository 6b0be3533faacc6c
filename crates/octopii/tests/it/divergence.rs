//! Tests of members that skip a command, as during a careless rolling upgrade.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use octopii::identity::{PeerRole, local_authority};
use octopii::internal::{BackupMark, Verdict, restored_mark};
use octopii::metrics::{EventKind, NotReady};
use octopii::raft::{
    ConsensusError, DiskStateMachine, MachineError, Recovery, Rejected, SnapshotSource,
    StateMachine, StateView, StateWriter, restore,
};
use octopii::testing::{self, Configs};
use octopii::vfs::RealVfs;
use octopii::{Bytes, Client, Config, IdentitySource, OctopiiNode, StartError};
use octopii_testkit::{DEADLINE, eventually, simulated};
use tokio::time::{Instant, sleep};

use crate::evolution::assert_rejected;
use crate::fixture::{self, lead};

/// A set of names. The command `+NAME` adds one, and only the new program knows `-NAME`. Only the
/// old one knows `!NAME`, which also adds a name.
#[derive(Clone)]
struct Names {
    program: Program,
    /// The state, if it is in memory.
    names: BTreeSet<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Program {
    Old,
    New,
}

#[derive(Clone, Copy)]
enum Storage {
    Disk,
    Memory,
}

use Program::{New, Old};

impl DiskStateMachine for Names {
    fn validate(&self, command: &[u8]) -> Result<(), Rejected> {
        match command[0] {
            b'+' => Ok(()),
            b'-' if self.program == New => Ok(()),
            b'!' if self.program == Old => Ok(()),
            _ => Err(Rejected::new("unknown command")),
        }
    }

    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        self.validate(command)?;
        match command[0] {
            b'+' | b'!' => state.put(&command[1..], "present")?,
            _ => state.delete(&command[1..]),
        }
        Ok(Bytes::new())
    }

    fn query(&self, state: &StateView, name: &[u8]) -> Result<Bytes, MachineError> {
        Ok(state.get(name)?.unwrap_or("absent".into()))
    }
}

impl StateMachine for Names {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        self.validate(command)?;
        match command[0] {
            b'+' | b'!' => self.names.insert(command[1..].to_vec()),
            _ => self.names.remove(&command[1..]),
        };
        Ok(Bytes::new())
    }

    fn query(&self, name: &[u8]) -> Result<Bytes, Rejected> {
        Ok(if self.names.contains(name) { "present" } else { "absent" }.into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.clone())
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        self.names = serde_json::from_reader(snapshot)?;
        Ok(())
    }
}

impl SnapshotSource for Names {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &self.names)?)
    }
}

async fn try_start(
    config: &Config,
    storage: Storage,
    program: Program,
) -> Result<OctopiiNode, StartError> {
    let names = Names { program, names: BTreeSet::new() };
    let builder = fixture::builder(config.clone());
    let builder = match storage {
        Storage::Disk => builder.disk_state_machine(names),
        Storage::Memory => builder.state_machine(names),
    };
    builder.start(&fixture::runtime()).await
}

struct Cluster {
    nodes: Vec<OctopiiNode>,
    configs: Vec<Config>,
    storage: Storage,
    _dirs: Configs,
}

impl Cluster {
    /// Starts members that hold `ann`. The first one leads.
    async fn start(storage: Storage, programs: &[Program], keep_bytes: u64) -> Self {
        let dirs = testing::configs(programs.len());
        let mut configs = dirs.to_vec();
        let mut nodes = Vec::new();
        for (config, program) in configs.iter_mut().zip(programs) {
            config.raft.snapshot_every = 10;
            config.raft.keep_bytes = keep_bytes;
            nodes.push(try_start(config, storage, *program).await.unwrap());
        }
        fixture::upgrade(&nodes[0]).await;
        lead(&nodes[0]).await;
        nodes[0].propose("+ann").await.unwrap();
        Self { nodes, configs, storage, _dirs: dirs }
    }

    /// Starts three members. Only the third one still holds `ann`.
    async fn with_diverged_third(storage: Storage) -> Self {
        let cluster = Self::start(storage, &[New, New, Old], u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        until_diverged(&cluster.nodes[2]).await;
        cluster
    }

    /// Starts three members, of which the third one has refused a snapshot of the first one right
    /// after its restart. The second one is cut off.
    async fn with_refused_snapshot(storage: Storage, programs: [Program; 3]) -> Self {
        let mut cluster = Self::start(storage, &programs, 0).await;
        // No majority may compare, so the third member stops as soon as it has skipped the command.
        testing::partition([&cluster.nodes[1]], [&cluster.nodes[0], &cluster.nodes[2]]);
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_eq!(ann(&cluster.nodes[2]).await, "present");
        cluster.nodes[2].shutdown().await;
        testing::heal(&cluster.nodes[..2]);
        sleep(Duration::from_secs(5)).await;
        cluster.outlast_the_log(0).await;
        sleep(Duration::from_secs(5)).await;

        testing::partition([&cluster.nodes[1]], [&cluster.nodes[0], &cluster.nodes[2]]);
        // A running comparison can already have the answer of the second member.
        sleep(Duration::from_secs(5)).await;
        cluster.restart(2, programs[2]).await;
        let third = &cluster.nodes[2];
        eventually("the refusal", async || has_event_with(third, "refuses the snapshots")).await;
        cluster
    }

    async fn restart(&mut self, at: usize, program: Program) {
        self.nodes[at].shutdown().await;
        self.nodes[at] = try_start(&self.configs[at], self.storage, program).await.unwrap();
    }

    /// Writes enough commands for snapshots on all running members.
    async fn outlast_the_log(&self, through: usize) {
        for n in 0..40 {
            self.nodes[through].propose(format!("+{n}")).await.unwrap();
        }
    }

    fn state_file(&self, at: usize, name: &str) -> PathBuf {
        self.configs[at].data_dir.join("state").join(name)
    }

    /// Starts a new cluster from the only backup that a member has saved, and asks it for `ann`.
    async fn ann_in_saved_state(&self, at: usize) -> Bytes {
        let files = std::fs::read_dir(self.state_file(at, "")).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        let saved: Vec<_> = paths.filter(|it| it.extension() == Some("backup".as_ref())).collect();
        let [saved] = &saved[..] else { panic!("{saved:?}") };
        self.ann_in_backup(&std::fs::read(saved).unwrap()).await
    }

    async fn ann_in_backup(&self, mut backup: &[u8]) -> Bytes {
        let configs = testing::configs(1);
        restore(&configs[0].data_dir, &mut backup).unwrap();
        let node = try_start(&configs[0], self.storage, New).await.unwrap();
        let answer = ann(&node).await;
        node.shutdown().await;
        answer
    }

    /// Returns a client of the members at these positions.
    fn operator(&self, positions: &[usize]) -> Client {
        self.operator_with(positions, Duration::from_secs(10))
    }

    fn operator_with(&self, positions: &[usize], timeout: Duration) -> Client {
        let IdentitySource::LocalAuthority(dir) = &self.configs[0].identity else { unreachable!() };
        let operator = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Operator);
        let nodes = positions.iter().map(|at| self.configs[*at].bind);
        fixture::client(&operator.unwrap(), nodes, timeout)
    }

    async fn backup_through(&self, positions: &[usize]) -> Vec<u8> {
        let mut backup = self.operator(positions).backup().await.unwrap();
        let mut bytes = Vec::new();
        while let Some(part) = backup.next().await.unwrap() {
            bytes.extend(part);
        }
        bytes
    }
}

async fn ann(node: &OctopiiNode) -> Bytes {
    eventually("an answer", async || node.query(b"ann").await).await
}

async fn is_diverged(node: &OctopiiNode) -> bool {
    node.check_ready(DEADLINE).await == Err(NotReady::Diverged)
}

async fn until_diverged(node: &OctopiiNode) {
    eventually("the divergence", async || is_diverged(node).await).await;
}

fn has_event(node: &OctopiiNode, kind: EventKind) -> bool {
    node.monitor().events().iter().any(|event| event.kind == kind)
}

fn has_event_with(node: &OctopiiNode, text: &str) -> bool {
    node.monitor().events().iter().any(|event| event.message.contains(text))
}

#[track_caller]
fn assert_refused(change: Result<(), ConsensusError>, cause: &str) {
    let Err(ConsensusError::Refused(reason)) = change else { panic!("{change:?}") };
    assert!(reason.contains(cause), "{reason}");
}

/// The leader alone applies a new command, and the others cover their gap with snapshots.
#[simulated]
async fn outvoted_leader_stops_answering_until_its_repair() {
    for storage in [Storage::Disk, Storage::Memory] {
        let mut cluster = Cluster::start(storage, &[New, Old, Old], u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        let skipped = Instant::now();
        until_diverged(&cluster.nodes[0]).await;
        assert!(skipped.elapsed() < Duration::from_secs(1), "{:?}", skipped.elapsed());
        assert!(cluster.nodes.iter().all(|node| has_event(node, EventKind::Diverged)));
        let refused = cluster.nodes[0].query(b"ann").await;
        assert!(matches!(refused, Err(ConsensusError::Unreadable(_))), "{refused:?}");

        // It hands over, passes commands on, and still votes.
        cluster.outlast_the_log(0).await;
        assert!(!cluster.nodes[0].is_leader());
        let refusal = cluster.nodes[1].transfer_leader(1).await.unwrap_err().to_string();
        assert!(refusal.contains("node 1 has diverged"), "{refusal}");
        cluster.nodes[2].shutdown().await;
        cluster.nodes[1].propose("+bob").await.unwrap();

        // Without the third voter, only the marker on its disk says that it is outvoted.
        cluster.restart(0, New).await;
        assert!(is_diverged(&cluster.nodes[0]).await);
        cluster.restart(2, New).await;
        cluster.restart(1, New).await;
        sleep(Duration::from_secs(2)).await;
        assert!(is_diverged(&cluster.nodes[0]).await);

        let own = cluster.backup_through(&[0]).await;
        assert_eq!(cluster.ann_in_backup(&own).await, "absent");
        let of_majority = cluster.backup_through(&[0, 1]).await;
        assert_eq!(cluster.ann_in_backup(&of_majority).await, "present");

        std::fs::write(cluster.state_file(0, "repair"), "").unwrap();
        cluster.restart(0, New).await;
        for node in &cluster.nodes {
            assert_eq!(ann(node).await, "present");
            eventually("the end", async || has_event(node, EventKind::Converged)).await;
        }
        assert_eq!(cluster.ann_in_saved_state(0).await, "absent");
        assert!(!cluster.state_file(0, "repair").exists());
        assert!(!cluster.state_file(0, "diverged").exists());
    }
}

#[simulated]
async fn member_that_replays_the_command_with_the_new_program_agrees_again() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[2]).await;
    assert_eq!(ann(&cluster.nodes[1]).await, "absent");

    cluster.restart(2, New).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

#[simulated]
async fn state_is_saved_before_a_snapshot_of_the_leader_replaces_it() {
    for storage in [Storage::Disk, Storage::Memory] {
        let mut cluster = Cluster::start(storage, &[New, New, Old], 0).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        until_diverged(&cluster.nodes[2]).await;
        cluster.nodes[2].shutdown().await;
        sleep(Duration::from_secs(3)).await;
        cluster.outlast_the_log(0).await;
        sleep(Duration::from_secs(1)).await;

        cluster.restart(2, Old).await;
        assert_eq!(ann(&cluster.nodes[2]).await, "absent");
        assert_eq!(cluster.ann_in_saved_state(2).await, "present");
    }
}

#[simulated]
async fn second_skipped_command_does_not_end_the_divergence() {
    let mut cluster = Cluster::start(Storage::Memory, &[New, New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[2]).await;
    assert_rejected(cluster.nodes[0].propose("!bob").await, &["unknown command"]);

    // The first restart replays both commands, and the second one finds them in a snapshot.
    for _ in 0..2 {
        cluster.restart(2, Old).await;
        cluster.outlast_the_log(0).await;
        sleep(Duration::from_secs(2)).await;
        assert!(is_diverged(&cluster.nodes[2]).await);
    }
}

#[simulated]
async fn members_keep_answering_until_a_majority_decides() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[2].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(3)).await;
    for (node, expected) in cluster.nodes.iter().zip(["absent", "present"]) {
        assert!(has_event(node, EventKind::Diverged));
        assert_eq!(node.query(b"ann").await.unwrap(), expected);
    }

    cluster.restart(2, New).await;
    until_diverged(&cluster.nodes[1]).await;
    assert!(!is_diverged(&cluster.nodes[0]).await);
}

#[simulated]
async fn diverged_survivor_can_be_recovered() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[0]).await;
    for node in &cluster.nodes {
        node.shutdown().await;
    }

    // The operator has tried a repair first.
    std::fs::write(cluster.state_file(0, "repair"), "").unwrap();
    assert!(!Recovery::open(&cluster.configs[1].data_dir).unwrap().survivor().is_diverged);
    let recovery = Recovery::open(&cluster.configs[0].data_dir).unwrap();
    assert!(recovery.survivor().is_diverged);
    recovery.commit().unwrap();
    cluster.restart(0, New).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");
    assert!(has_event_with(&cluster.nodes[0], "a recovery has made its state that of the cluster"));
    cluster.nodes[0].propose("+bob").await.unwrap();
}

#[simulated]
async fn removals_keep_the_good_state_unless_they_are_forced() {
    let mut cluster = Cluster::with_diverged_third(Storage::Disk).await;
    assert_refused(cluster.nodes[0].remove_member(2).await, "node 3 has diverged");
    assert_refused(cluster.nodes[2].remove_member(1).await, "node 3 has diverged");

    // Without node 2, writes depend on node 3 anyway.
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].remove_member(2).await.unwrap();
    assert_refused(cluster.nodes[0].remove_member(1).await, "only good state");
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");

    // The survivor serves even if it restarts before it has noticed the change.
    cluster.operator(&[2]).force_removal(1, None).await.unwrap();
    cluster.nodes[0].shutdown().await;
    cluster.restart(2, Old).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "present");
    cluster.nodes[2].propose("+bob").await.unwrap();
    assert!(!cluster.state_file(2, "forced-voters").exists());
}

#[simulated]
async fn forced_removals_clear_the_mark_only_with_the_last_good_voter() {
    let cluster = Cluster::with_diverged_third(Storage::Memory).await;
    let operator = cluster.operator(&[0]);
    operator.force_removal(2, None).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!(is_diverged(&cluster.nodes[2]).await);

    operator.force_removal(1, None).await.unwrap();
    assert_eq!(ann(&cluster.nodes[2]).await, "present");
    assert!(has_event_with(&cluster.nodes[2], "a forced change of the voters has made its state"));
}

/// A leader of an earlier release can make such a change.
#[simulated]
async fn only_voter_stays_diverged_until_a_recovery() {
    let mut cluster = Cluster::start(Storage::Disk, &[New], u64::MAX).await;
    cluster.nodes[0].shutdown().await;
    std::fs::write(cluster.state_file(0, "diverged"), "1000000 1\n").unwrap();
    cluster.restart(0, New).await;
    sleep(Duration::from_secs(2)).await;
    assert!(is_diverged(&cluster.nodes[0]).await);

    cluster.nodes[0].shutdown().await;
    Recovery::open(&cluster.configs[0].data_dir).unwrap().commit().unwrap();
    cluster.restart(0, New).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "present");
}

#[simulated]
async fn removal_does_not_decide_a_dispute() {
    let cluster = Cluster::start(Storage::Disk, &[New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    for id in [1, 2] {
        assert_refused(cluster.nodes[0].remove_member(id).await, "differs from another member");
    }
    cluster.operator(&[0]).force_removal(2, None).await.unwrap();
}

/// The third voter is lost, or there is none.
#[simulated]
async fn repair_of_either_member_ends_a_dispute() {
    let cases = [(&[New, Old][..], 0, "present"), (&[New, Old, Old], 1, "absent")];
    for (programs, wrong, expected) in cases {
        let mut cluster = Cluster::start(Storage::Disk, programs, u64::MAX).await;
        if let Some(third) = cluster.nodes.get(2) {
            third.shutdown().await;
        }
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_refused(cluster.nodes[0].remove_member(2).await, "differs from another member");
        sleep(Duration::from_secs(5)).await;

        std::fs::write(cluster.state_file(wrong, "repair"), "").unwrap();
        cluster.restart(wrong, programs[1 - wrong]).await;
        for node in &cluster.nodes[..2] {
            assert_eq!(ann(node).await, expected);
        }
        // Both transfers need the end of the dispute.
        lead(&cluster.nodes[1]).await;
        lead(&cluster.nodes[0]).await;
    }
}

/// With a copy of the leader's state, the third member would outvote the second one.
#[simulated]
async fn member_that_differs_keeps_its_state_until_the_leader_is_outvoted() {
    for storage in [Storage::Disk, Storage::Memory] {
        let cluster = Cluster::with_refused_snapshot(storage, [New, Old, Old]).await;
        testing::heal(&cluster.nodes);
        until_diverged(&cluster.nodes[0]).await;
        for node in &cluster.nodes[1..] {
            assert_eq!(ann(node).await, "present");
        }
    }
}

/// After their restarts, the two can no longer compare themselves.
#[simulated]
async fn member_that_differs_keeps_its_state_across_restarts() {
    let mut cluster = Cluster::with_refused_snapshot(Storage::Disk, [New, Old, Old]).await;
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[2].shutdown().await;
    cluster.restart(0, New).await;
    cluster.restart(2, Old).await;
    let third = &cluster.nodes[2];
    eventually("the refusal", async || has_event_with(third, "refuses the snapshots")).await;

    cluster.restart(1, Old).await;
    sleep(Duration::from_secs(60)).await;
    assert!(!is_diverged(&cluster.nodes[1]).await);
    assert_eq!(ann(&cluster.nodes[1]).await, "present");
}

/// The third member has never learnt that it differs.
#[simulated]
async fn member_that_cannot_compare_saves_its_state_before_it_copies_a_disputed_one() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, Old, Old], 0).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "present");
    cluster.nodes[2].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(5)).await;
    cluster.outlast_the_log(0).await;
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;

    cluster.restart(0, New).await;
    cluster.restart(2, Old).await;
    eventually("a write", async || cluster.nodes[0].propose("+bob").await).await;
    assert!(has_event_with(&cluster.nodes[2], "too far behind to compare itself"));
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

/// After its restart, the second member cannot compare itself with the third one.
#[simulated]
async fn member_that_differs_saves_its_state_once_a_majority_confirms_the_leader() {
    let mut cluster = Cluster::with_refused_snapshot(Storage::Memory, [New, New, Old]).await;
    cluster.restart(1, New).await;
    testing::heal(&cluster.nodes);
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
    assert_eq!(cluster.ann_in_saved_state(2).await, "present");
}

#[simulated]
async fn member_that_has_refused_a_snapshot_catches_up_after_its_repair() {
    let mut cluster = Cluster::with_refused_snapshot(Storage::Disk, [New, Old, Old]).await;
    cluster.nodes[1].shutdown().await;
    std::fs::write(cluster.state_file(2, "repair"), "").unwrap();
    cluster.restart(2, New).await;
    assert!(has_event_with(&cluster.nodes[2], "will count as a vote for that state"));
    eventually("a write", async || cluster.nodes[0].propose("+bob").await).await;
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

/// The third member was behind before the difference arose.
#[simulated]
async fn two_good_voters_regain_their_quorum_in_a_dispute() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, Old, New], 0).await;
    cluster.nodes[2].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(5)).await;
    cluster.outlast_the_log(0).await;
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;

    assert!(cluster.state_file(0, "disputed").exists());
    cluster.restart(2, New).await;
    eventually("a write", async || cluster.nodes[0].propose("+bob").await).await;
    assert!(has_event_with(&cluster.nodes[0], "so it receives a snapshot"));
    assert_eq!(ann(&cluster.nodes[2]).await, "absent");
}

/// The majority has decided, although the third member has never learnt it.
#[simulated]
async fn member_that_died_with_a_difference_prevents_no_snapshot() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, New, Old], 0).await;
    testing::partition([&cluster.nodes[1]], [&cluster.nodes[2]]);
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[1].shutdown().await;
    sleep(Duration::from_secs(5)).await;
    cluster.outlast_the_log(0).await;
    sleep(Duration::from_secs(5)).await;
    cluster.nodes[2].shutdown().await;

    cluster.restart(1, New).await;
    assert_eq!(ann(&cluster.nodes[1]).await, "absent");
}

#[simulated]
async fn member_that_differs_gets_no_leadership() {
    for programs in [&[New, Old][..], &[New, Old, New]] {
        let cluster = Cluster::start(Storage::Disk, programs, u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        assert_refused(cluster.nodes[0].transfer_leader(2).await, "so it cannot lead");
    }
}

#[simulated]
async fn member_that_died_before_it_was_outvoted_can_be_removed() {
    let cluster = Cluster::start(Storage::Disk, &[New, New, Old], u64::MAX).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    eventually("the difference", async || has_event(&cluster.nodes[0], EventKind::Diverged)).await;
    cluster.nodes[2].shutdown().await;

    let _second = try_start(&cluster.configs[1], Storage::Disk, New).await.unwrap();
    let operator = cluster.operator(&[0]);
    let members = operator.status_of(cluster.configs[0].bind).await.unwrap().members;
    eventually("the decision", async || {
        let report = operator.report_of(&cluster.configs[0].bind.into()).await.unwrap();
        Verdict::new(&members, &[], &[report], &|_| false).consistency.diverged == [3].into()
    })
    .await;
    eventually("the removal", async || cluster.nodes[0].remove_member(3).await).await;
}

#[simulated]
async fn diverged_voter_decides_no_dispute() {
    let mut cluster = Cluster::with_diverged_third(Storage::Disk).await;
    cluster.restart(0, Old).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "present");
    assert!(cluster.state_file(0, "disputed").exists());
}

/// With its vote, the two faulty members would be the majority.
#[simulated]
async fn learner_with_the_same_fault_gets_no_vote() {
    let cluster = Cluster::with_diverged_third(Storage::Disk).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[0].remove_member(2).await.unwrap();

    let empty = testing::configs(4);
    let mut config = empty[3].clone();
    config.identity = cluster.configs[0].identity.clone();
    config.members.clear();
    let learner = try_start(&config, Storage::Disk, Old).await.unwrap();
    cluster.nodes[0].add_learner(4, config.bind).await.unwrap();
    assert_eq!(ann(&learner).await, "present");

    assert_refused(cluster.nodes[0].promote_learner(4).await, "only good state");
    assert_refused(cluster.nodes[0].replace_member(1, 4).await, "only good state");
    cluster.operator(&[0]).force_removal(3, Some(4)).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(ann(&cluster.nodes[0]).await, "absent");
}

#[simulated]
async fn diverged_member_reveals_no_revision_of_its_own() {
    let cluster = Cluster::with_diverged_third(Storage::Disk).await;
    let diverged = &cluster.nodes[2];
    diverged.propose("+bob").await.unwrap();
    let revision = cluster.nodes[0].current_revision().await.unwrap();

    assert_eq!(diverged.applied_revision(), None);
    assert_eq!(diverged.cluster_revision().await.unwrap(), revision);
    let changed = diverged.changed_since(0).await;
    assert!(matches!(changed, Err(ConsensusError::Unreadable(_))), "{changed:?}");
}

#[simulated]
async fn backup_of_a_diverged_state_says_so_until_its_restore() {
    let cluster = Cluster::with_diverged_third(Storage::Disk).await;
    for (at, is_diverged) in [(0, false), (2, true)] {
        assert_eq!(cluster.nodes[at].backup().await.unwrap().is_diverged(), is_diverged);
        assert_eq!(cluster.operator(&[at]).backup().await.unwrap().is_diverged(), is_diverged);

        let dir = tempfile::tempdir().unwrap();
        restore(dir.path(), &mut &cluster.backup_through(&[at]).await[..]).unwrap();
        let mark = if is_diverged { BackupMark::Diverged } else { BackupMark::Unmarked };
        assert_eq!(restored_mark(dir.path()).unwrap(), Some(mark));
    }

    let in_memory = Cluster::with_diverged_third(Storage::Memory).await;
    let dir = tempfile::tempdir().unwrap();
    restore(dir.path(), &mut &in_memory.backup_through(&[2]).await[..]).unwrap();
    assert_eq!(restored_mark(dir.path()).unwrap(), None);
}

#[simulated]
async fn restore_and_recovery_know_of_a_dispute() {
    let mut cluster = Cluster::start(Storage::Disk, &[New, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let backup = cluster.backup_through(&[1]).await;
    let dir = tempfile::tempdir().unwrap();
    restore(dir.path(), &mut &backup[..]).unwrap();
    assert_eq!(restored_mark(dir.path()).unwrap(), Some(BackupMark::Disputed));
    assert_eq!(cluster.ann_in_backup(&backup).await, "present");

    for node in &cluster.nodes {
        node.shutdown().await;
    }
    let recovery = Recovery::open(&cluster.configs[1].data_dir).unwrap();
    assert!(recovery.survivor().is_disputed);
    recovery.commit().unwrap();
    cluster.restart(1, Old).await;
    eventually("the end", async || !cluster.state_file(1, "disputed").exists()).await;
}

#[simulated]
async fn backup_without_a_quorum_does_not_blame_the_network() {
    let cluster = Cluster::with_diverged_third(Storage::Disk).await;
    cluster.nodes[0].shutdown().await;
    cluster.nodes[1].shutdown().await;
    let client = cluster.operator_with(&[2], Duration::from_secs(3));
    let error = client.backup().await.map(drop).unwrap_err();
    assert!(error.message.contains("quorum"), "{error}");
}

#[simulated]
async fn diverged_member_serves_no_repair() {
    let cluster = Cluster::start(Storage::Disk, &[New, Old, Old], u64::MAX).await;
    cluster.nodes[0].propose("-ann").await.unwrap();
    until_diverged(&cluster.nodes[0]).await;
    cluster.nodes[1].shutdown().await;
    cluster.nodes[2].shutdown().await;

    std::fs::write(cluster.state_file(2, "repair"), "").unwrap();
    let mut config = cluster.configs[2].clone();
    config.raft.bootstrap_timeout = Duration::from_secs(1);
    let error = try_start(&config, Storage::Disk, Old).await.unwrap_err().to_string();
    for part in ["cannot repair", "differs from that of a majority", "state/repair"] {
        assert!(error.contains(part), "{error}");
    }
}

#[simulated]
async fn leader_refuses_a_forwarded_command_that_its_program_rejects() {
    let cluster = Cluster::start(Storage::Disk, &[Old, New, Old], u64::MAX).await;
    assert_rejected(cluster.nodes[1].propose("-ann").await, &["unknown command"]);
    sleep(Duration::from_secs(1)).await;
    for node in &cluster.nodes {
        assert_eq!(ann(node).await, "present");
        assert!(!has_event(node, EventKind::Diverged));
    }
}

/// Both procedures make the revision jump, which the log does not show to a new member.
#[simulated]
async fn restore_and_recovery_raise_no_alarm() {
    for storage in [Storage::Disk, Storage::Memory] {
        let cluster = Cluster::start(storage, &[New, New, New], u64::MAX).await;
        cluster.outlast_the_log(0).await;
        let backup = cluster.backup_through(&[0]).await;
        for node in &cluster.nodes {
            node.shutdown().await;
        }

        let restored = testing::configs(1);
        restore(&restored[0].data_dir, &mut &backup[..]).unwrap();
        grow_without_alarm(&restored[0], storage).await;

        Recovery::open(&cluster.configs[0].data_dir).unwrap().commit().unwrap();
        grow_without_alarm(&cluster.configs[0], storage).await;
    }
}

/// Starts the only member of a cluster, adds two empty nodes, and writes through all three.
async fn grow_without_alarm(first: &Config, storage: Storage) {
    let mut nodes = vec![try_start(first, storage, New).await.unwrap()];
    nodes[0].propose("+bob").await.unwrap();
    let empty = testing::configs(5);
    for config in &empty[3..] {
        let mut config = config.clone();
        config.identity = first.identity.clone();
        config.members.clear();
        let node = try_start(&config, storage, New).await.unwrap();
        nodes[0].add_learner(node.node_id(), config.bind).await.unwrap();
        assert_eq!(ann(&node).await, "present");
        eventually("the promotion", async || nodes[0].promote_learner(node.node_id()).await).await;
        nodes.push(node);
    }

    for node in &nodes {
        node.propose("+eve").await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    for node in &nodes {
        assert!(!has_event(node, EventKind::Diverged), "{:?}", node.monitor().events());
        node.shutdown().await;
    }
}
