//! The first node loses its disk, and starts again as the only initial member.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_raft::{AnyStateMachine, BootstrapError, KvStore, RaftConfig, StartError};
use octopii_testkit::{Machine, Outcome, Scenario};
use octopii_transport::Identity;

use super::{HOSTS, World};
use crate::member;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Starting,
    /// The node has formed a second cluster.
    Serving,
    Refusing,
}

/// Checks that the node never forms a cluster while the members can reach it. If it `is_cut_off`,
/// it forms one, which must end with the partition.
pub(super) fn wipe_first_node(scenario: &mut Scenario, world: &World, is_cut_off: bool) {
    let (name, others) = (HOSTS[0], &HOSTS[1..]);
    let restart = |scenario: &mut Scenario| {
        world.wiped_state.set(State::Starting);
        scenario.boot(name);
        let has_started = || world.wiped_state.get() != State::Starting;
        scenario.run_until(Duration::from_secs(10), has_started).expect("the wiped node starts");
        world.wiped_state.get()
    };
    scenario.crash(name);
    scenario.disk(name).erase();
    world.nodes[0].consensus.take();
    if is_cut_off {
        others.iter().for_each(|other| scenario.partition(name, other));
        assert_eq!(restart(scenario), State::Serving);
        others.iter().for_each(|other| scenario.repair(name, other));
        let refuses = || world.wiped_state.get() == State::Refusing;
        scenario.run_until(Duration::from_secs(5), refuses).expect("the second cluster ends");
    } else {
        assert_eq!(
            restart(scenario),
            State::Refusing,
            "the wiped node has formed a second cluster"
        );
    }
    // The node must not depend on another call.
    scenario.run_for(Duration::from_millis(100));
    scenario.crash(name);
    others.iter().for_each(|other| scenario.partition(name, other));
    assert_eq!(restart(scenario), State::Refusing, "the wiped node serves after a restart");
    others.iter().for_each(|other| scenario.repair(name, other));
}

/// The software of the wiped node.
pub(super) async fn run(
    machine: &Machine,
    identity: &Identity,
    config: RaftConfig,
    world: &World,
) -> Outcome {
    match member::start(
        machine,
        identity,
        config,
        AnyStateMachine::on_disk(KvStore),
        Default::default(),
    )
    .await
    {
        Err(error) if matches!(error.downcast_ref(), Some(StartError::SecondCluster { .. })) => {}
        Err(error) => return Err(error),
        Ok(consensus) => {
            consensus.wait_for_earlier_cluster().await;
            match consensus
                .bootstrap(BTreeMap::from([(1, machine.lookup(HOSTS[0], member::PORT))]))
                .await
            {
                Err(BootstrapError::DataLost { .. }) => {}
                formed => {
                    formed?;
                    consensus.check_commit().await?;
                    world.wiped_state.set(State::Serving);
                    consensus.stopped().await;
                    assert!(consensus.check_commit().await.is_err());
                }
            }
            world.wiped_state.set(State::Refusing);
            // The node keeps running, as it does in an application.
            return std::future::pending().await;
        }
    }
    world.wiped_state.set(State::Refusing);
    std::future::pending().await
}
