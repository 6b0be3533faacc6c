//! The servers that have registered themselves under a prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_rpc::internal::{ServerRegistry, changing_servers};
use octopii_rpc::{Servers, Status};
use octopii_transport::Address;
use octopii_transport::internal::Backoff;
use tokio::sync::watch;

use super::KeyRange;
use super::{Kv, WatchError};

/// Pause after the end of a watch.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

impl ServerRegistry for Kv {
    fn servers(&self, prefix: &[u8]) -> BoxFuture<'static, Result<Servers, Status>> {
        let origin = format!("the prefix \"{}\"", prefix.escape_ascii());
        let (published, list) = watch::channel(Vec::new());
        let mut registered = RegisteredServers {
            kv: self.clone(),
            prefix: prefix.to_vec(),
            addresses: BTreeMap::new(),
            published,
        };
        Box::pin(async move {
            let revision = registered.list().await?;
            registered.kv.executor().clone().spawn(registered.follow(revision));
            Ok(changing_servers(list, origin))
        })
    }
}

struct RegisteredServers {
    kv: Kv,
    prefix: Vec<u8>,
    addresses: BTreeMap<Vec<u8>, Address>,
    published: watch::Sender<Vec<Address>>,
}

impl RegisteredServers {
    /// Runs until nobody uses the list, or the store is closed.
    async fn follow(mut self, mut revision: u64) {
        let published = self.published.clone();
        let following = async {
            while let Err(error) = self.watch(revision + 1).await
                && !self.kv.is_closed()
            {
                tracing::warn!(prefix = %self.prefix.escape_ascii(), "reading the list of servers again: {error}");
                let Some(listed) = self.list_again().await else { return };
                revision = listed;
            }
        };
        tokio::select! {
            biased;
            () = published.closed() => {}
            () = following => {}
        }
    }

    /// Returns `None` if the store is closed.
    async fn list_again(&mut self) -> Option<u64> {
        let mut failures = 0_u32;
        while !self.kv.is_closed() {
            failures = failures.saturating_add(1);
            self.kv.executor().sleep(RETRY.jittered(failures)).await;
            match self.list().await {
                Ok(revision) => return Some(revision),
                Err(error) => tracing::debug!(
                    "cannot read the list of servers, so the previous list stays in use: {error}"
                ),
            }
        }
        None
    }

    /// Reads all keys, and returns their revision.
    async fn list(&mut self) -> Result<u64, Status> {
        let mut entries = self.kv.list(KeyRange::prefix(&self.prefix)).await?;
        self.addresses.clear();
        while let Some(entry) = entries.next().await.transpose()? {
            self.update(entry.key, Some(entry.value));
        }
        self.publish();
        Ok(entries.revision())
    }

    async fn watch(&mut self, from: u64) -> Result<(), WatchError> {
        let mut changes = self.kv.watch(KeyRange::prefix(&self.prefix)).from(from).await?;
        while let Some(change) = changes.next().await {
            if !matches!(change, Err(WatchError::Interrupted(_))) {
                change?.events.into_iter().for_each(|event| self.update(event.key, event.value));
                self.publish();
            }
        }
        Ok(())
    }

    fn update(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.addresses.remove(&key);
        match value.map(|value| String::from_utf8_lossy(&value).trim().parse()) {
            Some(Ok(address)) => _ = self.addresses.insert(key, address),
            Some(Err(error)) => {
                tracing::warn!(key = %key.escape_ascii(), "the value of this key is not a server address: {error}");
            }
            None => {}
        }
    }

    fn publish(&self) {
        self.published.send_replace(self.addresses.values().cloned().collect());
    }
}
