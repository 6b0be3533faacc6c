//! A loaded node writes to two replicas and reads from them. The first one is dead while the load
//! lasts.
//!
//! No write waits for that replica, at most one read does, and both use it again after its return.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use octopii::transfer::Digest;
use octopii::{Address, OctopiiNode};
use octopii_testkit::Machine;
use tokio::time::{Instant, sleep};

use super::consumers::{MEMORY, shared_content};
use super::names;
use super::plan::{ABSENT, Kind, Load, MIRROR, Route};
use super::world::{Operation, Phase, Verdict, World, content};
use crate::member::PORT;

/// The head start of the first peer of a fetch. No other wait for a dead peer is shorter.
const HEAD_START: Duration = Duration::from_millis(500);

const PAUSE: Duration = Duration::from_millis(300);

/// The application on the node that uses the replicas.
struct ReplicaUser<'a> {
    node: &'a OctopiiNode,
    replicas: [Address; 2],
}

pub(super) async fn run(machine: &Machine, node: &OctopiiNode, world: &World) {
    let Some(dead) = world.plan.dead_peer.filter(|it| it.user == machine.name()) else { return };
    let replicas = [ABSENT, MIRROR].map(|name| names::address(machine, &world.plan, name));
    let user = ReplicaUser { node, replicas };

    if dead.was_connected {
        node.connect(&user.replicas[0]).await.expect("the replica is still alive");
    }
    world.phases().reached(Phase::Loaded).await;

    // Stalled fetches can take all turns of this node.
    let route = Route { from: dead.user, to: MIRROR };
    let fetch = Load { kind: Kind::Fetch, route, count: 1, delay: Duration::ZERO };
    let can_read = world.plan.must_end_under_load(&fetch);
    let working = async {
        user.work_without_first(world, can_read).await?;
        while user.read(&user.replicas).await? != machine.lookup(ABSENT, PORT) {
            sleep(PAUSE).await;
        }
        user.write(2).await
    };
    let kind = "the work beside a dead replica".to_owned();
    let operation = Operation { name: kind.clone(), kind, must_end_under_load: false };
    world.track(operation, Box::pin(working)).await;
}

impl ReplicaUser<'_> {
    async fn work_without_first(&self, world: &World, can_read: bool) -> Verdict {
        let mut slow_reads = 0;
        while world.phase() < Phase::Unloaded {
            let begun = Instant::now();
            self.write(1).await?;
            if begun.elapsed() >= HEAD_START {
                return Err(format!("a write has taken {:?}", begun.elapsed()).into());
            }

            if can_read {
                slow_reads += u32::from(self.is_read_overtaken().await?);
            }
            if slow_reads > 1 {
                return Err("a second read has waited".into());
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn write(&self, quorum: usize) -> Verdict {
        let write = self.node.transfer_to_all(content("chunk", 100), self.replicas.clone());
        let results = write.purpose(MEMORY).name("chunk").quorum(quorum).await;
        if results.iter().filter(|(_, result)| result.is_ok()).count() < quorum {
            return Err(format!("a write has no quorum: {results:?}").into());
        }
        Ok(())
    }

    /// Returns whether a read takes longer than one that begins later, and names only the healthy
    /// replica. Both can wait for the other fetches of this node, so the time alone shows nothing.
    async fn is_read_overtaken(&self) -> Result<bool, Box<dyn Error>> {
        let later = async {
            sleep(HEAD_START / 2).await;
            self.read(&self.replicas[1..]).await
        };
        let mut first = pin!(self.read(&self.replicas));
        tokio::select! {
            biased;
            read = &mut first => read.map(|_| false),
            read = later => read.and(first.await).map(|_| true),
        }
    }

    /// Returns the replica that has served the read.
    async fn read(&self, replicas: &[Address]) -> Result<SocketAddr, Box<dyn Error>> {
        let digest = Digest::of(&shared_content(MIRROR));
        let fetch = self.node.fetch_digest_into(digest, replicas.to_vec(), tokio::io::sink());
        Ok(fetch.await?.peer)
    }
}
