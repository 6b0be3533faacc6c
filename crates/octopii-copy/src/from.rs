//! `octopii send --from`, on the user's machine. It lets the source host run the plan, passes its
//! reports on, and continues after a lost login.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;

use octopii_ssh::internal::{
    Error, ErrorKind, LoginBroker, Permits, STOPPED_AT_START, StopSignal, read_value, write_value,
};
use octopii_transfer::TransferPlan;
use serde::de::DeserializeOwned;
use tokio::io::DuplexStream;
use tokio::sync::Mutex;

use crate::event::{Event, Observer};
use crate::outcome::summary::{ItemResult, Summary};
use crate::plan::{SendItem, SendMode, SendPlan};
use crate::source_host::message::{
    SendRequest, SourceHostInstruction, SourceHostReport, UserScreen, WireItemResult,
};

/// A job that a source host runs.
pub struct SendFromJob<'a> {
    /// The source host, as the user has typed it.
    pub host: String,
    /// The options that the source host needs, as the user has typed them.
    pub options: Vec<OsString>,
    /// Where the output goes.
    pub screen: UserScreen,
    /// Number of destinations.
    pub peers: usize,
    /// Gets the events.
    pub observer: &'a dyn Observer,
}

/// Makes the plan of a [`SendFromJob`], as soon as its source host answers.
pub trait SourcePlanner {
    /// Why the sources cannot be sent.
    type Error: From<Error>;

    /// Returns the plan. After an I/O error, the job logs in again and asks once more.
    fn plan(
        &self,
        host: &SourceHost<'_>,
    ) -> impl Future<Output = io::Result<Result<DelegatedPlan, Self::Error>>>;
}

/// A plan, with what the destinations may accept for it.
pub struct DelegatedPlan {
    /// See [`SendPlan::items`].
    pub items: Vec<SendItem>,
    /// See [`SendPlan::options`].
    pub options: TransferPlan,
    /// A copy or a watch.
    pub mode: SendMode,
    /// What the destinations accept.
    pub permits: Permits,
    /// The name of the only file, if a destination can be the path of that file.
    pub file: Option<OsString>,
}

/// Answers questions about the files of the source host.
pub struct SourceHost<'a>(Mutex<&'a mut DuplexStream>);

/// What outlives a login to the source host.
struct DelegatedRun<'a, P> {
    job: SendFromJob<'a>,
    planner: &'a P,
    broker: LoginBroker,
    /// Set after the first answer of the source host.
    plan: Option<DelegatedPlan>,
    finished: Vec<WireItemResult>,
    /// See [`SendRequest::served`].
    served: Vec<String>,
    /// The most sources that any destination has got in any login.
    furthest: usize,
    /// The most results that any login has ended with.
    most_finished: usize,
    /// Whether the latest login has raised one of these numbers.
    has_advanced: bool,
}

/// Why one login has not completed the job.
enum AttemptError<E> {
    Lost(io::Error),
    Failed(E),
}

impl SendFromJob<'_> {
    /// Runs the job until it ends, or until `stop` completes. Closes the `broker`.
    pub async fn run<P: SourcePlanner>(
        self,
        broker: LoginBroker,
        planner: &P,
        stop: &mut StopSignal,
    ) -> Result<(), P::Error> {
        let mut run = DelegatedRun {
            job: self,
            planner,
            broker,
            plan: None,
            finished: Vec::new(),
            served: Vec::new(),
            furthest: 0,
            most_finished: 0,
            has_advanced: false,
        };

        let ended = stop.guard(STOPPED_AT_START, pin!(run.run())).await;
        let outcome = ended.unwrap_or_else(|stopped| {
            run.job.observer.on_event(Event::RelayedBars(&[]));
            Ok(run.conclude_early(stopped.into())?)
        });
        run.broker.close().await;
        outcome
    }
}

impl SourceHost<'_> {
    /// Returns what the typed `paths` stand for.
    pub async fn find<T: DeserializeOwned>(&self, paths: &[PathBuf]) -> io::Result<T> {
        self.ask(SourceHostInstruction::Find(paths.iter().map(Into::into).collect())).await
    }

    /// Returns the entries of a directory.
    pub async fn list<T: DeserializeOwned>(&self, dir: &Path) -> io::Result<T> {
        self.ask(SourceHostInstruction::List(dir.into())).await
    }

    async fn ask<T: DeserializeOwned>(&self, question: SourceHostInstruction) -> io::Result<T> {
        let mut stream = self.0.lock().await;
        write_value(*stream, &question).await?;
        read_value(*stream).await
    }
}

impl<P: SourcePlanner> DelegatedRun<'_, P> {
    async fn run(&mut self) -> Result<(), P::Error> {
        let mut stream = self.broker.connect().await?;
        loop {
            self.has_advanced = false;
            let outcome = self.attempt(stream).await;
            self.job.observer.on_event(Event::RelayedBars(&[]));
            let error = match outcome {
                Ok(()) => return Ok(()),
                Err(AttemptError::Failed(failure)) => return Err(failure),
                Err(AttemptError::Lost(error)) => error,
            };
            stream = match self.broker.reconnect(error, self.has_advanced).await {
                Ok(stream) => stream,
                Err(loss) => return Ok(self.conclude_early(loss)?),
            };
        }
    }

    /// Lets one remote side send the sources that have no result yet.
    async fn attempt(&mut self, mut stream: DuplexStream) -> Result<(), AttemptError<P::Error>> {
        let plan = match self.plan.take() {
            Some(plan) => plan,
            None => self.make_plan(&mut stream).await?,
        };
        let items = &self.plan.insert(plan).items;
        let order = SendRequest {
            host: self.job.host.clone(),
            options: self.job.options.clone(),
            sources: items.iter().map(Into::into).collect(),
            finished: self.finished.clone(),
            served: self.served.clone(),
            screen: self.job.screen,
        };
        write_value(&mut stream, &SourceHostInstruction::Send(order)).await?;

        let SendFromJob { peers, observer, .. } = self.job;
        // A destination misses nothing before the first result of this login.
        let mut reached = None;
        loop {
            match read_value(&mut stream).await? {
                SourceHostReport::Printed(line) => observer.on_event(Event::Relayed(&line)),
                SourceHostReport::Begun { served, kept } => {
                    reached = Some(served);
                    self.finished.truncate(kept);
                }
                SourceHostReport::Ahead(passed) => {
                    let passed = passed.min(items.len());
                    self.has_advanced |= passed > self.furthest;
                    self.furthest = self.furthest.max(passed);
                }
                SourceHostReport::Bars(states) if states.len() <= peers => {
                    observer.on_event(Event::RelayedBars(&states));
                }
                SourceHostReport::Finished(result) if self.finished.len() < items.len() => {
                    if let Some(served) = reached.take() {
                        self.served = served;
                    }
                    self.finished.push(result);
                    // A destination that keeps failing has the same results in each login.
                    self.has_advanced |= self.finished.len() > self.most_finished;
                    self.most_finished = self.most_finished.max(self.finished.len());
                }
                SourceHostReport::Bars(_) | SourceHostReport::Finished(_) => {
                    return Err(io::Error::other(
                        "the source host reported more transfers or destinations than were \
                         requested",
                    )
                    .into());
                }
                SourceHostReport::Done(None) => return Ok(()),
                SourceHostReport::Done(Some(fault)) => {
                    return Err(AttemptError::Failed(Error::from(fault).into()));
                }
            }
        }
    }

    /// Makes the plan, and tells the destinations what they may accept.
    async fn make_plan(
        &self,
        stream: &mut DuplexStream,
    ) -> Result<DelegatedPlan, AttemptError<P::Error>> {
        let planned = self.planner.plan(&SourceHost(Mutex::new(stream))).await?;
        let plan = planned.map_err(AttemptError::Failed)?;
        self.broker.permit(plan.permits.clone(), plan.file.clone());
        Ok(plan)
    }

    /// Returns the result of a job that the source host has not ended. Reports the summary in its
    /// place.
    fn conclude_early(&self, cause: Error) -> Result<(), Error> {
        let is_stopped = cause.kind() == ErrorKind::Stopped;
        let Some(DelegatedPlan { items, options, mode, .. }) = &self.plan else {
            return Err(cause);
        };
        if matches!(mode, SendMode::Watch) {
            // A signal is the regular end of a watch.
            return if is_stopped { Ok(()) } else { Err(cause) };
        }
        let plan = SendPlan { items, options, mode: *mode };
        let Some(current) = plan.items.get(self.finished.len()) else { return Err(cause) };

        let failure = if is_stopped {
            Error::new(ErrorKind::Stopped, current.advice_after_stop())
        } else {
            cause
        };
        let mut results: Vec<_> = self.finished.iter().cloned().map(ItemResult::from).collect();
        results.push(ItemResult::failed(failure.clone()));
        let summary = Summary { plan, results: &results, peers: self.job.peers, destinations: &[] };
        self.job.observer.on_event(Event::Summary(summary));
        summary.check().or(Err(failure))
    }
}

impl<E> From<io::Error> for AttemptError<E> {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}
