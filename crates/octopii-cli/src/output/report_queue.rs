//! Carries the output and the progress bars of a source host to the user's machine.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use octopii_copy::internal::{RelayedLine, SourceHostReport};
use octopii_ssh::internal::write_value;
use tokio::io::{DuplexStream, WriteHalf};
use tokio::runtime::Handle;

use super::progress::mirror;
use super::relay::RelaySink;

/// Maximum number of reports that wait for the command.
const MAX_WAITING: usize = 256;

/// Interval of the reports about the progress bars.
const BARS_INTERVAL: Duration = Duration::from_millis(100);

/// The queue of the reports for the command. Its own thread writes them.
#[derive(Clone)]
pub(crate) struct ReportQueue {
    queue: SyncSender<SourceHostReport>,
    waiting: Arc<AtomicUsize>,
}

impl ReportQueue {
    pub(crate) fn start(job: WriteHalf<DuplexStream>) -> io::Result<Self> {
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
    pub(crate) fn push(&self, report: SourceHostReport) {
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
