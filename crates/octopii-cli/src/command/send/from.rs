//! `octopii send --from`, on the user's machine. It makes the plan, lets the source host run it,
//! and prints what that host reports.

mod message;
mod source;

use std::io;
use std::path::Path;
use std::pin::pin;

use octopii_ssh::internal::{
    HostPath, LoginBroker, STOPPED_AT_START, StopSignal, read_value, write_value,
};
use tokio::io::DuplexStream;
use tokio::sync::Mutex;

use self::message::{SendRequest, SourceHostInstruction, SourceHostReport, WireItemResult};
pub(crate) use self::source::serve;
use super::item::advice_after_stop;
use super::summary::{ItemResult, conclude};
use crate::args::SendArgs;
use crate::exit::{Failure, FailureKind};
use crate::output::Output;
use crate::output::progress::mirror::MirroredBars;
use crate::output::relay::{RelayedLine, UserScreen};
use crate::plan::{DirectoryEntries, Plan, PushContent, RemoteSources, carried_options, surprises};

/// What outlives a login to the source host.
struct SendFromJob {
    sources: RemoteSources,
    output: Output,
    broker: LoginBroker,
    /// Set after the first answer of the source host.
    plan: Option<Plan<PushContent>>,
    finished: Vec<WireItemResult>,
    /// See [`SendRequest::served`].
    served: Vec<String>,
    /// The most sources that any destination has got in any login.
    furthest: usize,
    /// Whether the latest login has finished a source, or has raised that number.
    has_advanced: bool,
}

/// Why one login has not completed the job.
enum AttemptError {
    Lost(io::Error),
    Failed(Failure),
}

pub(crate) async fn run(output: Output, host: HostPath, args: SendArgs) -> Result<(), Failure> {
    let sources = RemoteSources::new(host, args)?;
    surprises::warn_of_idle_events(output);
    let mut stop = StopSignal::listen()?;
    let broker =
        LoginBroker::start(sources.host.clone(), &sources.destinations, output.ssh_events())?;
    let mut job = SendFromJob {
        sources,
        output,
        broker,
        plan: None,
        finished: Vec::new(),
        served: Vec::new(),
        furthest: 0,
        has_advanced: false,
    };

    let ended = stop.guard(STOPPED_AT_START, pin!(job.run())).await;
    let outcome = ended.unwrap_or_else(|stopped| job.conclude_early(stopped.into()));
    job.broker.close().await;
    outcome
}

impl SendFromJob {
    async fn run(&mut self) -> Result<(), Failure> {
        let mut stream = self.broker.connect().await?;
        loop {
            self.has_advanced = false;
            let error = match self.attempt(stream).await {
                Ok(()) => return Ok(()),
                Err(AttemptError::Failed(failure)) => return Err(failure),
                Err(AttemptError::Lost(error)) => error,
            };
            stream = match self.broker.reconnect(error, self.has_advanced).await {
                Ok(stream) => stream,
                Err(loss) => return self.conclude_early(loss.into()),
            };
        }
    }

    /// Lets one remote side send the sources that have no result yet.
    async fn attempt(&mut self, mut stream: DuplexStream) -> Result<(), AttemptError> {
        let plan = match self.plan.take() {
            Some(plan) => plan,
            None => self.make_plan(&mut stream).await?,
        };
        let items = self.plan.insert(plan).items();
        let order = SendRequest {
            host: self.sources.host.login(),
            options: carried_options(),
            sources: items.iter().map(Into::into).collect(),
            finished: self.finished.clone(),
            served: self.served.clone(),
            screen: UserScreen::get(),
        };
        write_value(&mut stream, &SourceHostInstruction::Send(order)).await?;

        let peers = self.sources.destinations.paths.len();
        let mut bars = MirroredBars::new(self.output);
        // A destination misses nothing before the first result of this login.
        let mut reached = None;
        loop {
            match read_value(&mut stream).await? {
                SourceHostReport::Printed(RelayedLine::Result(line)) => self.output.repeat(&line),
                SourceHostReport::Printed(RelayedLine::Failure(text)) => {
                    self.output.name_failure(text);
                }
                SourceHostReport::Begun { served, kept } => {
                    reached = Some(served);
                    self.finished.truncate(kept);
                    let kept = kept.min(items.len());
                    self.has_advanced |= kept > self.furthest;
                    self.furthest = self.furthest.max(kept);
                }
                SourceHostReport::Bars(states) if states.len() <= peers => bars.show(&states),
                SourceHostReport::Finished(result) if self.finished.len() < items.len() => {
                    if let Some(served) = reached.take() {
                        self.served = served;
                    }
                    self.finished.push(result);
                    self.has_advanced = true;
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
                    return Err(AttemptError::Failed(fault.into()));
                }
            }
        }
    }

    /// Makes the plan, and tells the destinations what they may accept.
    async fn make_plan(
        &self,
        stream: &mut DuplexStream,
    ) -> Result<Plan<PushContent>, AttemptError> {
        let paths = self.sources.paths.iter().map(Into::into).collect();
        write_value(stream, &SourceHostInstruction::Find(paths)).await?;
        let found = read_value(stream).await?;

        let stream = Mutex::new(stream);
        // A listing only serves a warning. The order that follows meets any error again.
        let list = async |dir: &Path| list(*stream.lock().await, dir).await.unwrap_or_default();
        let planned = self.sources.plan(found, &list, self.output).await;
        let planned = planned.map_err(AttemptError::Failed)?;
        self.broker.permit(planned.permits, planned.file);
        Ok(planned.plan)
    }

    /// Returns the result of a job that the source host has not ended. Prints the summary in its
    /// place.
    fn conclude_early(&self, cause: Failure) -> Result<(), Failure> {
        let is_stopped = cause.kind == FailureKind::Stopped;
        let plan = match &self.plan {
            // A signal is the regular end of a watch.
            Some(plan) if plan.is_watch && is_stopped => return Ok(()),
            Some(plan) if !plan.is_watch => plan,
            _ => return Err(cause),
        };
        let Some(current) = plan.items().get(self.finished.len()) else { return Err(cause) };

        let failure = if is_stopped {
            Failure::new(FailureKind::Stopped, advice_after_stop(current))
        } else {
            cause
        };
        let mut results: Vec<_> = self.finished.iter().cloned().map(ItemResult::from).collect();
        results.push(ItemResult::failed(failure.clone()));
        conclude(self.output, plan, &results, plan.route.peers(), &[]).or(Err(failure))
    }
}

async fn list(stream: &mut DuplexStream, dir: &Path) -> io::Result<DirectoryEntries> {
    write_value(stream, &SourceHostInstruction::List(dir.into())).await?;
    read_value(stream).await
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}
