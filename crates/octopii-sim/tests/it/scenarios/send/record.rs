//! What a command has told its user.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii::transfer::TransferPlan;
use octopii_copy::internal::{
    DestinationResult, Event, Observer, ProgressFn, ProgressView, ReleaseEvent, TransferStart,
};
use octopii_ssh::internal::{self as ssh, EventCallback};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Collects the events of a session and of its job. Hosts have their position in the command.
#[derive(Clone)]
pub(super) struct Recorder {
    pub(super) begun: Instant,
    record: Arc<Mutex<Record>>,
    /// Number of the source host's process that has this clone, or 0.
    sender: usize,
}

#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) hosts: BTreeMap<usize, HostEvents>,
    pub(super) summary: Option<SummaryCounts>,
    latest_sender: usize,
}

/// Times count from the start of the command.
#[derive(Debug, Clone, Default)]
pub(super) struct HostEvents {
    pub(super) named_as_silent: Option<Duration>,
    pub(super) ready: Option<Duration>,
    pub(super) failed_login: Option<Duration>,
    pub(super) further_logins: usize,
    /// When it has had the outcome of its latest item.
    pub(super) finished: Option<Duration>,
    pub(super) is_current: bool,
}

#[derive(Debug)]
pub(super) struct SummaryCounts {
    pub(super) sent: usize,
    pub(super) partial: usize,
    pub(super) destinations: Vec<DestinationResult>,
}

struct NoView;

impl Recorder {
    pub(super) fn new() -> Self {
        Self { begun: Instant::now(), record: Arc::default(), sender: 0 }
    }

    /// Returns the recorder for a new process on the source host. The user no longer gets the
    /// summary of an earlier one.
    pub(super) fn for_next_sender(&self) -> Self {
        let mut record = self.record();
        record.latest_sender += 1;
        Self { sender: record.latest_sender, ..self.clone() }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    pub(super) fn host(&self, at: usize) -> HostEvents {
        self.record().hosts.get(&at).cloned().unwrap_or_default()
    }

    pub(super) fn ssh_events(&self) -> EventCallback {
        let recorder = self.clone();
        Arc::new(move |event| {
            let now = recorder.begun.elapsed();
            tracing::info!("{now:.2?}: {event:?}");
            match event {
                ssh::Event::Silent { login } => {
                    recorder
                        .update(login, |it| it.named_as_silent = it.named_as_silent.or(Some(now)));
                }
                ssh::Event::Ready { host, .. } => {
                    recorder.update(&host.host, |it| it.ready = Some(now));
                }
                ssh::Event::Failed { host, .. } => {
                    recorder.update(&host.host, |it| it.failed_login = Some(now));
                }
                ssh::Event::Lost { host, .. } => {
                    recorder.update(&host.host, |it| it.further_logins += 1);
                }
                _ => {}
            }
        })
    }

    /// `label` begins with the address of a host.
    fn update(&self, label: &str, change: impl FnOnce(&mut HostEvents)) {
        let number = label.split(['.', ':']).nth(3).unwrap().parse::<usize>().unwrap();
        change(self.record().hosts.entry(number - 1).or_default());
    }
}

impl Observer for Recorder {
    fn on_event(&self, event: Event<'_>) {
        let now = self.begun.elapsed();
        match event {
            Event::Outcome { item, peer, outcome, .. } => {
                let name = item.path.file_name().unwrap();
                tracing::info!("{now:.2?}: {peer} {name:?}: {:?}", outcome.answer.error());
                self.update(peer.as_str(), |it| it.finished = Some(now));
            }
            Event::Summary(_) if self.sender < self.record().latest_sender => {}
            Event::Summary(summary) => {
                let destinations = summary.destinations.to_vec();
                let counts = SummaryCounts {
                    sent: summary.sent(),
                    partial: summary.partial(),
                    destinations,
                };
                self.record().summary = Some(counts);
            }
            Event::Release { peer, event } => {
                tracing::info!("{now:.2?}: {peer}: {event:?}");
                let is_current = matches!(event, ReleaseEvent::Current { .. });
                self.update(peer.as_str(), |it| it.is_current = is_current);
            }
            Event::WatchInterrupted { peer, error } => tracing::info!("{now:.2?}: {peer}: {error}"),
            _ => {}
        }
    }

    fn on_transfer(&self, _: TransferStart<'_>, _: &mut TransferPlan) -> Box<dyn ProgressView> {
        Box::new(NoView)
    }
}

impl ProgressView for NoView {
    fn callback(&self) -> ProgressFn {
        Arc::new(|_| {})
    }

    fn end(&self, _: SocketAddr, _: Option<u64>) {}
}
