//! The threads of the source host of `send --from`.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use octopii::OctopiiRuntime;
use octopii_copy::internal::{
    Event, ReportSink, SourceHostReport, TransferEvent, answer_questions, run_request,
};
use octopii_ssh::internal::{Delegation, StopSignal};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, DuplexStream, WriteHalf};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::output::Output;
use crate::output::log::IS_SOURCE_HOST;
use crate::plan::complete_on_source_host;
use crate::process;

/// That of a main thread, because the futures of a transfer are large.
const STACK_SIZE: usize = 8 << 20;

/// Maximum number of reports that wait for the command.
const MAX_WAITING: usize = 256;

/// Minimum time between two reports of the progress with one peer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The queue of the reports for the command. Its own thread writes them.
struct ReportQueue {
    queue: SyncSender<SourceHostReport>,
    /// The time of the latest progress, by peer and by whether it has named a file.
    progress: Mutex<BTreeMap<(SocketAddr, bool), Instant>>,
}

/// Answers the command on the stream of the `job`, until that ends.
///
/// The transfers get a runtime of their own. They block it while the user does not read their
/// output, and the ssh connection must go on meanwhile.
pub(super) async fn serve(delegation: Delegation, job: DuplexStream) -> io::Result<()> {
    IS_SOURCE_HOST.store(true, Ordering::Relaxed);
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
    let Some(request) = answer_questions(&mut job, delegation.hosts().links).await? else {
        return Ok(());
    };
    let (mut reader, writer) = tokio::io::split(job);
    let sink = ReportQueue::start(writer)?;

    // The command sends nothing more, and closes the stream after the last report.
    let closed = async move { drop(reader.read_u8().await) }.shared();
    let stop = StopSignal(Box::pin(closed.clone()));
    // Standard output is the ssh connection.
    let local = Output::new(false).quiet(true).ssh_events();
    run_request(
        runtime.executor(),
        delegation,
        request,
        &complete_on_source_host,
        sink,
        local,
        stop,
    )
    .await;
    closed.await;
    Ok(())
}

impl ReportQueue {
    fn start(job: WriteHalf<DuplexStream>) -> io::Result<ReportSink> {
        let (queue, queued) = mpsc::sync_channel(MAX_WAITING);
        let runtime = Handle::current();
        std::thread::Builder::new().spawn(move || {
            if let Err(e) = runtime.block_on(write_reports(job, queued)) {
                tracing::debug!("cannot report to the machine that started `send --from`: {e}");
            }
        })?;
        let reports = Self { queue, progress: Mutex::default() };
        Ok(Arc::new(move |report| reports.push(report)))
    }

    /// Blocks while the queue is full, as a write to standard output does. Progress never waits.
    fn push(&self, report: SourceHostReport) {
        let progress = match &report {
            SourceHostReport::Job(Event::Transfer { event, .. }) => match event {
                TransferEvent::Progress(progress) => Some((progress.peer, false)),
                TransferEvent::Current { peer, .. } => Some((*peer, true)),
                _ => None,
            },
            _ => None,
        };
        let is_lost = match progress {
            Some(key) if !self.is_due(key) => false,
            Some(_) => matches!(self.queue.try_send(report), Err(TrySendError::Disconnected(_))),
            None => self.queue.send(report).is_err(),
        };
        if is_lost {
            tracing::debug!(
                "dropped a report, because the machine that started `send --from` has disconnected"
            );
        }
    }

    fn is_due(&self, key: (SocketAddr, bool)) -> bool {
        let mut latest = self.progress.lock();
        let is_due = latest.get(&key).is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL);
        if is_due {
            latest.insert(key, Instant::now());
        }
        is_due
    }
}

/// Blocks.
async fn write_reports(
    mut job: WriteHalf<DuplexStream>,
    queued: Receiver<SourceHostReport>,
) -> io::Result<()> {
    for report in queued {
        report.write(&mut job).await?;
    }
    Ok(())
}
