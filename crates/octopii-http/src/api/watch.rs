//! Watches as server-sent events.

use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use octopii::kv::{KeyRange, KeyWatch, KvChange, WatchError};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};
use utoipa::ToSchema;

use super::json::{Data, Id, parse_number};
use super::response::{EVENTS, PIECE, encode, error_event, event, streamed};
use super::url::query;
use crate::caller::{CHECK_PERIOD, Caller};
use crate::error::ApiError;

/// Interval of comments, which show both sides that the other one is alive. Each has the position
/// as its id.
const COMMENT_PERIOD: Duration = Duration::from_secs(5);

/// The data of a `change` event. It contains all changes that one revision made to the watched
/// keys.
#[derive(Serialize, ToSchema)]
pub(super) struct Change {
    revision: Id,
    events: Vec<Event>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Event {
    key: Data,
    /// Null if the key was removed.
    value: Option<Data>,
}

/// Watches keys
///
/// The stream starts with a `ready` event. A `change` event follows for each revision that changes
/// a watched key. If the watch fails, the stream ends with an `error` event.
#[utoipa::path(
    get, path = "/v1/watch", tag = "keys",
    params(
        ("prefix" = Option<String>, Query),
        ("key" = Option<String>, Query, description = "Watch one key instead of a prefix"),
        ("from" = Option<Id>, Query,
            description = "First revision to report. By default, the watch reports only future \
                changes"),
        ("Last-Event-ID" = Option<Id>, Header,
            description = "To resume a watch, send the id of the last event that you received. \
                Overrides `from`"),
    ),
    responses((status = 200, description = "An endless stream", content(("text/event-stream"))))
)]
pub(super) async fn watch(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let [prefix, key, from] = query(&uri, ["prefix", "key", "from"])?;
    let keys = match (prefix.bytes, key.bytes) {
        (prefix, None) => KeyRange::prefix(prefix.unwrap_or_default()),
        (None, Some(key)) => KeyRange::key(key),
        (Some(_), Some(_)) => {
            return Err(ApiError::invalid(
                "`prefix` and `key` cannot be combined: watch either a prefix or a key",
            ));
        }
    };
    let kv = caller.reader(std::slice::from_ref(&keys))?;
    // This also refuses the watch on a node without a quorum.
    let from = from.number()?;
    let current = kv.revision().await?;
    let last = match headers.get("last-event-id") {
        Some(id) => parse_number(id.as_bytes())
            .ok_or_else(|| ApiError::invalid("Last-Event-ID must be a revision number"))?,
        None => from.map_or(current, |from| from.saturating_sub(1)),
    };
    let ready = event("ready", Some(last), &encode(&json!({ "revision": Id(last) })));
    let watcher = WatchEventStream {
        changes: kv.watch(keys).from(last.saturating_add(1)).await?,
        caller,
        failure: None,
    };
    let events = stream::unfold(Some(watcher), async |watcher| {
        let mut watcher = watcher?;
        Some(match watcher.next_piece().await {
            Ok(piece) => (piece, Some(watcher)),
            Err(error) => (error_event(&error), None),
        })
    });
    Ok(streamed(EVENTS, stream::iter([ready.into()]).chain(events).map(Ok)))
}

struct WatchEventStream {
    caller: Caller,
    changes: KeyWatch,
    /// Error that follows the piece before it.
    failure: Option<ApiError>,
}

impl WatchEventStream {
    async fn next_piece(&mut self) -> Result<Bytes, ApiError> {
        self.failure.take().map_or(Ok(()), Err)?;
        let begun = Instant::now();
        loop {
            let next = tokio::select! {
                biased;
                () = self.caller.server_stopping() => return Err(ApiError::stopping()),
                next = self.changes.next() => Some(next),
                () = sleep(CHECK_PERIOD) => None,
            };
            // The node has applied the changes, and so every revocation before them.
            let piece = next.map(|first| self.collect(first)).transpose()?;
            self.caller.check_again().await?;
            match piece {
                Some(piece) => return self.caller.hold_response(piece),
                None if begun.elapsed() >= COMMENT_PERIOD => {
                    return Ok(
                        format!(":\nid: {}\n\n", self.changes.position().saturating_sub(1)).into()
                    );
                }
                None => {}
            }
        }
    }

    /// Returns the event for `first`, and for further changes that are ready.
    fn collect(
        &mut self,
        first: Option<Result<KvChange, WatchError>>,
    ) -> Result<Vec<u8>, ApiError> {
        let mut piece = to_event(first)?;
        while piece.len() < PIECE
            && self.failure.is_none()
            && let Some(next) = self.changes.next().now_or_never()
        {
            match to_event(next) {
                Ok(event) => piece.extend(event),
                Err(error) => self.failure = Some(error),
            }
        }
        Ok(piece)
    }
}

fn to_event(next: Option<Result<KvChange, WatchError>>) -> Result<Vec<u8>, ApiError> {
    let KvChange { revision, events } =
        next.ok_or_else(ApiError::stopping)?.map_err(|error| match error {
            WatchError::Compacted { .. } => {
                ApiError::new(axum::http::StatusCode::GONE, "compacted", error.to_string())
            }
            error => octopii::Status::from(error).into(),
        })?;
    let events = events
        .into_iter()
        .map(|event| Event { key: Data(event.key), value: event.value.map(Data) });
    Ok(event(
        "change",
        Some(revision),
        &encode(&Change { revision: Id(revision), events: events.collect() }),
    ))
}
