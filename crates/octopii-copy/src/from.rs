//! `octopii send --from`, on the user's machine. It lets the source host run the plan, passes its
//! events on, and continues after a lost login.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;

use octopii_files::internal::FILES_AT_ONCE;
use octopii_ssh::internal::{
    self as ssh, Error, ErrorKind, HostPath, LoginBroker, Permits, STOPPED_AT_START, StopSignal,
};
use serde::de::DeserializeOwned;
use tokio::io::DuplexStream;
use tokio::sync::Mutex;

use crate::copy::NOT_EVERYWHERE;
use crate::copy::ledger::OutcomeLedger;
use crate::event::{Event, Events, TransferEvent};
use crate::outcome::{Cause, Content, Outcome};
use crate::plan::{CopyPlan, Mode};
use crate::source_host::message::{
    self, HostEvent, SendRequest, SourceHostInstruction, SourceHostReport,
};
use crate::sources::{DirectoryEntries, Found, are_matches};

/// A job that a source host runs.
pub struct SendFromJob<'a> {
    /// The source host, as the user has typed it.
    pub host: String,
    /// The destinations.
    pub peers: &'a [HostPath],
    /// Gets the events of the job.
    pub events: &'a Events,
    /// Gets the events of the source host's session.
    pub session_events: ssh::EventCallback,
}

/// Makes the plan of a [`SendFromJob`], as soon as its source host answers.
pub trait SourcePlanner {
    /// Returns the plan. After an I/O error, the job logs in again and asks once more.
    fn plan(
        &self,
        host: &SourceHost<'_>,
    ) -> impl Future<Output = io::Result<Result<DelegatedPlan, Error>>>;
}

/// A plan, with what the destinations may accept for it.
pub struct DelegatedPlan {
    /// A copy or a watch. Its paths are as typed.
    pub plan: CopyPlan,
    /// What the destinations accept.
    pub permits: Permits,
    /// The name of the only file, if a destination can be the path of that file.
    pub file: Option<OsString>,
}

/// Answers questions about the files of the source host.
pub struct SourceHost<'a> {
    name: &'a str,
    stream: Mutex<&'a mut DuplexStream>,
}

/// What outlives a login to the source host.
struct DelegatedRun<'a, P> {
    job: SendFromJob<'a>,
    planner: &'a P,
    broker: LoginBroker,
    /// Set after the first answer of the source host.
    plan: Option<CopyPlan>,
    /// For each destination, the outcomes of its first items.
    outcomes: Vec<Vec<Outcome>>,
    /// The transfers that have a progress display.
    shown: BTreeSet<u64>,
}

/// Why one login has not completed the job.
enum AttemptError {
    Lost(io::Error),
    Failed(Error),
}

impl SendFromJob<'_> {
    /// Runs the job until it ends, or until `stop` completes. Closes the `broker`.
    pub async fn run(
        self,
        broker: LoginBroker,
        planner: &impl SourcePlanner,
        stop: &mut StopSignal,
    ) -> Result<(), Error> {
        let outcomes = vec![Vec::new(); self.peers.len()];
        let shown = BTreeSet::new();
        let mut run = DelegatedRun { job: self, planner, broker, plan: None, outcomes, shown };

        let ended = stop.guard(STOPPED_AT_START, pin!(run.run())).await;
        run.close_displays();
        let outcome = ended.unwrap_or_else(|stopped| run.conclude_early(stopped.into()));
        run.broker.close().await;
        outcome
    }
}

impl SourceHost<'_> {
    /// Returns for each typed path what it stands for. Fails if the host names a path that the user
    /// has not asked for.
    pub async fn find(&self, typed: &[PathBuf]) -> io::Result<Result<Vec<Vec<Found>>, Error>> {
        let question = SourceHostInstruction::Find(typed.iter().map(Into::into).collect());
        let found: Vec<Vec<Found>> = self.ask(question).await?;
        let is_as_typed = typed.iter().zip(&found).all(|(typed, found)| are_matches(typed, found));
        if found.len() != typed.len() || !is_as_typed {
            return Ok(Err(Error::failed(format!(
                "the source host {} offered different paths than you typed, so nothing was sent: \
                 check the Octopii binary on that host",
                self.name
            ))));
        }
        Ok(Ok(found))
    }

    /// Returns the first entries of a directory.
    pub async fn entries(&self, dir: &Path) -> io::Result<DirectoryEntries> {
        self.ask(SourceHostInstruction::List(dir.into())).await
    }

    async fn ask<T: DeserializeOwned>(&self, question: SourceHostInstruction) -> io::Result<T> {
        let mut stream = self.stream.lock().await;
        message::write(*stream, &question).await?;
        message::read(*stream).await
    }
}

impl<P: SourcePlanner> DelegatedRun<'_, P> {
    async fn run(&mut self) -> Result<(), Error> {
        let mut stream = self.broker.connect().await?;
        loop {
            let before = self.settled();
            let error = match self.attempt(stream).await {
                Ok(()) => return Ok(()),
                Err(AttemptError::Failed(failure)) => return Err(failure),
                Err(AttemptError::Lost(error)) => error,
            };
            self.close_displays();
            // The next login can reach a destination that this one has lost.
            let is_lost =
                |it: &mut Outcome| matches!(it.cause, Some(Cause::Unreachable | Cause::NotTried));
            for outcomes in &mut self.outcomes {
                while outcomes.pop_if(is_lost).is_some() {}
            }

            stream = match self.broker.reconnect(error, self.settled() > before).await {
                Ok(stream) => stream,
                Err(loss) => return self.conclude_early(loss),
            };
        }
    }

    fn settled(&self) -> usize {
        self.outcomes.iter().map(Vec::len).sum()
    }

    /// Lets one remote side send the items that have no outcome yet.
    async fn attempt(&mut self, mut stream: DuplexStream) -> Result<(), AttemptError> {
        let plan = match self.plan.take() {
            Some(plan) => plan,
            None => self.make_plan(&mut stream).await?,
        };
        let request = SendRequest::new(&plan, self.outcomes.clone());
        let items = self.plan.insert(plan).items.len();
        message::write(&mut stream, &SourceHostInstruction::Send(Box::new(request))).await?;

        loop {
            match message::read(&mut stream).await? {
                SourceHostReport::Job(event) => {
                    self.follow(&event, items).ok_or_else(unrequested)?;
                    (self.job.events)(event);
                }
                SourceHostReport::Host(position, news) => {
                    let host = self.job.peers.get(position).ok_or_else(unrequested)?;
                    (self.job.session_events)(match &news {
                        HostEvent::Routed(route) => ssh::Event::Routed { host, route: *route },
                        HostEvent::Failed(error) => ssh::Event::Failed { host, error },
                        HostEvent::Lost(error) => ssh::Event::Lost { host, error },
                    });
                }
                SourceHostReport::Closing => (self.job.session_events)(ssh::Event::Closing),
                SourceHostReport::Done(result) => {
                    return result.map_err(|error| AttemptError::Failed(distrust(&error)));
                }
            }
        }
    }

    /// Keeps what a later login needs. Returns `None` if the event exceeds the job.
    fn follow(&mut self, event: &Event, items: usize) -> Option<()> {
        let peers = self.job.peers.len();
        match event {
            Event::Outcome { position, outcome, .. } => {
                let outcomes = self.outcomes.get_mut(*position).filter(|it| it.len() < items)?;
                let mut counted = Outcome::clone(outcome);
                if let Content::Directory(report) = &mut counted.content {
                    report.failures = Vec::new();
                    report.warnings = Vec::new();
                }
                outcomes.push(counted);
            }
            Event::Transfer { number, event: TransferEvent::Began { peers: named, .. } } => {
                let fits = named.len() <= peers && self.shown.len() < peers * FILES_AT_ONCE;
                fits.then(|| self.shown.insert(*number))?;
            }
            Event::Transfer { number, event: TransferEvent::Closed } => {
                self.shown.remove(number);
            }
            Event::Release { .. } => return None,
            _ => {}
        }
        Some(())
    }

    fn close_displays(&mut self) {
        for number in std::mem::take(&mut self.shown) {
            (self.job.events)(Event::Transfer { number, event: TransferEvent::Closed });
        }
    }

    /// Makes the plan, and tells the destinations what they may accept.
    async fn make_plan(&self, stream: &mut DuplexStream) -> Result<CopyPlan, AttemptError> {
        let host = SourceHost { name: &self.job.host, stream: Mutex::new(stream) };
        let planned = self.planner.plan(&host).await?;
        let DelegatedPlan { plan, permits, file } = planned.map_err(AttemptError::Failed)?;
        self.broker.permit(permits, file);
        Ok(plan)
    }

    /// Returns the result of a job that the source host has not ended. Reports the summary in its
    /// place.
    fn conclude_early(&self, cause: Error) -> Result<(), Error> {
        let is_stopped = cause.kind() == ErrorKind::Stopped;
        let Some(plan) = &self.plan else { return Err(cause) };
        if matches!(plan.mode, Mode::Watch) {
            // A signal is the regular end of a watch.
            return if is_stopped { Ok(()) } else { Err(cause) };
        }

        let names = self.job.peers.iter().map(HostPath::to_string).collect();
        let mut ledger = OutcomeLedger::new(plan, names);
        ledger.replay(&self.outcomes);
        ledger.stop((!is_stopped).then_some(&cause));
        let summary = ledger.summary();
        (self.job.events)(Event::Summary(summary.clone()));
        summary.check(NOT_EVERYWHERE).and(Err(cause))
    }
}

/// Rebuilds an error of the source host. The command trusts neither its text nor its exit code.
fn distrust(error: &Error) -> Error {
    use ErrorKind::{Differs, Failed, TimedOut, Unknown, Unreachable, Usage};
    let kind = error.kind();
    let is_possible = matches!(kind, Usage | Unknown | TimedOut | Unreachable | Differs);
    Error::new(if is_possible { kind } else { Failed }, error)
}

fn unrequested() -> io::Error {
    io::Error::other("the source host reported more transfers or destinations than were requested")
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}
