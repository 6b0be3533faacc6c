//! Prints the results of `octopii send --release`.

use octopii_send::internal::{FailedRollout, ReleaseEvent};
use serde_json::json;

use crate::exit::{Failure, FailureKind, one_line};
use crate::output::{CommandLine, Output, bytes, counted};

/// Prints the result of the host `peer`.
pub(super) fn print(output: Output, peer: &str, event: ReleaseEvent<'_>) {
    let failure = |error: &str| json!({ "peer": peer, "success": false, "error": error });
    let unquiet = output.quiet(false);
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
            output.result(line, &object);
        }
        ReleaseEvent::Failed(error) => {
            unquiet.result(format_args!("{peer}  failed: {}", one_line(error)), &failure(error));
        }
        ReleaseEvent::Waiting { has_switched_before } => {
            let state = match has_switched_before {
                true => "already switched to this version in an earlier run, and keeps it",
                false => "has not switched",
            };
            unquiet.result(format_args!("{peer}  {state}"), &failure("its turn has not come"));
        }
        ReleaseEvent::RolledBack(version) => {
            let mut object = failure("taken back");
            object["back_at"] = json!(version);
            unquiet.result(format_args!("{peer}  is back at version {version}"), &object);
        }
    }
}

/// Names the hosts that may still have the new version, with the command that repairs them.
pub(super) fn describe(rollout: &FailedRollout) -> Failure {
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
