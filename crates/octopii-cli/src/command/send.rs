//! `octopii send`. The crate `octopii-copy` runs the plan.

pub(crate) mod from;

use std::cell::Cell;
use std::pin::pin;

use futures_util::FutureExt;
use octopii::transfer::{Pairing, PairingError};
use octopii_copy::internal::{CopyJob, JobError, TicketSender};
use octopii_ssh::internal::StopSignal;

use crate::context::CommandContext;
use crate::delivery::printer::{Direction, EventPrinter, release};
use crate::delivery::{Delivery, Route};
use crate::exit::Failure;
use crate::output::Output;
use crate::output::surprises;
use crate::plan::{SendPlan, to_all};
use crate::ticket;

pub(crate) async fn run(cx: &mut CommandContext, mut plan: SendPlan) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let (delivery, mut stop) = if plan.is_to_all {
        to_all::open(cx, &mut plan).boxed_local().await?
    } else {
        let mut stop = StopSignal::listen()?;
        (plan.route.start(cx, &mut stop).await?, stop)
    };

    let printer = EventPrinter::new(cx.output, Direction::Send);
    let job = CopyJob { node: &delivery.node(), plan: &plan.copy, events: &printer.events() };
    let outcome = match (&delivery, &plan.route) {
        (Delivery::Ticket(pairing), Route::Ticket(ticket)) => {
            send_paired(job, pairing, ticket.serves_many(), &mut stop, cx.output)
                .boxed_local()
                .await
        }
        _ => job.send(delivery.peers(), &mut stop).await.map_err(|error| match error {
            JobError::Rollout(rollout) => release::describe(&rollout),
            JobError::Halted(rollout) => release::describe_halt(&rollout),
            other => other.into_error(),
        }),
    };
    printer.finish();
    delivery.finish(outcome).await
}

/// Sends all items to the other side of a ticket. With `serves_many`, serves all machines that come,
/// until `stop` completes or the ticket expires.
async fn send_paired(
    job: CopyJob<'_>,
    pairing: &Pairing,
    serves_many: bool,
    stop: &mut StopSignal,
    output: Output,
) -> Result<(), Failure> {
    let sender = TicketSender::new(job, serves_many);
    let items = job.plan.items.len();
    let send = async |addr, first, record: &dyn Fn(_)| sender.send(addr, first, record).await;
    let advice = "stopped before the other machine had everything";
    if !serves_many {
        let results =
            stop.guard_transfer(job.node, advice, pin!(pairing.send_many(items, send))).await?;
        return sender.conclude(results.map_err(ticket::failure)?);
    }

    let has_served = Cell::new(false);
    let on_served = |results| match sender.conclude(results) {
        Ok(()) => has_served.set(true),
        Err(failure) => output.failure(&failure),
    };
    match stop.guard_transfer(job.node, advice, pin!(pairing.serve(items, send, on_served))).await {
        Ok(PairingError::Unused) if has_served.get() => Ok(()),
        Ok(error) => Err(ticket::failure(error)),
        // A signal is the regular end.
        Err(_) => Ok(()),
    }
}
