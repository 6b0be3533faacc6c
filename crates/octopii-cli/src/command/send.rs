//! `octopii send`.

pub(crate) mod from;
mod item;
mod paired;
mod release;
mod to_all;
mod together;
mod watch;

use futures_util::FutureExt;
use octopii::transfer::display_path;
use octopii_ssh::internal::Stop;
use serde_json::json;

use self::item::ItemResult;
use crate::context::Context;
use crate::delivery::printer::also;
use crate::delivery::{Delivery, Route};
use crate::exit::{Failure, Kind};
use crate::output::{Output, WithName, counted};
use crate::plan::{Plan, Push, surprises};

/// Items in a row that reach no peer before the others are given up. Each costs the timeout of a
/// connection.
const MAX_UNREACHABLE: usize = 3;

/// The results of the items. A source host shares them with its command, which outlives it.
struct Results<'a> {
    /// Those of the first items, which are not sent again.
    earlier: Vec<ItemResult>,
    on_new: &'a dyn Fn(&[ItemResult]),
}

pub(crate) async fn run(cx: &mut Context, mut plan: Plan<Push>) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let mut delivery = match plan.content.is_to_all {
        true => to_all::open(cx, &mut plan).boxed_local().await?,
        false => plan.route.open(cx, Stop::listen()?).await?,
    };
    if let (Route::Ticket(meeting), Some(pairing)) = (&plan.route, &delivery.pairing) {
        return paired::send(pairing, &mut delivery.stop, cx.output, &plan, meeting.serves_many())
            .await;
    }
    deliver(delivery, &plan, Results { earlier: Vec::new(), on_new: &|_| {} }).await
}

/// Runs a plan on an open route, and closes the route.
async fn deliver(
    mut delivery: Delivery,
    plan: &Plan<Push>,
    results: Results<'_>,
) -> Result<(), Failure> {
    let all = plan.route.peers();
    let reached = delivery.peers.len();
    let missing = format!("{} of {all} hosts failed before the transfer", all - reached);
    let is_enough = reached >= plan.options.quorum().unwrap_or(all);
    let outcome = match plan.content.release {
        Some(options) if is_enough => {
            release::send(&mut delivery, &plan.content.items[0], options).boxed_local().await
        }
        Some(_) => Err(Failure::failed(format!("{missing}, so no host has switched in this run"))),
        None if plan.is_watch && is_enough => watch::watch(&mut delivery, plan).await,
        None if plan.is_watch => Err(Failure::failed(format!(
            "{missing}, and --watch starts only if every host is ready"
        ))),
        None => {
            let sent = send_all(&mut delivery, plan, results).await;
            sent.and(if is_enough { Ok(()) } else { Err(Failure::failed(missing)) })
        }
    };
    delivery.finish(outcome).await
}

/// Sends the items and prints the results in their order.
async fn send_all(
    delivery: &mut Delivery,
    plan: &Plan<Push>,
    Results { earlier: mut results, on_new }: Results<'_>,
) -> Result<(), Failure> {
    let mut is_allowed = None;
    while let Some(item) = plan.content.items.get(results.len()) {
        let known = results.len();
        let batch =
            if is_allowed == Some(false) { &[] } else { together::select(plan, results.len()) };
        let sent = match batch {
            [] | [_] => item::send(delivery, plan, item)
                .boxed_local()
                .await
                .map(|result| results.push(result)),
            _ if is_allowed.is_none() => together::is_allowed(delivery)
                .boxed_local()
                .await
                .map(|answer| is_allowed = Some(answer)),
            items => together::send(delivery, items, &mut results).boxed_local().await,
        };
        results.extend(sent.err().map(ItemResult::failed));
        if results
            .last()
            .and_then(|last| last.failure.as_ref())
            .is_some_and(|why| why.kind == Kind::Stopped)
        {
            break;
        }
        let is_unreachable = |result: &ItemResult| {
            result.failure.as_ref().is_some_and(|why| why.kind == Kind::Unreachable)
        };
        if results
            .last_chunk::<MAX_UNREACHABLE>()
            .is_some_and(|last| last.iter().all(is_unreachable))
        {
            let untried =
                || ItemResult::failed(Failure::unreachable("not tried, because no peer answers"));
            results.resize_with(plan.content.items.len(), untried);
        }
        on_new(&results[known..]);
    }
    conclude(delivery.output, plan, &results, delivery.peers.len())
}

/// Prints the summary of several items, and returns the result of the whole command. There are
/// fewer results than items if the user has stopped the command.
fn conclude(
    output: Output,
    plan: &Plan<Push>,
    results: &[ItemResult],
    peers: usize,
) -> Result<(), Failure> {
    if plan.content.items.len() > 1 {
        print_summary(output, plan, results, peers);
        name_failures(output, plan, results);
    }
    let failures: Vec<_> = results.iter().filter_map(|result| result.failure.as_ref()).collect();
    let unreachable = failures.iter().filter(|failure| failure.kind == Kind::Unreachable).count();
    match (failures.last(), results.len()) {
        (None, _) => Ok(()),
        (Some(last), 1) if results[0].is_refused => {
            Err(Failure::at(&plan.content.items[0].path, last))
        }
        (Some(&last), all) if all == 1 || last.kind == Kind::Stopped => Err(last.clone()),
        (_, all) if unreachable == all => Err(Failure::unreachable("no peer could be reached")),
        (Some(&last), _) if failures.iter().all(|failure| failure.kind == Kind::Unknown) => {
            Err(last.clone())
        }
        (_, all) => {
            Err(Failure::failed(format!("{} of {all} did not reach all peers", failures.len())))
        }
    }
}

/// Names the failed items on standard error. Also on a terminal, a long summary would hide them.
fn name_failures(output: Output, plan: &Plan<Push>, results: &[ItemResult]) {
    // A quiet summary consists of these lines.
    if output.is_quiet() && !output.has_separate_errors() {
        return;
    }
    for (item, result) in plan.content.items.iter().zip(results) {
        if let Some(failure) =
            result.failure.as_ref().filter(|failure| failure.kind != Kind::Stopped)
        {
            output.name_failure(format_args!("{}: {failure}", display_path(&item.path)));
        }
    }
}

fn print_summary(output: Output, plan: &Plan<Push>, results: &[ItemResult], peers: usize) {
    let count = |is: fn(&&ItemResult) -> bool| results.iter().filter(is).count() as u64;
    let good = count(|result| result.failure.is_none());
    let skipped = count(|result| result.is_skipped);
    let unchanged = count(|result| result.is_unchanged);
    let verb = if plan.options.dry_run() { "would be sent" } else { "sent" };
    let others = also(unchanged, "unchanged") + &also(skipped, "skipped");
    let sent = good - skipped - unchanged;
    let all = plan.content.items.len();
    let to = counted(peers as u64, "peer");
    let mut lines = vec![format!("{sent} of {all} {verb} to {to}{others}")];
    let mut items = Vec::new();
    for (item, result) in plan.content.items.iter().zip(results) {
        let digest = result.digest.map_or_else(|| "-".repeat(64), |digest| digest.to_string());
        let reason = match &result.failure {
            Some(failure) => format!("  ({failure})"),
            None if result.is_skipped => "  (skipped)".to_owned(),
            None if result.is_unchanged => "  (unchanged)".to_owned(),
            None => String::new(),
        };
        if output.is_quiet()
            && let Some(failure) = &result.failure
        {
            output
                .quiet(false)
                .line(format_args!("{}  failed: {failure}", display_path(&item.path)));
        }
        lines.push(format!("{digest}  {}{reason}", display_path(&item.path)));
        let object = json!({
            "skipped": result.is_skipped,
            "unchanged": result.is_unchanged,
            "sha256": result.digest.map(|digest| digest.to_string()),
            "error": result.failure.as_ref().map(ToString::to_string),
        });
        items.push(object.with_name("path", &item.path));
    }
    output.result(
        lines.join("\n"),
        &json!({ "event": "summary", "sent": good, "paths": all, "peers": peers, "items": items }),
    );
}
