//! `octopii send --from`, on the user's machine.

use octopii_copy::internal::SendFromJob;
use octopii_ssh::internal::{HostPath, LoginBroker, StopSignal};

use crate::args::SendArgs;
use crate::delivery::printer::{Direction, EventPrinter};
use crate::exit::Failure;
use crate::output::Output;
use crate::output::surprises;
use crate::plan::RemoteSources;

pub(crate) async fn run(output: Output, host: HostPath, args: SendArgs) -> Result<(), Failure> {
    let sources = RemoteSources::new(host, args, output)?;
    surprises::warn_of_idle_events(output);
    let mut stop = StopSignal::listen()?;
    let broker =
        LoginBroker::start(sources.host.clone(), &sources.destinations, output.ssh_events())?;

    let printer = EventPrinter::new(output, Direction::Send);
    let job = SendFromJob {
        host: sources.host.login(),
        peers: &sources.destinations.paths,
        events: &printer.events(),
        session_events: output.ssh_events_from(sources.host.login()),
    };
    job.run(broker, &sources, &mut stop).await
}
