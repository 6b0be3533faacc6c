//! `send --from`: the part of the command, and that of the source host.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt;
use octopii_copy::internal::{
    CopyPlan, DelegatedPlan, Item, SendFromJob, SourceHost, SourceHostReport, SourcePlanner,
    answer_questions, run_request,
};
use octopii_ssh::internal::{
    Delegation, Error, HostPath, LoginBroker, Permit, Permits, ReceivePermissions, SessionPlan,
    StopSignal, Task,
};
use octopii_transport::Executor;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::mpsc;

use super::case::Case;
use super::plans;
use super::record::Recorder;

/// Plans what the source host finds for these paths.
struct TypedSources<'a> {
    case: &'a Case,
    paths: &'a [PathBuf],
}

/// Lets the host at `source` send the `paths`.
pub(super) async fn delegate(
    case: &Case,
    source: IpAddr,
    mut hosts: SessionPlan,
    paths: &[PathBuf],
    recorder: &Recorder,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    hosts.task = Task::ReceiveFrom(ReceivePermissions::default());
    let source = HostPath { user: None, host: source.to_string(), path: PathBuf::new() };
    let job = SendFromJob {
        host: source.login(),
        peers: &hosts.paths,
        events: &recorder.job_events(),
        session_events: recorder.ssh_events(),
    };
    let broker = LoginBroker::start(source, &hosts, recorder.ssh_events()).unwrap();
    job.run(broker, &TypedSources { case, paths }, stop).await
}

impl SourcePlanner for TypedSources<'_> {
    async fn plan(&self, host: &SourceHost<'_>) -> io::Result<Result<DelegatedPlan, Error>> {
        let plan = plans::to_send(self.case, host.find(self.paths).await?.unwrap());
        let permit = |item: &Item| {
            let name = item.path.file_name().unwrap().to_owned();
            if item.is_directory() {
                Permit::directory(name, item.options.exclude())
            } else {
                Permit::file(name)
            }
        };
        let items = plan.items.iter().map(permit).collect();
        let permits = Permits { items, links: true, ..Permits::default() };
        Ok(Ok(DelegatedPlan { plan, permits, file: None }))
    }
}

/// Runs the plan that arrives on the stream of the `job`, until the command closes that stream.
pub(super) async fn serve(
    executor: &Executor,
    delegation: Delegation,
    mut job: DuplexStream,
) -> io::Result<()> {
    let Some(request) = answer_questions(&mut job, delegation.hosts().links).await? else {
        return Ok(());
    };
    let (mut reader, mut writer) = tokio::io::split(job);
    let closed = async move { drop(reader.read_u8().await) }.shared();
    let stop = StopSignal(Box::pin(closed.clone()));
    let (reports, mut queued) = mpsc::unbounded_channel::<SourceHostReport>();
    let reporting = async {
        while let Some(report) = queued.recv().await {
            // The command can have lost this login.
            drop(report.write(&mut writer).await);
            if matches!(report, SourceHostReport::Done(_)) {
                break;
            }
        }
    };

    let sink = Arc::new(move |report| drop(reports.send(report)));
    let prepare = |_: &mut CopyPlan| Ok(());
    let sending =
        run_request(executor, &delegation, request, &prepare, sink, Arc::new(|_| {}), stop);
    tokio::join!(reporting, sending, closed);
    Ok(())
}
