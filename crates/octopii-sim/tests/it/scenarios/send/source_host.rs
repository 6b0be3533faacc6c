//! `send --from`: the part of the command, and that of the source host.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use futures_util::FutureExt;
use octopii::transfer::TransferPlan;
use octopii_copy::internal::{
    DelegatedPlan, Destinations, SendFromJob, SendItem, SendJob, SendMode, SendPlan, SourceHost,
    SourceHostInstruction, SourceHostReport, SourceHostResumption, SourcePlanner, UserScreen,
    WireFailure,
};
use octopii_ssh::internal::{
    Delegation, Error, HostPath, LoginBroker, Permit, Permits, ReceivePermissions, Session,
    SessionPlan, StopSignal, Task, read_value, write_value,
};
use octopii_transport::Executor;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::mpsc;

use super::case::Case;
use super::record::Recorder;

/// Knows the items without a question to the source host.
struct KnownItems(Cell<Vec<SendItem>>);

/// Lets the host at `source` send the `items`.
pub(super) async fn delegate(
    source: IpAddr,
    mut hosts: SessionPlan,
    items: Vec<SendItem>,
    recorder: &Recorder,
    stop: &mut StopSignal,
) -> Result<(), String> {
    hosts.task = Task::ReceiveFrom(ReceivePermissions::default());
    let source = HostPath { user: None, host: source.to_string(), path: PathBuf::new() };
    let job = SendFromJob {
        host: source.login(),
        options: Vec::new(),
        screen: UserScreen { is_terminal: false, is_one_stream: false },
        peers: hosts.paths.len(),
        observer: recorder,
    };
    let broker = LoginBroker::start(source, &hosts, recorder.ssh_events()).unwrap();
    let result = job.run(broker, &KnownItems(Cell::new(items)), stop).await;
    result.map_err(|error| error.to_string())
}

impl SourcePlanner for KnownItems {
    type Error = Error;

    async fn plan(&self, _: &SourceHost<'_>) -> io::Result<Result<DelegatedPlan, Error>> {
        let items = self.0.take();
        let permit = |item: &SendItem| {
            let name = item.path.file_name().unwrap().to_owned();
            if item.is_directory() {
                Permit::directory(name, item.options.exclude())
            } else {
                Permit::file(name)
            }
        };
        let permitted = items.iter().map(permit).collect();
        let permits = Permits { items: permitted, links: true, ..Permits::default() };
        let options = TransferPlan::push();
        Ok(Ok(DelegatedPlan { items, options, mode: SendMode::Copy, permits, file: None }))
    }
}

/// Runs the plan that arrives on the stream of the `job`, until the command closes that stream.
pub(super) async fn serve(
    case: &Case,
    executor: &Executor,
    recorder: &Recorder,
    delegation: Delegation,
    mut job: DuplexStream,
) -> io::Result<()> {
    let SourceHostInstruction::Send(request) = read_value(&mut job).await? else {
        panic!("the command asks a question");
    };
    let (mut reader, mut writer) = tokio::io::split(job);
    let closed = async move { drop(reader.read_u8().await) }.shared();
    let mut stop = StopSignal(Box::pin(closed.clone()));
    let (reports, mut queued) = mpsc::unbounded_channel();
    let reporting = async {
        while let Some(report) = queued.recv().await {
            // The command can have lost this login.
            drop(write_value(&mut writer, &report).await);
        }
    };

    let sending = async move {
        let report = |report| reports.send(report).unwrap();
        let resumption = SourceHostResumption::new(&request, &report);
        let options = case.options(TransferPlan::push());
        let item = |(path, kind, _)| SendItem::new(path, kind, &options);
        let items: Vec<_> = request.sources.into_iter().map(Into::into).map(item).collect();

        let session = Session::start_delegated(executor, &delegation, recorder.ssh_events()).await;
        let session = session.unwrap();
        let plan = SendPlan { items: &items, options: &options, mode: SendMode::Copy };
        let job = SendJob { node: session.node(), plan, observer: recorder };
        let result = job.run(Destinations::Hosts(&session), &mut stop, resumption).await;
        session.close().await;
        let failure =
            result.err().map(|error| WireFailure::from(&Error::failed(format!("{error:?}"))));
        report(SourceHostReport::Done(failure));
    };
    tokio::join!(reporting, sending, closed);
    Ok(())
}
