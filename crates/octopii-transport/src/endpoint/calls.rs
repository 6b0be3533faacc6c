//! What calls need from an endpoint, so that few of them end with an unknown outcome.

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
        self.shared.arriving_calls.close();
    }

    /// Waits until the server has all calls whose streams were accepted before
    /// [`end_calls`](Self::end_calls). Cancel-safe.
    ///
    /// QUIC accepts streams in order, but a lost packet or a slow task lets a later stream reach
    /// the server first. The end of the connection says nothing about the overtaken stream, so the
    /// server has to refuse it.
    #[doc(hidden)]
    pub async fn calls_arrived(&self) {
        self.shared.arriving_calls.wait().await;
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
