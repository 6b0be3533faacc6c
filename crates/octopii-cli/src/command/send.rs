//! `octopii send`. The crate `octopii-copy` runs the plan, and these modules print its events.

pub(crate) mod from;
mod paired;
mod printer;
mod release;
mod summary;

use futures_util::FutureExt;
use octopii_copy::internal::{Destinations, JobError, SendJob, SourceHostResumption};
use octopii_ssh::internal::StopSignal;

use self::printer::EventPrinter;
use crate::context::CommandContext;
use crate::delivery::{Delivery, Route};
use crate::exit::Failure;
use crate::plan::{Plan, PushContent, surprises, to_all};

pub(crate) async fn run(
    cx: &mut CommandContext,
    mut plan: Plan<PushContent>,
) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let delivery = match plan.content.is_to_all {
        true => to_all::open(cx, &mut plan).boxed_local().await?,
        false => plan.route.start(cx, StopSignal::listen()?).await?,
    };
    deliver(delivery, &plan, SourceHostResumption::default()).await
}

/// Runs a plan on a route whose logins may still be in progress, and closes the route.
async fn deliver(
    mut delivery: Delivery,
    plan: &Plan<PushContent>,
    resumption: SourceHostResumption<'_>,
) -> Result<(), Failure> {
    let Delivery { node, peers, output, stop, session, pairing } = &mut delivery;
    let printer = EventPrinter::new(*output, node, plan);
    let job = SendJob { node, plan: plan.for_engine(), observer: &printer };
    let outcome = if let (Route::Ticket(ticket), Some(pairing)) = (&plan.route, pairing) {
        paired::run(job, pairing, stop, ticket.serves_many()).boxed_local().await
    } else {
        let to = session.as_ref().map_or(Destinations::Peers(peers), Destinations::Hosts);
        job.run(to, stop, resumption).await.map_err(describe)
    };

    drop(printer);
    delivery.finish(outcome).await
}

fn describe(error: JobError) -> Failure {
    match error {
        JobError::Failed(error) => error,
        JobError::Source(status) => status.into(),
        JobError::Rollout(rollout) => release::describe(&rollout),
    }
}
