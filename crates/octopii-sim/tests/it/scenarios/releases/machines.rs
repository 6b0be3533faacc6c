//! The software of members and followers.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use octopii::release::{FollowEvent, Releases};
use octopii::{Client, Config, OctopiiNode};
use octopii_raft::RaftConfig;
use octopii_testkit::{Machine, Outcome};
use octopii_transfer::TransferOptions;
use octopii_transport::{Address, DatagramSocket, Identity};
use octopii_vfs::Vfs;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::model::{Model, NAME, SITE};
use crate::member::{NODES, PORT};
use crate::scenarios::setup;

/// The machine that can replace a member.
pub(super) const SPARE: &str = "node4";

pub(super) fn addresses(machine: &Machine) -> Vec<Address> {
    NODES.into_iter().chain([SPARE]).map(|name| machine.lookup(name, PORT).into()).collect()
}

pub(super) async fn start_node(
    machine: &Machine,
    identity: Identity,
    socket: Arc<dyn DatagramSocket>,
    raft: RaftConfig,
) -> Result<OctopiiNode, Box<dyn Error>> {
    let config = Config { raft, wal: setup::small_log(), ..setup::config(machine, identity) };
    let builder = OctopiiNode::builder(config);
    setup::start(machine, builder, socket).await
}

/// Starts a client. Like a real one, it has another port after each start.
pub(super) async fn connect(
    machine: &Machine,
    identity: &Identity,
) -> Result<Releases, Box<dyn Error>> {
    connect_with(machine, identity, TransferOptions::default()).await
}

pub(super) async fn connect_with(
    machine: &Machine,
    identity: &Identity,
    options: TransferOptions,
) -> Result<Releases, Box<dyn Error>> {
    Ok(client(machine, identity, PORT + machine.boot() as u16)
        .await?
        .releases_on(machine.vfs(), options))
}

pub(super) async fn connect_from(
    machine: &Machine,
    identity: &Identity,
    port: u16,
    vfs: Arc<dyn Vfs>,
) -> Result<Releases, Box<dyn Error>> {
    Ok(client(machine, identity, port).await?.releases_on(vfs, TransferOptions::default()))
}

async fn client(
    machine: &Machine,
    identity: &Identity,
    port: u16,
) -> Result<Client, Box<dyn Error>> {
    setup::client(machine, identity, port, addresses(machine)).await
}

/// Follows the release. The hook takes a while, so that faults interrupt it, and sometimes fails
/// once.
pub(super) async fn follower(
    machine: Machine,
    identity: Identity,
    model: Arc<Mutex<Model>>,
) -> Outcome {
    let shared = Arc::new((machine.clone(), model, Mutex::new((machine.rng("hook"), false))));
    let [checking, running, hearing] = [(); 3].map(|()| Arc::clone(&shared));
    let follow = connect(&machine, &identity).await?.follow(NAME, SITE).label(machine.name());
    let follow = follow.check(move |installed| {
        let (machine, model, _) = &*checking;
        if machine.is_on() {
            model.lock().check_hook(machine.name(), installed.version()).unwrap();
        }
        std::future::ready(Ok(()))
    });
    let follow = follow.exec(move |installed| {
        let running = Arc::clone(&running);
        async move {
            let (machine, model, luck) = &*running;
            if machine.is_on() {
                model.lock().begin_hook(machine.name(), installed.version()).unwrap();
            }
            let (time, fails) = {
                let (rng, has_failed) = &mut *luck.lock();
                *has_failed = !*has_failed && rng.one_in(12);
                (Duration::from_millis(20 + rng.below(300)), *has_failed)
            };
            sleep(time).await;
            if fails || !machine.is_on() {
                return Err("it has bad luck".to_owned());
            }
            model.lock().end_hook(machine.name());
            Ok(())
        }
    });
    let follow = follow.on_event(move |event| {
        let (machine, model, _) = &*hearing;
        tracing::info!("{}: {event:?}", machine.name());
        if let (FollowEvent::Current(installed), true) = (&event, machine.is_on()) {
            let has_reached = model.lock().has_reached(machine.name(), installed.version());
            assert!(has_reached, "{} has not run the hook for {installed:?}", machine.name());
        }
    });
    Err(format!("{} has ended: {:?}", machine.name(), follow.await).into())
}
