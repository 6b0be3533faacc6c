//! Releases, their status, and the files of their versions.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;

use axum::http::{HeaderMap, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use octopii::internal::{self, HeldVersion, ManifestEntryKind};
use octopii::transfer::Digest;
use percent_encoding::percent_decode_str;
use serde::Serialize;
use utoipa::ToSchema;

use super::conditions::read_if;
use super::files::{content, entries};
use super::json::{Data, parse_number};
use super::response::{BINARY, JSON, encode, streamed, whole};
use super::url::query;
use crate::caller::Caller;
use crate::error::ApiError;

const FOLLOWING_FILES: &str = "octopii-following-files";

#[derive(Serialize, ToSchema)]
pub(super) struct ReleaseList {
    #[schema(value_type = Vec<Release>)]
    releases: Vec<octopii::release::Release>,
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON of the library's type")]
pub(super) struct Release {
    name: String,
    current: Option<u64>,
    /// The version that `octopii release undo` would roll back to.
    previous: Option<u64>,
    /// The version that followers download and check, but do not switch to yet.
    staged: Option<u64>,
    /// The last version that is known to work: it became the current version, and the `--exec`
    /// command of at least one follower succeeded for it.
    last_good: Option<u64>,
    /// How many of the newest versions the cluster retains.
    keep: u16,
    /// The latest rollout. A rollout switches the followers to a version in batches.
    rollout: Option<Rollout>,
    /// `running` while the followers roll back in batches, and `paused` while most of them are out
    /// of contact. Null if no rollback is open.
    rollback: Option<String>,
    /// The versions of the release, oldest first.
    versions: Vec<Version>,
    /// The followers of the release. Always empty in the response of `GET /v1/releases`.
    followers: Vec<Follower>,
    /// Maps each member's node id to the disk space, in bytes, that is still used by abandoned
    /// transfers and deleted versions.
    leftovers: BTreeMap<String, u64>,
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON of the library's type")]
pub(super) struct Rollout {
    version: u64,
    /// `running`, `halted`, `undone`, `cancelled` or `done`.
    state: String,
    /// Number of followers in a batch.
    batch: u32,
    undo_on_failure: bool,
    /// If the rollout halted or was rolled back: which follower failed, and with what error.
    reason: Option<String>,
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON of the library's type")]
pub(super) struct Version {
    version: u64,
    /// False while the version is still being published. You can download it only once this is
    /// true.
    committed: bool,
    digest: String,
    files: u64,
    bytes: u64,
    /// Creation time, as a Unix timestamp in seconds.
    created: u64,
    /// Who published the version. The publisher supplies this name, and it is not verified.
    publisher: Option<String>,
    /// Node id in the certificate of the publisher.
    publisher_node: Option<u64>,
    note: Option<String>,
    /// Node ids of the members that have a verified copy of this version on disk.
    holders: Vec<u64>,
    /// Why members failed to get a copy of this version, as a map from node id to error message.
    errors: BTreeMap<String, String>,
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON of the library's type")]
pub(super) struct Follower {
    label: String,
    node: u64,
    current: Option<u64>,
    /// Whether the follower's `--exec` command has succeeded for the version in `current`.
    ready: bool,
    staged: Option<u64>,
    error: Option<String>,
    /// Whether the follower takes part in the batches of a rollout. Always true.
    takes_turns: bool,
    /// True if a rollout or rollback has reached this follower's batch, and the follower has not
    /// yet confirmed that it has switched versions.
    has_turn: bool,
    /// Why a rollout or a rollback is waiting for this follower. `download`: it is downloading the
    /// version. `check`: it is running `--check`. `preparation`: it is downloading or checking, but
    /// has not reported which. `command`: it is running `--exec`. `silence`: it has not responded.
    delay: Option<String>,
    /// Disk space on this follower, in bytes, that is still used by abandoned downloads and deleted
    /// versions.
    leftovers: u64,
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "describes the JSON that `list_version` writes piece by piece")]
pub(super) struct Manifest {
    version: u64,
    digest: String,
    /// Each directory is listed before the entries inside it.
    entries: Vec<ManifestEntry>,
}

#[derive(Serialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(super) enum ManifestEntry {
    Directory { path: Data, mode: u32 },
    File { path: Data, mode: u32, size: u64, sha256: String },
    Link { path: Data, target: Data },
}

fn describe(entry: internal::ManifestEntry) -> ManifestEntry {
    let path = Data(entry.path().as_os_str().as_bytes().to_vec());
    match entry.kind {
        ManifestEntryKind::Directory { mode } => ManifestEntry::Directory { path, mode },
        ManifestEntryKind::File { mode, size, digest } => {
            ManifestEntry::File { path, mode, size, sha256: Digest(digest).to_string() }
        }
        ManifestEntryKind::Link(target) => ManifestEntry::Link { path, target: Data(target) },
    }
}

/// Returns the name, the version and the path behind `/v1/releases/`. Missing ones are empty.
fn parts(uri: &Uri) -> Result<(String, Vec<u8>, Vec<u8>), ApiError> {
    let [] = query(uri, [])?;
    let mut parts = uri.path().splitn(6, '/').skip(3);
    let mut next = || percent_decode_str(parts.next().unwrap_or_default()).collect::<Vec<_>>();
    Ok((String::from_utf8_lossy(&next()).into_owned(), next(), next()))
}

async fn open(caller: &Caller, uri: &Uri) -> Result<(HeldVersion, Vec<u8>), ApiError> {
    let (name, version, path) = parts(uri)?;
    let invalid =
        || ApiError::invalid("the release version in the URL must be a number or `current`");
    let version =
        (version != b"current").then(|| parse_number(&version).ok_or_else(invalid)).transpose()?;
    Ok((caller.open_version(&name, version, &path).await?, path))
}

/// Lists the releases that the token can read
#[utoipa::path(
    get, path = "/v1/releases", tag = "releases",
    responses((status = 200,
        description = "The releases. The `followers` field of each release is left empty",
        body = ReleaseList))
)]
pub(super) async fn list_releases(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let [] = query(&uri, [])?;
    whole(&caller.app, JSON, encode(&ReleaseList { releases: caller.releases().await? }))
}

/// Describes a release, with its versions and its followers (the processes that deploy it)
#[utoipa::path(
    get, path = "/v1/releases/{name}", tag = "releases", params(("name" = String, Path, min_length = 1)),
    responses((status = 200, description = "The release", body = Release))
)]
pub(super) async fn release_status(caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    whole(&caller.app, JSON, encode(&caller.release(&parts(&uri)?.0).await?))
}

/// Lists the files, directories and symlinks in a version of a release
///
/// The version is a number, or `current`.
#[utoipa::path(
    get, path = "/v1/releases/{name}/{version}", tag = "releases",
    params(
        ("name" = String, Path, min_length = 1),
        ("version" = String, Path, pattern = "^(current|[0-9]+)$"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "You get 304 if \
            the current ETag is one of these"),
    ),
    responses(
        (status = 200, description = "The entries", body = Manifest),
        (status = 304, description = "Not modified: the ETag matches If-None-Match"),
    )
)]
pub(super) async fn list_version(
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (held, _) = open(&caller, &uri).await?;
    let fields = format!(r#""version":{},"digest":"{}","#, held.version(), held.digest());
    read_if(&headers, &tag(&held), None, async {
        Ok(entries(&fields, held.list().await?, describe))
    })
    .await
}

/// Downloads one file from a version of a release
#[utoipa::path(
    get, path = "/v1/releases/{name}/{version}/{path}", tag = "releases",
    params(
        ("name" = String, Path, min_length = 1),
        ("version" = String, Path, pattern = "^(current|[0-9]+)$"),
        ("path" = String, Path, min_length = 1),
        ("Range" = Option<String>, Header, nullable = false, description = "A single byte range, such as bytes=100-"),
        ("Octopii-Following-Files" = Option<u32>, Header, nullable = false, description = "Append the contents of up to this many further regular files, in the byte order of their paths, and ignore the other headers. The node can append fewer files, or none, so compare the length with the sizes in the file list"),
        ("If-Range" = Option<String>, Header, nullable = false, description = "Apply the Range header only if the version has this ETag. Otherwise, return the whole file"),
        ("If-Match" = Option<String>, Header, nullable = false, description = "Return the file only if the version has one of these ETags"),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "You get 304 if \
            the current ETag is one of these"),
    ),
    responses(
        (status = 200, description = "The file", content(("application/octet-stream"))),
        (status = 206, description = "The requested range", content(("application/octet-stream"))),
        (status = 304, description = "Not modified: the ETag matches If-None-Match"),
    )
)]
pub(super) async fn download_from_version(
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (held, path) = open(&caller, &uri).await?;
    if let Some(count) = headers.get(FOLLOWING_FILES) {
        let invalid = || ApiError::invalid("Octopii-Following-Files must be a number of files");
        let count = parse_number(count.as_bytes()).ok_or_else(invalid)?;
        let count = count.try_into().unwrap_or(usize::MAX);
        let (len, pieces) = held.file_and_following(path, count).await?;
        let length = [(header::CONTENT_LENGTH, len)];
        return Ok((length, streamed(BINARY, pieces.err_into())).into_response());
    }

    let tag = tag(&held);
    let file = held.file(path).await?;
    read_if(&headers, &tag, None, async { Ok(content(file, &tag, &method, &headers)) }).await
}

/// Returns the `ETag` of a version and of all its files, which is the same on every member. There
/// is no `Last-Modified`, because `current` can go back to older files.
fn tag(held: &HeldVersion) -> String {
    format!("{}-{}", held.version(), held.digest())
}
