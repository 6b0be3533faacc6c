//! Limits the logins that pass one sshd at the same time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::machine::login::SshHostConfig;

/// By default, sshd refuses more than ten logins in progress.
const MAX_LOGINS: usize = 8;

/// A longer login gives up its place. It has probably passed the jump host, and waits for a dead
/// host or for the user.
const LONGEST_TURN: Duration = Duration::from_secs(3);

/// One queue for each host that ssh connects to directly. All others can share a jump host, so they
/// share the queue without a name.
#[derive(Default)]
pub(super) struct LoginQueues(Mutex<BTreeMap<Option<String>, Arc<Semaphore>>>);

impl LoginQueues {
    /// Runs the `login` to a host with these settings when its turn has come.
    pub(super) async fn run<T>(&self, host: &SshHostConfig, login: impl Future<Output = T>) -> T {
        let server = if host.is_direct { host.host_name.clone() } else { None };
        let new_queue = || Arc::new(Semaphore::new(MAX_LOGINS));
        let queue = Arc::clone(self.0.lock().entry(server).or_insert_with(new_queue));

        let mut login = pin!(login);
        let place = queue.acquire().await;
        if let Ok(outcome) = timeout(LONGEST_TURN, &mut login).await {
            return outcome;
        }
        drop(place);
        login.await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Returns the second at which the last of 17 logins begins, if each takes this long.
    async fn last_start(settings: impl Fn(usize) -> SshHostConfig, seconds: u64) -> u64 {
        let queues = LoginQueues::default();
        let start = Instant::now();
        let login = async || {
            let begun = start.elapsed().as_secs();
            sleep(Duration::from_secs(seconds)).await;
            begun
        };
        let logins = (0..17).map(async |n| queues.run(&settings(n), login()).await);
        join_all(logins).await[16]
    }

    #[tokio::test(start_paused = true)]
    async fn only_logins_through_one_server_take_turns() {
        let direct = |name: String| SshHostConfig {
            host_name: Some(name),
            is_direct: true,
            ..SshHostConfig::default()
        };
        assert_eq!(last_start(|n| direct(format!("web{n}")), 130).await, 0);
        assert_eq!(last_start(|_| direct("web".to_owned()), 1).await, 2);
        assert_eq!(last_start(|_| SshHostConfig::default(), 1).await, 2);
        assert_eq!(last_start(|_| SshHostConfig::default(), 130).await, 6, "dead hosts");
    }
}
