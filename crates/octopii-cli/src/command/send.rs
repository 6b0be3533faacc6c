//! `octopii send`.

mod bundle;
mod destination_groups;
mod destinations;
pub(crate) mod from;
mod item;
mod item_batch;
mod ledger;
mod paired;
mod print_queue;
mod release;
mod summary;
mod to_all;
mod watch;

use futures_util::FutureExt;
use octopii_ssh::internal::StopSignal;

use self::ledger::SourceHostResumption;
use crate::context::CommandContext;
use crate::delivery::{Delivery, Route};
use crate::exit::Failure;
use crate::plan::{Plan, PushContent, surprises};

pub(crate) async fn run(
    cx: &mut CommandContext,
    mut plan: Plan<PushContent>,
) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let mut delivery = match plan.content.is_to_all {
        true => to_all::open(cx, &mut plan).boxed_local().await?,
        false => plan.route.start(cx, StopSignal::listen()?).await?,
    };
    if let (Route::Ticket(pairing_plan), Some(pairing)) = (&plan.route, &delivery.pairing) {
        return paired::send(
            pairing,
            &mut delivery.stop,
            cx.output,
            &plan,
            pairing_plan.serves_many(),
        )
        .await;
    }
    deliver(delivery, &plan, SourceHostResumption::default()).await
}

/// Runs a plan on a route whose logins may still be in progress, and closes the route.
async fn deliver(
    mut delivery: Delivery,
    plan: &Plan<PushContent>,
    resumption: SourceHostResumption<'_>,
) -> Result<(), Failure> {
    let outcome = match plan.content.release {
        Some(options) => {
            release::send(&mut delivery, &plan.items()[0], options).boxed_local().await
        }
        None if plan.is_watch => watch::watch(&mut delivery, plan).boxed_local().await,
        None => destinations::send(&mut delivery, plan, resumption).boxed_local().await,
    };
    delivery.finish(outcome).await
}

/// Returns the beginning of the error for hosts whose first login has failed.
fn describe_absent(absent: usize, all: usize) -> String {
    format!("{absent} of {all} hosts failed before the transfer")
}
