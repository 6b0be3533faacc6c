//! Reports that datagrams have met a closed port, on their way from the socket to the connections.
//!
//! A closed port puts a connection in doubt, and its next datagram withdraws the doubt. The
//! connection stays open, because a firewall or a forger can cause the same ICMP error. The errors
//! come from the endpoint's own socket (`socket/system.rs`). Linux sends only a few of them to each
//! machine, so a probe from another socket would come too late.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;

use super::canonical;

/// Maximum number of addresses that wait. Further reports are dropped, as the network can drop them
/// too.
const MAX_WAITING: usize = 1024;

/// Time for the connections to process the datagrams that arrived before a report. They must not
/// count as signs of life.
const SETTLE: Duration = Duration::from_millis(1);

/// The addresses with a new report. Clones refer to the same set.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClosedPorts(watch::Sender<BTreeSet<SocketAddr>>);

impl ClosedPorts {
    /// Adds a report. Takes no lock of quinn, which holds one while it uses the socket.
    pub(crate) fn report(&self, addr: SocketAddr) {
        self.0.send_if_modified(|waiting| {
            waiting.len() < MAX_WAITING && waiting.insert(canonical(addr))
        });
    }

    /// Waits for reports, and removes them.
    pub(crate) async fn take(&self) -> BTreeSet<SocketAddr> {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|waiting| !waiting.is_empty()).await;
        tokio::time::sleep(SETTLE).await;
        self.0.send_replace(BTreeSet::new())
    }

    /// Waits until there is a report for `addr`.
    pub(crate) async fn wait_for(&self, addr: SocketAddr) {
        let _ = self.0.subscribe().wait_for(|waiting| waiting.contains(&canonical(addr))).await;
    }
}
