//! The source host of `send --from`. It runs the plan of the command as any `send` does.

use std::ffi::OsString;
use std::io;

use clap::Parser;
use futures_util::FutureExt;
use octopii::OctopiiRuntime;
use octopii_copy::internal::{
    SendRequest, SourceHostInstruction, SourceHostReport, SourceHostResumption, WireFailure,
};
use octopii_ssh::internal::paths::{LinkPolicy, expand_home};
use octopii_ssh::internal::{Delegation, Session, StopSignal, read_value, write_value};
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::oneshot;

use crate::args::{Args, Command, SendArgs};
use crate::command::send::deliver;
use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::output::Output;
use crate::output::relay::{self, OutputRelay};
use crate::output::report_queue::ReportQueue;
use crate::plan::{Plan, local_entries, sources};
use crate::process;

/// That of a main thread, because the futures of a transfer are large.
const STACK_SIZE: usize = 8 << 20;

/// Answers the command on the stream of the `job`, until that ends.
///
/// The transfers get a runtime of their own. They block it while the user does not read their
/// output, and the ssh connection must go on meanwhile.
pub(crate) async fn serve(delegation: Delegation, job: DuplexStream) -> io::Result<()> {
    let runtime = OctopiiRuntime::try_new(process::transfer_threads())?;
    let (done, ended) = oneshot::channel();
    std::thread::Builder::new().stack_size(STACK_SIZE).spawn(move || {
        let answered = runtime.block_on(Box::pin(answer(&runtime, &delegation, job)));
        if done.send(answered).is_err() {
            tracing::debug!("the ssh connection closed before `send --from` finished on this host");
        }
    })?;
    ended.await.map_err(io::Error::other)?
}

async fn answer(
    runtime: &OctopiiRuntime,
    delegation: &Delegation,
    mut job: DuplexStream,
) -> io::Result<()> {
    let order = match answer_questions(&mut job, delegation.hosts().links).await {
        // The command has found a reason to send nothing.
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
        order => order?,
    };

    let (mut reader, writer) = tokio::io::split(job);
    let reports = ReportQueue::start(writer)?;
    let sink = Box::new(reports.clone());
    relay::install(OutputRelay { host: order.host.clone(), screen: order.screen, sink });

    // The command sends nothing more, and closes the stream after the last report.
    let closed = async move { drop(reader.read_u8().await) }.shared();
    let stop = StopSignal(Box::pin(closed.clone()));
    let outcome = send(runtime, delegation, order, stop, &reports).await;
    let failure = outcome.as_ref().err().map(WireFailure::from);
    reports.push(SourceHostReport::Done(failure));
    closed.await;
    Ok(())
}

/// Tells the command what it needs for its plan, and returns that.
async fn answer_questions(job: &mut DuplexStream, links: LinkPolicy) -> io::Result<SendRequest> {
    loop {
        match read_value(job).await? {
            SourceHostInstruction::Find(paths) => {
                let found: Vec<_> =
                    paths.iter().map(|path| sources::find(path.as_ref(), links)).collect();
                write_value(job, &found).await?;
            }
            SourceHostInstruction::List(dir) => {
                let entries = expand_home(&dir).map(|dir| local_entries(&dir)).unwrap_or_default();
                write_value(job, &entries).await?;
            }
            SourceHostInstruction::Send(order) => return Ok(order),
        }
    }
}

async fn send(
    runtime: &OctopiiRuntime,
    delegation: &Delegation,
    order: SendRequest,
    stop: StopSignal,
    reports: &ReportQueue,
) -> Result<(), Failure> {
    let report = |report| reports.push(report);
    let resumption = SourceHostResumption::new(&order, &report);

    let on_host = |failure| Failure::failed(format_args!("{}: {failure}", order.host));
    let (args, output) = parse(order.options).map_err(on_host)?;
    let sources = order.sources.into_iter().map(Into::into).collect();
    let plan = Plan::of_source_host(&args, sources, delegation.hosts()).map_err(on_host)?;

    let session =
        Session::start_delegated(runtime.executor(), delegation, output.ssh_events()).await?;
    let delivery = Delivery::over(session, output, stop);

    deliver(delivery, &plan, resumption).boxed_local().await
}

/// Parses the options that the user has typed. A later version of the command can have further
/// ones.
fn parse(options: Vec<OsString>) -> Result<(SendArgs, Output), Failure> {
    let words = ["octopii", "send", "SOURCE"].map(OsString::from).into_iter().chain(options);
    let parsed = Args::try_parse_from(words).map_err(|error| {
        let error = error.to_string();
        let cause = error.lines().next().unwrap_or_default().trim_start_matches("error: ");
        Failure::failed(format!(
            "{cause}: run the same version of Octopii on the --from host as on your machine"
        ))
    })?;
    let Args { json, command: Command::Send(args) } = parsed else {
        return Err(Failure::failed(
            "protocol violation: the --from host was asked to run a command other than `send`",
        ));
    };

    let flags = &args.transfer;
    let output = Output::new(json).quiet(flags.quiet).strict(flags.strict);
    let output = output.verbose(flags.verbose > 0).with_progress_events(flags.progress_events);
    Ok((args, output))
}
