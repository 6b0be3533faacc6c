//! The conditional headers of RFC 9110, section 13.
//!
//! A condition is a part of the write. `If-Match` becomes a condition of the transaction
//! (`api/keys.rs`), and `If-None-Match: *` on an upload a rename that replaces nothing.
//!
//! The crate `headers` skips a malformed tag, so a write would run without its condition.

use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};

use crate::error::ApiError;

/// Value of `If-Match` or `If-None-Match`.
pub(super) enum EntityTags {
    Any,
    /// The tags without their quotes.
    Listed(Vec<Vec<u8>>),
}

impl EntityTags {
    /// Fails for a malformed header, because a write must not run without its condition.
    pub(super) fn of(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, ApiError> {
        let lines: Vec<_> = headers.get_all(name).iter().map(|line| line.as_bytes()).collect();
        match lines[..] {
            [] => return Ok(None),
            [b"*"] => return Ok(Some(Self::Any)),
            _ => {}
        }
        let list = lines.join(&b',');
        let mut tags = Vec::new();
        // A tag can contain commas, but no quotes.
        let parts: Vec<_> = list.split(|byte| *byte == b'"').collect();
        let is_gap = |gap: &[u8]| gap.iter().all(|byte| b", \t".contains(byte));
        for part in parts.chunks(2) {
            match part {
                [gap, tag]
                    if parts.len() % 2 == 1 && is_gap(gap.strip_suffix(b"W/").unwrap_or(gap)) =>
                {
                    // A weak tag never satisfies If-Match.
                    if !gap.ends_with(b"W/") || name != header::IF_MATCH {
                        tags.push(tag.to_vec());
                    }
                }
                [end] if parts.len() > 1 && is_gap(end) => {}
                _ => {
                    return Err(ApiError::invalid(format!(
                        "{name} must be * or a list of ETags in double quotes, such as \"7\""
                    )));
                }
            }
        }
        Ok(Some(Self::Listed(tags)))
    }

    fn contains(&self, tag: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Listed(tags) => tags.iter().any(|listed| listed == tag.as_bytes()),
        }
    }
}

/// Answers a read of something that exists, and adds its `ETag` and `Last-Modified`. Calls
/// `respond` only if the conditions hold.
pub(super) async fn read_if(
    headers: &HeaderMap,
    tag: &str,
    modified: Option<SystemTime>,
    respond: impl Future<Output = Result<Response, ApiError>>,
) -> Result<Response, ApiError> {
    let now = SystemTime::UNIX_EPOCH + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // A date in HTTP has whole seconds, and a server must not state one in the future.
    let modified =
        modified.map(|time| httpdate::HttpDate::from(time.min(now).max(SystemTime::UNIX_EPOCH)));
    let is_newer = |name| Some(modified? > headers.get(name)?.to_str().ok()?.parse().ok()?);
    let is_other =
        |name| Ok::<_, ApiError>(EntityTags::of(headers, &name)?.map(|tags| !tags.contains(tag)));
    if is_other(header::IF_MATCH)?.or(is_newer(header::IF_UNMODIFIED_SINCE)) == Some(true) {
        return Err(ApiError::condition_failed(
            "the content has changed, so If-Match or If-Unmodified-Since is not met: download it \
             again from the beginning",
        ));
    }
    let response = match is_other(header::IF_NONE_MATCH)?.or(is_newer(header::IF_MODIFIED_SINCE)) {
        Some(false) => StatusCode::NOT_MODIFIED.into_response(),
        _ => respond.await?,
    };
    Ok((etag(tag), modified.map(|date| [(header::LAST_MODIFIED, date.to_string())]), response)
        .into_response())
}

pub(super) fn etag(tag: impl std::fmt::Display) -> [(HeaderName, String); 1] {
    [(header::ETAG, format!("\"{tag}\""))]
}
