//! `octopii get`. The crate `octopii-copy` runs the plan.

use octopii_copy::internal::{FetchJob, SourceGroup};
use octopii_files::internal::sweep_after_success;
use octopii_ssh::internal::StopSignal;

use crate::context::CommandContext;
use crate::delivery::Delivery;
use crate::delivery::printer::{Direction, EventPrinter};
use crate::exit::Failure;
use crate::output::surprises;
use crate::plan::{FetchGroup, FetchPlan};

pub(crate) async fn run(cx: &mut CommandContext, plan: FetchPlan) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let mut stop = StopSignal::listen()?;
    let mut deliveries = Vec::new();
    let mut outcome = Ok(());
    for route in &plan.routes {
        match route.start(cx, &mut stop).await {
            Ok(delivery) => deliveries.push(delivery),
            Err(failure) => outcome = Err(failure),
        }
    }
    if outcome.is_ok() {
        outcome = fetch(cx, &plan, &deliveries, stop).await;
    }

    for delivery in deliveries {
        if outcome.is_ok() {
            sweep_after_success(&delivery.node(), 1).await;
        }
        outcome = delivery.finish(outcome).await;
    }
    outcome
}

async fn fetch(
    cx: &CommandContext,
    plan: &FetchPlan,
    deliveries: &[Delivery],
    stop: StopSignal,
) -> Result<(), Failure> {
    let locate = |group: &FetchGroup| {
        let delivery = &deliveries[group.route];
        let mut peers = group.peers.iter().map(|position| delivery.peer(*position));
        let peer = peers.next().expect("a source has a peer");
        SourceGroup { node: delivery.node(), peer, others: peers.collect(), typed: group.typed() }
    };
    let has_several_sources = plan.has_several_sources();
    let direction = Direction::Get { has_several_sources, is_by_host: plan.is_by_host };
    let printer = EventPrinter::new(cx.output, direction);
    let job = FetchJob {
        groups: plan.groups.iter().map(locate).collect(),
        is_by_host: plan.is_by_host,
        needs_kinds: plan.restores,
        reporting: plan.reporting,
        events: &printer.events(),
    };
    let outcome = job.run(plan, stop).await;
    printer.finish();
    outcome
}
