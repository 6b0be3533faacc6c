//! Reads of many keys at one revision.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use octopii_macros::compile_once;
use octopii_raft::{KeyRange, KvEntry, KvResponse};
use octopii_rpc::Status;

use super::{Kv, KvBackend, decode, other_machine};
use crate::service::nested_query_status;
use crate::service::streams::{KEYS_ONLY, LIST, LIST_FIRST, convert, keep_alive};

impl Kv {
    /// Lists the keys with a prefix, or in a [`KeyRange`], in their order and at one revision.
    /// Cancel-safe.
    pub async fn list(&self, keys: impl Into<KeyRange>) -> Result<List, Status> {
        self.list_first(keys, usize::MAX).await
    }

    /// Like [`list`](Self::list), but stops after `limit` keys. The node reads no further keys, so
    /// use this to take the first job from a queue.
    pub async fn list_first(
        &self,
        keys: impl Into<KeyRange>,
        limit: usize,
    ) -> Result<List, Status> {
        self.open_list(keys.into(), limit).await
    }

    /// Like [`list_first`](Self::list_first), but the values may be empty.
    #[doc(hidden)]
    pub async fn list_keys(&self, keys: KeyRange, limit: usize) -> Result<List, Status> {
        let mut kv = self.clone();
        if let KvBackend::Remote(client) = &mut kv.store {
            Arc::make_mut(client).metadata.set(KEYS_ONLY, Bytes::new())?;
        }
        kv.open_list(keys, limit).await
    }

    #[compile_once]
    async fn open_list(&self, keys: KeyRange, limit: usize) -> Result<List, Status> {
        let (revision, pages) = match &self.store {
            KvBackend::Node(node) => {
                let consensus = node.consensus().map_err(nested_query_status)?;
                let listing = consensus.list_first_keys(keys, limit);
                let read = convert(consensus.unless_cut_off(listing).await)?;
                keep_alive(Box::new(node.parts.runtime.clone()), read)
            }
            KvBackend::Remote(client) if limit == usize::MAX => {
                client.long_read(LIST, &keys).await?
            }
            KvBackend::Remote(client) => {
                client.long_read(LIST_FIRST, &(&keys, limit as u64)).await?
            }
        };
        Ok(List::new(revision, pages, limit))
    }
}

/// Stream of keys at one revision. Changes during the read do not appear in it. After an error,
/// start a new list.
pub struct List {
    revision: u64,
    entries: BoxStream<'static, Result<KvEntry, Status>>,
}

impl List {
    pub(super) fn new(
        revision: u64,
        pages: BoxStream<'static, Result<Bytes, Status>>,
        limit: usize,
    ) -> Self {
        let pages = pages.map(|page| match decode(&page?)?.response {
            KvResponse::Found(entries) => Ok(stream::iter(entries).map(Ok)),
            _ => Err(other_machine()),
        });
        Self { revision, entries: pages.try_flatten().take(limit).boxed() }
    }

    /// Returns the revision. A watch from the next revision continues the list without a gap.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the next key. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<KvEntry, Status>> {
        self.entries.next().await
    }
}

impl Stream for List {
    type Item = Result<KvEntry, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.entries.poll_next_unpin(cx)
    }
}
