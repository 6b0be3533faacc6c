//! The summary and the exit code of `octopii send`.

use octopii::transfer::{Digest, TransferId, display_path};
use serde_json::{Value, json};

use crate::delivery::printer::also;
use crate::exit::{Failure, FailureKind};
use crate::output::{Output, WithFileName, counted};
use crate::plan::{Plan, PushContent};

/// Result of sending one item to all peers.
#[derive(Debug, Clone, Default)]
pub(super) struct ItemResult {
    /// Digest of the file, if a peer has received it.
    pub(super) digest: Option<Digest>,
    /// Id of the transfer of the directory, for a peer that has received it.
    pub(super) directory_transfer: Option<TransferId>,
    /// Whether every peer keeps what it has under this name.
    pub(super) is_skipped: bool,
    /// Whether a dry run has found the file at every peer.
    pub(super) is_unchanged: bool,
    pub(super) failure: Option<Failure>,
    /// Whether the failure is the answer of the only peer, which does not name the item.
    pub(super) is_refused: bool,
}

/// Result of sending all items to one destination.
#[derive(Debug, Default)]
pub(super) struct DestinationResult {
    pub(super) label: String,
    /// Whether the first login has failed.
    pub(super) is_absent: bool,
    /// Includes the skipped and the unchanged items.
    good: usize,
    skipped: usize,
    unchanged: usize,
    failed: usize,
}

impl ItemResult {
    pub(super) fn failed(failure: Failure) -> Self {
        Self { failure: Some(failure), ..Self::default() }
    }

    fn object(&self) -> Value {
        json!({
            "skipped": self.is_skipped,
            "unchanged": self.is_unchanged,
            "sha256": self.digest.map(|digest| digest.to_string()),
            "error": self.failure.as_ref().map(ToString::to_string),
        })
    }
}

impl DestinationResult {
    /// Begins with the `earlier` items that have reached all destinations.
    pub(super) fn after(label: String, earlier: &[ItemResult]) -> Self {
        let mut result = Self { label, ..Self::default() };
        for item in earlier.iter().filter(|item| item.failure.is_none()) {
            result.add(item);
        }
        result
    }

    pub(super) fn add(&mut self, item: &ItemResult) {
        if item.failure.is_some() {
            self.failed += 1;
        } else {
            self.good += 1;
        }
        self.skipped += usize::from(item.is_skipped);
        self.unchanged += usize::from(item.is_unchanged);
    }

    fn line(&self, all: usize, verb: &str) -> String {
        let sent = self.good - self.skipped - self.unchanged;
        let mut line = format!("{}  {sent} of {all} {verb}", self.label);
        line += &also(self.unchanged as u64, "unchanged");
        line += &also(self.skipped as u64, "skipped");
        line += &also(self.failed as u64, "failed");
        if self.is_absent {
            line += ", because the login has failed";
        }
        line
    }

    fn object(&self) -> Value {
        json!({
            "peer": self.label,
            "reached": !self.is_absent,
            "sent": self.good,
            "skipped": self.skipped,
            "unchanged": self.unchanged,
            "failed": self.failed,
        })
    }
}

/// Prints the summary of several items, and returns the result of the whole command. There are
/// fewer results than items if the user has stopped the command.
pub(super) fn conclude(
    output: Output,
    plan: &Plan<PushContent>,
    results: &[ItemResult],
    peers: usize,
    destinations: &[&DestinationResult],
) -> Result<(), Failure> {
    if plan.items().len() > 1 {
        print_summary(output, plan, results, peers, destinations);
        name_failures(output, plan, results);
    }
    let failures: Vec<_> = results.iter().filter_map(|result| result.failure.as_ref()).collect();
    let unreachable =
        failures.iter().filter(|failure| failure.kind == FailureKind::Unreachable).count();
    if let Some(&stopped) = failures.iter().find(|failure| failure.kind == FailureKind::Stopped) {
        return Err(stopped.clone());
    }
    match (failures.last(), results.len()) {
        (None, _) => Ok(()),
        (Some(last), 1) if results[0].is_refused => Err(Failure::at(&plan.items()[0].path, last)),
        (Some(&last), 1) => Err(last.clone()),
        (_, all) if unreachable == all => Err(Failure::unreachable("no peer could be reached")),
        (Some(&last), _) if failures.iter().all(|failure| failure.kind == FailureKind::Unknown) => {
            Err(last.clone())
        }
        (_, all) => {
            Err(Failure::failed(format!("{} of {all} did not reach all peers", failures.len())))
        }
    }
}

/// Names the failed items on standard error. Also on a terminal, a long summary would hide them.
fn name_failures(output: Output, plan: &Plan<PushContent>, results: &[ItemResult]) {
    // A quiet summary consists of these lines.
    if output.is_quiet() && !output.has_separate_errors() {
        return;
    }
    for (item, result) in plan.items().iter().zip(results) {
        if let Some(failure) =
            result.failure.as_ref().filter(|failure| failure.kind != FailureKind::Stopped)
        {
            output.name_failure(format_args!("{}: {failure}", display_path(&item.path)));
        }
    }
}

fn print_summary(
    output: Output,
    plan: &Plan<PushContent>,
    results: &[ItemResult],
    peers: usize,
    destinations: &[&DestinationResult],
) {
    let count = |is: fn(&&ItemResult) -> bool| results.iter().filter(is).count() as u64;
    let good = count(|result| result.failure.is_none());
    let skipped = count(|result| result.is_skipped);
    let unchanged = count(|result| result.is_unchanged);
    let verb = if plan.options.dry_run() { "would be sent" } else { "sent" };
    let others = also(unchanged, "unchanged") + &also(skipped, "skipped");
    let sent = good - skipped - unchanged;
    let all = plan.items().len();
    let to = counted(peers as u64, "peer");
    let mut lines = vec![format!("{sent} of {all} {verb} to {to}{others}")];
    let mut items = Vec::new();
    for (item, result) in plan.items().iter().zip(results) {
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
            items.push(result.object().with_name("path", &item.path));
        }
    }

    // Equal counts would only repeat the first line.
    if destinations.len() > 1 && destinations.iter().any(|it| it.good != all) {
        lines.extend(destinations.iter().map(|it| it.line(all, verb)));
    }
    let mut summary =
        json!({ "event": "summary", "sent": good, "paths": all, "peers": peers, "items": items });
    if !destinations.is_empty() {
        summary["destinations"] = destinations.iter().map(|it| it.object()).collect();
    }
    output.result(lines.join("\n"), &summary);
}
