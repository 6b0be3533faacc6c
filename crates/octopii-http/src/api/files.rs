//! Uploads to the inbox, and downloads of shared files.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;

use axum::Json;
use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use octopii::identity::Right;
use octopii::internal::Download;
use octopii::transfer::{
    Digest, FailureCode, Location, Refusal, SharedFile, SharedKind, decode_name, encode_name,
};
use octopii::{Code, Status};
use octopii_sha256::internal::Sha256;
use serde::Serialize;
use utoipa::ToSchema;

use super::conditions::{EntityTags, read_if};
use super::json::{Data, parse_number};
use super::response::{BINARY, JSON, encode, streamed};
use super::url::{query, tail};
use crate::caller::Caller;
use crate::error::ApiError;

#[derive(Serialize, ToSchema)]
pub(super) struct Uploaded {
    /// Name under which the node has stored the file.
    name: Data,
    size: u64,
    sha256: String,
}

/// Uploads a file to the inbox, the node's directory for incoming files
#[utoipa::path(
    put, path = "/v1/inbox/{name}", tag = "files",
    params(
        ("name" = String, Path, min_length = 1),
        ("sha256" = Option<String>, Query, pattern = "^[0-9a-fA-F]{64}$", description = "Reject the upload unless it has this SHA-256"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "With *, accept the upload only if no file with this name exists"),
    ),
    request_body(content(("application/octet-stream"))),
    responses((status = 201, description = "The file is stored and synced to disk", body = Uploaded))
)]
pub(super) async fn upload(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Uploaded>), ApiError> {
    let guest = caller.guest(Right::SendFiles)?;
    let name = tail(&uri);
    let [sha256] = query(&uri, ["sha256"])?;
    let parse = |hex: Vec<u8>| str::from_utf8(&hex).ok()?.parse::<Digest>().ok();
    let parse =
        |hex| parse(hex).ok_or_else(|| ApiError::invalid("sha256 must have 64 hexadecimal digits"));
    let digest = sha256.bytes.map(parse).transpose()?;
    let size = body.size_hint().exact();
    let incomplete =
        |e| Refusal::new(FailureCode::SizeMismatch, format!("the body is incomplete: {e}"));
    let content = body.into_data_stream().map_err(incomplete);
    if EntityTags::of(&headers, &header::IF_MATCH)?.is_some() {
        return Err(ApiError::condition_failed("uploads do not support If-Match: remove it"));
    }
    // An upload ignores an ETag in `If-None-Match`. Only `*` is a condition.
    let must_be_new =
        matches!(EntityTags::of(&headers, &header::IF_NONE_MATCH)?, Some(EntityTags::Any));
    let uploading = guest.upload(must_be_new, to_path(&name)?, size, digest, content);
    let received = uploading.await.map_err(|refusal| match refusal.code {
        FailureCode::Exists if must_be_new => ApiError::condition_failed(refusal.message),
        _ => refused(refusal),
    })?;
    let name = match &received.location {
        Location::File(path) => path.file_name().unwrap_or_default().as_bytes().to_vec(),
        Location::Memory(_) => name,
    };
    Ok((
        StatusCode::CREATED,
        Json(Uploaded {
            name: Data(name),
            size: received.size,
            sha256: received.digest.to_string(),
        }),
    ))
}

fn refused(Refusal { code, message, .. }: Refusal) -> ApiError {
    let code = match code {
        FailureCode::TooLarge => {
            return ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message);
        }
        FailureCode::StorageFull => {
            return ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "storage_full", message);
        }
        FailureCode::DigestMismatch => {
            return ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "digest_mismatch", message);
        }
        FailureCode::Stalled => {
            return ApiError::new(StatusCode::REQUEST_TIMEOUT, "timeout", message);
        }
        FailureCode::BadName | FailureCode::SizeMismatch => Code::InvalidArgument,
        FailureCode::Exists | FailureCode::Skipped => Code::AlreadyExists,
        FailureCode::Busy => Code::ResourceExhausted,
        FailureCode::ShuttingDown => Code::Unavailable,
        FailureCode::Io => Code::Internal,
        _ => Code::PermissionDenied,
    };
    ApiError::of(code, message)
}

/// Converts a path to the form of [`encode_name`]. The node checks it again, and follows no links.
fn to_path(path: &[u8]) -> Result<String, ApiError> {
    if path.split(|byte| *byte == b'/').any(|name| name == b".." || name.len() > 255)
        || path.contains(&0)
        || path.len() > 4000
    {
        return Err(ApiError::invalid(
            "a path cannot contain a `..` component or a NUL byte, and is limited to 4000 bytes \
             in total and 255 bytes per component",
        ));
    }
    Ok(encode_name(OsStr::from_bytes(path)))
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON that `ls` writes piece by piece")]
pub(super) struct Files {
    entries: Vec<File>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct File {
    name: Data,
    /// `file`, `directory`, `link` or `special`.
    kind: &'static str,
    size: u64,
    /// Modification time, as a Unix timestamp in seconds.
    modified: i64,
}

impl From<SharedFile> for File {
    fn from(SharedFile { name, kind, size, modified }: SharedFile) -> Self {
        let kind = match kind {
            SharedKind::File => "file",
            SharedKind::Directory => "directory",
            SharedKind::Link => "link",
            SharedKind::Special => "special",
        };
        Self { name: Data(decode_name(&name).as_bytes().to_vec()), kind, size, modified }
    }
}

/// Lists the contents of a shared directory, or all shared directories if you omit `path`
#[utoipa::path(
    get, path = "/v1/ls", tag = "files", params(("path" = Option<String>, Query)),
    responses((status = 200, description = "The entries", body = Files))
)]
pub(super) async fn ls(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let [path] = query(&uri, ["path"])?;
    let pages =
        caller.reading_guest()?.list_shared(to_path(&path.bytes.unwrap_or_default())?).await?;
    Ok(entries("", pages, File::from))
}

/// Streams an object with the array `entries` behind other `fields`, each of which ends with a
/// comma.
pub(super) fn entries<T: 'static, U: Serialize + 'static>(
    fields: &str,
    pages: BoxStream<'static, Result<Vec<T>, Status>>,
    convert: fn(T) -> U,
) -> Response {
    let mut separator = &b""[..];
    let pages = pages.err_into().map_ok(move |page| {
        let entry = |it| [std::mem::replace(&mut separator, b","), &encode(&convert(it))].concat();
        page.into_iter().flat_map(entry).collect::<Bytes>()
    });
    let text = |text: String| stream::iter([Ok(Bytes::from(text))]);
    streamed(
        JSON,
        text(format!(r#"{{{fields}"entries":["#)).chain(pages).chain(text("]}".to_owned())),
    )
}

async fn open(caller: &Caller, uri: &Uri) -> Result<Download, ApiError> {
    let [] = query(uri, [])?;
    let guest = caller.reading_guest()?;
    Ok(guest.open_shared(to_path(&tail(uri))?).await?)
}

/// Downloads a shared file
#[utoipa::path(
    get, path = "/v1/files/{path}", tag = "files",
    params(
        ("path" = String, Path, min_length = 1),
        ("Range" = Option<String>, Header, nullable = false, description = "A single byte range, such as bytes=100-"),
        ("If-Range" = Option<String>, Header, nullable = false, description = "Apply the Range header only if the file has this ETag. Otherwise, return the whole file"),
        ("If-Match" = Option<String>, Header, nullable = false, description = "Return the file only if it has one of these ETags"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "You get 304 if \
            the current ETag is one of these"),
    ),
    responses(
        (status = 200, description = "The file", content(("application/octet-stream"))),
        (status = 206, description = "The requested range", content(("application/octet-stream"))),
        (status = 304, description = "Not modified: the client already has this version of the file"),
    )
)]
pub(super) async fn download(
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let file = open(&caller, &uri).await?;
    let tag = file.version();
    read_if(&headers, &tag, Some(file.modified()), async {
        Ok(content(file, &tag, &method, &headers))
    })
    .await
}

pub(super) fn content(file: Download, tag: &str, method: &Method, headers: &HeaderMap) -> Response {
    // A date in If-Range never matches, because a file can change twice within its second.
    let etag = format!("\"{tag}\"");
    let size = file.size();
    let is_same = headers.get(header::IF_RANGE).is_none_or(|known| *known == etag);
    let part = match headers.get(header::RANGE) {
        Some(range) if is_same && method == Method::GET => {
            range.to_str().ok().and_then(|range| parse_range(range, size))
        }
        _ => None,
    };
    if part.as_ref().is_some_and(Range::is_empty) {
        let error = ApiError::new(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "invalid_range",
            format!("the requested range is outside the file, which has {size} bytes"),
        );
        return ([(header::CONTENT_RANGE, format!("bytes */{size}"))], error).into_response();
    }
    let status = if part.is_some() { StatusCode::PARTIAL_CONTENT } else { StatusCode::OK };
    let described = part.as_ref().map(|part| {
        (header::CONTENT_RANGE, format!("bytes {}-{}/{size}", part.start, part.end - 1))
    });
    let range = part.unwrap_or(0..size);
    let length = (header::CONTENT_LENGTH, (range.end - range.start).to_string());
    let headers =
        [(header::ACCEPT_RANGES, "bytes".to_owned()), length].into_iter().chain(described);
    (status, AppendHeaders(headers), streamed(BINARY, file.read(range).err_into())).into_response()
}

/// Returns `None` for several ranges and for a malformed one. HTTP then requires the whole file.
pub(super) fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    let number = |digits: &str| parse_number(digits.as_bytes());
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(number(suffix)?)..size),
        (first, "") => Some(number(first)?..size),
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

#[derive(Serialize, ToSchema)]
pub(super) struct Hashed {
    size: u64,
    sha256: String,
}

/// Computes the SHA-256 of a shared file
#[utoipa::path(
    get, path = "/v1/sha256/{path}", tag = "files", params(("path" = String, Path, min_length = 1)),
    responses((status = 200, description = "The SHA-256 of the file. The ETag header identifies the version of the file that was hashed", body = Hashed))
)]
pub(super) async fn sha256(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let file = open(&caller, &uri).await?;
    read_if(&headers, &file.version(), Some(file.modified()), hash(&caller, file)).await
}

async fn hash(caller: &Caller, file: Download) -> Result<Response, ApiError> {
    let size = file.size();
    let hash = |mut hasher: Sha256, piece: Bytes| {
        let executor = caller.executor().clone();
        let hashing = move || {
            hasher.update(&piece);
            hasher
        };
        async move { Ok(executor.blocking(hashing).await) }
    };
    let digest = Digest(file.read(0..size).try_fold(Sha256::new(), hash).await?.digest());
    Ok(Json(Hashed { size, sha256: digest.to_string() }).into_response())
}
