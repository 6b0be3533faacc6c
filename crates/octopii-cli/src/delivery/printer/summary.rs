//! Prints the summary of a job.

use octopii::transfer::display_path;
use octopii_copy::internal::{ItemResult, PeerResult, Summary};
use serde::Serialize;

use super::{Direction, also};
use crate::output::{Output, counted};

#[derive(Serialize)]
#[serde(tag = "event", rename = "summary")]
struct SummaryEvent<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
}

/// Prints the summary of several items. The result of a single item says everything.
pub(super) fn print(output: Output, direction: Direction, summary: &Summary) {
    let verb = match summary.dry_run {
        true => format!("would be {}", direction.verb()),
        false => direction.verb().to_owned(),
    };
    let event = SummaryEvent { summary };
    match direction {
        _ if summary.paths < 2 => {}
        Direction::Send => {
            output.serialized(describe_sent(output, summary, &verb), &event);
            name_failures(output, summary);
        }
        Direction::Get { is_by_host: true, .. } => {
            let line = |peer| describe_peer(peer, &verb);
            output.serialized(Vec::from_iter(summary.by_peer.iter().map(line)).join("\n"), &event);
        }
        // Its lines have named each copy.
        Direction::Get { .. } if output.is_json() => output.serialized("", &event),
        Direction::Get { .. } => {}
    }
}

/// Names the failed items on standard error. Also on a terminal, a long summary would hide them.
fn name_failures(output: Output, summary: &Summary) {
    // A quiet summary consists of these lines.
    if output.is_quiet() && !output.has_separate_errors() {
        return;
    }
    for item in summary.items.iter().filter(|item| !item.stopped) {
        if let Some(error) = &item.error {
            output.name_failure(format_args!("{}: {error}", display_path(&item.path)));
        }
    }
}

/// A quiet command prints the failed items here.
fn describe_sent(output: Output, summary: &Summary, verb: &str) -> String {
    let count = |is: fn(&&ItemResult) -> bool| summary.items.iter().filter(is).count() as u64;
    let unchanged = also(count(|item| item.unchanged), "unchanged");
    let skipped = also(count(|item| item.skipped), "skipped");
    let all = summary.paths;
    let to = counted(summary.peers as u64, "peer");
    let reach = match summary.partial() {
        0 => format!(" to {to}"),
        partial => format!(", but {partial} only to some of the {to}"),
    };

    let mut lines = vec![format!("{} of {all} {verb}{reach}{unchanged}{skipped}", summary.sent())];
    for item in &summary.items {
        let path = display_path(&item.path);
        let digest = item.sha256.map_or_else(|| "-".repeat(64), |digest| digest.to_string());
        let reason = match &item.error {
            Some(error) => format!("  ({error})"),
            None if item.skipped => "  (skipped)".to_owned(),
            None if item.unchanged => "  (unchanged)".to_owned(),
            None => String::new(),
        };
        if output.is_quiet()
            && let Some(error) = &item.error
        {
            output.quiet(false).line(format_args!("{path}  failed: {error}"));
        }
        lines.push(format!("{digest}  {path}{reason}"));
    }

    // Equal counts would only repeat the first line.
    let peers = &summary.by_peer;
    let differs = |it: &PeerResult| it.good != all || it.unchanged != peers[0].unchanged;
    if peers.len() > 1 && peers.iter().any(differs) {
        lines.extend(peers.iter().map(|peer| describe_peer(peer, verb)));
    }
    lines.join("\n")
}

fn describe_peer(result: &PeerResult, verb: &str) -> String {
    let copied = result.good.saturating_sub(result.skipped).saturating_sub(result.unchanged);
    let mut line = format!("{}  {copied} of {} {verb}", result.peer, result.paths);
    line += &also(result.unchanged as u64, "unchanged");
    line += &also(result.skipped as u64, "skipped");
    line += &also(result.failed as u64, "failed");
    if !result.reached {
        line += ", because it was not reached";
    }
    line
}
