//! Remembers the addresses of failed or slow relays, so that not every file has to wait for them
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_transport::Address;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::peer_address::PeerAddress;

const KEPT_FOR: Duration = Duration::from_secs(120);
const MAX_ADDRESSES: usize = 1024;

/// A map whose entries expire. A full map ignores new ones.
#[derive(Debug)]
pub(crate) struct RecentAddresses<T> {
    entries: Mutex<BTreeMap<Address, ExpiringValue<T>>>,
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
    pub(crate) fn insert(&self, peer: &PeerAddress, value: T) {
        let now = Instant::now();
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| now < entry.expiry);
        if entries.len() < MAX_ADDRESSES {
            entries.insert(peer.given().clone(), ExpiringValue { value, expiry: now + KEPT_FOR });
        }
    }

    pub(crate) fn get(&self, peer: &PeerAddress) -> Option<T> {
        let entries = self.entries.lock();
        let entry = entries.get(peer.given())?;
        (Instant::now() < entry.expiry).then_some(entry.value)
    }
}
