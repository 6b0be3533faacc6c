//! The replicated key-value store: revisions, transactions, watches, leases and locks.
//!
//! Each change has a *revision*, a number that grows. Start with [`Kv`].
//!
//! ```no_run
//! # async fn example(kv: octopii::Kv) -> Result<(), Box<dyn std::error::Error>> {
//! let revision = kv.put("limits/api", "100").await?;
//! kv.transaction().when_revision("limits/api", revision).put("limits/api", "200").commit().await?;
//!
//! let mut changes = kv.watch("limits/").from(revision).await?;
//! while let Some(change) = changes.next().await {
//!     println!("{:?}", change?.events);
//! }
//! # Ok(())
//! # }
//! ```

mod delete;
mod holder;
mod lease;
mod lease_time;
mod leaving;
mod list;
mod lock;
mod lock_holder;
mod lock_queue;
mod servers;
mod stale;
mod transaction;
mod watch;

use bytes::Bytes;
use octopii_macros::compile_once;
pub use octopii_raft::internal::watch::WatchStats;
pub use octopii_raft::{Condition, KeyRange, KvChange, KvEntry, KvEvent, Operation};
use octopii_raft::{Consensus, ConsensusError, KvCommand, KvQuery, KvReply, KvResponse, Role};
use octopii_rpc::{Code, Status};
use octopii_transport::Executor;

pub use self::delete::Deleted;
pub use self::lease::Lease;
pub use self::list::List;
pub use self::lock::Lock;
pub use self::lock_holder::LockHolder;
pub use self::stale::StaleKv;
pub use self::transaction::{Committed, Transaction};
pub use self::watch::{KeyWatch, WatchError, WatchRequest};
pub use crate::config::WatchSettings;
use crate::service::{explain, nested_query_status};
use crate::{Client, OctopiiNode};

/// Handle to the key-value store of a cluster, from [`OctopiiNode::kv`] or [`Client::kv`]. Cloning
/// is cheap.
///
/// Reads are linearizable: they reflect every change that any node has acknowledged before. When a
/// method returns `Ok`, its change is durable on a majority of the voters.
///
/// After an error, check [`Status::code`]. With [`Code::Unavailable`], the change was not made. If
/// [`Code::is_outcome_unknown`] returns true, the change may have been made, or may still be. A
/// handler can pass the errors on with `?`: they are [nested](Status::nested).
///
/// For faster reads that can be stale, see [`OctopiiNode::stale_kv`].
///
/// # Cancel safety
///
/// Every future of the store can be dropped, for example by a timeout. A read then has no effect. A
/// write either takes effect before all later writes of the same node or client, or not at all. The
/// same is true for a write that returned an error. The methods for leases and locks describe what
/// happens to the lease or lock.
#[derive(Debug, Clone)]
pub struct Kv {
    store: KvBackend,
    /// Present if the changes are for an HTTP token.
    holder: Option<std::sync::Arc<holder::HttpTokenHolder>>,
}

#[derive(Debug, Clone)]
enum KvBackend {
    Node(OctopiiNode),
    Remote(std::sync::Arc<Client>),
}

impl Kv {
    /// Returns the value of `key`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Status> {
        match self.query(&KvQuery::Get { key: key.as_ref().to_vec() }).await?.response {
            KvResponse::Value(value) => Ok(value),
            _ => Err(other_machine()),
        }
    }

    /// Returns the current revision of the store, and `key` with its revisions.
    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Result<(u64, Option<KvEntry>), Status> {
        match self.query(&KvQuery::Entry(key.as_ref().to_vec())).await? {
            KvReply { revision, response: KvResponse::Found(mut entries) } => {
                Ok((revision, entries.pop()))
            }
            _ => Err(other_machine()),
        }
    }

    /// Returns the current revision of the store.
    pub async fn revision(&self) -> Result<u64, Status> {
        Ok(self.query(&KvQuery::Revision).await?.revision)
    }

    /// Sets `key` and returns the revision of the change.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
    ) -> Result<u64, Status> {
        Ok(self.transaction().put(key, value).commit().await?.revision)
    }

    /// Removes `key` and returns its previous value.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Status> {
        self.replace(KvCommand::Delete { key: key.as_ref().to_vec() }).await
    }

    /// Like [`delete`](Self::delete), and also returns the revision of the change. A transaction
    /// that reads a large value could not remove it.
    #[doc(hidden)]
    pub async fn delete_with_revision(&self, key: &[u8]) -> Result<(u64, Option<Vec<u8>>), Status> {
        match self.propose(&KvCommand::Delete { key: key.to_vec() }).await? {
            KvReply { revision, response: KvResponse::Previous(value) } => Ok((revision, value)),
            _ => Err(other_machine()),
        }
    }

    /// Sets `key` to `value` if its current value is `expected`. Returns whether the value was set.
    /// In both arguments, `None` means that the key does not exist.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Result<bool, Status> {
        let command = KvCommand::CompareAndSet {
            key: key.as_ref().to_vec(),
            expected: expected.map(<[u8]>::to_vec),
            value: value.map(<[u8]>::to_vec),
        };
        match self.propose(&command).await?.response {
            KvResponse::Swapped { swapped, .. } => Ok(swapped),
            _ => Err(other_machine()),
        }
    }

    fn executor(&self) -> &Executor {
        match &self.store {
            KvBackend::Node(node) => node.executor(),
            KvBackend::Remote(client) => client.executor(),
        }
    }

    /// Returns whether this handle can never reach the store again.
    fn is_closed(&self) -> bool {
        match &self.store {
            KvBackend::Node(node) => node
                .consensus_status()
                .is_none_or(|status| matches!(status.role, Role::Stopped | Role::Removed)),
            KvBackend::Remote(client) => client.is_closed(),
        }
    }

    /// Waits until the client is closed, or consensus has stopped on the node.
    async fn closed(&self) {
        match &self.store {
            KvBackend::Node(node) => drop(node.consensus_stopped().await),
            KvBackend::Remote(client) => client.closed().await,
        }
    }

    async fn replace(&self, command: KvCommand) -> Result<Option<Vec<u8>>, Status> {
        match self.propose(&command).await?.response {
            KvResponse::Previous(value) => Ok(value),
            _ => Err(other_machine()),
        }
    }

    #[compile_once]
    async fn propose(&self, command: &KvCommand) -> Result<KvReply, Status> {
        decode(&self.propose_encoded(command.encode()).await?)
    }

    async fn propose_encoded(&self, command: Bytes) -> Result<Bytes, Status> {
        match &self.store {
            KvBackend::Node(node) => match &self.holder {
                Some(holder) => holder.propose(node, command).await,
                None => {
                    let consensus = store_of(node).await?;
                    consensus.propose(command).await.map_err(|e| explain(consensus, e.into()))
                }
            },
            KvBackend::Remote(client) => client.propose_to_store(command).await,
        }
    }

    #[compile_once]
    async fn query(&self, query: &KvQuery) -> Result<KvReply, Status> {
        self.query_encoded(query.encode()).await
    }

    async fn query_encoded(&self, query: Bytes) -> Result<KvReply, Status> {
        decode(&match &self.store {
            KvBackend::Node(node) => {
                let consensus = store_of(node).await?;
                consensus
                    .unless_cut_off(consensus.query(&query))
                    .await
                    .map_err(|e| explain(consensus, nested_query_status(e)))?
            }
            KvBackend::Remote(client) => client.query_store(query).await?,
        })
    }
}

impl OctopiiNode {
    /// Returns a handle to the replicated key-value store. If the cluster replicates another state
    /// machine, its methods fail, and that machine does not get their requests.
    ///
    /// The error is then [`Code::FailedPrecondition`]. A state machine of your own can still pass
    /// requests on to [`KvStore`](crate::raft::KvStore). To detect that, the node sends it
    /// `KvQuery::Revision` and a `KvQuery::Get` at the first use of the handle. The machine must
    /// answer one of them.
    pub fn kv(&self) -> Kv {
        Kv { store: KvBackend::Node(self.clone()), holder: None }
    }
}

impl Client {
    /// Returns a handle to the replicated key-value store. If the cluster replicates another state
    /// machine, its methods fail, and that machine does not get their requests.
    pub fn kv(&self) -> Kv {
        Kv { store: KvBackend::Remote(self.clone().into()), holder: None }
    }
}

/// Returns the consensus of a node, if its state machine is the store. After an error, nothing has
/// been proposed.
async fn store_of(node: &OctopiiNode) -> Result<&Consensus, Status> {
    let consensus = node.consensus().map_err(nested_query_status)?;
    if node.parts.stopped.initialized() {
        return Err(nested_query_status(ConsensusError::Stopped("it was shut down".to_owned())));
    }
    consensus.check_store().await.map(|()| consensus).map_err(nested_query_status)
}

fn decode(response: &[u8]) -> Result<KvReply, Status> {
    KvReply::decode(response).map_err(|_| other_machine())
}

fn other_machine() -> Status {
    Status::new(
        Code::FailedPrecondition,
        "this cluster replicates another state machine instead of the key-value store",
    )
}
