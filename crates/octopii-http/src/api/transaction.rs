//! Transactions.

use axum::body::Body;
use axum::http::Uri;
use axum::response::Response;
use octopii::Code;
use octopii::kv::{KeyRange, Transaction};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::json::{Data, Entry, Id, parse};
use super::response::{JSON, encode, whole};
use super::url::query;
use crate::caller::Caller;
use crate::error::ApiError;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Transaction)]
pub(super) struct Steps {
    /// Conditions to check. The `then` operations run only if all conditions are met.
    #[serde(default)]
    when: Vec<Condition>,
    /// Operations to run if all conditions are met.
    #[serde(default)]
    then: Vec<Operation>,
    /// Operations to run if any condition fails.
    #[serde(default)]
    otherwise: Vec<Operation>,
}

/// A condition on one key. Give either `revision` or `value`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Condition {
    key: Data,
    /// The key must have been last changed at this revision. 0 means that the key must not exist.
    revision: Option<Id>,
    value: Option<Data>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub(super) enum Operation {
    Put { key: Data, value: Data, lease: Option<Id> },
    Delete { key: Data },
    DeletePrefix { prefix: Data },
    DeleteAll {},
    Get { key: Data },
}

#[derive(Serialize, ToSchema)]
pub(super) struct Committed {
    revision: Id,
    /// Whether all conditions were met.
    succeeded: bool,
    /// Number of removed keys.
    deleted: u64,
    /// One item for each `get` operation that ran. An item is null if its key does not exist.
    entries: Vec<Option<Entry>>,
}

/// Checks conditions and runs operations in one atomic transaction
#[utoipa::path(
    post, path = "/v1/txn", tag = "keys",
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255)),
    request_body = Steps,
    responses((status = 200,
        description = "The transaction ran. The field `succeeded` says whether its conditions were \
            met", body = Committed))
)]
pub(super) async fn commit(caller: Caller, uri: Uri, body: Body) -> Result<Response, ApiError> {
    let [] = query(&uri, [])?;
    let body = caller.read_body(body).await?;
    let Steps { when, then, otherwise } = parse(&body)?;
    let operations = || then.iter().chain(&otherwise);
    let compared = when.iter().map(|condition| KeyRange::key(&condition.key.0));
    let keys: Vec<_> = compared.chain(operations().map(Operation::keys)).collect();
    let is_read = operations().all(|operation| matches!(operation, Operation::Get { .. }));
    // Every transaction is an entry in the log, so it needs a token that can write.
    let kv = if is_read { caller.repeatable_writer(&keys) } else { caller.writer(&keys) }?;
    let transaction = when.into_iter().try_fold(kv.transaction(), require)?;
    let transaction =
        otherwise.into_iter().fold(then.into_iter().fold(transaction, run).otherwise(), run);
    let done = transaction.commit().await?;
    let entries = done.entries.into_iter().map(|entry| entry.map(Entry::from)).collect();
    let committed = Committed {
        revision: Id(done.revision),
        succeeded: done.succeeded,
        deleted: done.deleted,
        entries,
    };
    whole(&caller.app, JSON, encode(&committed)).map_err(|error| {
        ApiError::of(Code::Unknown, format!("the transaction ran, but its result is lost: {error}"))
    })
}

impl Operation {
    fn keys(&self) -> KeyRange {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Get { key } => {
                KeyRange::key(&key.0)
            }
            Self::DeletePrefix { prefix } => KeyRange::prefix(&prefix.0),
            Self::DeleteAll {} => KeyRange::prefix(""),
        }
    }
}

fn require(
    transaction: Transaction<'_>,
    condition: Condition,
) -> Result<Transaction<'_>, ApiError> {
    match (condition.revision, condition.value) {
        (Some(revision), None) => Ok(transaction.when_revision(condition.key.0, revision.0)),
        (None, Some(value)) => Ok(transaction.when_value(condition.key.0, value.0)),
        _ => Err(ApiError::invalid("a condition must have exactly one of `revision` and `value`")),
    }
}

fn run(transaction: Transaction<'_>, operation: Operation) -> Transaction<'_> {
    match operation {
        Operation::Put { key, value, lease: None } => transaction.put(key.0, value.0),
        Operation::Put { key, value, lease: Some(lease) } => {
            transaction.put_leased(key.0, value.0, lease.0)
        }
        Operation::Delete { .. } | Operation::DeletePrefix { .. } => {
            transaction.delete_range(operation.keys())
        }
        Operation::DeleteAll {} => transaction.delete_all(),
        Operation::Get { key } => transaction.get(key.0),
    }
}
