//! Runs the commands of a case, as `octopii-cli` does.

use std::ffi::OsString;
use std::time::Duration;

use octopii_copy::internal::{CopyJob, FetchJob, Peer, Peers, Reporting, SourceGroup, find_all};
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{
    HostPath, LaunchMethod, LoginTimeout, ReceivePermissions, RemoteHost, SILENCE, Session,
    SessionPlan, StopSignal, Task,
};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::case::{Case, JobKind, LARGE, RETRIES, SourceChange, SourceShape, TIMEOUT};
use super::fleet::{BREAKING_JOB, Command, Fleet};
use super::rules::{self, Places, Run};
use super::{existing, files, plans, routes, source_host};

/// Longest time for a watch to bring its hosts up to date.
const WATCH_PATIENCE: Duration = Duration::from_secs(300);

pub(super) async fn run(fleet: &Fleet) {
    let case = &fleet.case;
    let places = Places::new(fleet, "in");
    let create = |generation, change| {
        for (path, shape) in places.sources.iter().zip(&case.sources) {
            files::create(path, *shape, generation, change);
        }
    };
    fleet.raise_firewalls();

    if matches!(case.job, JobKind::Release { .. }) {
        create(1, SourceChange::Shorter);
        let first = fleet.command(case.healthy());
        run_command(&first, &places, Vec::new(), StopSignal::never()).await.unwrap();
    }
    create(2, SourceChange::Nothing);
    if case.has_older_copy {
        existing::create_older_copy(&places);
    }
    if let Some(change) = case.earlier_attempt
        && has_large_source(case)
    {
        stop_halfway(fleet, &places).await;
        if change != SourceChange::Nothing {
            create(3, change);
        }
    }

    let locked = case.hosts.iter().zip(&places.destinations).filter(|(host, _)| host.is_locked);
    let _locks: Vec<_> = locked.map(|(_, dir)| files::lock(dir, &places.sources[0])).collect();

    let command = fleet.command(case.clone());
    let (result, ()) = tokio::join!(run_job(&command, &places), run_rival(fleet));
    tracing::info!("the command ends after {:.2?}: {result:?}", command.recorder.begun.elapsed());
    let duration = command.recorder.begun.elapsed();

    // A lost remote side can still write until it gives up.
    sleep(2 * SILENCE).await;
    let has_succeeded = result.is_ok();
    rules::check(&Run { command: &command, places: &places, result, duration });
    let copies_all =
        matches!(case.job, JobKind::Copy { quorum: None } | JobKind::Get | JobKind::Watch);
    existing::check(&command, &places, has_succeeded && copies_all);

    if let Some(obstacle) = case.obstacle
        && has_succeeded
        && places.sources.last().is_some_and(|source| source.is_dir())
    {
        obstacle.create(&places);
        let command = fleet.command(case.clone());
        let result = run_command(&command, &places, Vec::new(), StopSignal::never()).await;
        obstacle.check(&places, &result);
    }
    if case.source_host.is_some() {
        routes::compare(fleet, &places.sources).await;
    }
}

fn has_large_source(case: &Case) -> bool {
    case.sources.iter().any(|it| matches!(it, SourceShape::LargeFile | SourceShape::LargeDirectory))
}

/// Runs the command without faults, and stops it when a receiver has half of the large file.
async fn stop_halfway(fleet: &Fleet, places: &Places) {
    let command = fleet.command(fleet.case.healthy());
    let (stop, signal) = stop_signal();
    let stopping = async {
        let written = |host: usize| command.written(host);
        while (0..command.case.hosts.len()).all(|host| written(host) < LARGE / 2) {
            sleep(Duration::from_millis(5)).await;
        }
        drop(stop);
    };
    let running = run_command(&command, places, Vec::new(), signal);
    let (stopped, ()) = tokio::join!(running, stopping);
    tracing::info!("the earlier attempt ends: {stopped:?}");
    sleep(Duration::from_secs(1)).await;
}

/// Copies another directory to the first host, at the same time.
async fn run_rival(fleet: &Fleet) {
    if !fleet.case.has_rival {
        return;
    }
    let mut case = fleet.case.healthy();
    case.job = JobKind::Copy { quorum: None };
    case.sources = vec![SourceShape::LargeDirectory];
    case.has_timeout = false;
    case.source_host = None;
    let source = fleet.local.join("rival");
    files::create(&source, SourceShape::LargeDirectory, 9, SourceChange::Shorter);
    let places = Places { sources: vec![source], destinations: vec![fleet.homes[0].join("other")] };

    let command = fleet.command(case);
    let result = run_command(&command, &places, Vec::new(), StopSignal::never()).await;
    assert!(result.is_ok() && places.has_all(0), "rule 1: another command fails: {result:?}");
    assert_eq!(
        command.recorder.host(0).further_logins,
        0,
        "rule 1: another command has lost its login"
    );
}

async fn run_job(command: &Command, places: &Places) -> Result<(), String> {
    let job = BREAKING_JOB.to_vec();
    if command.case.job != JobKind::Watch {
        return run_command(command, places, job, StopSignal::never()).await;
    }

    let (stop, signal) = stop_signal();
    let editing = async {
        until_in_sync(places).await;
        files::write(&places.sources[0].join("new"), 6_000, 4);
        until_in_sync(places).await;
        drop(stop);
    };
    tokio::join!(run_command(command, places, job, signal), editing).0
}

async fn until_in_sync(places: &Places) {
    let waiting = async {
        while !(0..places.destinations.len()).all(|host| places.has_all(host)) {
            sleep(Duration::from_secs(5)).await;
        }
    };
    assert!(tokio::time::timeout(WATCH_PATIENCE, waiting).await.is_ok(), "the watch is behind");
}

/// Returns a signal that arrives when the sender is dropped.
fn stop_signal() -> (oneshot::Sender<()>, StopSignal) {
    let (stop, stopped) = oneshot::channel();
    (stop, StopSignal(Box::pin(async { stopped.await.unwrap_or_default() })))
}

pub(super) async fn run_command(
    command: &Command,
    places: &Places,
    job: Vec<u8>,
    mut stop: StopSignal,
) -> Result<(), String> {
    let hosts = SessionPlan { job, ..session_plan(command, places) };
    let recorder = &command.recorder;
    if command.case.source_host.is_some() {
        let source = command.hosts.last().unwrap().computer.ip;
        let (case, paths) = (&command.case, &places.sources);
        let result = source_host::delegate(case, source, hosts, paths, recorder, &mut stop).await;
        return result.map_err(|error| error.to_string());
    }

    let session = Session::start(&command.executor, &hosts, recorder.ssh_events(), &|it| it).await;
    let session = session.unwrap();
    let result = match command.case.job {
        JobKind::Get => get(command, &session, places, stop).await,
        _ => send(command, &session, places, stop).await,
    };
    session.close().await;
    command.process.exit();
    result
}

fn session_plan(command: &Command, places: &Places) -> SessionPlan {
    let case = &command.case;
    let task = match case.job {
        JobKind::Copy { .. } | JobKind::Watch => Task::Receive(ReceivePermissions::default()),
        JobKind::Get => Task::plain_share(),
        JobKind::Release { .. } => Task::Release,
    };
    let is_get = case.job == JobKind::Get;
    let paths =
        command.hosts.iter().zip(&places.destinations).map(|(host, destination)| HostPath {
            user: None,
            host: host.computer.ip.to_string(),
            path: if is_get { places.sources[0].clone() } else { destination.clone() },
        });

    let is_watch = case.job == JobKind::Watch;
    SessionPlan {
        machine: command.process.clone(),
        paths: paths.collect(),
        task,
        file: None,
        shared: if is_get { vec![typed(places); case.hosts.len()] } else { Vec::new() },
        links: LinkPolicy::Insecure,
        suspects: Vec::new(),
        job: Vec::new(),
        launch: LaunchMethod::Program("octopii".to_owned()),
        program: "simulated".into(),
        may_upload: false,
        timeout: if case.has_timeout {
            LoginTimeout::AtMost(TIMEOUT)
        } else {
            LoginTimeout::Default
        },
        silence: SILENCE,
        items: places.sources.len() as u64,
        transport: case.transport,
        data_port: 0,
        retries: if is_watch { u32::MAX } else { RETRIES },
        is_watch,
        is_stream: false,
        revisits_hosts: false,
        patience: Duration::ZERO,
    }
}

fn typed(places: &Places) -> Vec<OsString> {
    places.sources.iter().map(Into::into).collect()
}

async fn send(
    command: &Command,
    session: &Session,
    places: &Places,
    mut stop: StopSignal,
) -> Result<(), String> {
    let plan = plans::to_send(&command.case, find_all(&typed(places), LinkPolicy::Insecure));
    let job = CopyJob { node: session.node(), plan: &plan, events: &command.recorder.job_events() };
    job.send(Peers::Hosts(session), &mut stop).await.map_err(|error| format!("{error:?}"))
}

async fn get(
    command: &Command,
    session: &Session,
    places: &Places,
    stop: StopSignal,
) -> Result<(), String> {
    let group = |host: &RemoteHost| SourceGroup {
        node: session.node().clone(),
        peer: Peer::Host(host.clone()),
        others: Vec::new(),
        typed: places.sources.clone(),
    };
    let job = FetchJob {
        groups: session.hosts().iter().map(group).collect(),
        is_by_host: true,
        needs_kinds: false,
        reporting: Reporting::default(),
        events: &command.recorder.job_events(),
    };
    let planner =
        plans::ByHost { case: &command.case, session, destinations: &places.destinations };
    job.run(&planner, stop).await.map_err(|error| error.to_string())
}
