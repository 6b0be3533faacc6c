//! How long a host may be silent before its remote side runs.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::machine::login::{LoginProcess, Question};

/// Added to the user's limit. ssh has the same one, says more about its failure, and can then try a
/// second address.
const GRACE: Duration = Duration::from_secs(2);

/// Time for a person to answer a question that cannot be seen.
pub(crate) const UNSEEN_QUESTION: Duration = Duration::from_secs(60);

/// Time limit for a login, apart from its open questions.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Time after which the user learns which host is silent.
pub(crate) const NAME_SILENT_HOST: Duration = Duration::from_secs(10);

/// Interval at which the time of a limit is counted, and a question is looked for.
const TICK: Duration = Duration::from_millis(250);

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
            Self::Default | Self::AtMost(_) => StepLimit::fixed(default),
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
    /// Returns a limit that the user has not chosen.
    pub(crate) fn fixed(time: Duration) -> Self {
        Self { time, is_users: false }
    }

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
        tokio::select! {
            biased;
            result = step => result,
            () = sleep_awake(self.time) => Err(self.error()),
        }
    }
}

/// Returns whether a step has reached the user's limit.
pub(crate) fn is_user_timeout(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<UserTimeout>())
}

/// Waits until a login has had no open question for this `time`. While one is possible, waits for
/// at least the `allowance`. If nothing is known, a password must not be cut off.
pub(crate) async fn until_unattended(
    process: &dyn LoginProcess,
    time: Duration,
    allowance: Duration,
) {
    let mut silence = Duration::ZERO;
    loop {
        silence += tick().await;
        match process.question() {
            Question::Open => silence = Duration::ZERO,
            Question::Possible if silence < allowance => {}
            Question::Unknown if silence < LOGIN_TIMEOUT => {}
            _ if silence >= time => return,
            _ => {}
        }
    }
}

/// Sleeps until this process has been awake for this `time`. Ctrl-Z suspends ssh too, so the host
/// cannot answer meanwhile.
pub(crate) async fn sleep_awake(time: Duration) {
    let mut slept = Duration::ZERO;
    while slept < time {
        slept += tick().await;
    }
}

/// Sleeps for a moment, and returns its length without a suspension.
pub(super) async fn tick() -> Duration {
    let begun = Instant::now();
    sleep(TICK).await;
    begun.elapsed().min(2 * TICK)
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::machine::login::LoginExit;

    /// Has a question until a moment.
    struct Asking(Question, Instant);

    impl LoginProcess for Asking {
        fn question(&self) -> Question {
            if Instant::now() <= self.1 { self.0 } else { Question::None }
        }

        fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn suspension_of_the_command_is_no_silence_of_the_host() {
        let answering = async {
            sleep(Duration::from_secs(1)).await;
            tokio::time::advance(Duration::from_secs(600)).await;
            sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        StepLimit::fixed(Duration::from_secs(5)).run(answering).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn open_question_stops_the_clock_and_a_possible_one_gets_an_allowance() {
        for (question, seconds) in [
            (Question::None, 5),
            (Question::Possible, 60),
            (Question::Unknown, 300),
            (Question::Open, 405),
        ] {
            let begun = Instant::now();
            let process = Asking(question, begun + Duration::from_secs(400));
            until_unattended(&process, Duration::from_secs(5), UNSEEN_QUESTION).await;
            assert_eq!(begun.elapsed().as_secs(), seconds, "{question:?}");
        }
    }
}
