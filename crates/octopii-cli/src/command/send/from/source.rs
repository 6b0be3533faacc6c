//! The source host of `send --from`. It runs the plan of the command as any `send` does.

use std::cell::RefCell;
use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use clap::Parser;
use futures_util::FutureExt;
use octopii::OctopiiRuntime;
use octopii_ssh::internal::paths::expand_home;
use octopii_ssh::internal::{Delegation, Session, StopSignal, read_value, write_value};
use tokio::io::{AsyncReadExt, DuplexStream, WriteHalf};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::message::{SendRequest, SourceHostInstruction, SourceHostReport, WireFailure};
use crate::args::{Args, Command, SendArgs};
use crate::command::send::deliver;
use crate::command::send::ledger::{CompletedItem, SourceHostResumption};
use crate::command::send::summary::ItemResult;
use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::output::Output;
use crate::output::progress::mirror;
use crate::output::relay::{self, OutputRelay, RelaySink, RelayedLine};
use crate::plan::{Plan, local_entries, sources};
use crate::process;

/// Maximum number of reports that wait for the command.
const MAX_WAITING: usize = 256;

/// Interval of the reports about the progress bars.
const BARS_INTERVAL: Duration = Duration::from_millis(100);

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
    let order = match answer_questions(&mut job).await {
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
    reports.push(SourceHostReport::Done(outcome.as_ref().err().map(WireFailure::from)));
    closed.await;
    Ok(())
}

/// Tells the command what it needs for its plan, and returns that.
async fn answer_questions(job: &mut DuplexStream) -> io::Result<SendRequest> {
    loop {
        match read_value(job).await? {
            SourceHostInstruction::Find(paths) => {
                let found: Vec<_> = paths.iter().map(|path| sources::find(path.as_ref())).collect();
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
    let on_host = |failure| Failure::failed(format_args!("{}: {failure}", order.host));
    let (args, output) = parse(order.options).map_err(on_host)?;
    let sources = order.sources.into_iter().map(Into::into).collect();
    let plan = Plan::of_source_host(&args, sources, delegation.hosts()).map_err(on_host)?;

    let session = Session::start_delegated(runtime, delegation, output.ssh_events()).await?;
    let delivery = Delivery::over(session, output, stop);

    let reported = RefCell::new(None);
    let on_result = |CompletedItem { position, result, served }: CompletedItem<'_>| {
        if reported.borrow().as_ref() != Some(&served) {
            reports.push(SourceHostReport::Begun { served: served.clone(), kept: position });
            reported.replace(Some(served));
        }
        reports.push(SourceHostReport::Finished(result.into()));
    };
    let finished = order.finished.into_iter().take(plan.items().len());
    let finished = finished.map(ItemResult::from).collect();
    let on_progress = |kept| {
        let served = reported.borrow().clone().unwrap_or_default();
        reports.push(SourceHostReport::Begun { served, kept });
    };
    let resumption = SourceHostResumption {
        finished,
        served: order.served,
        on_result: Some(&on_result),
        on_progress: Some(&on_progress),
    };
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

/// The queue of the reports for the command. Its own thread writes them.
#[derive(Clone)]
struct ReportQueue {
    queue: SyncSender<SourceHostReport>,
    waiting: Arc<AtomicUsize>,
}

impl ReportQueue {
    fn start(job: WriteHalf<DuplexStream>) -> io::Result<Self> {
        let (queue, queued) = mpsc::sync_channel(MAX_WAITING);
        let reports = Self { queue, waiting: Arc::default() };
        let waiting = Arc::clone(&reports.waiting);
        let runtime = Handle::current();
        std::thread::Builder::new().spawn(move || {
            if let Err(e) = runtime.block_on(write_reports(job, queued, &waiting)) {
                tracing::debug!("cannot report to the machine that started `send --from`: {e}");
            }
        })?;
        Ok(reports)
    }

    /// Blocks while the queue is full.
    fn push(&self, report: SourceHostReport) {
        self.waiting.fetch_add(1, Relaxed);
        if self.queue.send(report).is_err() {
            tracing::debug!(
                "dropped a report, because the machine that started `send --from` has disconnected"
            );
        }
    }
}

impl RelaySink for ReportQueue {
    fn print(&self, printed: RelayedLine) {
        self.push(SourceHostReport::Printed(printed));
    }

    fn has_room(&self) -> bool {
        self.waiting.load(Relaxed) < MAX_WAITING / 2
    }
}

/// Writes the queued reports, and between them those about the bars. Blocks.
async fn write_reports(
    mut job: WriteHalf<DuplexStream>,
    queued: Receiver<SourceHostReport>,
    waiting: &AtomicUsize,
) -> io::Result<()> {
    let mut bars = Vec::new();
    let mut looked_at = Instant::now();
    loop {
        match queued.recv_timeout(BARS_INTERVAL.saturating_sub(looked_at.elapsed())) {
            Ok(report) => {
                waiting.fetch_sub(1, Relaxed);
                write_value(&mut job, &report).await?;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }

        if looked_at.elapsed() >= BARS_INTERVAL {
            looked_at = Instant::now();
            let now = mirror::snapshot();
            if now != bars {
                bars.clone_from(&now);
                write_value(&mut job, &SourceHostReport::Bars(now)).await?;
            }
        }
    }
}
