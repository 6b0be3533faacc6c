//! Starts consensus: first the state on disk, then the core, then the server and the tasks.

pub(crate) mod bootstrap;
pub(crate) mod earlier_cluster;
pub(crate) mod machine_record;
pub(crate) mod open;
pub(crate) mod recovery;
mod repair;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_rpc::{Client, Server, ServerOptions};
use octopii_transport::StreamKind;
use octopii_transport::internal::WorkClass;
use octopii_wal::Durability;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{ConsensusInner, ConsensusOptions, RequestQueue, stored_types};
use crate::apply::adapter::RaftMachine;
use crate::apply::state::DISPUTED;
use crate::apply::state::{OpenMachine, SharedMachine};
use crate::consensus::background::dead_leader::DeadLeaderDetector;
use crate::consensus::background::round_trip::monitor_round_trips;
use crate::consensus::background::{
    candidacy, catch_up, compaction, comparison, events, full_members, heartbeat, removed_members,
    silent_members, space, timers, version,
};
use crate::consensus::request::leader_client::LeaderClient;
use crate::consensus::request::leader_operations::LeaderOperations;
use crate::consensus::request::proposals::propose_all;
use crate::consensus::request::queries::answer_all;
use crate::consensus::request::read_index::ReadIndex;
use crate::consensus::request::schedule::LeaderTimers;
use crate::consensus::service::MemberService;
use crate::consensus::start::earlier_cluster::stop_second_cluster;
use crate::consensus::start::open::StorageOptions;
use crate::consensus::start::recovery::SnapshotRecovery;
use crate::consensus::start::repair::repair_if_requested;
use crate::core::{Raft, muted, role_changes, shutdown};
use crate::error::{SnapshotError, StartError};
use crate::log::incarnation::ensure_incarnation;
use crate::log::store::LogStore;
use crate::log::{location, new_cluster};
use crate::network::append_order::AppendOrder;
use crate::network::copy_guard::CopyGuard;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::removal::RemovalDetector;
use crate::protocol::proposal::Proposer;
use crate::snapshot::checkpoint::record_path;
use crate::snapshot::received::{ReceivedSnapshots, SNAPSHOT_PURPOSE, SnapshotReceivePolicy};
use crate::stats;
use crate::store::disk_machine::AnyStateMachine;

/// Maximum wait for a dropped node in this process to close its store.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for the arrival of a request. Several large ones can share a slow link.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(70);

/// A shorter lease can expire while the first burst of a connection passes a slow link.
const SHORT_LEASE: Duration = Duration::from_secs(1);

pub(super) async fn start(options: ConsensusOptions) -> Result<ConsensusInner, StartError> {
    let ConsensusOptions { endpoint, transfer, wal, vfs, state_dir, config, state_machine } =
        options;
    if wal.durability() != Durability::Synced {
        return Err(StartError::NotSynced);
    }
    let executor = endpoint.executor().for_class(WorkClass::Cluster);
    let node_id = endpoint.node_id();
    let config = config.bounded();
    let library_config = Arc::new(config.build(endpoint.cluster().to_string())?);
    if config.election_timeout_max < SHORT_LEASE {
        endpoint.expect_urgent_heartbeats();
    }
    let incarnation = {
        let wal = wal.clone();
        executor.blocking(move || ensure_incarnation(&wal, None)).await?
    };
    let is_copy = {
        let wal = wal.clone();
        let vfs = Arc::clone(&vfs);
        executor.blocking(move || location::check_for_copy(&wal, &*vfs)).await?
    };
    let storage = StorageOptions {
        executor: executor.clone(),
        wal: wal.clone(),
        vfs: Arc::clone(&vfs),
        state_dir: state_dir.clone(),
        cache_bytes: config.cache_bytes,
        kind: state_machine.kind(),
    };
    let client = Client::new(&endpoint, StreamKind::Raft);
    let config = Arc::new(config);
    let recovery =
        SnapshotRecovery { endpoint, client, transfer, vfs, state_dir, incarnation, config };
    let (mut log, machine) = open(&storage, &recovery, state_machine).await?;
    let is_blank = log.is_blank();
    if let Some(typed) = &machine.typed {
        stored_types::check(&wal, &mut log, &machine, typed).await?;
    }
    if machine.is_on_disk {
        let machine = Arc::clone(&machine);
        // The first command must find the room.
        executor.blocking(move || machine.measure_room()).await?;
    }
    let shared = Arc::clone(&machine);
    executor.blocking(move || shared.load_divergence()).await?;
    let stop_reason = Arc::default();
    let raft_machine = RaftMachine {
        shared: Arc::clone(&machine),
        log: log.clone(),
        stop_reason: Arc::clone(&stop_reason),
    };
    repair_if_requested(&recovery, raft_machine.clone()).await?;

    let SnapshotRecovery { endpoint, client, transfer, config, .. } = recovery;
    let write_client = Client::new(&endpoint, StreamKind::Raft);
    let network = MemberNetwork {
        node_id,
        incarnation,
        endpoint,
        client,
        write_client,
        transfer,
        config,
        machine,
        log: log.clone(),
        copy: Arc::new(CopyGuard::new(is_copy)),
        failures: Arc::default(),
        differences: Arc::default(),
        counters: Arc::default(),
        sequences: Arc::default(),
        announced_commit: Arc::default(),
        flush_notices: Arc::default(),
        metrics: Arc::default(),
        data_metrics: Arc::default(),
        snapshots_in_transit: watch::Sender::new(None),
        unconfirmed_entry: Arc::default(),
        snapshot_damaged_at: Arc::default(),
    };
    let old_log_end = new_cluster::begin(&wal, &mut log, node_id, incarnation).await?;
    let raft = Raft::new(node_id, library_config, network.clone(), log.clone(), raft_machine);
    let raft = muted(Box::pin(raft)).await.map_err(invalid_state)?;
    // openraft publishes the state on disk before it answers its first request. Until then the
    // membership looks empty, and this node could not check the senders of requests.
    muted(raft.with_raft_state(|_| ())).await.map_err(invalid_state)?;
    network.metrics.get_or_init(|| raft.server_metrics());
    network.data_metrics.get_or_init(|| raft.data_metrics());
    if let Some(last) = old_log_end {
        purge_old_log(&raft, &network, last).await?;
        network.machine.keep_diverged_state("a recovery", network.endpoint.monitor()).await;
        network.machine.set_disputed(false).await;
        // The new cluster has higher terms and revisions than a copy can have forgotten.
        location::mark_original(&wal).await?;
        network.copy.end();
        new_cluster::end(&wal).await?;
    }
    if network.machine.is_disputed() {
        tracing::warn!("{DISPUTED}");
    }
    let earlier_member = watch::Sender::new(new_cluster::earlier_member(&wal)?);
    let changes = role_changes(&raft, &executor);
    let local = LocalNode {
        node_id,
        incarnation,
        raft,
        changes,
        earlier_member,
        has_formed_before: Arc::default(),
        stop_reason,
    };
    // Only now is it certain that this program can read the state.
    let recorded = machine_record::update(&network.machine, is_blank).await;
    if let Some(error) = local.second_cluster().or(recorded.err()) {
        shutdown(&local.raft).await;
        network.machine.close().await;
        return Err(error);
    }
    serve(local, network, log)
}

/// Opens the state on disk. Asks the other members for a snapshot if it is damaged.
async fn open(
    storage: &StorageOptions,
    recovery: &SnapshotRecovery,
    machine: AnyStateMachine,
) -> Result<(LogStore, Arc<SharedMachine>), StartError> {
    let (in_memory, on_disk) = match machine {
        AnyStateMachine::InMemory(machine) => (Some(OpenMachine::InMemory(machine)), None),
        AnyStateMachine::OnDisk(machine) => (None, Some(machine)),
    };
    let executor = &storage.executor;
    let wal = storage.wal.clone();
    let begun = Instant::now();
    let mut is_replaced = false;
    let (log, snapshots, on_disk) = loop {
        let storage = storage.clone();
        let machine = on_disk.clone();
        let damage = match executor.blocking(move || storage.open(machine)).await {
            Err(StartError::Store { source, .. })
                if source.kind() == ErrorKind::WouldBlock && begun.elapsed() < CLOSE_TIMEOUT =>
            {
                sleep(Duration::from_millis(20)).await;
                continue;
            }
            Err(StartError::Snapshot(damage)) if !is_replaced => damage,
            opened => break opened?,
        };
        let path = match &damage {
            SnapshotError::Damaged { path, .. } => path.clone(),
            SnapshotError::DamagedStore { .. } => record_path(&recovery.state_dir),
            _ => return Err(damage.into()),
        };
        tracing::warn!("{damage}; requesting a snapshot from the other members");
        let replaced = recovery.replace(&path, &wal).await;
        replaced.map_err(|e| StartError::NoReplacement { damage, reason: e.to_string() })?;
        is_replaced = true;
    };
    let machine = on_disk.or(in_memory).expect("a state machine has one of both kinds");
    Ok((
        log,
        SharedMachine::new(
            executor.clone(),
            snapshots,
            machine,
            storage.kind,
            recovery.config.history_bytes,
        ),
    ))
}

/// Replaces the log of the previous cluster by a snapshot. New members must not see its
/// memberships, because they would refuse the new incarnation of this node.
async fn purge_old_log(raft: &Raft, network: &MemberNetwork, last: u64) -> Result<(), StartError> {
    let failed = |error: &dyn std::fmt::Display| StartError::InvalidState(error.to_string());
    let wait = || raft.wait(Some(network.config.snapshot_timeout));
    // openraft does not report a snapshot that cannot be written.
    network.machine.snapshot_with(last).await.map_err(|e| failed(&e))?;
    raft.trigger().snapshot().await.map_err(invalid_state)?;
    wait()
        .metrics(|now| now.snapshot.is_some_and(|id| id.index >= last), "a snapshot")
        .await
        .map_err(|e| failed(&e))?;
    raft.trigger().purge_log(last).await.map_err(invalid_state)?;
    wait()
        .metrics(|now| now.purged.is_some_and(|id| id.index >= last), "a purge")
        .await
        .map_err(|e| failed(&e))?;
    Ok(())
}

fn serve(
    local: LocalNode,
    network: MemberNetwork,
    log: LogStore,
) -> Result<ConsensusInner, StartError> {
    let MemberNetwork { node_id, endpoint, config, machine, .. } = network.clone();
    let executor = endpoint.executor().clone();
    let raft = local.raft.clone();
    endpoint.monitor().declare_limits(&[stats::COMMAND_SIZE, stats::IN_FLIGHT, stats::STORE_SPACE]);
    removed_members::update(&local, &network);
    let received = receive_snapshots(&local, &network, &log);
    let operations = LeaderOperations {
        local: local.clone(),
        network: network.clone(),
        config: Arc::clone(&config),
        change_lock: Arc::default(),
    };
    let removal = RemovalDetector::new(local.clone(), network.clone());
    let read_index = Arc::new(ReadIndex::new(local.clone(), network.clone()));
    let timers =
        Arc::new(LeaderTimers::new(Arc::clone(&read_index), Arc::clone(&machine), log.clone()));
    let dead_leader = Arc::new(DeadLeaderDetector::new(local.clone(), network.clone()));
    let service = Arc::new(MemberService {
        local: local.clone(),
        operations: operations.clone(),
        read_index: Arc::clone(&read_index),
        timers: Arc::clone(&timers),
        received,
        machine: Arc::clone(&machine),
        network: network.clone(),
        append_order: AppendOrder::default(),
        removal: Arc::clone(&removal),
        dead_leader: Arc::clone(&dead_leader),
        log: log.clone(),
    });
    let max_deadline = ServerOptions::default().max_deadline.max(config.snapshot_timeout);
    let server = ServerOptions {
        max_deadline,
        request_timeout: ARRIVAL_TIMEOUT,
        ..ServerOptions::default()
    };
    let server = Server::spawn(&endpoint, StreamKind::Raft, service.router(), server)
        .map_err(|_| StartError::EndpointInUse)?;
    let leader =
        LeaderClient { read_index, timers, operations, network, removal: Arc::clone(&removal) };
    let (proposals, proposed) = RequestQueue::new(config.max_in_flight);
    let (queries, asked) = RequestQueue::new(config.max_in_flight);
    let mut tasks = JoinSet::new();
    let proposer = Proposer::new(rand::random());
    let mut spawn = |task: BoxFuture<'static, ()>| tasks.spawn_on(task, executor.handle());
    spawn(Box::pin(propose_all(leader.clone(), proposed)));
    spawn(Box::pin(answer_all(leader.clone(), Arc::clone(&machine), asked)));
    for task in background_tasks(&leader, dead_leader, &log) {
        spawn(task);
    }
    let tasks = Mutex::new(tasks);
    Ok(ConsensusInner {
        executor,
        node_id,
        raft,
        log,
        machine,
        leader,
        queries,
        proposer,
        proposals,
        config,
        removal,
        last_upgrade: tokio::sync::Mutex::default(),
        last_survey: tokio::sync::Mutex::default(),
        obstacle: Mutex::default(),
        tasks,
        _server: server,
    })
}

/// Accepts the snapshots that members send.
fn receive_snapshots(
    local: &LocalNode,
    network: &MemberNetwork,
    log: &LogStore,
) -> Arc<ReceivedSnapshots> {
    let local = local.clone();
    let log = log.clone();
    // The leader can have joined while this node was away. Only its snapshot then contains the new
    // membership.
    let is_leader = move |from| log.vote().is_some_and(|vote| vote.leader_id.node_id == from);
    let is_member = move |from| {
        local.membership().nodes().next().is_none()
            || local.member(from).is_some()
            || is_leader(from)
    };
    let store = &network.machine.store;
    let received =
        ReceivedSnapshots::new(Arc::clone(store.vfs()), store.incoming(), Box::new(is_member));
    network.transfer.receive(SNAPSHOT_PURPOSE, SnapshotReceivePolicy(Arc::clone(&received)));
    received
}

/// Returns the tasks that run without a request.
fn background_tasks(
    leader: &LeaderClient,
    dead_leader: Arc<DeadLeaderDetector>,
    log: &LogStore,
) -> Vec<BoxFuture<'static, ()>> {
    let LeaderClient { operations, network, removal, .. } = leader;
    let local = &operations.local;
    let mut tasks: Vec<BoxFuture<'static, ()>> = vec![
        Box::pin(candidacy::run(local.clone(), Arc::clone(&network.copy))),
        Box::pin(catch_up::run(local.clone(), network.clone())),
        Box::pin(removed_members::run(local.clone(), network.clone())),
        Box::pin(heartbeat::run(operations.clone())),
        Box::pin(dead_leader.run(Arc::clone(removal))),
        Box::pin(silent_members::run(local.clone(), network.clone(), Arc::clone(removal))),
        Box::pin(events::run(local.clone(), network.clone(), Arc::clone(removal))),
        Box::pin(comparison::run(local.clone(), network.clone())),
        Box::pin(version::run(network.clone(), local.member(local.node_id).is_some())),
        Box::pin(stop_second_cluster(local.clone(), log.clone())),
        Box::pin(compaction::run(local.raft.clone(), network.clone())),
        Box::pin(Arc::clone(removal).watch()),
        Box::pin(monitor_round_trips(local.clone(), network.clone())),
        Box::pin(operations.clone().upgrade_when_possible()),
        Box::pin(machine_record::adopt(operations.clone())),
        Box::pin(operations.clone().complete_changes()),
    ];
    if network.machine.is_on_disk {
        // Their proposals have no deadline, so those of the application must not wait for them.
        tasks.push(Box::pin(timers::run(leader.clone(), Proposer::new(rand::random()))));
        tasks.push(Box::pin(full_members::run(operations.clone())));
        tasks.push(Box::pin(space::watch(local.clone(), network.clone())));
        tasks.push(Box::pin(space::reclaim(Arc::clone(&network.machine), log.wal().clone())));
    }
    tasks
}

fn invalid_state(error: impl std::fmt::Display) -> StartError {
    StartError::InvalidState(crate::core::cause(&error))
}
