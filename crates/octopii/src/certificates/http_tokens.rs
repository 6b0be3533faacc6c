//! Bearer tokens of the HTTP gateway.

use std::time::Duration;

use data_encoding::HEXLOWER;
use octopii_raft::Consensus;
use octopii_raft::internal::HttpToken;
use octopii_raft::internal::releases::check_name;
use octopii_rpc::{Code, Context, Status};
use octopii_transfer::Digest;
use octopii_transport::{PeerRole, Right};

use crate::certificates::now;
use crate::service::builtins::BuiltinRouter;
use crate::service::{change_status, query_status};

pub(crate) const CREATE: &str = "octopii.create_http_token";
pub(crate) const LIST: &str = "octopii.list_http_tokens";
pub(crate) const REVOKE: &str = "octopii.revoke_http_token";

/// Start of every secret. Scanners for leaked secrets can search for it.
const PREFIX: &str = "octopii_http_";

/// Properties of a new [`HttpToken`]. Start with the default and change its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpTokenRequest {
    /// Human-readable name. Default: empty.
    pub name: String,
    /// Whether the role is `operator` instead of `client`. Default: false.
    pub is_operator: bool,
    /// Time until the token expires. Default: 30 days.
    pub ttl: Duration,
    /// Whether the token can only read. Default: false.
    pub is_read_only: bool,
    /// Prefixes of the keys that the token can use. A token with a prefix can neither call methods
    /// nor access files. Default: none. An empty prefix is refused.
    pub prefixes: Vec<Vec<u8>>,
    /// Releases that the token can read, or `*` for all. As with a prefix, naming a release denies
    /// everything that is not named. Default: none. An unrestricted token can read all releases,
    /// and a restricted token can read only the releases in this list.
    pub releases: Vec<String>,
}

impl Default for HttpTokenRequest {
    fn default() -> Self {
        let ttl = Duration::from_secs(30 * 24 * 3600);
        Self {
            name: String::new(),
            is_operator: false,
            ttl,
            is_read_only: false,
            prefixes: Vec::new(),
            releases: Vec::new(),
        }
    }
}

impl HttpTokenRequest {
    /// Returns a random secret and its token. The secret never reaches the cluster.
    pub(crate) fn generate(&self) -> Result<(String, HttpToken), Status> {
        if self.prefixes.iter().any(Vec::is_empty) {
            let message = "a prefix is empty, so the token could use all keys: name a prefix, or \
                leave it out for such a token";
            return Err(Status::new(Code::InvalidArgument, message));
        }

        let secret = format!("{PREFIX}{}", HEXLOWER.encode(&rand::random::<[u8; 32]>()));
        let mut token = HttpToken::default();
        token.hash = Digest::of(secret.as_bytes()).0;
        token.name.clone_from(&self.name);
        token.prefixes.clone_from(&self.prefixes);
        token.is_operator = self.is_operator;
        token.is_read_only = self.is_read_only;

        // A program may build a prefix from the input of others, which must not become a right to
        // read releases.
        if token.releases().next().is_some() {
            let message = "key prefixes that begin with \\0octopii.release= are reserved: to give access to \
                 a release, use `releases` instead";
            return Err(Status::new(Code::InvalidArgument, message));
        }
        for name in &self.releases {
            if name != "*" {
                check_name(name).map_err(|why| Status::new(Code::InvalidArgument, why))?;
            }
            token.add_release(name);
        }

        // A token for releases alone needs no writes, not even for leases.
        let names_only_releases = self.prefixes.is_empty() && !self.releases.is_empty();
        token.is_read_only |= names_only_releases;
        token.expires = now().saturating_add(self.ttl.as_secs());
        Ok((secret, token))
    }
}

/// Returns whether a text has the form of a secret.
pub(crate) fn is_secret(text: &str) -> bool {
    text.strip_prefix(PREFIX).is_some_and(|random| random.len() == 64)
}

pub(crate) fn register(router: &mut BuiltinRouter, consensus: Option<&Consensus>) {
    let Some(consensus) = consensus else { return };
    router.add(
        CREATE,
        Right::Unlimited,
        consensus,
        async |consensus, context, token: HttpToken| {
            require_operator(&context)?;
            consensus.create_http_token(token, now()).await.map_err(change_status)
        },
    );
    router.add(LIST, Right::Unlimited, consensus, async |consensus, context, (): ()| {
        require_operator(&context)?;
        consensus.http_tokens().await.map_err(query_status)
    });
    router.add(REVOKE, Right::Unlimited, consensus, async |consensus, context, id: u64| {
        require_operator(&context)?;
        consensus.revoke_http_token(id).await.map_err(change_status)
    });
}

fn require_operator(context: &Context) -> Result<(), Status> {
    if context.peer.role == PeerRole::Operator {
        return Ok(());
    }
    let message = format!(
        "this identity has the role {}, but managing HTTP tokens requires the role operator \
         (`octopii cluster issue --role operator`)",
        context.peer.role
    );
    Err(Status::new(Code::PermissionDenied, message))
}
