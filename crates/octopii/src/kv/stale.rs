//! Reads of a member's own copy of the store.

use octopii_macros::compile_once;
use octopii_raft::{KeyRange, KvEntry, KvQuery, KvResponse};
use octopii_rpc::Status;

use super::list::List;
use super::{decode, other_machine, store_of};
use crate::OctopiiNode;
use crate::service::nested_query_status;
use crate::service::streams::{convert, keep_alive};

impl OctopiiNode {
    /// Returns a handle that reads this node's own copy of the key-value store, which **can be
    /// stale by any amount**. Its reads need neither the leader nor a quorum.
    ///
    /// Each read first waits until this node has reached `min_revision`. Pass 0 to accept any
    /// state, or the revision of your own write to see that write.
    pub fn stale_kv(&self, min_revision: u64) -> StaleKv {
        StaleKv { node: self.clone(), min_revision }
    }
}

/// Handle for stale reads of the key-value store, from [`OctopiiNode::stale_kv`]. etcd calls such
/// reads serializable.
///
/// A read fails with [`Code::Unavailable`](crate::Code::Unavailable) in the cases of
/// [`OctopiiNode::query_stale`]. All methods are cancel-safe. Leases and locks expire through the
/// leader, so a member that is cut off keeps showing their keys.
#[derive(Debug, Clone)]
pub struct StaleKv {
    node: OctopiiNode,
    min_revision: u64,
}

impl StaleKv {
    /// Returns the revision of this node's store, and the value of `key`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<(u64, Option<Vec<u8>>), Status> {
        let (revision, entry) = self.entry(key).await?;
        Ok((revision, entry.map(|entry| entry.value)))
    }

    /// Returns the revision of this node's store, and `key` with its revisions.
    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Result<(u64, Option<KvEntry>), Status> {
        self.read_entry(key.as_ref().to_vec()).await
    }

    /// Lists the keys with a prefix, or in a [`KeyRange`], in their order and at one revision.
    pub async fn list(&self, keys: impl Into<KeyRange>) -> Result<List, Status> {
        self.open_list(keys.into()).await
    }

    #[compile_once]
    async fn read_entry(&self, key: Vec<u8>) -> Result<(u64, Option<KvEntry>), Status> {
        let consensus = store_of(&self.node).await?;
        let reading = consensus.query_stale(self.min_revision, KvQuery::Entry(key).encode());
        let (revision, answer) = reading.await.map_err(nested_query_status)?;
        match decode(&answer)?.response {
            KvResponse::Found(mut entries) => Ok((revision, entries.pop())),
            _ => Err(other_machine()),
        }
    }

    #[compile_once]
    async fn open_list(&self, keys: KeyRange) -> Result<List, Status> {
        let consensus = store_of(&self.node).await?;
        consensus.prepare_stale_read(self.min_revision).await.map_err(nested_query_status)?;
        let read = convert(consensus.list_local_keys(keys, usize::MAX).await)?;
        let (revision, pages) = keep_alive(Box::new(self.node.parts.runtime.clone()), read);
        Ok(List::new(revision, pages, usize::MAX))
    }
}
