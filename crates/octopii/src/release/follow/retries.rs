//! The steps of a follower, and the failures that delay them.

use std::fmt::Display;
use std::time::Duration;

use octopii_files::internal::releases::is_transient;
use octopii_rpc::{Code, Status};
use tokio::time::Instant;

use super::RETRY;

/// Pause after an error that needs an operator, such as a full disk. Also the interval of the
/// removal of old versions.
pub(super) const LONG_PAUSE: Duration = Duration::from_secs(60);

/// Number of attempts of the hook after a switch, and of every other step of a follower that runs
/// once.
pub(super) const ATTEMPTS: u32 = 5;
const ENDLESS: u32 = u32::MAX;

/// Number of failures before the follower reports an error that can pass, or takes long pauses
/// after one that cannot.
const QUIET_FAILURES: u32 = 2;

/// Maximum number of long pauses between two repairs. Each failed repair makes a holder read the
/// whole version.
const MAX_REPAIR_PAUSES: u32 = 60;

/// The steps for a version, in the order of their urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FollowerStep {
    /// Makes a version the current one.
    Switch,
    /// Verifies and repairs the version of the link, while the follower does not switch.
    Repair,
    /// Runs the command after the switch.
    Exec,
    /// Fetches and checks a version, and leaves the link alone.
    Stage,
    /// Joins the chain of a version before its commit.
    Prefetch,
}

/// Why a step is not done.
pub(super) enum StepError {
    /// A newer order wants something else first.
    Overtaken,
    Failed(FailedAttempt),
}

/// One failed attempt of a step.
pub(super) struct FailedAttempt {
    pub(super) error: Status,
    /// The follower gives the step up after this number of attempts.
    pub(super) attempts: u32,
}

/// The failures of one step.
pub(super) struct StepRetryState {
    failures: u32,
    /// `None` if the follower has given the step up.
    pub(super) retry: Option<Instant>,
    pub(super) error: Status,
    /// Whether no attempt can succeed without an operator.
    is_lasting: bool,
    /// Whether the user should learn of the latest failure.
    pub(super) is_news: bool,
}

impl StepError {
    pub(super) fn retried(error: impl Into<Status>) -> Self {
        Self::Failed(FailedAttempt { error: error.into(), attempts: ENDLESS })
    }
}

impl FailedAttempt {
    pub(super) fn of_hook(what: &str, why: impl Display, attempts: u32) -> Self {
        Self {
            error: Status::new(Code::FailedPrecondition, format!("the {what} has failed: {why}")),
            attempts,
        }
    }
}

impl StepRetryState {
    /// Adds a failure at the time `now` to the `earlier` ones of the same step.
    pub(super) fn after(earlier: Option<Self>, failure: FailedAttempt, now: Instant) -> Self {
        let FailedAttempt { error, attempts } = failure;
        let failures = earlier.as_ref().map_or(1, |earlier| earlier.failures.saturating_add(1));
        let is_lasting = attempts == ENDLESS && !is_transient(&error);
        let is_news = match is_transient(&error) {
            // A holder that restarts is not worth a message.
            true => failures == QUIET_FAILURES + 1,
            false => earlier.is_none_or(|earlier| earlier.error != error),
        };
        let retry = (failures < attempts).then(|| now + retry_pause(&error, failures, is_lasting));
        Self { failures, retry, error, is_lasting, is_news }
    }

    /// Returns whether a follower that runs once gives up.
    pub(super) fn ends_single_run(&self) -> bool {
        self.is_lasting || self.retry.is_none() || self.failures >= ATTEMPTS
    }

    /// Returns whether a rollout should not wait for further attempts.
    pub(super) fn halts_rollout(&self) -> bool {
        self.retry.is_none() || (self.is_lasting && self.failures > QUIET_FAILURES)
    }
}

/// Returns the pause after this number of `failures`. An error that `is_lasting` needs an operator.
fn retry_pause(error: &Status, failures: u32, is_lasting: bool) -> Duration {
    let skipped_steps = if is_transient(error) { 0 } else { 2 };
    let short = RETRY.jittered(failures + skipped_steps);
    if !is_lasting || failures <= QUIET_FAILURES {
        return short;
    }
    let most = if error.code == Code::DataLoss { MAX_REPAIR_PAUSES } else { 1 };
    LONG_PAUSE * (failures - QUIET_FAILURES).min(most)
}
