//! Changes of keys, in order and without gaps.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use octopii_raft::internal::watch::{
    FeedSource, Request, Subscriber, Update, WatchDelivery, WatchEndReason, WatchPublisher,
    WatchStats,
};
use octopii_raft::{KeyRange, KvChange, KvReply, KvResponse};
use octopii_rpc::{Code, Status};

use super::{Kv, KvBackend, other_machine};
use crate::OctopiiNode;
use crate::service::nested_query_status;
use crate::service::streams::WATCH_WAIT;

/// Pause after a request that no node has answered.
const PAUSE: Duration = Duration::from_millis(200);

/// Pause before a running watch asks a full node again.
const PAUSE_WHEN_FULL: Duration = Duration::from_secs(1);

impl Kv {
    /// Watches the keys with a prefix, or in a [`KeyRange`]. The watch starts with the next change,
    /// unless [`from`](WatchRequest::from) names a revision.
    ///
    /// The node pushes the changes, and an idle watch costs only memory. At the limit of the node
    /// ([`WatchSettings::max`](super::WatchSettings::max)), the first item is
    /// [`WatchError::Refused`].
    pub fn watch(&self, keys: impl Into<KeyRange>) -> WatchRequest {
        WatchRequest { kv: self.clone(), keys: keys.into(), from: None }
    }

    async fn poll_changes(&self, keys: &KeyRange, from: u64) -> Result<KvReply, Status> {
        match &self.store {
            KvBackend::Node(node) => {
                let consensus = node.consensus().map_err(nested_query_status)?;
                consensus.watch_keys(keys, from, WATCH_WAIT).await.map_err(nested_query_status)
            }
            KvBackend::Remote(client) => client.watch_keys(keys, from).await,
        }
    }
}

impl OctopiiNode {
    /// Returns the number of watches that this node serves, and the number of watches that it has
    /// refused. Sends no requests.
    #[doc(hidden)]
    pub fn watch_stats(&self) -> WatchStats {
        self.parts.publisher.as_ref().map(WatchPublisher::stats).unwrap_or_default()
    }
}

/// A watch that has not started yet. Await it, which is cancel-safe.
#[derive(Debug)]
#[must_use = "a watch starts when it is awaited"]
pub struct WatchRequest {
    kv: Kv,
    keys: KeyRange,
    from: Option<u64>,
}

impl WatchRequest {
    /// Starts the watch with the changes at this revision, in the past or in the future.
    pub fn from(self, revision: u64) -> Self {
        Self { from: Some(revision), ..self }
    }
}

impl IntoFuture for WatchRequest {
    type Output = Result<KeyWatch, Status>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let from = match self.from {
                Some(from) => from,
                None => self.kv.revision().await? + 1,
            };
            let position = Arc::new(AtomicU64::new(from));
            let mut cursor = WatchCursor {
                kv: self.kv,
                keys: self.keys,
                from,
                position: Arc::clone(&position),
                subscriber: None,
                has_started: false,
            };
            cursor.subscribe();
            let pages = stream::unfold(Some(cursor), |cursor| async move {
                let mut cursor = cursor?;
                Some(match cursor.next().await {
                    Ok(changes) => (changes.into_iter().map(Ok).collect(), Some(cursor)),
                    Err(WatchError::Interrupted(status)) if cursor.kv.is_closed() => {
                        (vec![Err(WatchError::Refused(status))], None)
                    }
                    Err(error @ WatchError::Interrupted(_)) => (vec![Err(error)], Some(cursor)),
                    Err(error) => (vec![Err(error)], None),
                })
            });
            let changes = pages.flat_map(stream::iter).map_ok(Arc::unwrap_or_clone);
            Ok(KeyWatch { changes: changes.fuse().boxed(), position })
        })
    }
}

/// Position of a running watch.
struct WatchCursor {
    kv: Kv,
    keys: KeyRange,
    /// Next revision to poll for. A subscriber has its own position.
    from: u64,
    /// See [`KeyWatch::position`].
    position: Arc<AtomicU64>,
    /// `None` while the watch polls.
    subscriber: Option<Subscriber>,
    /// Whether a node has served this watch before. A full node then only interrupts it.
    has_started: bool,
}

impl WatchCursor {
    fn subscribe(&mut self) {
        self.subscriber = match &self.kv.store {
            KvBackend::Node(node) => node.parts.publisher.as_ref().and_then(|publisher| {
                node.parts.feed.subscribe(
                    node.executor(),
                    || LocalWatchSource(publisher.clone()),
                    &self.keys,
                    self.from,
                )
            }),
            KvBackend::Remote(client) => client.subscribe(&self.keys, self.from),
        };
    }

    /// Waits for the next changes. The result can be empty.
    async fn next(&mut self) -> Result<Vec<Arc<KvChange>>, WatchError> {
        // The stream has returned all earlier results.
        self.position.fetch_max(self.from, Ordering::Relaxed);
        let Some(subscriber) = &mut self.subscriber else {
            // Most watches never poll, so they do not keep the memory of that future.
            return Box::pin(self.poll()).await;
        };
        match subscriber.next(&self.position).await {
            WatchDelivery::Changes(changes) => return Ok(changes),
            WatchDelivery::Interrupted(status) => return Err(WatchError::Interrupted(status)),
            WatchDelivery::Ended(WatchEndReason::Compacted { first }) => {
                return Err(WatchError::Compacted { first });
            }
            WatchDelivery::Ended(WatchEndReason::Poll { from }) => {
                self.from = from;
                self.subscriber = None;
            }
            WatchDelivery::Ended(WatchEndReason::Refused { from, was_accepted, status }) => {
                if !was_accepted && !self.has_started {
                    return Err(WatchError::Refused(status));
                }
                Box::pin(self.kv.executor().sleep(PAUSE_WHEN_FULL)).await;
                self.from = from;
                self.has_started = true;
                self.subscribe();
                return Err(WatchError::Interrupted(status));
            }
        }
        Ok(Vec::new())
    }

    /// Reads one page of the history. After the last one, lets the node push the further changes.
    async fn poll(&mut self) -> Result<Vec<Arc<KvChange>>, WatchError> {
        match self.kv.poll_changes(&self.keys, self.from).await.map_err(WatchError::from) {
            Ok(KvReply { revision, response: KvResponse::Changes { changes, next } }) => {
                self.from = next;
                self.has_started = true;
                if next > revision {
                    self.subscribe();
                }
                Ok(changes.into_iter().map(Arc::new).collect())
            }
            Ok(KvReply { response: KvResponse::Compacted { first }, .. }) => {
                Err(WatchError::Compacted { first })
            }
            Ok(_) => Err(other_machine().into()),
            Err(error @ WatchError::Interrupted(_)) => {
                self.kv.executor().sleep(PAUSE).await;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }
}

/// Serves the watches of a node's own handles, without the network.
struct LocalWatchSource(WatchPublisher);

impl FeedSource for LocalWatchSource {
    type Node = ();

    async fn find(&self, needs_quorum: bool) -> Result<(), Status> {
        if needs_quorum {
            self.0.consensus().current_revision().await.map_err(nested_query_status)?;
        }
        Ok(())
    }

    fn open(
        &self,
        (): &(),
        requests: BoxStream<'static, Request>,
    ) -> BoxStream<'static, Result<Update, Status>> {
        self.0.serve(requests.map(Ok).boxed())
    }
}

/// Stream of changes, in order, without gaps or repetitions. The watch of a client continues on
/// another node if its node fails.
pub struct KeyWatch {
    changes: BoxStream<'static, Result<KvChange, WatchError>>,
    position: Arc<AtomicU64>,
}

impl KeyWatch {
    /// Returns the revision at which to resume this watch. A new watch that starts
    /// [from](WatchRequest::from) this revision gets every change that this watch has not returned
    /// yet.
    ///
    /// It advances when a call of [`next`](Self::next) has to wait, also past the changes of other
    /// keys.
    pub fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// Waits for the next revision that changes a watched key. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<KvChange, WatchError>> {
        self.changes.next().await
    }
}

impl Stream for KeyWatch {
    type Item = Result<KvChange, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.changes.poll_next_unpin(cx)
    }
}

/// Error in a [`KeyWatch`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The store no longer has the next changes, because the watch is too far behind. The watch has
    /// stopped.
    #[error(
        "the changes before revision {first} are compacted, or the cluster was restored: list the \
         keys again, and start a new watch after the revision of that list"
    )]
    Compacted {
        /// First revision from which a watch can begin.
        first: u64,
    },
    /// No node with a quorum has answered, or the next node is at its limit of watches. If you keep
    /// reading, the watch continues without a gap.
    #[error("the watch is interrupted: {}", .0.message)]
    Interrupted(Status),
    /// The cluster has refused the watch, and the watch has stopped. [`Code::ResourceExhausted`]
    /// means that the node is at its limit. [`Code::Unavailable`] means that the node of this
    /// handle has stopped or was removed, or that its client is closed.
    /// [`Code::FailedPrecondition`] can mean that the cluster was re-created, so that its revisions
    /// have started over. [`Code::PermissionDenied`] means that the certificate does not permit
    /// these keys, is revoked or has expired.
    #[error(transparent)]
    Refused(Status),
}

/// Lets a handler pass the error on with `?`.
impl From<WatchError> for Status {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { .. } => Self::new(Code::FailedPrecondition, error.to_string()),
            WatchError::Interrupted(status) | WatchError::Refused(status) => status,
        }
    }
}

impl From<Status> for WatchError {
    fn from(status: Status) -> Self {
        match status.code {
            Code::Unavailable | Code::ResourceExhausted => Self::Interrupted(status),
            _ => Self::Refused(status),
        }
    }
}
