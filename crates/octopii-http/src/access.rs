//! Bearer tokens.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use octopii::identity::HttpToken;
use octopii::internal::{decode_text, read_private_file};
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::{Code, OctopiiNode};
use octopii_sha256::internal::sha256;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::error::{ApiError, HttpError};

/// Time for which the gateway reuses a token for writes, without a lookup.
const REUSE: Duration = Duration::from_secs(1);

/// Maximum number of tokens to reuse.
const MAX_RECENT: usize = 4096;

/// Longest wait for the cluster to confirm that a token is unknown.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The other end of a connection. Each of its requests has this extension.
#[derive(Debug, Clone)]
pub(crate) struct ClientConnection {
    pub(crate) addr: SocketAddr,
    slot: Arc<OnceLock<OwnedSemaphorePermit>>,
}

impl ClientConnection {
    pub(crate) fn new(addr: SocketAddr) -> Self {
        Self { addr, slot: Arc::default() }
    }

    /// Returns whether the connection has shown a valid token.
    pub(crate) fn is_trusted(&self) -> bool {
        self.slot.get().is_some()
    }

    /// Counts the connection towards `http.connections`, from its first valid token to its end.
    pub(crate) fn trust(&self, slots: &Arc<Semaphore>) -> Result<(), ApiError> {
        if !self.is_trusted() {
            let message = "this node has too many HTTP connections: use another node, or raise http.connections";
            let slot = Arc::clone(slots)
                .try_acquire_owned()
                .map_err(|_| ApiError::of(Code::Unavailable, message))?;
            self.slot.get_or_init(|| slot);
        }
        Ok(())
    }
}

/// The tokens that a server accepts.
pub(crate) struct TokenVerifier {
    node: OctopiiNode,
    /// The token in `http.token_file`.
    of_file: Option<Arc<HttpToken>>,
    recent: Mutex<BTreeMap<[u8; 32], CachedToken>>,
}

/// A token, and the time of its lookup.
type CachedToken = (Instant, Arc<HttpToken>);

impl TokenVerifier {
    pub(crate) fn new(node: OctopiiNode, file_hash: Option<[u8; 32]>) -> Self {
        let of_file = file_hash.map(|hash| {
            let mut token = HttpToken::default();
            token.hash = hash;
            token.expires = u64::MAX;
            Arc::new(token)
        });
        Self { node, of_file, recent: Mutex::default() }
    }

    /// Returns the valid token with this secret. `is_checked_again` states that the store checks
    /// the token when it applies the request, so a recent lookup is enough.
    pub(crate) async fn find(
        &self,
        secret: &str,
        is_checked_again: bool,
    ) -> Result<Arc<HttpToken>, ApiError> {
        // The time of a comparison can show only bytes of the hash.
        let hash = sha256(secret.as_bytes());
        let token = if let Some(of_file) = &self.of_file
            && of_file.hash == hash
        {
            Arc::clone(of_file)
        } else if is_checked_again && let Some(recent) = self.recent(&hash) {
            recent
        } else {
            self.look_up(secret).await?
        };

        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
        if token.expires <= now {
            return Err(ApiError::unauthenticated(
                "the token has expired: create a new one with `octopii http-token create`",
            ));
        }
        Ok(token)
    }

    pub(crate) fn is_of_file(&self, token: &HttpToken) -> bool {
        self.of_file.as_ref().is_some_and(|of_file| of_file.hash == token.hash)
    }

    fn recent(&self, hash: &[u8; 32]) -> Option<Arc<HttpToken>> {
        let recent = self.recent.lock();
        recent.get(hash).filter(|(at, _)| at.elapsed() < REUSE).map(|(_, token)| Arc::clone(token))
    }

    async fn look_up(&self, secret: &str) -> Result<Arc<HttpToken>, ApiError> {
        let Ok(found) = timeout(LOOKUP_TIMEOUT, self.node.find_http_token(secret)).await else {
            let message = "this node cannot verify the token, because it cannot reach a quorum of \
                 the cluster: try another node";
            return Err(ApiError::of(Code::Unavailable, message));
        };
        let Some(token) = found? else {
            return Err(ApiError::unauthenticated("the token is unknown or revoked"));
        };
        let token = Arc::new(token);

        let mut recent = self.recent.lock();
        if recent.len() >= MAX_RECENT {
            recent.clear();
        }
        recent.insert(token.hash, (Instant::now(), Arc::clone(&token)));
        Ok(token)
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
        let reason = "the file must contain a token of at least 32 ASCII characters, without spaces: \
             remove the file, and the node creates a new token when it starts";
        return Err(failed(reason.to_owned()));
    }
    Ok(sha256(secret.as_bytes()))
}

#[cfg(test)]
mod tests {
    use octopii::kv::KeyRange;

    use super::*;

    #[test]
    fn a_prefix_covers_exactly_the_keys_and_prefixes_that_begin_with_it() {
        let mut words = vec![Vec::new()];
        for at in 0..21 {
            words.extend([0, 1, 254, 255].map(|byte| [&words[at][..], &[byte]].concat()));
        }
        for (prefix, word) in
            words.iter().flat_map(|prefix| words.iter().map(move |word| (prefix, word)))
        {
            let mut token = HttpToken::default();
            token.prefixes = vec![prefix.clone()];
            for keys in [KeyRange::key(word), KeyRange::prefix(word)] {
                let is_covered =
                    token.rights().check_keys(&keys.start, keys.end.as_deref()).is_ok();
                assert_eq!(is_covered, word.starts_with(prefix), "{prefix:?} {keys:?}");
            }
        }
    }
}
