//! Elections on slow disks, and changes of voters beside faults. All times are simulated.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use octopii_raft::{AnyStateMachine, Consensus, ConsensusError, KvStore, RaftConfig};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, Scenario};
use octopii_transport::{ClusterAuthority, Identity, NodeId};
use tokio::time::sleep;

use crate::member::{self, PORT, SyncTime};

/// The machine at position `n` has the id `n + 1`.
const HOSTS: [&str; 5] = ["node1", "node2", "node3", "node4", "node5"];

const PATIENCE: Duration = Duration::from_secs(60);

const FAST: Range<u64> = 1..2;
const SLOW: Range<u64> = 1000..1001;
const HUNG: Range<u64> = 3_600_000..3_600_001;

#[derive(Default)]
struct Node {
    consensus: RefCell<Option<Consensus>>,
    sync_time: SyncTime,
    request: Cell<Option<Request>>,
    answer: RefCell<Option<Result<(), ConsensusError>>>,
}

#[derive(Clone, Copy)]
enum Request {
    Write,
    AddLearner(NodeId),
    Remove(NodeId),
    Transfer(NodeId),
    Replace { old: NodeId, new: NodeId },
}

struct VoterCluster<'a> {
    scenario: &'a mut Scenario,
    nodes: [Rc<Node>; 5],
}

/// Runs `test` with one voter for each of the `disks`. The other machines wait to be added.
fn with_cluster(disks: &[Range<u64>], test: fn(&mut VoterCluster<'_>)) {
    for seed in sweep(1, 2) {
        let disks = disks.to_vec();
        Scenario::run(seed, Options::default(), move |scenario| {
            let authority = ClusterAuthority::generate().unwrap();
            let nodes: [Rc<Node>; 5] = Default::default();
            let voters = disks.len();
            for (node, disk) in nodes.iter().zip(disks) {
                node.sync_time.set(disk);
            }
            for (id, node) in (1..).zip(nodes.clone()) {
                let identity = authority.issue(id).unwrap();
                scenario.host(name(id), move |machine| {
                    run(machine, identity.clone(), voters, Rc::clone(&node))
                });
            }
            test(&mut VoterCluster { scenario, nodes });
        });
    }
}

fn name(id: NodeId) -> &'static str {
    HOSTS[id as usize - 1]
}

async fn run(machine: Machine, identity: Identity, voters: usize, node: Rc<Node>) -> Outcome {
    let store = AnyStateMachine::on_disk(KvStore);
    let config = RaftConfig::default();
    let consensus =
        member::start(&machine, &identity, config, store, node.sync_time.clone()).await?;
    let address = |id| machine.lookup(name(id), PORT);
    if identity.node_id() <= voters as NodeId {
        consensus.bootstrap((1..=voters as NodeId).map(|id| (id, address(id))).collect()).await?;
    }
    node.consensus.replace(Some(consensus.clone()));
    loop {
        sleep(Duration::from_millis(10)).await;
        let answer = match node.request.take() {
            None => continue,
            Some(Request::Write) => consensus.check_commit().await,
            Some(Request::AddLearner(id)) => consensus.add_learner(id, address(id)).await,
            Some(Request::Transfer(id)) => consensus.transfer_leader(id).await,
            Some(Request::Remove(id)) => consensus.remove(id).await,
            Some(Request::Replace { old, new }) => consensus.replace(old, new).await,
        };
        node.answer.replace(Some(answer));
    }
}

impl Node {
    fn voters(&self) -> Vec<NodeId> {
        let members = self.consensus.borrow().as_ref().unwrap().status().members;
        members.iter().filter(|member| member.voter).map(|member| member.id).collect()
    }
}

impl VoterCluster<'_> {
    fn node(&self, id: NodeId) -> Rc<Node> {
        Rc::clone(&self.nodes[id as usize - 1])
    }

    fn ask(&mut self, id: NodeId, request: Request) -> Result<(), ConsensusError> {
        let node = self.node(id);
        node.request.set(Some(request));
        self.scenario.run_until(PATIENCE, || node.answer.borrow().is_some()).unwrap();
        node.answer.take().unwrap()
    }

    /// Writes through the node `id` until that succeeds, within 20 s. Returns the leader.
    fn write(&mut self, id: NodeId) -> NodeId {
        let end = self.scenario.elapsed() + Duration::from_secs(20);
        while let Err(error) = self.ask(id, Request::Write) {
            assert!(self.scenario.elapsed() < end, "{error}");
        }
        self.node(id).consensus.borrow().as_ref().unwrap().leader().unwrap().0
    }

    /// Returns the leader, and then the other voters.
    fn roles<const N: usize>(&mut self) -> [NodeId; N] {
        let leader = self.write(1);
        let mut ids = std::array::from_fn(|at| at as NodeId + 1);
        ids.rotate_left(leader as usize - 1);
        ids
    }

    fn refusal(&mut self, id: NodeId, request: Request) -> String {
        match self.ask(id, request) {
            Err(ConsensusError::Refused(reason)) => reason,
            other => panic!("the change was not refused: {other:?}"),
        }
    }
}

fn survives_its_leader<const N: usize>(cluster: &mut VoterCluster<'_>) {
    let ids: [NodeId; N] = cluster.roles();
    // Only a process that is killed leaves a closed port, which starts an election at once.
    if cluster.scenario.seed() == 0 {
        cluster.scenario.crash(name(ids[0]));
    } else {
        cluster.scenario.kill(name(ids[0]));
    }
    assert_ne!(cluster.write(ids[1]), ids[0]);
}

#[test]
fn slow_disks_elect_a_first_leader_and_the_next_one() {
    for milliseconds in [190, 300, 1000] {
        let disk = milliseconds..milliseconds + 1;
        with_cluster(&vec![disk; 3], survives_its_leader::<3>);
    }
}

/// The fast voters time out long before the slow ones have stored their votes.
#[test]
fn a_minority_of_fast_disks_does_not_interrupt_the_elections() {
    with_cluster(&[SLOW, SLOW, FAST], survives_its_leader::<3>);
    with_cluster(&[SLOW, SLOW, SLOW, FAST, FAST], survives_its_leader::<5>);
}

#[test]
fn voters_with_slow_disks_can_be_removed() {
    with_cluster(&[SLOW; 3], |cluster| {
        let [leader, second, third] = cluster.roles();
        cluster.ask(leader, Request::Remove(third)).unwrap();
        cluster.ask(leader, Request::Remove(leader)).unwrap();
        assert_eq!(cluster.write(second), second);
    });
}

#[test]
fn a_very_slow_voter_can_go_although_commits_need_it() {
    with_cluster(&[FAST; 2], |cluster| {
        let [leader, slow] = cluster.roles();
        cluster.scenario.run_for(Duration::from_secs(1));
        cluster.node(slow).sync_time.set(4000..4001);
        cluster.ask(leader, Request::Remove(slow)).unwrap();
    });
}

#[test]
fn the_chosen_successor_wins_on_slow_disks() {
    with_cluster(&[SLOW; 3], |cluster| {
        cluster.write(1);
        for successor in [1, 2, 3, 1] {
            cluster.scenario.run_for(Duration::from_secs(10));
            cluster.ask(1, Request::Transfer(successor)).unwrap();
            assert_eq!(cluster.write(successor), successor);
        }
    });
}

#[test]
fn the_leader_stays_if_the_others_do_not_reach_each_other() {
    with_cluster(&[FAST; 3], |cluster| {
        let [leader, second, third] = cluster.roles();
        cluster.scenario.partition(name(second), name(third));
        let reason = cluster.refusal(leader, Request::Remove(leader));
        assert!(reason.contains(&format!("node {second} does not reach node {third}")), "{reason}");

        cluster.ask(leader, Request::Remove(third)).unwrap();
        cluster.ask(second, Request::Remove(leader)).unwrap();
        assert_eq!(cluster.write(second), second);
    });
}

/// An idle node measures its free space only every few seconds.
#[test]
fn a_voter_whose_disk_has_just_filled_must_go_first() {
    with_cluster(&[FAST; 3], |cluster| {
        let [leader, second, full] = cluster.roles();
        cluster.scenario.run_for(Duration::from_secs(2));
        cluster.scenario.disk(name(full)).set_capacity(48 << 20);
        let reason = cluster.refusal(leader, Request::Remove(second));
        assert!(reason.contains(&format!("node {full} has a full disk")), "{reason}");
        cluster.ask(leader, Request::Remove(full)).unwrap();
    });
}

#[test]
fn a_voter_with_a_hung_disk_must_go_first() {
    with_cluster(&[FAST; 3], |cluster| {
        let [leader, second, hung] = cluster.roles();
        cluster.scenario.run_for(Duration::from_secs(1));
        cluster.node(hung).sync_time.set(HUNG);
        let reason = cluster.refusal(leader, Request::Remove(second));
        assert!(reason.contains(&format!("node {hung} is behind")), "{reason}");

        cluster.ask(leader, Request::Remove(hung)).unwrap();
        cluster.ask(leader, Request::Remove(second)).unwrap();
        cluster.write(leader);
    });
}

/// A replacement writes two entries: a joint membership, and then the new one. Until the second
/// one, every commit needs a majority of the old voters too.
#[test]
fn next_leader_completes_an_interrupted_replacement() {
    with_cluster(&[SLOW; 3], |cluster| {
        let [leader, second, old] = cluster.roles();
        cluster.ask(leader, Request::AddLearner(4)).unwrap();
        cluster.write(4);
        cluster.node(leader).request.set(Some(Request::Replace { old, new: 4 }));
        let follower = cluster.node(second);
        cluster.scenario.run_until(PATIENCE, || follower.voters().len() == 4).unwrap();
        // The followers have stored the joint membership soon, but the leader never learns that.
        cluster.scenario.run_for(Duration::from_millis(300));
        cluster.scenario.crash(name(leader));

        let is_complete = || !follower.voters().contains(&old);
        cluster.scenario.run_until(PATIENCE, is_complete).unwrap();
        assert!(follower.voters().contains(&4));
    });
}
