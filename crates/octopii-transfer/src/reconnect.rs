//! Peers behind a carrier that can break, such as an ssh connection.

use std::fmt;
use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use octopii_transport::ConnectError;

/// Restores the carrier of a peer's connection on request. It never tries again by itself: each
/// attempt of a transfer asks once, so the transfer alone counts the retries.
///
/// The peers must replace existing files, because a file with an unknown outcome is sent again.
pub trait Reconnect: fmt::Debug + Send + Sync {
    /// Waits until the carrier to `peer` is broken.
    fn until_lost(&self, peer: SocketAddr) -> BoxFuture<'_, ()>;

    /// Makes one attempt to restore it. Concurrent calls share that attempt.
    fn restore(&self, peer: SocketAddr) -> BoxFuture<'_, Result<(), ConnectError>>;
}
