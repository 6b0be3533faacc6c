//! `octopii send --from`, on the user's machine.

mod source;

use std::io;
use std::path::Path;

use octopii_copy::internal::{DelegatedPlan, SendFromJob, SourceHost, SourcePlanner};
use octopii_ssh::internal::{HostPath, LoginBroker, StopSignal};

pub(crate) use self::source::serve;
use super::printer::EventPrinter;
use crate::args::SendArgs;
use crate::exit::Failure;
use crate::output::{Output, user_screen};
use crate::plan::{RemoteSources, carried_options, surprises};

/// Makes the plan from the arguments, and from the answers of the source host.
struct ArgumentPlanner {
    sources: RemoteSources,
    output: Output,
}

pub(crate) async fn run(output: Output, host: HostPath, args: SendArgs) -> Result<(), Failure> {
    let sources = RemoteSources::new(host, args)?;
    surprises::warn_of_idle_events(output);
    let mut stop = StopSignal::listen()?;
    let broker =
        LoginBroker::start(sources.host.clone(), &sources.destinations, output.ssh_events())?;
    let job = SendFromJob {
        host: sources.host.login(),
        options: carried_options(),
        screen: user_screen(),
        peers: sources.destinations.paths.len(),
        observer: &EventPrinter::for_source_host(output),
    };
    job.run(broker, &ArgumentPlanner { sources, output }, &mut stop).await
}

impl SourcePlanner for ArgumentPlanner {
    type Error = Failure;

    async fn plan(&self, host: &SourceHost<'_>) -> io::Result<Result<DelegatedPlan, Failure>> {
        let found = host.find(&self.sources.paths).await?;
        // A listing only serves to find a mistake. The order that follows meets any error again.
        let list = async |dir: &Path| host.list(dir).await.unwrap_or_default();
        Ok(self.sources.plan(found, &list, self.output).await)
    }
}
