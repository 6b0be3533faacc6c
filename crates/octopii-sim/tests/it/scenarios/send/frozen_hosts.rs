//! With a timeout, a host that freezes is waited for once.

use std::time::Duration;

use octopii_ssh::internal::{StopSignal, Transport};
use octopii_testkit::{simulated, world};
use tokio::task::LocalSet;

use super::case::{Case, HostCase, JobKind, Loss, LossMoment, SourceChange, SourceShape, TIMEOUT};
use super::fleet::Fleet;
use super::rules::Places;
use super::{files, jobs};

const HOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for the first login, and for the end of the session.
const MARGIN: Duration = Duration::from_secs(10);

/// Runs a job whose only host freezes at this `moment`. Returns the time until the command ends.
async fn time_to_fail(job: JobKind, sources: Vec<SourceShape>, moment: LossMoment) -> Duration {
    world::use_real_calendar();
    let drawn = Case::draw(0).healthy();
    let host = HostCase {
        latency: Duration::from_millis(20),
        losses: vec![Loss { moment, is_noticed: false }],
        freezes: true,
        ..drawn.hosts[0].clone()
    };
    let case = Case {
        job,
        sources,
        hosts: vec![host],
        source_host: None,
        transport: Transport::Ssh,
        has_timeout: true,
        hook_timeout: HOOK_TIMEOUT,
        ..drawn
    };

    let dir = tempfile::tempdir().unwrap();
    let fleet = Fleet::new(case.clone(), dir.path());
    let places = Places::new(&fleet, "in");
    for (path, shape) in places.sources.iter().zip(&case.sources) {
        files::create(path, *shape, 1, SourceChange::Nothing);
    }
    let running = async {
        if matches!(job, JobKind::Release { .. }) {
            // The rollback needs an earlier version.
            let first = fleet.command(case.healthy());
            jobs::run_command(&first, &places, Vec::new(), StopSignal::never()).await.unwrap();
            files::create(&places.sources[0], case.sources[0], 2, SourceChange::Nothing);
        }
        let command = fleet.command(case);
        jobs::run_command(&command, &places, Vec::new(), StopSignal::never()).await.unwrap_err();
        command.recorder.begun.elapsed()
    };
    LocalSet::new().run_until(Box::pin(running)).await
}

async fn check_copy(job: JobKind) {
    let sources = vec![SourceShape::SmallFile; 12];
    let time = time_to_fail(job, sources, LossMoment::AfterBytes(1)).await;
    assert!((TIMEOUT..TIMEOUT + MARGIN).contains(&time), "{time:?}");
}

#[simulated]
async fn send_waits_once_for_all_its_items() {
    check_copy(JobKind::Copy { quorum: None }).await;
}

#[simulated]
async fn get_waits_once_for_all_its_items() {
    check_copy(JobKind::Get).await;
}

#[simulated]
async fn release_waits_once_for_its_switch_and_its_rollback() {
    let job = JobKind::Release { batch: None, breaks: None };
    let time = time_to_fail(job, vec![SourceShape::SmallDirectory], LossMoment::InHook).await;
    let limit = HOOK_TIMEOUT + TIMEOUT;
    assert!((limit..limit + MARGIN).contains(&time), "{time:?}");
}
