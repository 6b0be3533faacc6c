//! The sender of a request, with its rights.
//!
//! A handler reaches the store only through its `Caller`, which checks the rights of the token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use octopii::identity::{HttpToken, Right, Rights};
use octopii::internal::{Guest, HeldVersion};
use octopii::kv::KeyRange;
use octopii::network::Executor;
use octopii::release::Release;
use octopii::{Code, Kv};

use crate::access::ClientConnection;
use crate::app::AppState;
use crate::error::ApiError;

/// Interval of the checks of the token, while a request waits.
pub(crate) const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Routes that evaluate `If-Match` and `If-None-Match`. The others must not run without the
/// condition.
const CONDITIONAL: [&str; 4] = ["/v1/kv/", "/v1/inbox/", "/v1/files/", "/v1/sha256/"];

/// The holder of a valid token. As an argument of a handler, it refuses all other requests.
///
/// Handlers reach the store, the methods, the files and the releases only through its methods,
/// which check the limits of the token.
pub(crate) struct Caller {
    pub(crate) app: Arc<AppState>,
    pub(crate) token: Arc<HttpToken>,
    rights: Rights,
    secret: String,
    addr: SocketAddr,
    idempotency_key: Option<Vec<u8>>,
}

impl FromRequestParts<Arc<AppState>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<AppState>) -> Result<Self, ApiError> {
        let secret = bearer_secret(parts)?;
        let path = parts.uri.path();
        let is_command =
            path == "/v1/txn" || (parts.method == Method::PUT && path.starts_with("/v1/kv/"));
        let token = app.tokens.find(&secret, is_command).await?;

        let client: &ClientConnection = parts
            .extensions
            .get()
            .ok_or_else(|| ApiError::of(Code::Internal, "the request has no connection"))?;
        client.trust(&app.connections)?;

        check_conditions(parts)?;
        let idempotency_key = idempotency_key(parts)?;
        // The token of a file belongs to no cluster.
        if !app.tokens.is_of_file(&token) {
            crate::revision::check(app, &parts.headers).await?;
        }

        Ok(Self {
            app: Arc::clone(app),
            rights: token.rights(),
            token,
            secret,
            addr: client.addr,
            idempotency_key,
        })
    }
}

fn bearer_secret(parts: &Parts) -> Result<String, ApiError> {
    if let Some(value) = parts.headers.get(header::AUTHORIZATION)
        && let Ok(text) = value.to_str()
        && let Some((scheme, secret)) = text.split_once(' ')
        && scheme.eq_ignore_ascii_case("bearer")
    {
        return Ok(secret.trim().to_owned());
    }
    Err(ApiError::unauthenticated(
        "the request has no bearer token: add the header `Authorization: Bearer TOKEN`",
    ))
}

/// Refuses a request with a condition that its route would ignore.
fn check_conditions(parts: &Parts) -> Result<(), ApiError> {
    let is_conditional = parts.headers.contains_key(header::IF_MATCH)
        || (parts.headers.contains_key(header::IF_NONE_MATCH) && !parts.method.is_safe());

    let path = parts.uri.path();
    let is_in_version = path.starts_with("/v1/releases/") && path.matches('/').count() > 3;
    let has_etag = is_in_version || CONDITIONAL.iter().any(|route| path.starts_with(route));
    if is_conditional && !has_etag {
        return Err(ApiError::condition_failed(
            "this route does not support conditional requests: remove If-Match and If-None-Match",
        ));
    }
    Ok(())
}

fn idempotency_key(parts: &Parts) -> Result<Option<Vec<u8>>, ApiError> {
    let Some(key) = parts.headers.get("idempotency-key") else { return Ok(None) };
    if !(1..=255).contains(&key.len()) {
        return Err(ApiError::invalid("an Idempotency-Key must be 1 to 255 bytes long"));
    }
    Ok(Some(key.as_bytes().to_vec()))
}

impl Caller {
    /// Fails if the token has expired or was revoked since the start of the request.
    pub(crate) async fn check_again(&self) -> Result<(), ApiError> {
        self.app.tokens.find(&self.secret, false).await.map(drop)
    }

    /// Reads the whole body of the request, within the server's memory budget.
    pub(crate) async fn read_body(&self, body: Body) -> Result<Bytes, ApiError> {
        self.app.memory.read(body).await
    }

    /// Counts a response towards the server's memory budget, until the client has read it.
    pub(crate) fn hold_response(&self, bytes: impl Into<Bytes>) -> Result<Bytes, ApiError> {
        self.app.memory.hold(bytes)
    }

    /// Returns when the server begins to shut down. Cancel safe.
    pub(crate) async fn server_stopping(&self) {
        self.app.stopping.cancelled().await;
    }

    pub(crate) fn executor(&self) -> &Executor {
        self.app.node.executor()
    }

    pub(crate) fn has_idempotency_key(&self) -> bool {
        self.idempotency_key.is_some()
    }

    /// Returns the store, for a request that only reads these keys.
    pub(crate) fn reader(&self, keys: &[KeyRange]) -> Result<Kv, ApiError> {
        self.check_keys(keys)?;
        Ok(self.app.node.kv_for_token(&self.token, None))
    }

    /// Returns the store, for one command that reads or changes these keys.
    pub(crate) fn writer(&self, keys: &[KeyRange]) -> Result<Kv, ApiError> {
        self.repeatable_writer(keys)?;
        Ok(self.app.node.kv_for_token(&self.token, self.idempotency_key.clone()))
    }

    /// Returns the store, for commands that are safe to repeat. It ignores the idempotency key.
    pub(crate) fn repeatable_writer(&self, keys: &[KeyRange]) -> Result<Kv, ApiError> {
        self.require(Right::Write)?;
        self.reader(keys)
    }

    /// Returns the access to the list of methods and to shared files.
    pub(crate) fn reading_guest(&self) -> Result<Guest, ApiError> {
        self.require(Right::FetchFiles)?;
        Ok(self.app.node.guest(self.token.id(), self.token.is_operator, self.addr))
    }

    /// Returns the access to calls or to uploads. The token is checked here, so `Router::require`
    /// and `admits_limited` cannot admit a restricted token.
    pub(crate) fn guest(&self, right: Right) -> Result<Guest, ApiError> {
        self.require(right)?;
        if self.has_idempotency_key() {
            return Err(ApiError::invalid(
                "Idempotency-Key is not supported for method calls and uploads, because the \
                 cluster cannot guarantee that they run exactly once: remove the header",
            ));
        }
        self.reading_guest()
    }

    /// Returns whether the token can read a release. A limited token must name it, so that no
    /// earlier one gains this right.
    pub(crate) fn can_read_release(&self, name: &str) -> bool {
        let is_unlimited = !self.rights.is_limited() && !self.app.tokens.is_of_file(&self.token);
        is_unlimited
            || (self.rights.names_releases() && self.rights.check_release(name, false).is_ok())
    }

    /// Returns the releases that the token can read.
    pub(crate) async fn releases(&self) -> Result<Vec<Release>, ApiError> {
        self.check_release(self.token.releases().next().unwrap_or_default())?;
        let mut releases = self.app.node.releases().list().await?;
        releases.retain(|release| self.can_read_release(release.name()));
        Ok(releases)
    }

    pub(crate) async fn release(&self, name: &str) -> Result<Release, ApiError> {
        self.check_release(name)?;
        Ok(self.app.node.releases().status(name).await?)
    }

    pub(crate) async fn open_version(
        &self,
        name: &str,
        version: Option<u64>,
        path: &[u8],
    ) -> Result<HeldVersion, ApiError> {
        self.check_release(name)?;
        let guest = self.app.node.guest(self.token.id(), self.token.is_operator, self.addr);
        Box::pin(guest.open_version(name, version)).await.map_err(|status| match status.code {
            Code::DataLoss => {
                let path = String::from_utf8_lossy(path);
                let message = format!("cannot serve /{path}: {}", status.message);
                ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "data_loss", message)
            }
            _ => status.into(),
        })
    }

    fn check_release(&self, name: &str) -> Result<(), ApiError> {
        let message = "this token is restricted, and its permissions do not include this release: create a \
             token with `octopii http-token create --release NAME`";
        if self.can_read_release(name) { Ok(()) } else { Err(ApiError::denied(message)) }
    }

    fn require(&self, right: Right) -> Result<(), ApiError> {
        if self.rights.check(right).is_ok() {
            return Ok(());
        }

        if self.token.is_read_only && right != Right::FetchFiles {
            return Err(ApiError::denied("this token is read-only"));
        }
        Err(ApiError::denied(
            "this token is limited to key prefixes or releases, so it cannot call RPC methods or \
             access files",
        ))
    }

    fn check_keys(&self, keys: &[KeyRange]) -> Result<(), ApiError> {
        if self.app.tokens.is_of_file(&self.token) {
            return Err(ApiError::denied(
                "the token from http.token_file has no access to the key-value store: create a \
                 token with `octopii http-token create`",
            ));
        }

        let is_permitted =
            |keys: &KeyRange| self.rights.check_keys(&keys.start, keys.end.as_deref()).is_ok();
        if !keys.iter().all(is_permitted) {
            return Err(ApiError::denied(
                "this token is not allowed to access some keys in the request: GET /v1/token lists \
                 the key prefixes that it can access",
            ));
        }
        Ok(())
    }
}
