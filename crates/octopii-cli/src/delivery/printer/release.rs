//! Prints the results of `octopii send --release`, and of `release undo` over ssh.

use std::collections::VecDeque;

use octopii_copy::internal::{FailedRollout, HaltedRollout, ReleaseEvent, short_digest};
use octopii_files::internal::direct::HostVersion;
use serde_json::{Value, json};

use crate::exit::{Failure, FailureKind, one_line};
use crate::output::command_line::was_typed;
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
            ReleaseEvent::Current { target, has_switched, sent_bytes } => {
                let detail = match has_switched {
                    true => format!("{} uploaded", bytes(sent_bytes)),
                    false => "unchanged".to_owned(),
                };
                Self::current(peer, target, has_switched, sent_bytes, &detail)
            }
            ReleaseEvent::Repeated(target) => {
                let detail = match was_typed("exec-after") {
                    true => "unchanged, the command has run again",
                    false => "unchanged, no --exec-after to run",
                };
                Self::current(peer, target, true, 0, detail)
            }
            ReleaseEvent::Undone { target, has_switched } => {
                let digest = short_digest(&target.content);
                let version = format!("version {} ({digest})", target.version);
                let mut result = Self::current(peer, target, has_switched, 0, "");
                result.object["digest"] = json!(digest);
                result.line = match has_switched {
                    true => format!("{peer}  is back at {version}"),
                    false => format!("{peer}  already runs {version}, so no command was run there"),
                };
                result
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

    fn current(
        peer: &str,
        target: HostVersion,
        has_switched: bool,
        sent_bytes: u64,
        detail: &str,
    ) -> Self {
        let HostVersion { version, content } = target;
        let object = json!({
            "peer": peer, "success": true, "version": version, "switched": has_switched,
            "files": content.files, "bytes": content.bytes, "sent_bytes": sent_bytes,
        });
        let size = format!("{}, {}", counted(content.files, "file"), bytes(content.bytes));
        let line = format!("{peer}  version {version} is current ({size}, {detail})");
        Self { line, object, is_success: true }
    }
}

/// Says how to roll a halted rollout back, and how to continue it.
pub(crate) fn describe_halt(rollout: &HaltedRollout) -> Failure {
    let HaltedRollout { failed, waiting, hosts, undo_to } = rollout;
    let way_back = match undo_to {
        Some(digest) => format!("run `{}`", undo_command(hosts, digest)),
        None => "send the earlier build".to_owned(),
    };
    Failure::failed(format!(
        "{failed} of {} hosts failed, so {waiting} have not switched: {way_back} to roll back, or \
         repeat the command to continue",
        hosts.len()
    ))
}

fn undo_command(hosts: &[String], digest: &str) -> CommandLine {
    const SHARED_OPTIONS: [&str; 7] =
        ["rsh", "no-upload", "data-port", "transport", "insecure-links", "batch", "hook-timeout"];
    let undo = hosts.iter().fold(CommandLine::new("release undo"), CommandLine::arg);
    let undo = undo.words("--to").arg(digest).typed(|name| SHARED_OPTIONS.contains(&name));
    // The typed command can be the cause of the failure, or fit only the new build.
    if was_typed("exec-after") { undo.words("--exec-after COMMAND") } else { undo }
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
