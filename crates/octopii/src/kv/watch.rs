//! Changes of keys, in order and without gaps.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use octopii_raft::{KeyRange, KvChange, KvResponse};
use octopii_rpc::{Code, Status};

use super::{Kv, Store, other_machine};
use crate::service::nested_query_status;
use crate::service::streams::WATCH_WAIT;

/// Pause after a request that no node has answered.
const PAUSE: Duration = Duration::from_millis(200);

impl Kv {
    /// Watches the keys with a prefix, or in a [`KeyRange`]. The watch begins with the next change, unless
    /// [`from`](WatchRequest::from) names a revision.
    pub fn watch(&self, keys: impl Into<KeyRange>) -> WatchRequest {
        WatchRequest { kv: self.clone(), keys: keys.into(), from: None }
    }

    /// Returns the next changes, perhaps none, and the revision to continue with.
    async fn changes(&self, keys: &KeyRange, from: u64) -> Result<(Vec<KvChange>, u64), WatchError> {
        let reply = match &self.store {
            Store::Node(node) => node
                .consensus()
                .map_err(nested_query_status)?
                .watch_keys(keys, from, WATCH_WAIT)
                .await
                .map_err(nested_query_status)?,
            Store::Remote(client) => client.watch_keys(keys, from).await?,
        };
        match reply.response {
            KvResponse::Changes { changes, next } => Ok((changes, next)),
            KvResponse::Compacted { first } => Err(WatchError::Compacted { first }),
            _ => Err(other_machine().into()),
        }
    }
}

/// A watch that has not started yet. Await it.
#[derive(Debug)]
#[must_use = "a watch starts when it is awaited"]
pub struct WatchRequest {
    kv: Kv,
    keys: KeyRange,
    from: Option<u64>,
}

impl WatchRequest {
    /// Begins with the changes at this revision, in the past or in the future.
    pub fn from(self, revision: u64) -> Self {
        Self { from: Some(revision), ..self }
    }
}

impl IntoFuture for WatchRequest {
    type Output = Result<KeyWatch, Status>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            if self.from.is_none() {
                self.from = Some(self.kv.revision().await? + 1);
            }
            let pages = stream::unfold(self, |watch| async move {
                let (page, from) = match watch.kv.changes(&watch.keys, watch.from?).await {
                    Ok((changes, next)) => (changes.into_iter().map(Ok).collect(), Some(next)),
                    Err(error @ WatchError::Interrupted(_)) => {
                        watch.kv.executor().sleep(PAUSE).await;
                        (vec![Err(error)], watch.from)
                    }
                    Err(error) => (vec![Err(error)], None),
                };
                Some((stream::iter(page), Self { from, ..watch }))
            });
            Ok(KeyWatch(pages.flatten().fuse().boxed()))
        })
    }
}

/// Stream of changes, in order, without gaps or repetitions. The watch of a client continues on another node if its
/// node fails.
pub struct KeyWatch(BoxStream<'static, Result<KvChange, WatchError>>);

impl KeyWatch {
    /// Waits for the next revision that changes a watched key. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<KvChange, WatchError>> {
        self.0.next().await
    }
}

impl Stream for KeyWatch {
    type Item = Result<KvChange, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

/// Error in a [`KeyWatch`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The store no longer has the next changes, because the watch is too far behind. The watch has ended.
    #[error(
        "the changes before revision {first} are compacted: list the keys again, or watch from revision {first}"
    )]
    Compacted {
        /// First revision from which a watch can begin.
        first: u64,
    },
    /// No node with a quorum has answered. If you read on, the watch continues without a gap.
    #[error("the watch is interrupted: {}", .0.message)]
    Interrupted(Status),
    /// The cluster refuses the watch. It has ended.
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
