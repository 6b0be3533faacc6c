//! Tests of renewals while nodes are stuck in a command.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii::raft::Role;
use octopii::{Code, OctopiiNode, OctopiiRuntime, testing};
use octopii_raft::{DiskStateMachine, KvStore, MachineError, StateView, StateWriter};
use octopii_testkit::eventually;
use tokio::time::{sleep, timeout};

use crate::fixture;

/// Time after which a gate opens by itself. A test gets half of it, for hundreds of requests.
const PATIENCE: Duration = Duration::from_secs(300);

/// The store, in which the end of a lease and the removal of a range wait while the gate is closed.
#[derive(Clone, Default)]
struct Gate(Arc<(Mutex<(bool, usize)>, Condvar)>);

impl Gate {
    fn set_closed(&self, is_closed: bool) {
        self.0.0.lock().unwrap().0 = is_closed;
        self.0.1.notify_all();
    }

    async fn reached(&self) {
        eventually("a command waits at the gate", async || self.0.0.lock().unwrap().1 > 0).await;
    }
}

impl DiskStateMachine for Gate {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        if self.is_slow(state, command) {
            let mut gate = self.0.0.lock().unwrap();
            gate.1 += 1;
            drop(self.0.1.wait_timeout_while(gate, PATIENCE, |gate| gate.0).unwrap());
        }
        KvStore.apply(state, command)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }

    fn is_slow(&self, state: &StateView, command: &[u8]) -> bool {
        KvStore.is_slow(state, command)
    }

    fn drop_ended_timers(
        &self,
        state: &StateView,
        command: &[u8],
        timers: &mut BTreeSet<u64>,
    ) -> std::io::Result<()> {
        KvStore.drop_ended_timers(state, command, timers)
    }
}

/// Runs a test with three nodes that share one thread.
fn with_gates(test: impl AsyncFnOnce(&[OctopiiNode], &[Gate])) {
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(async {
        let (configs, gates, mut nodes) =
            (testing::configs(3), [(); 3].map(|()| Gate::default()), Vec::new());
        for (mut config, gate) in configs.iter().cloned().zip(gates.clone()) {
            config.raft.request_timeout = PATIENCE;
            nodes.push(
                OctopiiNode::builder(config)
                    .disk_state_machine(gate)
                    .start(&runtime)
                    .await
                    .unwrap(),
            );
        }
        for node in &nodes {
            fixture::upgrade(node).await;
            // The first request checks the kind of the state machine. A closed gate would delay it,
            // and hide a wrong renewal.
            node.kv().revision().await.unwrap();
        }
        timeout(PATIENCE / 2, test(&nodes, &gates)).await.expect("the test ends");
        join_all(nodes.iter().map(OctopiiNode::shutdown)).await;
    });
}

fn leaders(nodes: &[OctopiiNode]) -> BTreeSet<usize> {
    let leads = |at: &usize| {
        nodes[*at].consensus_status().is_some_and(|status| status.role == Role::Leader)
    };
    (0..nodes.len()).filter(leads).collect()
}

#[test]
fn renewals_pass_a_long_command() {
    with_gates(async |nodes, gates| {
        let lease = nodes[0].kv().grant_lease(60 * PATIENCE).await.unwrap();
        for node in nodes {
            // A node moves its first steps to blocking threads in any case.
            for _ in 0..60 {
                node.kv().revision().await.unwrap();
            }
        }
        let terms = || nodes.iter().map(|node| node.consensus_status().unwrap().term);
        let common_term = async || terms().min().filter(|term| terms().all(|it| it == *term));
        let term = Some(eventually("the end of an election", common_term).await);
        gates.iter().for_each(|gate| gate.set_closed(true));
        let kv = nodes[0].kv();
        let renewing = async {
            join_all(gates.iter().map(Gate::reached)).await;
            for node in nodes {
                // A new leader has to wait, and a loaded machine can cause an election.
                let elected = eventually("an election", async || terms().max() != term);
                let kv = node.kv();
                tokio::select! {
                    renewed = kv.renew_lease(lease) => renewed.unwrap(),
                    () = elected => {}
                }
            }
            gates.iter().for_each(|gate| gate.set_closed(false));
        };
        tokio::join!(kv.delete_range("jobs/"), renewing).0.unwrap();
    });
}

#[test]
fn new_leader_renews_nothing_before_it_has_applied_earlier_expiries() {
    with_gates(async |nodes, gates| {
        let first = leaders(nodes).pop_first().unwrap_or(0);
        (0..3).filter(|at| *at != first).for_each(|at| gates[at].set_closed(true));
        let lease = nodes[first].kv().grant_lease(Duration::from_millis(100)).await.unwrap();
        join_all(gates.iter().map(Gate::reached)).await;
        nodes[first].shutdown().await;
        let other_leader = || leaders(nodes).into_iter().find(|at| *at != first);
        let next = eventually("the next leader", async || other_leader()).await;
        let next = nodes[next].kv();
        let opening = async {
            sleep(Duration::from_millis(700)).await;
            gates.iter().for_each(|gate| gate.set_closed(false));
        };
        assert_eq!(
            tokio::join!(next.renew_lease(lease), opening).0.unwrap_err().code,
            Code::FailedPrecondition
        );
    });
}

#[test]
fn lagging_leader_renews_no_lease_whose_end_a_follower_has_shown() {
    with_gates(async |nodes, gates| {
        let lease = nodes[0].kv().grant_lease(60 * PATIENCE).await.unwrap();
        nodes[0].kv().transaction().put_leased("key", "", lease).commit().await.unwrap();
        let first = leaders(nodes).pop_first().unwrap_or(0);
        let (leader, follower) = (nodes[first].kv(), nodes[(first + 1) % 3].kv());
        gates[first].set_closed(true);
        let revoking = async {
            gates[first].reached().await;
            follower.revoke_lease(lease).await.unwrap();
        };
        let renewing = async {
            eventually("the key is gone", async || follower.get("key").await.unwrap().is_none())
                .await;
            let opening = async {
                sleep(Duration::from_millis(300)).await;
                gates[first].set_closed(false);
            };
            tokio::join!(leader.renew_lease(lease), opening).0
        };
        let (removed, (), renewed) = tokio::join!(leader.delete_range("jobs/"), revoking, renewing);
        assert_eq!((removed.is_ok(), renewed.unwrap_err().code), (true, Code::FailedPrecondition));
    });
}
