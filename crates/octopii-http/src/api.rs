//! The routes under `/v1`, and their OpenAPI document.

mod calls;
mod conditions;
mod files;
#[cfg(any(test, feature = "fuzzing"))]
#[cfg_attr(
    not(feature = "fuzzing"),
    expect(unreachable_pub, reason = "only the feature exports it")
)]
pub mod fuzzing;
mod json;
mod keys;
mod leases;
mod releases;
mod response;
mod transaction;
mod url;
mod watch;

use std::sync::{Arc, LazyLock};

use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use serde::Serialize;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{ContentBuilder, Ref, ResponseBuilder};
use utoipa::{OpenApi, ToSchema};

use self::json::Data;
use crate::app::AppState;
use crate::caller::Caller;
use crate::error::ApiError;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    Router::new()
        .route("/v1/kv", get(keys::list).delete(keys::delete_prefix))
        .route("/v1/kv/{*key}", get(keys::get).put(keys::put).delete(keys::delete))
        .route("/v1/txn", post(transaction::commit))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/leases", post(leases::grant))
        .route("/v1/leases/{id}", delete(leases::revoke))
        .route("/v1/leases/{id}/renew", post(leases::renew))
        .route("/v1/locks/{*name}", post(leases::lock).delete(leases::unlock))
        .route("/v1/methods", get(calls::methods))
        .route("/v1/call/{*method}", post(calls::call))
        .route("/v1/inbox/{*name}", put(files::upload))
        .route("/v1/ls", get(files::ls))
        .route("/v1/files/{*path}", get(files::download))
        .route("/v1/sha256/{*path}", get(files::sha256))
        .route("/v1/releases", get(releases::list_releases))
        .route("/v1/releases/{name}", get(releases::release_status))
        .route("/v1/releases/{name}/{version}", get(releases::list_version))
        .route("/v1/releases/{name}/{version}/{*path}", get(releases::download_from_version))
        .route("/v1/token", get(token))
        .route("/v1/openapi.json", get(openapi))
}

#[derive(OpenApi)]
#[openapi(
    info(title = "Octopii", description = "The key-value store, the RPC methods and the files of an Octopii node."),
    paths(
        keys::get, keys::put, keys::delete, keys::list, keys::delete_prefix, transaction::commit, watch::watch,
        leases::grant, leases::renew, leases::revoke, leases::lock, leases::unlock, calls::methods, calls::call,
        files::upload, files::ls, files::download, files::sha256, releases::list_releases,
        releases::release_status, releases::list_version, releases::download_from_version, token
    ),
    components(schemas(ApiError, json::Id, watch::Change)),
    security(("token" = []))
)]
struct OpenApiDocument;

async fn openapi(_: Caller) -> Json<&'static utoipa::openapi::OpenApi> {
    static DOCUMENT: LazyLock<utoipa::openapi::OpenApi> = LazyLock::new(|| {
        let mut document = OpenApiDocument::openapi();
        let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        document.components.get_or_insert_default().add_security_scheme("token", bearer);
        let error = ContentBuilder::new().schema(Some(Ref::from_schema_name("Error"))).build();
        let error = ResponseBuilder::new()
            .description("An error")
            .content("application/json", error)
            .build();
        for item in document.paths.paths.values_mut() {
            for operation in [&mut item.get, &mut item.put, &mut item.post, &mut item.delete]
                .into_iter()
                .flatten()
            {
                operation.responses.responses.insert("default".to_owned(), error.clone().into());
            }
        }
        document
    });
    Json(&DOCUMENT)
}

#[derive(Serialize, ToSchema)]
struct Token {
    /// Id of the token, which you can pass to `octopii http-token revoke`.
    id: String,
    name: String,
    /// `client` or `operator`.
    role: &'static str,
    /// Expiry time, as a Unix timestamp in seconds. Null if the token comes from
    /// `--http-token-file`.
    expires: Option<u64>,
    read_only: bool,
    /// Key prefixes that the token can access. If `prefixes` and `releases` are both empty, the
    /// token can access all keys. If only `prefixes` is empty, or the token comes from
    /// `--http-token-file`, it can access no keys.
    prefixes: Vec<Data>,
    /// The releases that were allowed with `--release` when the token was created. `*` means all
    /// releases. If the list is empty, the token can read all releases, unless it has `prefixes`,
    /// is `read_only` or comes from `--http-token-file`. In those cases, it can read none.
    releases: Vec<String>,
}

/// Describes the token that was sent with this request
#[utoipa::path(get, path = "/v1/token", tag = "access", responses((status = 200, description = "The token", body = Token)))]
async fn token(caller: Caller) -> Json<Token> {
    let token = &caller.token;
    Json(Token {
        id: format!("{:016x}", token.id()),
        name: token.name.clone(),
        role: if token.is_operator { "operator" } else { "client" },
        expires: Some(token.expires).filter(|expires| *expires < u64::MAX),
        read_only: token.is_read_only,
        prefixes: token.key_prefixes().map(|prefix| Data(prefix.to_vec())).collect(),
        releases: token.releases().map(str::to_owned).collect(),
    })
}
