//! How long a host may be silent before its remote side runs.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::machine::login::LoginProcess;

/// Added to the user's limit. ssh has the same one, says more about its failure, and can then try a
/// second address.
const GRACE: Duration = Duration::from_secs(2);

/// Interval of the checks for an open question.
const QUESTION_CHECK: Duration = Duration::from_millis(500);

/// The user's limit for the silence of a host.
#[derive(Debug, Clone, Copy, Default)]
pub enum LoginTimeout {
    /// Each step has its own limit, of minutes.
    #[default]
    Default,
    /// Shortens those limits. It is also the time for ssh to connect, unless the user's ssh
    /// configuration sets one.
    AtMost(Duration),
    /// Replaces those limits.
    Exactly(Duration),
}

/// The limit for one step of a login.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepLimit {
    pub(crate) time: Duration,
    is_users: bool,
}

/// The cause of an error at the user's limit.
#[derive(Debug, thiserror::Error)]
#[error("no answer within the --timeout")]
struct UserTimeout;

impl LoginTimeout {
    /// Returns the limit for a step with this `default`.
    pub(crate) fn limit(self, default: Duration) -> StepLimit {
        match self {
            Self::AtMost(time) if time < default => {
                StepLimit { time: time + GRACE, is_users: true }
            }
            Self::Exactly(time) => StepLimit { time: time.saturating_add(GRACE), is_users: true },
            Self::Default | Self::AtMost(_) => StepLimit { time: default, is_users: false },
        }
    }

    /// Returns the `ConnectTimeout` for ssh.
    pub(crate) fn for_ssh(self) -> Option<Duration> {
        match self {
            Self::AtMost(time) => Some(time),
            Self::Default | Self::Exactly(_) => None,
        }
    }
}

impl StepLimit {
    pub(crate) fn plus(self, time: Duration) -> Self {
        Self { time: self.time.saturating_add(time), ..self }
    }

    /// Returns the error for a step that has reached the limit.
    pub(crate) fn error(self) -> io::Error {
        if self.is_users {
            return io::Error::new(io::ErrorKind::TimedOut, UserTimeout);
        }
        io::Error::new(io::ErrorKind::TimedOut, format!("no answer for {} s", self.time.as_secs()))
    }

    pub(crate) async fn run<T>(self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        timeout(self.time, step).await.unwrap_or_else(|_| Err(self.error()))
    }
}

/// Returns whether a step has reached the user's limit.
pub(crate) fn is_user_timeout(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<UserTimeout>())
}

/// Waits until a login has had no open question for this `time`.
pub(crate) async fn until_unattended(process: &dyn LoginProcess, time: Duration) {
    let mut since = Instant::now();
    while since.elapsed() < time {
        sleep(QUESTION_CHECK.min(time.saturating_sub(since.elapsed()))).await;
        if process.may_be_asking() {
            since = Instant::now();
        }
    }
}
