//! The upload of the members while one version reaches 200 followers.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::try_join_all;
use octopii_raft::RaftConfig;
use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario, SimDisk, Uplink};
use octopii_transport::{ClusterAuthority, DatagramSocket, Identity, PeerRole, Rights};
use tokio::time::sleep;

use super::machines::{connect, connect_from, start_node};
use super::model::{NAME, SITE};
use super::tree::{self, Tree};
use crate::member::{NODES, PORT};

const FOLLOWERS: usize = 200;

/// Followers on one machine, each with its own disk and uplink. A step takes a time that is cubic
/// in the number of machines.
const NEIGHBOURS: usize = 10;

const LIMIT: Duration = Duration::from_secs(120);

/// Counts every byte that a member sends: content, consensus, calls and the overhead of QUIC.
#[derive(Debug)]
struct Counted(Arc<dyn DatagramSocket>, Arc<AtomicUsize>);

impl DatagramSocket for Counted {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        self.1.fetch_add(payload.len(), Ordering::Relaxed);
        self.0.try_send(payload, to)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.0.poll_recv(cx, buf)
    }
}

#[derive(Default)]
struct World {
    source: Tree,
    /// They share one node id, and must still relay to each other.
    followers: Vec<(SimDisk, Identity)>,
    sent: Arc<AtomicUsize>,
    switched: Arc<AtomicUsize>,
    has_begun: Cell<bool>,
}

async fn software(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    if NODES.contains(&machine.name()) {
        let socket = Arc::new(Counted(machine.bind(PORT).await?, Arc::clone(&world.sent)));
        let _node = start_node(&machine, identity, socket, RaftConfig::default()).await?;
        return std::future::pending().await;
    }
    if let Some(number) = machine.name().strip_prefix("web") {
        let own = world.followers.chunks(NEIGHBOURS).nth(number.parse()?).unwrap();
        let follow = async |((disk, identity), port): (&(SimDisk, Identity), u16)| -> Outcome {
            let (releases, switched) = (
                connect_from(&machine, identity, port, disk.vfs()).await?,
                Arc::clone(&world.switched),
            );
            let count = move |_| {
                switched.fetch_add(1, Ordering::Relaxed);
                std::future::ready(Ok(()))
            };
            Err(format!("{:?}", releases.follow(NAME, SITE).exec(count).await).into())
        };
        return try_join_all(own.iter().zip(PORT..).map(follow)).await.map(drop);
    }
    let releases = connect(&machine, &identity).await?;
    while !releases.status(NAME).await.is_ok_and(|release| release.followers().len() == FOLLOWERS) {
        sleep(Duration::from_millis(500)).await;
    }
    tree::write(&*machine.vfs(), "/source".as_ref(), &world.source)?;
    world.sent.store(0, Ordering::Relaxed);
    world.has_begun.set(true);
    releases.put(NAME, "/source").await?;
    std::future::pending().await
}

#[test]
#[ignore = "is slow: `just fleet`"]
fn members_upload_one_copy_for_16_followers() {
    for seed in octopii_testkit::seeds::requested_or(0..1) {
        let uplink = Some(Uplink { rate: 12_500_000, queue: 1 << 20, rival: None });
        let (packet_faults, step) =
            (PacketFaults { uplink, ..PacketFaults::default() }, Duration::from_millis(5));
        Scenario::run(
            seed,
            Options { packet_faults, step, kept_events: 0, ..Options::default() },
            spread,
        );
    }
}

fn spread(scenario: &mut Scenario) {
    let _log = super::log();
    let (mut rng, authority) = (scenario.rng("source"), ClusterAuthority::generate().unwrap());
    let sizes = [3 << 19].into_iter().chain([16 << 10; 32]);
    let size: usize = sizes.clone().sum();
    let source = sizes
        .zip(0..)
        .map(|(len, name)| (name.to_string().into(), tree::random_file(&mut rng, len)))
        .collect();
    let client = |id, rights| authority.issue_with(id, PeerRole::Client, &rights).unwrap();
    let follower = |id| (SimDisk::new(id), client(10, Rights::default().with_follow(NAME)));
    let followers = (100..).take(FOLLOWERS).map(follower).collect();
    let world = Rc::new(World { source, followers, ..World::default() });
    let builder = client(11, Rights::default().with_publish(NAME));
    let webs: Vec<_> = (0..FOLLOWERS / NEIGHBOURS).map(|number| format!("web{number}")).collect();
    let hosts = (NODES.into_iter().zip(1..).map(|(name, id)| (name, authority.issue(id).unwrap())))
        .chain(
            webs.iter().map(String::as_str).chain(["builder"]).map(|name| (name, builder.clone())),
        );
    for (name, identity) in hosts {
        let world = Rc::clone(&world);
        scenario.host(name, move |machine| software(machine, identity.clone(), Rc::clone(&world)));
    }
    scenario.run_until(LIMIT, || world.has_begun.get()).expect("all followers report");
    let began = scenario.elapsed();
    scenario
        .run_until(LIMIT, || world.switched.load(Ordering::Relaxed) == FOLLOWERS)
        .expect("all followers switch");
    let (copies, time) =
        (world.sent.load(Ordering::Relaxed) as f64 / size as f64, scenario.elapsed() - began);
    println!(
        "the members have sent {copies:.2} copies of {size} B for {FOLLOWERS} followers in {time:?}"
    );
    for (disk, _) in &world.followers {
        let found = tree::read(&*disk.vfs(), format!("{SITE}/current").as_ref()).unwrap();
        assert!(found == world.source, "a follower has another tree");
    }
    assert!(copies <= FOLLOWERS as f64 / 16.0);
}
