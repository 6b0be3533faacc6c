//! What calls need from an endpoint, so that few of them end with an unknown outcome.

use std::sync::atomic::Ordering;
use std::time::Duration;

use octopii_macros::compile_once;

use super::Endpoint;
use crate::{Address, ConnectError, Connection};

/// Interval of the checks whether a datagram has withdrawn a doubt. quinn has no event for it.
const DOUBT_POLL: Duration = Duration::from_millis(10);

impl Endpoint {
    /// Promises that only the streams of [`Connection::mark_served`] ever start a call. Peers learn
    /// that when their connection is closed.
    #[doc(hidden)]
    pub fn end_calls(&self) {
        self.shared.has_ended_calls.store(true, Ordering::SeqCst);
    }

    /// Waits until the peer of a connection [in doubt](Connection::is_in_doubt) answers there, or
    /// `address` accepts a new connection. Concurrent callers dial one at a time. Cancel-safe.
    #[doc(hidden)]
    #[compile_once]
    pub async fn resolve_doubt(
        &self,
        doubted: &Connection,
        address: &Address,
    ) -> Result<Connection, ConnectError> {
        let turn = doubted.state().redialling.lock().await;
        let is_current =
            || self.cached_connection(address).is_some_and(|it| it.id() == doubted.id());
        let settled = async {
            while is_current()
                && doubted.is_in_doubt()
                && !doubted.is_closed()
                && !self.shared.ended.is_cancelled()
            {
                self.executor().sleep(DOUBT_POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = settled => drop(turn),
            dialled = self.reconnect(address) => return dialled,
        }
        self.connect(address).await
    }
}
