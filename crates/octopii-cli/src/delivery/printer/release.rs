//! Prints the results of `octopii send --release`.

use std::collections::VecDeque;

use octopii_copy::internal::{FailedRollout, ReleaseEvent};
use serde_json::{Value, json};

use crate::exit::{Failure, FailureKind, one_line};
use crate::output::{CommandLine, Output, bytes, counted};

/// Prints the results of the hosts. A line waits here while the output is blocked, because the same
/// task must switch and roll back the other hosts. Each host has at most two lines.
pub(super) struct ReleasePrinter {
    output: Output,
    waiting: VecDeque<HostResult>,
}

struct HostResult {
    line: String,
    object: Value,
    is_success: bool,
}

impl ReleasePrinter {
    pub(super) fn new(output: Output) -> Self {
        Self { output, waiting: VecDeque::new() }
    }

    /// Prints the result of the host `peer`.
    pub(super) fn print(&mut self, peer: &str, event: ReleaseEvent) {
        self.waiting.push_back(HostResult::new(peer, event));
        while !self.waiting.is_empty() && self.output.has_room() {
            self.print_next();
        }
    }

    fn print_next(&mut self) {
        let Some(HostResult { line, object, is_success }) = self.waiting.pop_front() else {
            return;
        };
        let output = if is_success { self.output } else { self.output.quiet(false) };
        output.result(line, &object);
    }

    /// Prints the waiting lines.
    pub(super) fn flush(&mut self) {
        while !self.waiting.is_empty() {
            self.print_next();
        }
    }
}

impl HostResult {
    fn new(peer: &str, event: ReleaseEvent) -> Self {
        let failure = |state: &str, error: &str| Self {
            line: format!("{peer}  {state}"),
            object: json!({ "peer": peer, "success": false, "error": error }),
            is_success: false,
        };
        match event {
            ReleaseEvent::Current { version, has_switched, files, bytes: size, sent_bytes } => {
                let detail = match has_switched {
                    true => format!("{} uploaded", bytes(sent_bytes)),
                    false => "unchanged".to_owned(),
                };
                let object = json!({
                    "peer": peer, "success": true, "version": version, "switched": has_switched,
                    "files": files, "bytes": size, "sent_bytes": sent_bytes,
                });
                let size = format!("{}, {}", counted(files, "file"), bytes(size));
                let line = format!("{peer}  version {version} is current ({size}, {detail})");
                Self { line, object, is_success: true }
            }
            ReleaseEvent::Failed(error) => {
                failure(&format!("failed: {}", one_line(&error)), &error)
            }
            ReleaseEvent::Waiting { has_switched_before } => {
                let state = match has_switched_before {
                    true => "already switched to this version in an earlier run, and keeps it",
                    false => "has not switched",
                };
                failure(state, "its turn has not come")
            }
            ReleaseEvent::RolledBack(version) => {
                let mut result = failure(&format!("is back at version {version}"), "taken back");
                result.object["back_at"] = json!(version);
                result
            }
        }
    }
}

/// Names the hosts that may still have the new version, with the command that repairs them.
pub(crate) fn describe(rollout: &FailedRollout) -> Failure {
    let FailedRollout { failed, hosts, not_rolled_back, is_stopped } = rollout;
    let mut state = format!("{failed} of {hosts} hosts failed, and ");
    if not_rolled_back.is_empty() {
        state += "all hosts are on their earlier version";
    } else {
        let repair = not_rolled_back.iter().fold(CommandLine::new("send BUILD"), CommandLine::arg);
        let repair = repair.typed(|name| !matches!(name, "undo-on-failure" | "quiet" | "verbose"));
        state += &format!(
            "{} have not rolled back: run `{repair}`, with a working build in place of BUILD",
            not_rolled_back.len()
        );
    }

    if *is_stopped {
        return Failure::new(FailureKind::Stopped, format!("stopped during the rollback: {state}"));
    }
    Failure::failed(state)
}
