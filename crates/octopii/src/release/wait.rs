//! Waits for the result of an order, from the reports of the followers.

use std::time::Duration;

use octopii_files::internal::releases::is_transient;
use octopii_macros::compile_once;
use octopii_raft::internal::releases::{
    FollowerPhase, FollowerRecord, FollowerReport, ReleaseRecord, RolloutRecord, RolloutState,
};
use octopii_rpc::{Code, Status};

use super::delay::Delay;
use super::handle::{ReleaseSnapshot, Releases};
use super::status::{self, RollbackState};

/// Shortest interval in which [`Releases::wait`] reads the followers.
const POLL: Duration = Duration::from_millis(100);

/// The interval grows with the size of the answer, so that a wait puts the same load on its member.
const POLL_PER_FOLLOWER: Duration = Duration::from_millis(1);

/// Number of followers that an error names.
const MAX_NAMED: usize = 100;

/// Why a wait has not succeeded.
#[derive(Debug)]
struct UnmetWaitReason {
    error: Status,
    /// Whether waiting longer is useless.
    is_final: bool,
}

impl Releases {
    /// Waits until every follower has switched to the current `version` and has run its hook, or
    /// has checked the staged version. Returns the number of followers, which is at least one. For
    /// the version of a rollout, it first waits for the last batch.
    ///
    /// Fails with `FailedPrecondition` after `limit`, or when all remaining followers have given up
    /// on the version. The error message names these followers. It also fails when the rollout
    /// halts, or when its followers have rolled back.
    pub async fn wait(&self, name: &str, version: u64, limit: Duration) -> Result<usize, Status> {
        self.wait_expecting(name, version, limit, 1).await
    }

    /// Like [`wait`](Self::wait), but at least this number of `followers` must confirm. A follower
    /// that is down drops out of the status after 30 s, and `wait` alone would not notice that it
    /// is missing.
    #[compile_once]
    pub async fn wait_expecting(
        &self,
        name: &str,
        version: u64,
        limit: Duration,
        followers: usize,
    ) -> Result<usize, Status> {
        let executor = self.client.executor();
        let end = self.client.executor().deadline(limit);
        let mut pause = POLL;
        loop {
            let is_late = executor.now() >= end;
            match self.read(name, None, true).await {
                Ok((snapshot, view)) => {
                    pause = POLL.max(POLL_PER_FOLLOWER * view.stored.followers.len() as u32);
                    match judge(&snapshot, version, &view.stored.followers, followers) {
                        Ok(()) => return Ok(view.stored.followers.len()),
                        Err(UnmetWaitReason { error, is_final }) if is_final || is_late => {
                            return Err(error);
                        }
                        Err(_) => {}
                    }
                }
                Err(error) if is_late || !is_transient(&error) => {
                    let message = format!(
                        "cannot find out the state of the machines that follow the release: {}",
                        error.message
                    );
                    return Err(Status::new(
                        if is_transient(&error) { Code::Unknown } else { error.code },
                        message,
                    ));
                }
                Err(_) => {}
            }
            let left = end.saturating_duration_since(executor.now());
            if let Some(error) = executor.timeout(pause.min(left), self.ended()).await {
                return Err(error);
            }
        }
    }
}

/// Fails unless all followers, and at least the `expected` number, have reached a version.
fn judge(
    snapshot: &ReleaseSnapshot,
    version: u64,
    followers: &[FollowerRecord],
    expected: usize,
) -> Result<(), UnmetWaitReason> {
    let record = &snapshot.record;
    let name = &record.name;
    let is_head = record.head == Some(version);
    // A later order for the same version has another result than its rollout.
    let is_unfinished = snapshot.ledger.giving_turns().is_some();
    let latest =
        snapshot.ledger.rollout.as_ref().filter(|it| is_unfinished || it.ended == record.ordered);
    match latest.filter(|rollout| rollout.version == version) {
        Some(rollout) if rollout.state == RolloutState::Done => {}
        Some(rollout) if rollout.state == RolloutState::Cancelled && is_head => {}
        Some(rollout) => return Err(judge_rollout(snapshot, rollout, followers)),
        None => {}
    }
    let replaced = match snapshot.ledger.open_rollout() {
        Some(other) if is_head => {
            Some(format!("is being replaced by the rollout of version {}", other.version))
        }
        _ if is_head || record.staged == Some(version) => None,
        _ => Some("is neither current nor staged any more".to_owned()),
    };
    if let Some(replaced) = replaced {
        let error = Status::new(Code::Aborted, format!("version {version} of {name} {replaced}"));
        return Err(UnmetWaitReason { error, is_final: true });
    }
    if is_head
        && !followers.is_empty()
        && let Some(rollback) = &snapshot.ledger.tracking.rollback
    {
        let subject = format!("the rollback to version {version} of {name}");
        return Err(judge_rollback(&subject, name, rollback, followers));
    }
    let others = lagging(record, version, followers);
    let has_given_up =
        |it: &&FollowerReport| it.ordered >= record.ordered && it.refused.contains(&version);
    let (state, verb) =
        if is_head { ("current", "completed the switch to") } else { ("staged", "checked") };
    let problem = match (others.len(), followers.len()) {
        (0, 0) => {
            "no follower is running for this release: start `octopii release follow` on each \
            machine that needs it"
                .to_owned()
        }
        (0, all) if all >= expected => return Ok(()),
        (0, all) => format!(
            "only {all} of the {expected} expected followers are running: `octopii release status \
             {name}` lists them"
        ),
        (some, all) => {
            format!(
                "{some} of {all} followers have not {verb} it: {}",
                describe(record, version, &others)
            )
        }
    };
    let is_final = !others.is_empty() && others.iter().all(has_given_up);
    Err(unmet(format!("version {version} of {name} is {state}, but {problem}"), is_final))
}

/// Describes a rollout that has not made its version the current one.
fn judge_rollout(
    snapshot: &ReleaseSnapshot,
    rollout: &RolloutRecord,
    followers: &[FollowerRecord],
) -> UnmetWaitReason {
    let record = &snapshot.record;
    let RolloutRecord { version, reason, .. } = rollout;
    let name = &record.name;
    let subject = format!("the rollout of version {version} of {name}");
    let reason = reason.as_ref().map_or(String::new(), |reason| format!(" ({reason})"));
    match rollout.state {
        RolloutState::Running => unmet(
            format!("{subject} is still in progress: {}", progress(name, rollout, followers)),
            false,
        ),
        RolloutState::Halted => {
            let advice = status::Rollout::new(rollout.clone()).advice(name);
            unmet(format!("{subject} has halted{reason}: {advice}"), true)
        }
        state => {
            let end = if state == RolloutState::Cancelled { "was cancelled" } else { "has failed" };
            let Some(head) = record.head else {
                return unmet(
                    format!("{subject} {end}{reason}, and there is no version to roll back to"),
                    true,
                );
            };
            if let Some(rollback) = &snapshot.ledger.tracking.rollback {
                let subject =
                    format!("{subject} {end}{reason}, and its rollback to version {head}");
                return judge_rollback(&subject, name, rollback, followers);
            }
            let away = lagging(record, head, followers);
            let has_given_up =
                |it: &&FollowerReport| it.ordered >= record.ordered && it.refused.contains(&head);
            let result = match away.is_empty() {
                true => format!("all running followers are back at version {head}"),
                false => format!(
                    "these followers are not back at version {head}: {}",
                    describe(record, head, &away)
                ),
            };
            unmet(format!("{subject} {end}{reason}, and {result}"), away.iter().all(has_given_up))
        }
    }
}

fn judge_rollback(
    subject: &str,
    name: &str,
    rollback: &RolloutRecord,
    followers: &[FollowerRecord],
) -> UnmetWaitReason {
    if RollbackState::of(rollback) == RollbackState::Paused {
        return unmet(format!("{subject} is {}", RollbackState::explain_pause(name)), true);
    }
    unmet(format!("{subject} is still in progress: {}", progress(name, rollback, followers)), false)
}

/// Says how far a running rollout or rollback has come, and what it waits for.
fn progress(name: &str, rollout: &RolloutRecord, followers: &[FollowerRecord]) -> String {
    if followers.is_empty() {
        return "no follower is running, and the release's current version does not change until a \
            follower has switched successfully"
            .to_owned();
    }
    let has_switched = |it: &&FollowerRecord| it.phase_in(rollout) == Some(FollowerPhase::Switched);
    let switched = followers.iter().filter(has_switched).count();

    let mut awaited = Vec::new();
    let mut can_interrupt = false;
    for follower in followers {
        let Some(delay) = Delay::of(follower, rollout) else { continue };
        let FollowerReport { label, error, current, .. } = &follower.report;
        let is_other_command = delay == Delay::Command && *current != Some(rollout.version);
        can_interrupt |= is_other_command && rollout.turns.is_empty();
        awaited.push(match (error, current) {
            (Some(error), _) => format!("{label} ({error})"),
            (None, Some(other)) if is_other_command => {
                format!("{label} ({delay} for version {other})")
            }
            (None, _) => format!("{label} ({delay})"),
        });
    }
    awaited.sort();
    awaited.truncate(MAX_NAMED);

    let all = followers.len();
    let mut text =
        format!("{switched} of {all} followers have switched; waiting for {}", awaited.join(", "));
    if can_interrupt {
        let command = status::Rollout::new(rollout.clone()).command(name);
        text += &format!(
            "; to stop commands that are still running for other versions, run `{command} \
             --interrupt`"
        );
    }
    text
}

/// Returns the followers that have not confirmed the current or staged `version` since the latest
/// order, by their labels.
fn lagging<'a>(
    record: &ReleaseRecord,
    version: u64,
    followers: &'a [FollowerRecord],
) -> Vec<&'a FollowerReport> {
    let has_reached = |it: &FollowerReport| match record.head == Some(version) {
        // An earlier report can come from a restored backup, or precede a switch to another
        // version.
        _ if it.ordered < record.ordered => false,
        true => it.current == Some(version) && it.is_announced,
        false => it.staged == Some(version),
    };
    let mut others: Vec<_> =
        followers.iter().map(|it| &it.report).filter(|it| !has_reached(it)).collect();
    others.sort_by_key(|it| &it.label);
    others
}

fn describe(record: &ReleaseRecord, version: u64, lagging: &[&FollowerReport]) -> String {
    let describe =
        |FollowerReport { label, current, error, ordered, is_announced, .. }: &FollowerReport| {
            match (error, current) {
                (Some(error), _) => format!("{label} ({error})"),
                (None, _)
                    if *ordered < record.ordered && *current == Some(version) && *is_announced =>
                {
                    format!("{label} (has not answered)")
                }
                (None, Some(current)) if *current == version => {
                    format!("{label} (runs its command)")
                }
                (None, Some(current)) => format!("{label} (at version {current})"),
                (None, None) => format!("{label} (has no version)"),
            }
        };
    lagging.iter().take(MAX_NAMED).map(|it| describe(it)).collect::<Vec<_>>().join(", ")
}

fn unmet(message: String, is_final: bool) -> UnmetWaitReason {
    UnmetWaitReason { error: Status::new(Code::FailedPrecondition, message), is_final }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_from_before_the_order_proves_no_switch() {
        let record = ReleaseRecord { head: Some(9), ordered: 50, ..ReleaseRecord::default() };
        let snapshot = ReleaseSnapshot { record, ..ReleaseSnapshot::default() };
        let follower = |ordered| {
            let report = FollowerReport {
                current: Some(9),
                is_announced: true,
                ordered,
                ..FollowerReport::default()
            };
            FollowerRecord { lease: 1, report, progress: None, detail: None }
        };
        let UnmetWaitReason { error, is_final } =
            judge(&snapshot, 9, &[follower(12)], 1).unwrap_err();
        assert!(error.message.contains("has not answered") && !is_final, "{error}");
        judge(&snapshot, 9, &[follower(50)], 1).unwrap();
    }
}
