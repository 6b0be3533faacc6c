//! Replaces connections on which no node answers.
//!
//! A node that restarts with its data ends its old connections with stateless resets. A node
//! without that data cannot, so its peers would send into the old connections until their idle
//! timeout.

use std::time::Duration;

use octopii_rpc::Code;
use octopii_transport::{Address, ConnectError};
use tokio::time::timeout;

use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, HelloRequest};
use crate::protocol::wire;

impl MemberNetwork {
    /// Returns the time within which a working node answers: 500 ms, or longer for distant members.
    pub(crate) fn patience(&self) -> Duration {
        self.config.heartbeat_interval.saturating_mul(2).max(Duration::from_millis(500))
    }

    /// Returns the time in which a working member answers, even on a new connection, and stores the
    /// entries that the leader has.
    pub(crate) fn check_time(&self) -> Duration {
        2 * self.patience()
    }

    /// Dials `addr` again if no node answers there. Returns whether there is a new connection.
    /// Takes up to three times the [`patience`](Self::patience).
    pub(crate) async fn redial_if_silent(&self, addr: &Address) -> bool {
        let patience = self.patience();
        let is_silent = async {
            let connection = match self.endpoint.connect(addr).await {
                Ok(connection) => connection,
                Err(error) => {
                    return matches!(
                        error,
                        ConnectError::Unreachable(_) | ConnectError::NoTcp { .. }
                    );
                }
            };
            let request = wire::encode(&HelloRequest { from_incarnation: self.incarnation });
            let answer =
                self.client.call_on(&connection, message::HELLO, request.into(), patience).await;
            answer.is_err_and(|status| status.code == Code::DeadlineExceeded)
        };
        timeout(patience, is_silent).await.unwrap_or(true)
            && matches!(timeout(2 * patience, self.endpoint.reconnect(addr)).await, Ok(Ok(_)))
    }
}
