//! Remembers the host names that have led to no connection, because of the look-up or the dial.

use std::sync::Arc;

use tokio::time::Instant;

use super::HostCache;
use crate::pool::UNREACHABLE_FOR;

impl HostCache {
    /// Returns whether `host` has not answered since it last failed to.
    pub(crate) fn is_unreachable(&self, host: &str) -> bool {
        if let Some(connection) = self.live(host, None) {
            return connection.is_silent();
        }

        let failed_at = self.known.lock().get(host).and_then(|name| name.unreachable_at);
        failed_at.is_some_and(|at| at.elapsed() < UNREACHABLE_FOR)
            || self.former(host).is_some_and(|former| self.pool.is_unreachable(former.addr))
    }

    /// Lets `host` count as unreachable until it answers, without waiting for a timeout.
    pub(crate) fn mark_unreachable(&self, host: &str) {
        match self.live(host, None) {
            Some(connection) => connection.mark_silent(),
            None => self.set_unreachable(host, true),
        }
    }

    /// Returns a guard for a dial in the background, unless `host` has such a dial or a connection.
    pub(crate) fn begin_probe(&self, host: &str) -> Option<Arc<()>> {
        if self.live(host, None).is_some() {
            return None;
        }

        let mut known = self.known.lock();
        let name = known.get_mut(host).filter(|name| name.probe.strong_count() == 0)?;
        let guard = Arc::new(());
        name.probe = Arc::downgrade(&guard);
        Some(guard)
    }

    pub(super) fn set_unreachable(&self, host: &str, is_unreachable: bool) {
        if let Some(name) = self.known.lock().get_mut(host) {
            name.unreachable_at = is_unreachable.then(Instant::now);
        }
    }
}
