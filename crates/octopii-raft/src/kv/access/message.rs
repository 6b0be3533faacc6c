//! Tokens, commands and replies. The log and the store contain them, so their variants and fields
//! keep their order.

use bytes::Bytes;
use octopii_rpc::internal::Cause;
use octopii_rpc::{Code, Status};
use octopii_transport::Rights;
use serde::{Deserialize, Serialize};

use crate::kv::releases::Change;
use crate::protocol::wire;

/// Start of a prefix that names a release. The stored form of a token has no field for releases.
const RELEASE: &[u8] = b"\0octopii.release=";

/// A bearer token of the HTTP gateway, without its secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HttpToken {
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    /// Human-readable name. It need not be unique.
    pub name: String,
    /// Whether the role is `operator` instead of `client`.
    pub is_operator: bool,
    /// Expiry time, in seconds since 1970.
    pub expires: u64,
    /// Whether the token can only read.
    pub is_read_only: bool,
    /// Prefixes of the keys that the token can use. Without any, it can use all keys. Each of its
    /// [releases](Self::releases) also has an entry here.
    pub prefixes: Vec<Vec<u8>>,
}

impl HttpToken {
    /// Returns the id: the first eight bytes of the hash.
    pub fn id(&self) -> u64 {
        id_of(&self.hash)
    }

    /// Returns the token's permissions, without the expiry.
    pub fn rights(&self) -> Rights {
        let rights = self.key_prefixes().fold(Rights::default(), Rights::with_prefix);
        let rights = self.releases().fold(rights, Rights::with_follow);
        if self.is_read_only { rights.read_only() } else { rights }
    }

    /// Returns the [`prefixes`](Self::prefixes) without the entries for releases.
    pub fn key_prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.prefixes.iter().map(Vec::as_slice).filter(|prefix| release_of(prefix).is_none())
    }

    /// Returns the releases that a restricted token can read. `*` stands for all.
    pub fn releases(&self) -> impl Iterator<Item = &str> {
        self.prefixes.iter().filter_map(|prefix| release_of(prefix))
    }

    #[doc(hidden)]
    pub fn add_release(&mut self, name: &str) {
        self.prefixes.push([RELEASE, name.as_bytes()].concat());
    }
}

fn release_of(prefix: &[u8]) -> Option<&str> {
    str::from_utf8(prefix.strip_prefix(RELEASE)?).ok()
}

pub(crate) fn id_of(hash: &[u8; 32]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

/// Marks the copies of one request. Both parts are hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Idempotency {
    pub(crate) key: [u8; 16],
    pub(crate) command: [u8; 16],
}

impl Idempotency {
    /// Creates the mark for `command` with the key that its sender has chosen.
    pub fn new(key: &[u8], command: &[u8]) -> Self {
        let hash = |bytes| {
            let digest = octopii_transfer::Digest::of(bytes).0;
            std::array::from_fn(|at| digest[at])
        };
        Self { key: hash(key), command: hash(command) }
    }
}

/// Reason why the key-value store has refused the command of a token or of a restricted
/// certificate. The command has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TokenRefusal {
    /// The token is revoked.
    Revoked,
    /// The command names a lease of another holder.
    ForeignLease,
    /// The command changes a key with a lease of another holder.
    ForeignKey,
    /// The command names a lease that has expired or was revoked.
    LeaseEnded,
    /// The idempotency key belongs to another command.
    KeyReused,
    /// The table of idempotency keys is full.
    TableFull,
}

impl TokenRefusal {
    fn describe(self) -> (Code, &'static str) {
        match self {
            Self::Revoked => (Code::PermissionDenied, "the token is revoked"),
            Self::ForeignLease => (
                Code::PermissionDenied,
                "the lease does not belong to this token: request a lease of your own",
            ),
            Self::ForeignKey => (
                Code::PermissionDenied,
                "a key in this request has a lease that does not belong to this token: wait until \
                 that lease expires or is revoked, or use the token of an operator",
            ),
            Self::LeaseEnded => (Code::NotFound, "the lease has ended: request a new one"),
            Self::KeyReused => (
                Code::InvalidArgument,
                "another request has used this idempotency key: choose a new one for each request",
            ),
            Self::TableFull => (
                Code::ResourceExhausted,
                "the table of idempotency keys is full: try again in a few minutes, or send fewer \
                 requests with an idempotency key",
            ),
        }
    }
}

impl From<TokenRefusal> for Status {
    fn from(refusal: TokenRefusal) -> Self {
        let (code, message) = refusal.describe();
        let cause = match refusal {
            TokenRefusal::Revoked => Some(Cause::TokenRevoked),
            TokenRefusal::KeyReused => Some(Cause::KeyReused),
            _ => None,
        };
        Self { cause, ..Self::new(code, message) }.nested()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AccessCommand {
    /// Stores a token. If there are too many, first removes those that have expired at `now`.
    Create { token: HttpToken, now: u64 },
    /// Removes the token with this id. Replies whether it existed.
    Revoke(u64),
    /// Applies a command for the token with this id. Replies with a [`GuardedReply`].
    ForToken {
        token: u64,
        idempotency: Option<Idempotency>,
        #[serde(with = "serde_bytes")]
        command: Vec<u8>,
    },
    /// Removes idempotency keys up to the revision `until`. The leader proposes it for the timer of
    /// the revision `timer`.
    Forget { timer: u64, until: u64 },
    /// Changes the release with this name. Needs cluster version 4.
    Release(String, Change),
}

/// Start of an [`AccessCommand`]: the tag of cluster version 3, and a byte that its other commands
/// do not use.
pub(crate) const ACCESS: &[u8] = &[131, 128];

impl AccessCommand {
    pub(crate) fn encode(&self) -> Bytes {
        [ACCESS, &wire::encode(self)].concat().into()
    }
}

/// The reply to the command of a token, or its refusal.
pub(crate) type GuardedReply = Result<serde_bytes::ByteBuf, TokenRefusal>;
