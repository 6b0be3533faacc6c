//! A small version while the members copy a large one over slow links.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use octopii::release::Release;
use octopii_raft::RaftConfig;
use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario, Uplink};
use octopii_transport::{ClusterAuthority, Identity, PeerRole, Rights};
use tokio::time::sleep;

use super::machines::{connect, start_node};
use super::model::NAME;
use super::tree;
use crate::member::{NODES, PORT};

#[test]
fn small_version_does_not_wait_for_a_large_one() {
    run(&[8 << 20]);
}

/// The members begin the second version beside the first, and end it later.
#[test]
fn small_version_does_not_wait_for_the_rest_of_two() {
    run(&[2 << 20, 7 << 19]);
}

fn run(sizes: &'static [usize]) {
    let uplink = Some(Uplink { rate: 1 << 20, queue: 64 << 10, rival: None });
    let packet_faults = PacketFaults { uplink, ..PacketFaults::default() };
    Scenario::run(
        0,
        Options { packet_faults, kept_events: 0, ..Options::default() },
        move |scenario| {
            let (authority, is_done) =
                (ClusterAuthority::generate().unwrap(), Rc::new(Cell::new(false)));
            let builder = authority
                .issue_with(11, PeerRole::Client, &Rights::default().with_publish(NAME))
                .unwrap();
            let members =
                NODES.into_iter().zip(1..).map(|(name, id)| (name, authority.issue(id).unwrap()));
            for (name, identity) in members.chain([("builder", builder)]) {
                let is_done = Rc::clone(&is_done);
                scenario.host(name, move |machine| {
                    software(machine, identity.clone(), sizes, Rc::clone(&is_done))
                });
            }
            scenario
                .run_until(Duration::from_secs(120), || is_done.get())
                .expect("all versions are published");
        },
    );
}

async fn software(
    machine: Machine,
    identity: Identity,
    sizes: &[usize],
    is_done: Rc<Cell<bool>>,
) -> Outcome {
    if NODES.contains(&machine.name()) {
        let _node =
            start_node(&machine, identity, machine.bind(PORT).await?, RaftConfig::default())
                .await?;
        return std::future::pending().await;
    }
    let (releases, mut rng) = (connect(&machine, &identity).await?, machine.rng("source"));
    for &len in sizes.iter().chain(&[100]) {
        let files = [("file".into(), tree::random_file(&mut rng, len))].into();
        tree::write(&*machine.vfs(), format!("/{len}").as_ref(), &files)?;
    }
    let holders = |release: &Release, len: usize| {
        let version = release.versions().iter().find(|it| it.bytes() == len as u64);
        version.map_or(0, |it| it.holders().len())
    };
    let (&large, earlier) = sizes.split_last().unwrap();
    let is_time = |it: Release| {
        holders(&it, large) > 0 && earlier.iter().all(|len| holders(&it, *len) == NODES.len())
    };
    let hotfix = async {
        while !releases.status(NAME).await.is_ok_and(is_time) {
            sleep(Duration::from_millis(100)).await;
        }
        releases.put(NAME, "/100").await?;
        releases.status(NAME).await.map(|release| holders(&release, large))
    };
    let puts = sizes.iter().map(|len| releases.put(NAME, format!("/{len}")).stage().into_future());
    let (_, holders) = tokio::try_join!(biased; try_join_all(puts), Box::pin(hotfix))?;
    assert_eq!(holders, 1, "the small version has waited");
    is_done.set(true);
    std::future::pending().await
}
