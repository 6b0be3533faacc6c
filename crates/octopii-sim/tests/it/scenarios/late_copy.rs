//! A follower is cut off while it forwards a put. The client succeeds through the leader, and a
//! newer put follows. The follower returns after so many other clients that the members have
//! evicted the session.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, try_join_all};
use octopii_raft::internal::Proposer;
use octopii_raft::{
    AnyStateMachine, Consensus, ConsensusError, KvCommand, KvQuery, KvResponse, KvStore, RaftConfig,
};
use octopii_testkit::{Options, Scenario};
use octopii_transport::ClusterAuthority;

use crate::member::{self, NODES};

const PATIENCE: Duration = Duration::from_secs(60);

/// The nodes, and the work that the test has given to each of them.
#[derive(Default)]
struct World {
    nodes: RefCell<BTreeMap<&'static str, Consensus>>,
    work: RefCell<BTreeMap<&'static str, LocalBoxFuture<'static, ()>>>,
}

impl World {
    /// Starts `work` on a node. The result arrives in the returned cell.
    fn start<T: 'static>(
        &self,
        name: &'static str,
        work: impl AsyncFnOnce(Consensus) -> T + 'static,
    ) -> Rc<RefCell<Option<T>>> {
        let (node, result) = (self.nodes.borrow()[name].clone(), Rc::<RefCell<_>>::default());
        let cell = Rc::clone(&result);
        self.work
            .borrow_mut()
            .insert(name, Box::pin(async move { drop(cell.replace(Some(work(node).await))) }));
        result
    }
}

fn finish<T>(scenario: &mut Scenario, result: &RefCell<Option<T>>) -> T {
    scenario.run_until(PATIENCE, || result.borrow().is_some()).expect("the work ends");
    result.take().unwrap()
}

/// Returns the put of a client that names no position.
fn put(client: u128, key: &str, value: &str) -> Bytes {
    Proposer::new(client)
        .open()
        .numbered(KvCommand::Put { key: key.into(), value: value.into() }.encode())
}

/// The follower gets the put after it has been cut off for the time `silence`.
fn run(silence: Duration) {
    Scenario::run(1, Options::default(), move |scenario| {
        let (world, authority) = (Rc::new(World::default()), ClusterAuthority::generate().unwrap());
        for (name, id) in NODES.into_iter().zip(1..) {
            let (identity, world) = (authority.issue(id).unwrap(), Rc::clone(&world));
            scenario.host(name, move |machine| {
                let (identity, world) = (identity.clone(), Rc::clone(&world));
                async move {
                    let config = RaftConfig { request_timeout: PATIENCE, ..RaftConfig::default() };
                    let store =
                        AnyStateMachine::in_memory(octopii_raft::testing::InMemory::new(KvStore));
                    let node =
                        member::start(&machine, &identity, config, store, Default::default())
                            .await?;
                    node.bootstrap(member::members(&machine)).await?;
                    while node.upgrade().await.is_err() {}
                    world.nodes.borrow_mut().insert(name, node);
                    loop {
                        let work = world.work.borrow_mut().remove(name);
                        work.unwrap_or_else(|| {
                            Box::pin(tokio::time::sleep(Duration::from_millis(1)))
                        })
                        .await;
                    }
                }
            });
        }
        scenario.run_until(PATIENCE, || world.nodes.borrow().len() == 3).expect("a cluster forms");
        let at = NODES.iter().position(|name| world.nodes.borrow()[name].is_leader()).unwrap();
        let [leader, other, follower] = [0, 1, 2].map(|step| NODES[(at + step) % 3]);
        [leader, other].into_iter().for_each(|name| scenario.partition(follower, name));
        scenario.run_for(silence);
        let late =
            world.start(follower, async |node| node.propose_numbered(put(1, "key", "old")).await);
        scenario.run_for(Duration::from_millis(5));
        let writing = world.start(leader, async |node| {
            node.propose_numbered(put(1, "key", "old")).await?;
            node.propose_numbered(put(2, "key", "new")).await?;
            try_join_all((3..4100).map(|client| node.propose_numbered(put(client, "other", ""))))
                .await
        });
        finish(scenario, &writing).unwrap();

        [leader, other].into_iter().for_each(|name| scenario.repair(follower, name));
        let late = finish(scenario, &late);
        let reading = world.start(leader, async |node| {
            node.query(&KvQuery::Get { key: "key".into() }.encode()).await
        });
        let value = KvResponse::decode(&finish(scenario, &reading).unwrap()).unwrap();
        assert_eq!(value, KvResponse::Value(Some("new".into())));
        assert!(
            matches!(&late, Err(ConsensusError::NoQuorum { last, .. }) if last.contains("arrived so late")),
            "{late:?}"
        );
    });
}

#[test]
fn copy_from_a_returning_follower_is_not_applied() {
    run(Duration::ZERO);
    run(Duration::from_secs(2));
}
