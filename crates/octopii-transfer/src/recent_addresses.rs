//! Remembers the addresses of failed or slow relays, so that not every file has to wait for them
//! again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const KEPT_FOR: Duration = Duration::from_secs(120);
const MAX_ADDRESSES: usize = 1024;

/// A map whose entries expire. A full map ignores new ones.
#[derive(Debug)]
pub(crate) struct RecentAddresses<T> {
    entries: Mutex<BTreeMap<SocketAddr, ExpiringValue<T>>>,
}

#[derive(Debug)]
struct ExpiringValue<T> {
    value: T,
    expiry: Instant,
}

impl<T> Default for RecentAddresses<T> {
    fn default() -> Self {
        Self { entries: Mutex::default() }
    }
}

impl<T: Copy> RecentAddresses<T> {
    pub(crate) fn insert(&self, addr: SocketAddr, value: T) {
        let now = Instant::now();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| now < entry.expiry);
        if entries.len() < MAX_ADDRESSES {
            entries.insert(addr, ExpiringValue { value, expiry: now + KEPT_FOR });
        }
    }

    pub(crate) fn get(&self, addr: SocketAddr) -> Option<T> {
        let entries = self.entries.lock();
        let entry = entries.get(&addr)?;
        (Instant::now() < entry.expiry).then_some(entry.value)
    }
}
