//! Logins after a lost connection: they outlast a reboot, and a shared connection that has died.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::history::LoginHistory;
use super::{FailedLogin, LoginManager, LoginTarget, StartedScript};
use crate::error::Error;
use crate::event::Event;
use crate::foreign_messages;
use crate::machine::login::{QuestionRoute, SshHostConfig};

/// Pause between the logins to a host that may be rebooting.
const OUTAGE_PAUSE: Duration = Duration::from_secs(3);

/// Time after which a shared connection counts as dead.
const SHARED_TIMEOUT: Duration = Duration::from_secs(10);

impl LoginManager {
    /// Logs in. After a loss, goes on trying while the host may be rebooting.
    pub(super) async fn outlast_outage(
        &self,
        login: &str,
        command: &str,
        settings: &SshHostConfig,
        history: &mut LoginHistory,
    ) -> Result<StartedScript, Error> {
        let end = history.end_of_patience(self.patience);
        loop {
            let questions = self.question_route(settings);
            let target = LoginTarget { login, settings, may_share: true, questions };
            let outcome = if history.has_worked() && self.is_sharing(target).await {
                self.log_in_beside_shared(target, command).await
            } else {
                self.log_in(target, command).await
            };
            let failed = match outcome {
                Err(failed) if failed.failure.is_silence() && Instant::now() < end => failed,
                outcome => return outcome.map_err(|failed| failed.failure),
            };

            if history.record_failure() {
                (self.events)(Event::Outage { login, limit: self.patience });
            }
            if !failed.is_outage() {
                // It may be a refusal, so it counts as a retry. Four such pauses fill the time.
                sleep_until(end.min(Instant::now() + self.patience / 4)).await;
                return Err(failed.failure);
            }
            sleep(OUTAGE_PAUSE).await;
        }
    }

    async fn is_sharing(&self, target: LoginTarget<'_>) -> bool {
        let checking = self.program.is_sharing(target.login, target.settings);
        timeout(SHARED_TIMEOUT, checking).await.unwrap_or(true)
    }

    /// The shared connection can be the lost one, and would then never answer. But it can also be
    /// alive, and spare a password that nobody is there to type.
    pub(super) async fn log_in_beside_shared(
        &self,
        target: LoginTarget<'_>,
        command: &str,
    ) -> Result<StartedScript, FailedLogin> {
        let unattended = LoginTarget { questions: QuestionRoute::Refused, ..target };
        let mut outage = None;
        // ssh would wait for a touch even without questions.
        if !target.settings.has_security_key {
            match self.log_in(LoginTarget { may_share: false, ..unattended }, command).await {
                Ok(started) => return Ok(started),
                Err(failed) => outage = failed.is_outage().then_some(failed),
            }
        }
        match timeout(SHARED_TIMEOUT, self.log_in(unattended, command)).await {
            Ok(Ok(started)) => return Ok(started),
            // A timeout says nothing about the host, because a dead shared connection causes it too.
            Ok(Err(failed)) if failed.is_outage() && !failed.is_bare_timeout() => {
                outage = Some(failed);
            }
            Ok(Err(_)) | Err(_) => {}
        }
        match outage {
            Some(failed) => Err(failed),
            None => self.log_in(LoginTarget { may_share: false, ..target }, command).await,
        }
    }
}

impl FailedLogin {
    fn is_bare_timeout(&self) -> bool {
        self.exit.as_ref().is_none_or(|exit| foreign_messages::is_bare_timeout(&exit.messages))
    }

    fn is_outage(&self) -> bool {
        self.failure.is_silence() && self.exit.as_ref().is_none_or(|exit| exit.is_outage)
    }
}
