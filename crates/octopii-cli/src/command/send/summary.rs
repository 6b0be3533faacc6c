//! Prints the summary of `octopii send`.

use octopii::transfer::display_path;
use octopii_copy::internal::{DestinationResult, ItemResult, Summary};
use serde_json::{Value, json};

use crate::delivery::printer::also;
use crate::exit::FailureKind;
use crate::output::{Output, WithFileName, counted};

/// Prints the summary of several items. The result of a single item says everything.
pub(super) fn print(output: Output, summary: Summary<'_>) {
    if summary.plan.items.len() > 1 {
        print_results(output, summary);
        name_failures(output, summary);
    }
}

/// Names the failed items on standard error. Also on a terminal, a long summary would hide them.
fn name_failures(output: Output, Summary { plan, results, .. }: Summary<'_>) {
    // A quiet summary consists of these lines.
    if output.is_quiet() && !output.has_separate_errors() {
        return;
    }
    for (item, result) in plan.items.iter().zip(results) {
        if let Some(failure) =
            result.failure.as_ref().filter(|failure| failure.kind() != FailureKind::Stopped)
        {
            output.name_failure(format_args!("{}: {failure}", display_path(&item.path)));
        }
    }
}

fn print_results(output: Output, summary: Summary<'_>) {
    let Summary { plan, results, peers, destinations } = summary;
    let count = |is: fn(&&ItemResult) -> bool| results.iter().filter(is).count() as u64;
    let good = count(|result| result.failure.is_none());
    let skipped = count(|result| result.is_skipped);
    let unchanged = count(|result| result.is_unchanged);
    let verb = if plan.options.dry_run() { "would be sent" } else { "sent" };
    let others = also(unchanged, "unchanged") + &also(skipped, "skipped");
    let sent = summary.sent();
    let all = plan.items.len();
    let to = counted(peers as u64, "peer");
    let reach = match summary.partial() {
        0 => format!(" to {to}"),
        partial => format!(", but {partial} only to some of the {to}"),
    };
    let mut lines = vec![format!("{sent} of {all} {verb}{reach}{others}")];
    let mut items = Vec::new();
    for (item, result) in plan.items.iter().zip(results) {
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
        if output.is_json() {
            items.push(item_object(result).with_name("path", &item.path));
        }
    }

    // Equal counts would only repeat the first line.
    if destinations.len() > 1 && destinations.iter().any(|it| it.good != all) {
        lines.extend(destinations.iter().map(|it| destination_line(it, all, verb)));
    }
    let mut summary =
        json!({ "event": "summary", "sent": good, "paths": all, "peers": peers, "items": items });
    if !destinations.is_empty() {
        summary["destinations"] = destinations.iter().map(destination_object).collect();
    }
    output.result(lines.join("\n"), &summary);
}

fn item_object(result: &ItemResult) -> Value {
    json!({
        "skipped": result.is_skipped,
        "unchanged": result.is_unchanged,
        "sha256": result.digest.map(|digest| digest.to_string()),
        "error": result.failure.as_ref().map(ToString::to_string),
    })
}

fn destination_line(result: &DestinationResult, all: usize, verb: &str) -> String {
    let sent = result.good - result.skipped - result.unchanged;
    let mut line = format!("{}  {sent} of {all} {verb}", result.label);
    line += &also(result.unchanged as u64, "unchanged");
    line += &also(result.skipped as u64, "skipped");
    line += &also(result.failed as u64, "failed");
    if result.is_absent {
        line += ", because the login has failed";
    }
    line
}

fn destination_object(result: &DestinationResult) -> Value {
    json!({
        "peer": result.label,
        "reached": !result.is_absent,
        "sent": result.good,
        "skipped": result.skipped,
        "unchanged": result.unchanged,
        "failed": result.failed,
    })
}
