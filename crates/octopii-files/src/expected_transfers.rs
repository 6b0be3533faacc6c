//! The transfers that this process has asked for. The receive policies of fetches and of releases
//! accept no others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::Mutex;

/// Expected transfers `T`, by the key `K` that their offers contain. Clones share the entries.
#[derive(Debug)]
pub(crate) struct ExpectedTransfers<K, T>(Arc<Mutex<BTreeMap<K, Arc<T>>>>);

/// An entry of [`ExpectedTransfers`]. Dropping it removes the entry, so later offers are refused.
#[derive(Debug)]
pub(crate) struct ExpectedTransferGuard<K: Ord, T> {
    registry: ExpectedTransfers<K, T>,
    key: K,
    transfer: Arc<T>,
}

impl<K: Ord + Clone, T> ExpectedTransfers<K, T> {
    /// Adds a transfer. Returns `None` if another transfer has this key.
    pub(crate) fn register(&self, key: K, transfer: T) -> Option<ExpectedTransferGuard<K, T>> {
        let mut transfers = self.0.lock();
        let Entry::Vacant(entry) = transfers.entry(key.clone()) else { return None };
        let transfer = Arc::clone(entry.insert(Arc::new(transfer)));
        Some(ExpectedTransferGuard { registry: self.clone(), key, transfer })
    }

    /// Returns the transfer with this key. The caller must still check who sends it.
    pub(crate) fn get(&self, key: &K) -> Option<Arc<T>> {
        self.0.lock().get(key).cloned()
    }
}

impl<K, T> Default for ExpectedTransfers<K, T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K, T> Clone for ExpectedTransfers<K, T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Ord, T> Deref for ExpectedTransferGuard<K, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.transfer
    }
}

impl<K: Ord, T> Drop for ExpectedTransferGuard<K, T> {
    fn drop(&mut self) {
        self.registry.0.lock().remove(&self.key);
    }
}
