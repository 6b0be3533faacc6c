//! The header `Octopii-Revision`, which keeps a client from going back to the cluster from before a
//! restore.
//!
//! Tokens cannot do that, because a backup contains them. But a restore or a recovery skips far
//! ahead in the revisions.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use octopii::Code;

use crate::app::AppState;
use crate::error::ApiError;

const HEADER: &str = "octopii-revision";

/// Refuses a request whose sender has seen a revision that this cluster has not reached.
pub(crate) async fn check(app: &AppState, headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(seen) = headers.get(HEADER) else { return Ok(()) };
    let seen: Option<u64> = seen.to_str().ok().and_then(|seen| seen.parse().ok());
    let seen =
        seen.ok_or_else(|| ApiError::invalid("Octopii-Revision must be a revision number"))?;
    // A member that only lags behind catches up for the read.
    if app.node.applied_revision() < Some(seen) && app.node.cluster_revision().await? < seen {
        let message = format!(
            "the client has already seen revision {seen} (header Octopii-Revision), but this \
             node's cluster is at an older revision: the node may belong to the old cluster from \
             before a restore or recovery. If so, stop the node"
        );
        return Err(ApiError::of(Code::Unavailable, message));
    }
    Ok(())
}

/// Adds the revision to an answer of the store. Other errors can come from a cluster that does not
/// know the token.
pub(crate) async fn add(State(app): State<Arc<AppState>>, mut response: Response) -> Response {
    if matches!(response.status().as_u16(), 200..400 | 404 | 412)
        && let Some(revision) = app.node.applied_revision()
    {
        response.headers_mut().insert(HEADER, revision.into());
    }
    response
}
