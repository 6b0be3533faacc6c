//! What a command has told its user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use octopii_copy::internal::{Event, Events, Outcome, ReleaseEvent, Summary};
use octopii_ssh::internal::{self as ssh, EventCallback};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Collects the events of a session and of its job. Hosts have their position in the command.
#[derive(Clone)]
pub(super) struct Recorder {
    pub(super) begun: Instant,
    record: Arc<Mutex<Record>>,
}

#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) hosts: BTreeMap<usize, HostEvents>,
    pub(super) summary: Option<Summary>,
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
    pub(super) outcomes: Vec<Outcome>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self { begun: Instant::now(), record: Arc::default() }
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

    pub(super) fn job_events(&self) -> Events {
        let recorder = self.clone();
        Arc::new(move |event| recorder.on_event(event))
    }

    fn on_event(&self, event: Event) {
        let now = self.begun.elapsed();
        match event {
            Event::Outcome { outcome, .. } => {
                let Outcome { peer, source, error, .. } = &*outcome;
                tracing::info!("{now:.2?}: {peer} {:?}: {error:?}", source.file_name());
                self.update(&peer.clone(), |it| {
                    it.finished = Some(now);
                    it.outcomes.push(*outcome);
                });
            }
            Event::Summary(summary) => self.record().summary = Some(summary),
            Event::Release { peer, event } => {
                tracing::info!("{now:.2?}: {peer}: {event:?}");
                let is_current = matches!(event, ReleaseEvent::Current { .. });
                self.update(&peer, |it| it.is_current = is_current);
            }
            Event::WatchInterrupted { peer, error } => tracing::info!("{now:.2?}: {peer}: {error}"),
            _ => {}
        }
    }
}
