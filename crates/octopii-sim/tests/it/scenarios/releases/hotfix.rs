//! A small version while the members copy a large one over slow links.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use octopii::release::Release;
use octopii_raft::RaftConfig;
use octopii_sim::{Machine, Options, Outcome, PacketFaults, Scenario, Uplink};
use octopii_transport::{ClusterAuthority, Identity, PeerRole, Rights};
use tokio::time::sleep;

use super::machines::{connect, start_node};
use super::model::NAME;
use super::tree;
use crate::member::{NODES, PORT};

#[test]
fn small_version_does_not_wait_for_a_large_one() {
    let uplink = Some(Uplink { rate: 1 << 20, queue: 64 << 10, rival: None });
    let packet_faults = PacketFaults { uplink, ..PacketFaults::default() };
    Scenario::run(0, Options { packet_faults, kept_events: 0, ..Options::default() }, |scenario| {
        let (authority, is_done) = (ClusterAuthority::generate().unwrap(), Rc::new(Cell::new(false)));
        let builder =
            authority.issue_with(11, PeerRole::Client, &Rights::default().with_publish(NAME)).unwrap();
        let members = NODES.into_iter().zip(1..).map(|(name, id)| (name, authority.issue(id).unwrap()));
        for (name, identity) in members.chain([("builder", builder)]) {
            let is_done = Rc::clone(&is_done);
            scenario.host(name, move |machine| software(machine, identity.clone(), Rc::clone(&is_done)));
        }
        scenario.run_until(Duration::from_secs(120), || is_done.get()).expect("both versions are published");
    });
}

async fn software(machine: Machine, identity: Identity, is_done: Rc<Cell<bool>>) -> Outcome {
    if NODES.contains(&machine.name()) {
        let _node = start_node(&machine, identity, machine.bind(PORT).await?, RaftConfig::default()).await?;
        return std::future::pending().await;
    }
    let (releases, mut rng) = (connect(&machine, &identity).await?, machine.rng("source"));
    for (dir, len) in [("/large", 8 << 20), ("/small", 100)] {
        tree::write(
            &*machine.vfs(),
            dir.as_ref(),
            &[("file".into(), tree::random_file(&mut rng, len))].into(),
        )?;
    }
    let holders = |release: Release| release.versions().first().map_or(0, |large| large.holders().len());
    let hotfix = async {
        while releases.status(NAME).await.map_or(0, holders) == 0 {
            sleep(Duration::from_millis(100)).await;
        }
        releases.put(NAME, "/small").await?;
        releases.status(NAME).await.map(holders)
    };
    let (_, holders) =
        tokio::try_join!(biased; releases.put(NAME, "/large").stage().into_future(), Box::pin(hotfix))?;
    assert_eq!(holders, 1, "the small version has waited");
    is_done.set(true);
    std::future::pending().await
}
