//! Leases and locks.

use std::future::pending;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{StatusCode, Uri};
use octopii::kv::KeyRange;
use octopii::{Code, Kv};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use utoipa::ToSchema;

use super::json::{Data, Id, parse, parse_number};
use super::url::{query, tail, text_tail};
use crate::caller::{CHECK_PERIOD, Caller};
use crate::error::ApiError;

/// Longest wait of one request for a lock, in milliseconds.
const MAX_WAIT: u64 = 3_600_000;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LeaseRequest {
    /// Time to live in milliseconds.
    #[schema(minimum = 100, maximum = 86_400_000)]
    ttl_ms: u64,
}

#[derive(Serialize, ToSchema)]
pub(super) struct NewLease {
    id: Id,
    ttl_ms: u64,
}

/// Creates a lease that only the same HTTP token can use
#[utoipa::path(
    post, path = "/v1/leases", tag = "leases",
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, min_length = 1, max_length = 255)),
    request_body = LeaseRequest,
    responses((status = 200, description = "The lease", body = NewLease))
)]
pub(super) async fn grant(
    caller: Caller,
    uri: Uri,
    body: Body,
) -> Result<Json<NewLease>, ApiError> {
    let [] = query(&uri, [])?;
    let kv = caller.writer(&[])?;
    let LeaseRequest { ttl_ms } = parse(&caller.read_body(body).await?)?;
    if !(100..=86_400_000).contains(&ttl_ms) {
        return Err(ApiError::invalid("ttl_ms must be from 100 to 86400000 (0.1 s to one day)"));
    }
    Ok(Json(NewLease { id: Id(kv.grant_lease(Duration::from_millis(ttl_ms)).await?), ttl_ms }))
}

#[derive(Serialize, ToSchema)]
pub(super) struct Lease {
    id: Id,
}

/// Renews a lease, which restarts its time to live
#[utoipa::path(
    post, path = "/v1/leases/{id}/renew", tag = "leases", params(("id" = Id, Path)),
    responses((status = 200, description = "The lease is renewed", body = Lease))
)]
pub(super) async fn renew(caller: Caller, uri: Uri) -> Result<Json<Lease>, ApiError> {
    let id = lease_id(&uri)?;
    caller.repeatable_writer(&[])?.renew_lease(id).await?;
    Ok(Json(Lease { id: Id(id) }))
}

/// Revokes a lease, and removes the keys that are attached to it
#[utoipa::path(
    delete, path = "/v1/leases/{id}", tag = "leases", params(("id" = Id, Path)),
    responses((status = 200, description = "The lease is revoked", body = Lease))
)]
pub(super) async fn revoke(caller: Caller, uri: Uri) -> Result<Json<Lease>, ApiError> {
    let id = lease_id(&uri)?;
    caller.repeatable_writer(&[])?.revoke_lease(id).await?;
    Ok(Json(Lease { id: Id(id) }))
}

fn lease_id(uri: &Uri) -> Result<u64, ApiError> {
    let [] = query(uri, [])?;
    let tail = tail(uri);
    let id = parse_number(tail.strip_suffix(b"/renew").unwrap_or(&tail));
    id.ok_or_else(|| ApiError::invalid("the lease id must be a whole number"))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LockRequest {
    /// The lease that will hold the lock.
    lease: Id,
    /// How long to wait for the lock if another lease holds it, in milliseconds.
    #[serde(default)]
    #[schema(maximum = 3_600_000)]
    wait_ms: u64,
    /// The value of the lock's key while you hold the lock, with at most 4 KiB.
    value: Option<Data>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Lock {
    key: String,
    /// The fencing token: the revision at which you acquired the lock. You hold the lock as long as
    /// the `modified` revision of the lock's key equals this number.
    token: Id,
}

/// Acquires a lock
#[utoipa::path(
    post, path = "/v1/locks/{name}", tag = "leases", params(("name" = String, Path, min_length = 1)),
    request_body = LockRequest,
    responses((status = 200, description = "You have acquired the lock", body = Lock))
)]
pub(super) async fn lock(caller: Caller, uri: Uri, body: Body) -> Result<Json<Lock>, ApiError> {
    let [] = query(&uri, [])?;
    let name = text_tail(&uri)?;
    let key = format!("locks/{name}");
    let kv = caller.repeatable_writer(&[KeyRange::key(&key)])?;
    let LockRequest { lease, wait_ms, value } = parse(&caller.read_body(body).await?)?;
    let value = value.map(|value| value.0).unwrap_or_default();
    if wait_ms > MAX_WAIT {
        return Err(ApiError::invalid(format!(
            "wait_ms must be at most {MAX_WAIT}: repeat the request to wait longer"
        )));
    }
    let wait = Duration::from_millis(wait_ms);
    let token = tokio::select! {
        token = acquire(&caller, &kv, &name, &value, lease.0, wait) => token?,
        () = caller.server_stopping() => return Err(may_hold(ApiError::stopping())),
    };
    let held = || {
        ApiError::new(
            StatusCode::CONFLICT,
            "lock_held",
            "another lease holds the lock, and did not release it within wait_ms (default: 0): try \
             again, or wait longer",
        )
    };
    Ok(Json(Lock { key, token: Id(token.ok_or_else(held)?) }))
}

/// Returns the fencing token, or `None` if another lease still has the lock after `wait`.
async fn acquire(
    caller: &Caller,
    kv: &Kv,
    name: &str,
    value: &[u8],
    lease: u64,
    wait: Duration,
) -> Result<Option<u64>, ApiError> {
    // A refusal would cost the lease the place in the queue that it has from a request to another
    // node.
    let must_queue = !wait.is_zero()
        && kv.entry(format!("locks/{name}")).await?.1.is_some_and(|lock| lock.lease != Some(lease));
    if !must_queue {
        // A lock that the lease has from an earlier request must not be passed on below.
        let token = kv.lock_by_lease_until(name, value, lease, Duration::ZERO, pending()).await?;
        if token.is_some() || wait.is_zero() {
            return Ok(token);
        }
    }
    let refused = async {
        while caller.check_again().await.is_ok() {
            sleep(CHECK_PERIOD).await;
        }
    };
    let token =
        kv.lock_by_lease_until(name, value, lease, wait, refused).await.map_err(may_hold)?;
    let checked = caller.check_again().await;
    if let (Err(_), Some(token)) = (&checked, token) {
        // The caller cannot free the lock any more.
        caller.app.node.kv().unlock(name, lease, token).await.map_err(may_hold)?;
    }
    checked.map(|()| token).map_err(may_hold)
}

/// Replaces the errors that promise that nothing was changed.
fn may_hold(error: impl Into<ApiError>) -> ApiError {
    let error = error.into();
    match error.status {
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => ApiError::of(
            Code::Unknown,
            format!(
                "you may or may not have acquired the lock: retry the request to find out ({error})"
            ),
        ),
        _ => error,
    }
}

#[derive(Serialize, ToSchema)]
pub(super) struct Unlocked {
    key: String,
}

/// Releases a lock, provided that the given lease holds it with the given fencing token
#[utoipa::path(
    delete, path = "/v1/locks/{name}", tag = "leases",
    params(("name" = String, Path, min_length = 1), ("lease" = Id, Query), ("token" = Id, Query)),
    responses((status = 200,
        description = "The lock was released. You also get 200 if the lease or the fencing token \
            does not match, but then the lock is left as it is", body = Unlocked))
)]
pub(super) async fn unlock(caller: Caller, uri: Uri) -> Result<Json<Unlocked>, ApiError> {
    let [lease, token] = query(&uri, ["lease", "token"])?;
    let name = text_tail(&uri)?;
    let (lease, token) = lease.number()?.zip(token.number()?).ok_or_else(|| {
        ApiError::invalid(
            "the lease or the fencing token is missing: add ?lease=LEASE_ID&token=FENCING_TOKEN \
             to the URL",
        )
    })?;
    let key = format!("locks/{name}");
    caller.repeatable_writer(&[KeyRange::key(&key)])?.unlock(&name, lease, token).await?;
    Ok(Json(Unlocked { key }))
}
