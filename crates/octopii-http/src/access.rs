//! Bearer tokens.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::FromRequestParts;
use axum::http::header;
use axum::http::request::Parts;
use data_encoding::HEXLOWER;
use octopii::vfs::{RealVfs, create_file_durable, decode_text, read_private_file};
use sha2::{Digest, Sha256};

use crate::app::App;
use crate::error::{ApiError, HttpError};

/// The holder of a valid token. As an argument of a handler, it refuses all other requests.
pub(crate) struct Caller;

/// Whether a connection has shown a valid token. Each of its requests has this extension.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trust(Arc<AtomicBool>);

impl Trust {
    pub(crate) fn is_trusted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl FromRequestParts<Arc<App>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiError> {
        let value = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let secret = match value.and_then(|value| value.split_once(' ')) {
            Some((scheme, secret)) if scheme.eq_ignore_ascii_case("bearer") => secret.trim(),
            _ => return Err(ApiError::unauthenticated("add the header `Authorization: Bearer TOKEN`")),
        };
        // The time of the comparison shows only bytes of the hash.
        if app.file_token != Some(Sha256::digest(secret).into()) {
            return Err(ApiError::unauthenticated("the token is unknown or revoked"));
        }
        if let Some(trust) = parts.extensions.get::<Trust>() {
            trust.0.store(true, Ordering::Relaxed);
        }
        Ok(Self)
    }
}

/// Returns the hash of the token in a file. Creates the file if it is missing. Blocks.
pub(crate) fn read_token_file(path: &Path) -> Result<[u8; 32], HttpError> {
    let failed = |reason: String| HttpError::File { path: path.to_owned(), reason };
    let secret = match read_private_file(&RealVfs, path, 4096).and_then(decode_text) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let secret = HEXLOWER.encode(&rand::random::<[u8; 32]>());
            create_file_durable(&RealVfs, path, format!("{secret}\n").as_bytes()).map(|()| secret)
        }
        read => read,
    };
    let secret = secret.map_err(|e| failed(e.to_string()))?;
    let secret = secret.trim();
    if secret.len() < 32 || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        let reason = "a token is one word of at least 32 ASCII characters: remove the file to get a new one";
        return Err(failed(reason.to_owned()));
    }
    Ok(Sha256::digest(secret).into())
}
