//! The software of the nodes and the clients.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use octopii::rpc::RpcClient;
use octopii::transfer::{AckLevel, TransferOptions};
use octopii::{Config, OctopiiNode};
use octopii_testkit::{Machine, Outcome, Scenario};
use octopii_transport::{ClusterAuthority, Identity, PeerRole, Rights};
use tokio::time::sleep;

use super::calls::{Call, DEADLINE, SMALL_REQUEST};
use super::cluster_work::{self, RELEASE};
use super::consumers::{self, ECHO, MEMORY, PIPE, SLOW_ECHO};
use super::names::NameServer;
use super::plan::{
    BRANCH, CLIENT, FOLLOWER, Kind, LARGE_REQUEST, LEADER, Limits, Load, PUBLISHER, STREAMS,
    all_nodes,
};
use super::transfers::Transfer;
use super::world::{HandlerGauges, Operation, Phase, RunningNode, Verdict, World};
use super::{dead_peer, open_files, slow_link};
use crate::member::{self, NODES, PORT};
use crate::scenarios::setup;

pub(super) fn add_all(scenario: &mut Scenario, world: &Rc<World>) {
    let authority = ClusterAuthority::generate().unwrap();
    for (name, id) in all_nodes().zip(1..) {
        let identity = authority.issue(id).unwrap();
        let world = Rc::clone(world);
        scenario.host(name, move |machine| {
            Box::pin(node(machine, name, identity.clone(), Rc::clone(&world)))
        });
    }

    let rights = [Rights::default(), Rights::default().with_publish(RELEASE)];
    for ((name, rights), id) in [CLIENT, PUBLISHER].into_iter().zip(rights).zip(20..) {
        let identity = authority.issue_with(id, PeerRole::Client, &rights).unwrap();
        let world = Rc::clone(world);
        scenario.host(name, move |machine| {
            Box::pin(client(machine, identity.clone(), Rc::clone(&world)))
        });
    }
}

async fn node(
    machine: Machine,
    name: &'static str,
    identity: Identity,
    world: Rc<World>,
) -> Outcome {
    let mut config = config(&machine, identity, &world.plan.limits);
    config.wal = setup::small_log();
    config.transfer.max_unfinished_memory = world.plan.limits.max_unfinished_memory as u64;
    let builder = OctopiiNode::builder(config).resolver(Arc::new(NameServer::new(&machine)));
    let handlers = HandlerGauges::default();
    let builder = consumers::install(builder, &machine, &world.phases(), &handlers)?;
    let uplink = (name == BRANCH).then_some(slow_link::UPLINK);
    let node = setup::start(&machine, builder, machine.bind_behind(PORT, uplink).await?).await?;
    world.nodes.borrow_mut().insert(name, RunningNode { node: node.clone(), handlers });

    if name == BRANCH {
        slow_link::run(&machine, &node, &world).await;
    }
    let application = Application { world: &world, machine: &machine, rpc: node.rpc() };
    tokio::join!(
        biased;
        application.run(),
        consumers::read_messages(&machine, &node, world.phases()),
        work_as_member(&machine, &node, &world),
        dead_peer::run(&machine, &node, &world),
        open_files::run(&machine, &node, &world),
    );
    Ok(())
}

fn config(machine: &Machine, identity: Identity, limits: &Limits) -> Config {
    let mut config = setup::config(machine, identity);
    config.consensus = NODES.contains(&machine.name());
    config.call_timeout = DEADLINE;
    config.raft.snapshot_every = 20;
    config.raft.keep_bytes = 0;
    config.limits.streams_per_connection = STREAMS as u32;
    config.limits.stream_window = limits.stream_window;
    config.limits.send_window = limits.send_window;
    config.transfer.max_incoming = limits.max_incoming;
    config.transfer.max_memory = limits.max_memory as u64;
    config.rpc.concurrent_calls = limits.calls;
    config.rpc.concurrent_calls_per_peer = limits.calls_per_peer;
    config.rpc.request_memory = limits.request_memory;
    config.rpc.request_memory_per_peer = limits.request_memory_per_peer;
    config.messages.queue = limits.message_queue;
    config
}

async fn work_as_member(machine: &Machine, node: &OctopiiNode, world: &World) {
    if machine.name() == LEADER {
        cluster_work::take_the_lead(node, world).await;
    }
    if machine.name() == FOLLOWER {
        // A follower sends its writes and renewals over a connection that carries load.
        tokio::join!(
            biased;
            cluster_work::write_keys(node.kv(), world),
            cluster_work::hold_lock(machine, node.kv(), world),
        );
    }
    if NODES.contains(&machine.name()) {
        cluster_work::audit_keys(machine, node, world).await;
    }
}

async fn client(machine: Machine, identity: Identity, world: Rc<World>) -> Outcome {
    let members = member::members(&machine).into_values().map(Into::into).collect();
    let client = setup::client(&machine, &identity, PORT, members).await?;
    if machine.name() == PUBLISHER {
        let releases = client.releases_on(machine.vfs(), TransferOptions::default());
        cluster_work::publish(&machine, releases, &world).await;
    } else {
        let application = Application { world: &world, machine: &machine, rpc: client.rpc() };
        tokio::join!(
            biased;
            application.run(),
            cluster_work::hold_lock(&machine, client.kv(), &world),
        );
    }
    std::future::pending().await
}

/// Runs the loads that begin on one machine.
struct Application<'a> {
    world: &'a World,
    machine: &'a Machine,
    rpc: &'a RpcClient,
}

impl Application<'_> {
    async fn run(&self) {
        self.world.phases().reached(Phase::Loaded).await;
        let loads = self.world.plan.loads.iter();
        let own = loads.filter(|load| load.route.from == self.machine.name());
        join_all(own.map(|load| self.run_load(load))).await;
    }

    async fn run_load(&self, load: &Load) {
        sleep(load.delay).await;
        if load.kind != Kind::QuorumPush {
            join_all((0..load.count).map(|number| self.track(load, number))).await;
            return;
        }
        for number in 0..load.count {
            self.track(load, number).await;
        }
    }

    async fn track(&self, load: &Load, number: usize) {
        let kind = format!("{:?}", load.kind);
        let name = format!("{kind}-{}-{}-{number}", load.route.from, load.route.to);
        let must_end_under_load = self.world.plan.must_end_under_load(load);
        let operation = Operation { kind, name: name.clone(), must_end_under_load };
        self.world.track(operation, Box::pin(self.operate(load, number, &name))).await;
    }

    async fn operate(&self, load: &Load, number: usize, name: &str) -> Verdict {
        let Self { world, machine, rpc } = *self;
        let route = load.route;
        let call = Call { world, rpc, route, server: machine.lookup(route.to, PORT), name };
        let transfer = Transfer { world, machine, route, name };
        let level = if number.is_multiple_of(2) { AckLevel::Received } else { AckLevel::Verified };
        match load.kind {
            Kind::SmallCall => call.echo(ECHO, SMALL_REQUEST).await,
            Kind::LargeCall => call.echo(ECHO, LARGE_REQUEST).await,
            Kind::SlowSmallCall => call.echo(SLOW_ECHO, SMALL_REQUEST).await,
            Kind::SlowLargeCall => call.echo(SLOW_ECHO, LARGE_REQUEST).await,
            Kind::OpenCallStream => call.keep_stream_open().await,
            Kind::UnreadCallStream => call.leave_stream_unread().await,
            Kind::UnreadMessage => call.send_message().await,
            Kind::OpenUpload => transfer.keep_upload_open().await,
            Kind::StalledPush => transfer.push_to_consumer(PIPE, level).await,
            Kind::MemoryPush => transfer.push_to_consumer(MEMORY, level).await,
            Kind::FilePush => transfer.push_file(level).await,
            Kind::DirectoryPush => transfer.push_directory().await,
            Kind::QuorumPush => transfer.push_with_quorum(number).await,
            Kind::StalledFetch => transfer.fetch_into_stalled_writer().await,
            Kind::Fetch if number % 8 == 1 => transfer.fetch_directory().await,
            Kind::Fetch => transfer.fetch_file().await,
        }
    }
}
