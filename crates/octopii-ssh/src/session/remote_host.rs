//! A host of a session, as the job sees it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_transfer::internal::Reconnect;
use octopii_transport::ConnectError;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::Error;
use crate::paths::address::HostPath;
use crate::peer_name::PeerName;

/// The logins to one host. Clones are handles to the same host.
///
/// After a loss, the session logs in again only when [`restore`](Self::restore) asks for it. So the
/// caller alone decides how often to try.
#[derive(Debug, Clone)]
pub struct RemoteHost {
    pub(crate) target: HostPath,
    retries: u32,
    pub(crate) state: Arc<watch::Sender<HostState>>,
}

#[derive(Debug, Default)]
pub(crate) struct HostState {
    /// Set when the node has connected for the first time.
    pub(crate) reached: Option<ReachedHost>,
    /// Why the host has no ssh connection now.
    pub(crate) loss: Option<Error>,
    /// Whether the host has not answered for a few seconds, although it is not lost yet.
    pub(crate) is_silent: bool,
    /// Number of remote sides that the node has reached.
    pub(crate) logins: u64,
    pub(crate) failed_logins: u64,
    pub(crate) failed_logins_in_a_row: u32,
    /// Whether a caller waits for the next login.
    pub(crate) is_wanted: bool,
    /// Whether the job cannot use the current remote side any more.
    pub(crate) is_abandoned: bool,
    /// Whether the job is done with the host.
    pub(crate) is_released: bool,
    /// Whether no further login is possible.
    pub(crate) has_ended: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct ReachedHost {
    pub(crate) addr: SocketAddr,
    pub(crate) answer: Vec<u8>,
}

impl RemoteHost {
    pub(crate) fn new(target: HostPath, retries: u32) -> Self {
        Self { target, retries, state: Arc::default() }
    }

    /// Returns the host with its path.
    pub fn target(&self) -> &HostPath {
        &self.target
    }

    /// Returns the name of the host in the output.
    pub fn name(&self) -> PeerName {
        self.target.peer_name()
    }

    /// Returns the address under which the node knows the host, once it has reached it.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.state.borrow().reached.as_ref().map(|reached| reached.addr)
    }

    /// Returns the latest answer of the host to its job. It is empty until the node has reached the
    /// host.
    pub fn answer(&self) -> Vec<u8> {
        let state = self.state.borrow();
        state.reached.as_ref().map(|reached| reached.answer.clone()).unwrap_or_default()
    }

    /// Waits for the result of the first login, and returns the address.
    pub async fn first_login(&self) -> Result<SocketAddr, Error> {
        self.until(|state| state.reached.is_some() || state.loss.is_some() || state.has_ended)
            .await;
        let closed = || Error::failed(format!("the ssh connection to {} has closed", self.target));
        self.addr().ok_or_else(|| self.loss().unwrap_or_else(closed))
    }

    /// Returns why the host has no ssh connection now.
    pub fn loss(&self) -> Option<Error> {
        self.state.borrow().loss.clone()
    }

    /// Returns the same, if the host has used up its retries. A transfer that ends at its
    /// timeout leaves the rest of them to the next one.
    pub fn final_loss(&self) -> Option<Error> {
        let state = self.state.borrow();
        let is_given_up = state.has_ended || state.failed_logins_in_a_row >= self.retries;
        if is_given_up { state.loss.clone() } else { None }
    }

    /// Returns the number of remote sides that the node has reached.
    pub fn logins(&self) -> u64 {
        self.state.borrow().logins
    }

    /// Ends the login with this [number](Self::logins), unless it is lost already. For a job that
    /// can continue only with a new remote side.
    pub async fn abandon(&self, login: u64) {
        let is_alive = |state: &HostState| state.logins == login && state.loss.is_none();
        self.state.send_modify(|state| state.is_abandoned |= is_alive(state));
        self.until(|state| !is_alive(state) || state.has_ended).await;
    }

    /// Tells the session that the job is done with the host. If another host waits for a place, the
    /// session ends the login.
    pub fn release(&self) {
        self.state.send_modify(|state| state.is_released = true);
    }

    /// Makes one login if the host is lost, and returns whether it is connected. Concurrent calls
    /// share that login. The pause before it grows with each failure.
    pub async fn restore(&self) -> bool {
        let attempts = |state: &HostState| state.logins + state.failed_logins;
        let before = attempts(&self.state.borrow());
        self.state.send_modify(|state| state.is_wanted = state.loss.is_some());

        let has_result = |state: &HostState| {
            state.loss.is_none() || attempts(state) != before || state.has_ended
        };
        self.until(has_result).await;
        self.loss().is_none()
    }

    /// Waits until the host is lost, and returns why.
    pub async fn until_lost(&self) -> Error {
        loop {
            self.until(|state| state.loss.is_some()).await;
            if let Some(loss) = self.loss() {
                return loss;
            }
        }
    }

    /// Waits until the host is lost, or has not answered for a few seconds.
    pub async fn until_silent(&self) {
        self.until(HostState::lacks_answer).await;
    }

    /// Waits while the host is silent, but not lost yet.
    pub async fn until_heard_or_lost(&self) {
        self.until(|state| !state.is_silent || state.loss.is_some()).await;
    }

    /// Waits until the host has stayed silent or lost for this `time`.
    pub async fn until_silent_for(&self, time: Duration) {
        loop {
            self.until_silent().await;
            if timeout(time, self.until(|state| !state.lacks_answer())).await.is_err() {
                return;
            }
        }
    }

    pub(crate) async fn until(&self, is_met: impl FnMut(&HostState) -> bool) {
        // No error is possible, because this value holds the sender.
        drop(self.state.subscribe().wait_for(is_met).await);
    }
}

impl HostState {
    fn lacks_answer(&self) -> bool {
        self.is_silent || self.loss.is_some()
    }
}

/// Lets the transfers of a session ask for logins.
#[derive(Debug)]
pub(crate) struct LoginsOnDemand(pub(crate) Vec<RemoteHost>);

impl LoginsOnDemand {
    fn find(&self, peer: SocketAddr) -> Option<&RemoteHost> {
        self.0.iter().find(|host| host.addr() == Some(peer))
    }
}

impl Reconnect for LoginsOnDemand {
    fn until_lost(&self, peer: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self.find(peer) {
                Some(host) => drop(host.until_lost().await),
                None => std::future::pending().await,
            }
        })
    }

    fn restore(&self, peer: SocketAddr) -> BoxFuture<'_, Result<(), ConnectError>> {
        Box::pin(async move {
            let Some(host) = self.find(peer) else { return Ok(()) };
            if host.restore().await { Ok(()) } else { Err(ConnectError::Unreachable(peer)) }
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_the_current_login_is_abandoned() {
        let host = RemoteHost::new(HostPath::parse("web1:".as_ref()).unwrap().unwrap(), 3);
        host.state.send_modify(|state| state.logins = 2);
        assert!(host.abandon(1).now_or_never().is_some());
        assert!(!host.state.borrow().is_abandoned);
        assert!(host.abandon(2).now_or_never().is_none());
        assert!(host.state.borrow().is_abandoned);
    }

    #[test]
    fn loss_is_final_only_after_all_retries() {
        let host = RemoteHost::new(HostPath::parse("web1:".as_ref()).unwrap().unwrap(), 3);
        for failed in 1..=3 {
            host.state.send_modify(|state| {
                state.loss = Some(Error::unreachable("refused"));
                state.failed_logins_in_a_row = failed;
            });
            assert_eq!(host.final_loss().is_some(), failed == 3);
        }
    }
}
