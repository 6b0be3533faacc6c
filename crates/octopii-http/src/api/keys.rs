//! Single keys and lists.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use octopii::kv::{Committed, KeyRange, List, Transaction};
use octopii::{Code, Kv};
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;
use utoipa::ToSchema;

use super::conditions::{EntityTags, etag, read_if};
use super::json::{Entry, Id, parse_number};
use super::response::{BINARY, JSON, PIECE, encode, streamed, whole};
use super::url::{query, tail};
use crate::app::AppState;
use crate::caller::Caller;
use crate::error::ApiError;

#[derive(Serialize, ToSchema)]
pub(super) struct Found {
    /// Revision of the key-value store at the time of the read.
    revision: Id,
    #[serde(flatten)]
    entry: Entry,
}

/// Reads a key
#[utoipa::path(
    get, path = "/v1/kv/{key}", tag = "keys", operation_id = "get_key",
    params(("key" = String, Path, min_length = 1), ("raw" = Option<bool>, Query,
        description = "Return the value as raw bytes, instead of JSON")),
    responses((status = 200, description = "The key", content((Found = "application/json"), ("application/octet-stream"))))
)]
pub(super) async fn get(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let key = tail(&uri);
    let [raw] = query(&uri, ["raw"])?;
    let is_raw = raw.flag()?;
    let (revision, entry) = caller.reader(&[KeyRange::key(&key)])?.entry(key).await?;
    let entry = entry.ok_or_else(|| ApiError::of(Code::NotFound, "there is no such key"))?;
    let tag = entry.modified.to_string();
    let respond = async move {
        match is_raw {
            true => whole(&caller.app, BINARY, entry.value),
            false => whole(
                &caller.app,
                JSON,
                encode(&Found { revision: Id(revision), entry: entry.into() }),
            ),
        }
    };
    read_if(&headers, &tag, None, respond).await
}

#[derive(Serialize, ToSchema)]
pub(super) struct Written {
    revision: Id,
}

/// Stores the request body as the value of a key
#[utoipa::path(
    put, path = "/v1/kv/{key}", tag = "keys", operation_id = "put_key",
    params(
        ("key" = String, Path, min_length = 1),
        ("lease" = Option<Id>, Query, description = "Attach the key to this lease, so that it is removed when the lease expires or is revoked"),
        ("if_revision" = Option<Id>, Query, description = "Set the key only if it was last changed at this revision. With 0, set the key only if it does not exist yet"),
        ("If-Match" = Option<String>, Header, nullable = false, description = "Proceed only if the key has one of these ETags. With *, proceed only if the key exists"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "Proceed only if the key has none of these ETags. With *, proceed only if the key does not exist"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255),
        ("Allow-Empty" = Option<bool>, Header, nullable = false, description = "Accept an empty body as the value"),
    ),
    request_body(content(("application/octet-stream"))),
    responses((status = 200, description = "The key is set", body = Written))
)]
pub(super) async fn put(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let key = tail(&uri);
    let [lease, if_revision] = query(&uri, ["lease", "if_revision"])?;
    // Unlike a parameter, a header is ignored by nodes of 0.1.6.
    let may_be_empty = headers.get("allow-empty").is_some_and(|value| value == "true");
    let lease = lease.number()?;
    let precondition = RevisionPrecondition::of(&headers, if_revision.number()?)?;
    let kv = caller.writer(&[KeyRange::key(&key)])?;
    let value = caller.read_body(body).await?;
    // A program that has failed leaves an empty pipe.
    if value.is_empty() && !may_be_empty {
        return Err(ApiError::invalid(
            "the body is empty, so the key was not set: for an empty value, add the header \
             `Allow-Empty: true`",
        ));
    }
    let putting = precondition.commit(&caller, &kv, &key, |change| match lease {
        Some(lease) => change.put_leased(&key, &*value, lease),
        None => change.put(&key, &*value),
    });
    let revision = putting.await?.revision;
    Ok((etag(revision), Json(Written { revision: Id(revision) })).into_response())
}

#[derive(Serialize, ToSchema)]
pub(super) struct Deleted {
    revision: Id,
    /// Number of removed keys.
    deleted: u64,
}

impl From<Committed> for Deleted {
    fn from(committed: Committed) -> Self {
        Self { revision: Id(committed.revision), deleted: committed.deleted }
    }
}

/// Removes a key if it exists
#[utoipa::path(
    delete, path = "/v1/kv/{key}", tag = "keys", operation_id = "delete_key",
    params(
        ("key" = String, Path, min_length = 1),
        ("if_revision" = Option<Id>, Query, description = "Remove the key only if it was last changed at this revision"),
        ("If-Match" = Option<String>, Header, nullable = false, description = "Proceed only if the key has one of these ETags. With *, proceed only if the key exists"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "Proceed only if the key has none of these ETags. With *, proceed only if the key does not exist"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255),
    ),
    responses((status = 200, description = "The key does not exist any more", body = Deleted))
)]
pub(super) async fn delete(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Deleted>, ApiError> {
    let key = tail(&uri);
    let [if_revision] = query(&uri, ["if_revision"])?;
    let kv = caller.writer(&[KeyRange::key(&key)])?;
    let precondition = RevisionPrecondition::of(&headers, if_revision.number()?)?;
    Ok(Json(precondition.commit(&caller, &kv, &key, |change| change.delete(&key)).await?.into()))
}

/// Revisions that a key must have, and must not have, for a write. An absent key has the
/// revision 0.
struct RevisionPrecondition {
    one_of: Option<Vec<u64>>,
    none_of: Vec<u64>,
}

impl RevisionPrecondition {
    fn of(headers: &HeaderMap, if_revision: Option<u64>) -> Result<Self, ApiError> {
        // No key has an ETag that begins with 0.
        let revisions = |tags: Vec<Vec<u8>>| -> Vec<u64> {
            tags.iter()
                .filter(|tag| !tag.starts_with(b"0"))
                .filter_map(|tag| parse_number(tag))
                .collect()
        };
        let mut lists = Vec::from_iter(if_revision.map(|revision| vec![revision]));
        let mut none_of = Vec::new();
        match EntityTags::of(headers, &header::IF_MATCH)? {
            Some(EntityTags::Any) => none_of.push(0),
            Some(EntityTags::Listed(tags)) => lists.push(revisions(tags)),
            None => {}
        }
        match EntityTags::of(headers, &header::IF_NONE_MATCH)? {
            Some(EntityTags::Any) => lists.push(vec![0]),
            Some(EntityTags::Listed(tags)) => none_of.extend(revisions(tags)),
            None => {}
        }
        let mut one_of = lists.pop();
        if let Some(one_of) = &mut one_of {
            one_of.retain(|revision| {
                !none_of.contains(revision) && lists.iter().all(|list| list.contains(revision))
            });
        }
        Ok(Self { one_of, none_of })
    }

    /// Makes the change in a transaction that also checks the revision of `key`.
    async fn commit<'a>(
        self,
        caller: &Caller,
        kv: &'a Kv,
        key: &[u8],
        change: impl FnOnce(Transaction<'a>) -> Transaction<'a>,
    ) -> Result<Committed, ApiError> {
        let mut failure = ApiError::condition_failed(
            "the key does not meet the condition in If-Match, If-None-Match or if_revision: read \
             the key again to get its current revision",
        );
        let (steps, is_negated) = match (self.one_of.as_deref(), &self.none_of[..]) {
            (None, []) => (kv.transaction(), false),
            (None, [revision]) => {
                (kv.transaction().when_revision(key, *revision).otherwise(), true)
            }
            (Some([revision]), _) => (kv.transaction().when_revision(key, *revision), false),
            (Some([]), _) => return Err(failure),
            // The command would depend on the read below, so the store would not recognize its
            // repetition.
            _ if caller.has_idempotency_key() => {
                return Err(ApiError::invalid(
                    "a request with an Idempotency-Key can have only one ETag in If-Match or \
                     If-None-Match",
                ));
            }
            (one_of, none_of) => {
                let current = kv.entry(key).await?.1.map_or(0, |entry| entry.modified);
                if none_of.contains(&current)
                    || one_of.is_some_and(|one_of| !one_of.contains(&current))
                {
                    return Err(failure);
                }
                failure = ApiError::of(
                    Code::Aborted,
                    "another write changed the key while this request was running: try again",
                );
                (kv.transaction().when_revision(key, current), false)
            }
        };
        Some(change(steps).commit().await?)
            .filter(|done| done.succeeded != is_negated)
            .ok_or(failure)
    }
}

/// Removes all keys with a prefix, or every key
///
/// If there are too many keys for one transaction, they are removed in several steps. With an
/// Idempotency-Key header, such a large deletion is refused instead.
#[utoipa::path(
    delete, path = "/v1/kv", tag = "keys",
    params(
        ("prefix" = Option<String>, Query, min_length = 1),
        ("all" = Option<bool>, Query, description = "Remove every key, instead of a prefix"),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255),
    ),
    responses((status = 200, description = "The keys are removed", body = Deleted))
)]
pub(super) async fn delete_prefix(caller: Caller, uri: Uri) -> Result<Json<Deleted>, ApiError> {
    let [prefix, all] = query(&uri, ["prefix", "all"])?;
    let is_all = all.bytes.as_deref() == Some(b"true");
    let prefix = prefix.bytes.unwrap_or_default();
    // An empty prefix often comes from a variable that is not set.
    if prefix.is_empty() != is_all {
        return Err(ApiError::invalid(
            "nothing was removed: add a key to the path, or ?prefix=PREFIX with a prefix that is \
             not empty. To remove every key, send only ?all=true",
        ));
    }

    let keys = KeyRange::prefix(prefix);
    let kv = caller.writer(std::slice::from_ref(&keys))?;
    if caller.has_idempotency_key() {
        let steps = kv.transaction();
        let deletion = if is_all { steps.delete_all() } else { steps.delete_range(keys) };
        return Ok(Json(deletion.commit().await?.into()));
    }
    let done = if is_all { kv.delete_all().await? } else { kv.delete_range(keys).await? };
    Ok(Json(Deleted { revision: Id(done.revision), deleted: done.deleted }))
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON that `Listing` writes piece by piece")]
pub(super) struct Entries {
    revision: Id,
    entries: Vec<Entry>,
    /// True if `limit` cut the list short. To get the next page, pass the last key as `after`.
    more: bool,
}

/// Lists keys in sorted order, as a snapshot of one revision
#[utoipa::path(
    get, path = "/v1/kv", tag = "keys", operation_id = "list_keys",
    params(
        ("prefix" = Option<String>, Query),
        ("after" = Option<String>, Query, description = "Start after this key"),
        ("limit" = Option<u32>, Query, description = "Maximum number of keys"),
    ),
    responses((status = 200, description = "The keys", body = Entries))
)]
pub(super) async fn list(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let [prefix, after, limit] = query(&uri, ["prefix", "after", "limit"])?;
    let mut keys = KeyRange::prefix(prefix.bytes.unwrap_or_default());
    let left = limit.number()?.unwrap_or(u64::MAX);
    let kv = caller.reader(std::slice::from_ref(&keys))?;
    if let Some(next) = after.bytes.and_then(|after| KeyRange::key(after).end) {
        keys.start = keys.start.max(next);
    }
    let busy = |_| {
        ApiError::of(
            Code::ResourceExhausted,
            "this node is serving too many list requests: try again later",
        )
    };
    let _slot = Arc::clone(&caller.app.lists).try_acquire_owned().map_err(busy)?;
    // One further key tells whether there are more.
    let list = kv.list_first(keys, left.saturating_add(1).try_into().unwrap_or(usize::MAX)).await?;
    let head = Bytes::from(format!(r#"{{"revision":"{}","entries":["#, list.revision()));
    let listing = KeyListStream { app: caller.app, list, left, separator: b"", _slot };
    let pieces = stream::try_unfold(Some(listing), async |listing| match listing {
        Some(listing) => listing.next_piece().await.map(Some),
        None => Ok(None),
    });
    Ok(streamed(JSON, stream::iter([Ok(head)]).chain(pieces)))
}

struct KeyListStream {
    app: Arc<AppState>,
    list: List,
    left: u64,
    separator: &'static [u8],
    _slot: OwnedSemaphorePermit,
}

impl KeyListStream {
    /// Returns a piece of the response, and the rest if there is any.
    async fn next_piece(mut self) -> Result<(Bytes, Option<Self>), ApiError> {
        let mut piece = Vec::new();
        while piece.len() < PIECE {
            match self.list.next().await.transpose()? {
                Some(entry) if self.left > 0 => {
                    piece.extend(std::mem::replace(&mut self.separator, b","));
                    piece.extend(encode(&Entry::from(entry)));
                    self.left -= 1;
                }
                further => {
                    piece.extend(format!(r#"],"more":{}}}"#, further.is_some()).as_bytes());
                    return Ok((piece.into(), None));
                }
            }
        }
        Ok((self.app.memory.hold(piece)?, Some(self)))
    }
}
