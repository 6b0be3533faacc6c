//! Limits the logins that pass one sshd at the same time.
//!
//! sshd drops connections while too many have not yet authenticated (`MaxStartups`). Nothing shows
//! when a login has passed a jump host, so it keeps its place for a *turn*, after which it probably
//! waits for a dead host. Each drop shows that this guess was wrong, so it halves the places, and
//! doubles the turn.
//!
//! With `LogLevel QUIET`, a drop looks like a refusal, so that login is not repeated.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use super::silence::tick;
use crate::machine::login::{DropEvidence, LoginProcess, Question, SshHostConfig};

/// By default, sshd refuses more than ten logins in progress.
const MAX_PLACES: usize = 8;

/// Limits of a turn. A dead host delays the next login by that time.
const FIRST_TURN: Duration = Duration::from_secs(3);
const LONGEST_TURN: Duration = Duration::from_secs(12);

/// One queue for each host that ssh connects to directly. All others can share a jump host, so they
/// share the queue without a name. So do those that share a security key.
pub(super) struct LoginQueues {
    by_server: Mutex<BTreeMap<Option<String>, Arc<LoginQueue>>>,
    may_ask: bool,
    /// Whether a login has begun that can give its key to the agent. It holds the lock for its turn.
    has_agent_login: Arc<tokio::sync::Mutex<bool>>,
}

struct LoginQueue {
    /// Held by the login that is next.
    head: tokio::sync::Mutex<()>,
    state: watch::Sender<QueueState>,
}

struct QueueState {
    places: usize,
    turn: Duration,
    /// Whether the next login is likely to ask a question. Logins that waited for the terminal
    /// together would all exceed the server's time limit, which counts as a failure of each.
    expects_question: bool,
    taken_places: usize,
    /// Number of logins in progress, with or without a place, and number of those that have begun.
    running: usize,
    begun: u64,
    has_success: bool,
    trial: TrialLogin,
    /// Value of `begun` when the places were last halved.
    reduced_at: u64,
}

/// The one repetition that tests a server which has closed every login so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrialLogin {
    None,
    Due,
    Begun,
}

/// A login that has left the queue, until it has succeeded or failed.
pub(super) struct QueuedLogin {
    queue: Arc<LoginQueue>,
    number: u64,
    has_place: bool,
    began_beside_others: bool,
    before_all: Option<OwnedMutexGuard<bool>>,
}

impl LoginQueues {
    /// `may_ask` says whether the logins take turns at the terminal.
    pub(super) fn new(may_ask: bool) -> Self {
        Self { by_server: Mutex::default(), may_ask, has_agent_login: Arc::default() }
    }

    /// Waits until a login to a host with these settings may begin.
    pub(super) async fn enter(&self, host: &SshHostConfig) -> QueuedLogin {
        let before_all = self.wait_for_agent(host).await;
        let has_own_queue = host.is_direct && !(self.may_ask && host.has_security_key);
        let server = if has_own_queue { host.host_name.clone() } else { None };
        let new_queue = || Arc::new(LoginQueue::new(self.may_ask));
        let queue = Arc::clone(self.by_server.lock().entry(server).or_insert_with(new_queue));

        let _head = queue.head.lock().await;
        // No error is possible, because the queue holds the sender.
        drop(queue.state.subscribe().wait_for(QueueState::has_room).await);
        queue.state.send_modify(|state| {
            state.taken_places += 1;
            state.running += 1;
            state.begun += 1;
            if state.trial == TrialLogin::Due {
                state.trial = TrialLogin::Begun;
            }
        });

        let state = queue.state.borrow();
        QueuedLogin {
            queue: Arc::clone(&queue),
            number: state.begun,
            has_place: true,
            began_beside_others: state.running > 1,
            before_all,
        }
    }

    /// Lets the first login go alone if its passphrase can serve all others. That one gets a guard.
    async fn wait_for_agent(&self, host: &SshHostConfig) -> Option<OwnedMutexGuard<bool>> {
        if !self.may_ask || !host.adds_keys_to_agent {
            return None;
        }
        let mut has_begun = Arc::clone(&self.has_agent_login).lock_owned().await;
        let is_first = !std::mem::replace(&mut *has_begun, true);
        is_first.then_some(has_begun)
    }
}

impl LoginQueue {
    fn new(expects_question: bool) -> Self {
        let state = QueueState {
            places: MAX_PLACES,
            turn: FIRST_TURN,
            expects_question,
            taken_places: 0,
            running: 0,
            begun: 0,
            has_success: false,
            trial: TrialLogin::None,
            reduced_at: 0,
        };
        Self { head: tokio::sync::Mutex::default(), state: watch::Sender::new(state) }
    }
}

impl QueueState {
    fn has_room(&self) -> bool {
        self.taken_places < if self.expects_question { 1 } else { self.places }
    }
}

impl QueuedLogin {
    /// Gives the place up after the turn. A question takes it back, until the answer.
    pub(super) async fn keep_place(&mut self, process: &dyn LoginProcess) -> Infallible {
        let mut silence = Duration::ZERO;
        loop {
            silence += tick().await;
            if process.has_asked() && process.question() == Question::Open {
                silence = Duration::ZERO;
                self.queue.state.send_modify(|state| state.expects_question = true);
            }

            let has_place = silence < self.queue.state.borrow().turn;
            if std::mem::replace(&mut self.has_place, has_place) != has_place {
                self.before_all = None;
                let change = if has_place { 1 } else { -1 };
                self.queue.state.send_modify(|state| {
                    state.taken_places = state.taken_places.saturating_add_signed(change);
                    state.expects_question = process.has_asked();
                });
            }
        }
    }

    pub(super) fn record_success(self, has_asked: bool) {
        self.queue.state.send_modify(|state| {
            state.has_success = true;
            state.expects_question = has_asked;
        });
    }

    /// Records that the server seems to have dropped this login. Returns whether the other logins
    /// can be the cause. If none of them succeeds, the server may refuse the user instead.
    pub(super) async fn record_drop(self, evidence: DropEvidence) -> bool {
        let queue = Arc::clone(&self.queue);
        if !self.began_beside_others && queue.state.borrow().begun == self.number {
            return false;
        }
        let mut is_trial = false;
        queue.state.send_modify(|state| {
            if state.trial == TrialLogin::None {
                state.trial = TrialLogin::Due;
                is_trial = true;
            }
            if self.number > state.reduced_at {
                state.reduced_at = state.begun;
                state.places = state.places.div_ceil(2);
                state.turn = LONGEST_TURN.min(2 * state.turn);
            }
        });
        drop(self);
        if is_trial || evidence == DropEvidence::Stated {
            return true;
        }

        let is_decided = |state: &QueueState| {
            state.has_success || (state.running == 0 && state.trial != TrialLogin::Due)
        };
        let mut changes = queue.state.subscribe();
        let decided = changes.wait_for(is_decided).await;
        decided.is_ok_and(|state| state.has_success)
    }
}

impl Drop for QueuedLogin {
    fn drop(&mut self) {
        self.queue.state.send_modify(|state| {
            state.running -= 1;
            state.taken_places -= usize::from(self.has_place);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::{BoxFuture, join_all};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::machine::login::LoginExit;

    const SUSPECTED: DropEvidence = DropEvidence::NoOtherCause;

    #[derive(Clone, Copy)]
    struct Login {
        seconds: u64,
        asks: bool,
    }

    impl LoginProcess for Login {
        fn has_asked(&self) -> bool {
            self.asks
        }

        fn question(&self) -> Question {
            if self.asks { Question::Open } else { Question::None }
        }

        fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
            unreachable!()
        }
    }

    fn silent(seconds: u64) -> Login {
        Login { seconds, asks: false }
    }

    /// Returns the second at which the last of 17 logins begins.
    async fn last_start(
        queues: LoginQueues,
        settings: impl Fn(usize) -> SshHostConfig,
        login: Login,
    ) -> u64 {
        let start = Instant::now();
        let log_in = async |n| {
            let mut queued = queues.enter(&settings(n)).await;
            let begun = start.elapsed().as_secs();
            tokio::select! {
                () = sleep(Duration::from_secs(login.seconds)) => {}
                never = queued.keep_place(&login) => match never {},
            }
            queued.record_success(login.asks);
            begun
        };
        join_all((0..17).map(log_in)).await[16]
    }

    fn behind_jump_host(_: usize) -> SshHostConfig {
        SshHostConfig::default()
    }

    #[tokio::test(start_paused = true)]
    async fn only_logins_through_one_server_take_turns() {
        let direct = |name: String| SshHostConfig {
            host_name: Some(name),
            is_direct: true,
            ..SshHostConfig::default()
        };
        let queues = || LoginQueues::new(false);
        assert_eq!(last_start(queues(), |n| direct(format!("web{n}")), silent(130)).await, 0);
        assert_eq!(last_start(queues(), |_| direct("web".to_owned()), silent(1)).await, 2);
        assert_eq!(last_start(queues(), behind_jump_host, silent(1)).await, 2);
        assert_eq!(last_start(queues(), behind_jump_host, silent(130)).await, 6, "dead hosts");
    }

    #[tokio::test(start_paused = true)]
    async fn no_login_waits_at_a_jump_host_for_the_question_of_another() {
        let queues = || LoginQueues::new(true);
        let asking = Login { seconds: 20, asks: true };
        assert_eq!(last_start(queues(), behind_jump_host, asking).await, 16 * 20);
        assert_eq!(last_start(queues(), behind_jump_host, silent(1)).await, 2);
        assert_eq!(last_start(queues(), behind_jump_host, silent(130)).await, 6, "dead hosts");
    }

    #[tokio::test(start_paused = true)]
    async fn hosts_take_turns_at_a_security_key() {
        let host = |n| SshHostConfig {
            host_name: Some(format!("web{n}")),
            is_direct: true,
            has_security_key: true,
            ..SshHostConfig::default()
        };
        let touched = Login { seconds: 5, asks: true };
        assert_eq!(last_start(LoginQueues::new(true), host, touched).await, 16 * 5);
    }

    #[tokio::test(start_paused = true)]
    async fn first_login_goes_alone_if_it_fills_the_agent() {
        let host = |n| SshHostConfig {
            host_name: Some(format!("web{n}")),
            is_direct: true,
            adds_keys_to_agent: true,
            ..SshHostConfig::default()
        };
        let asking = Login { seconds: 20, asks: true };
        assert_eq!(last_start(LoginQueues::new(true), host, asking).await, 20);
        assert_eq!(last_start(LoginQueues::new(true), host, silent(130)).await, 3, "a dead host");
        assert_eq!(last_start(LoginQueues::new(false), host, silent(130)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn drops_of_one_crowd_halve_the_places_once() {
        let queues = LoginQueues::new(false);
        let host = SshHostConfig::default();
        let mut crowd = join_all((0..MAX_PLACES).map(|_| queues.enter(&host))).await;
        crowd.remove(0).record_success(false);
        let may_repeat = join_all(crowd.into_iter().map(|it| it.record_drop(SUSPECTED))).await;
        assert_eq!(may_repeat, [true; MAX_PLACES - 1]);

        assert!(!queues.enter(&host).await.record_drop(SUSPECTED).await, "it was alone");
        assert_eq!(last_start(queues, behind_jump_host, silent(130)).await, 4 * 6);
    }

    #[tokio::test(start_paused = true)]
    async fn server_that_closes_every_login_gets_one_repetition() {
        let queues = LoginQueues::new(false);
        let host = SshHostConfig::default();
        let crowd = join_all((0..MAX_PLACES).map(|_| queues.enter(&host))).await;
        let close = async |login: QueuedLogin| {
            let is_repeated = login.record_drop(SUSPECTED).await;
            if is_repeated {
                sleep(Duration::from_secs(1)).await;
                assert!(!queues.enter(&host).await.record_drop(SUSPECTED).await);
            }
            u32::from(is_repeated)
        };
        assert_eq!(join_all(crowd.into_iter().map(close)).await.iter().sum::<u32>(), 1);
    }
}
