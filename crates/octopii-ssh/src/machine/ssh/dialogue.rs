//! The questions of one login, from its start until its command runs.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{MutexGuard, Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::messages::SshMessages;
use crate::event::{EventCallback, QuestionGuard};
use crate::machine::askpass::WaitingHelper;
use crate::machine::questions;
use crate::private_dir::private_dir;

/// Longest wait of a question for the terminal. By default, sshd ends a login after two minutes,
/// and the user needs some of that time.
const LONGEST_WAIT: Duration = Duration::from_secs(90);

/// Time after an answer for which a login keeps its turn, unless it ends. A server takes a few
/// seconds to refuse a password.
const KEPT_TURN: Duration = Duration::from_secs(10);

/// Name of a login's socket in its directory.
const SOCKET: &str = "turn";

/// Interval at which a login is examined for a question of its own.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The turns of all logins at the terminal.
#[derive(Default)]
pub(super) struct TerminalTurns {
    /// Held by a login from its first question to the end of its dialogue.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Notified when a server has ended a login during its wait. The questions that wait at that
    /// time then give up, because their answers would come too late as well.
    pub(super) expired_login: Notify,
}

/// What the helpers of a login have done.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct HelperState {
    /// Whether a question is open, or waits for its turn.
    pub(super) is_asking: bool,
    pub(super) has_asked: bool,
    /// Whether a question has waited for that of another login.
    pub(super) has_waited: bool,
    /// Whether a question has ended the login, because it got no turn.
    pub(super) has_missed_turn: bool,
}

/// Passes the questions of a login to the terminal.
pub(super) struct QuestionRelay {
    dir: TempDir,
    listener: UnixListener,
}

/// A login that can ask questions.
pub(super) struct Dialogue {
    pub(super) pid: u32,
    pub(super) login: String,
    pub(super) relay: Option<QuestionRelay>,
    pub(super) terminal: Arc<TerminalTurns>,
    pub(super) helpers: Arc<Mutex<HelperState>>,
    pub(super) messages: SshMessages,
    pub(super) events: EventCallback,
}

impl QuestionRelay {
    pub(super) fn open() -> io::Result<Self> {
        let dir = private_dir()?;
        let listener = UnixListener::bind(dir.path().join(SOCKET))?;
        Ok(Self { dir, listener })
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.dir.path().join(SOCKET)
    }
}

impl Dialogue {
    /// Runs until the sender of `end` is dropped. Then withdraws an open question.
    pub(super) async fn run(self, end: oneshot::Receiver<()>) {
        let mut helper = None;
        tokio::select! {
            _ = end => {}
            () = self.report_own_questions() => {}
            Err(e) = self.relay_questions(&mut helper) => {
                tracing::debug!(target: "octopii::ssh::process", "cannot take a question: {e}");
            }
        }

        if let Some(helper) = helper {
            helper.cancel().await;
        }
        self.helpers.lock().is_asking = false;
        self.messages.set_question(None);
    }

    /// ssh without a relay, a proxy command or another program opens the terminal itself.
    async fn report_own_questions(&self) {
        loop {
            sleep(LOOK_INTERVAL).await;
            if self.helpers.lock().is_asking {
                self.messages.set_question(None);
                continue;
            }
            let is_open = questions::is_open(self.pid).unwrap_or(false);
            self.messages.set_question(is_open.then(|| QuestionGuard::begin(&self.events)));
        }
    }

    async fn relay_questions(&self, current: &mut Option<WaitingHelper>) -> io::Result<()> {
        let Some(relay) = &self.relay else { return Ok(()) };
        let mut turn = None;
        loop {
            let helper = tokio::select! {
                helper = WaitingHelper::accept(&relay.listener) => current.insert(helper?),
                () = sleep(KEPT_TURN), if turn.is_some() => {
                    turn = None;
                    continue;
                }
            };
            self.helpers.lock().is_asking = true;
            self.helpers.lock().has_asked = true;
            self.messages.set_question(None);

            if turn.is_none() {
                turn = self.wait_for_turn(helper).await?;
            }
            if turn.is_some() {
                let _question = QuestionGuard::begin(&self.events);
                helper.ask(&self.login).await?;
            }
            *current = None;
            self.helpers.lock().is_asking = false;
        }
    }

    /// Returns `None` if the helper ends first. Fails if the question gets no turn in time.
    async fn wait_for_turn(
        &self,
        helper: &mut WaitingHelper,
    ) -> io::Result<Option<MutexGuard<'_, ()>>> {
        let too_late = async {
            self.helpers.lock().has_waited = true;
            // Both results end the wait.
            let _ = timeout(LONGEST_WAIT, self.terminal.expired_login.notified()).await;
        };
        tokio::select! {
            biased;
            turn = self.terminal.turn.lock() => Ok(Some(turn)),
            () = helper.until_ended() => Ok(None),
            () = too_late => {
                self.helpers.lock().has_missed_turn = true;
                Err(io::ErrorKind::TimedOut.into())
            }
        }
    }
}
