//! Durable store of join tokens. A used token stays used after a restart.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use octopii_transport::{
    IdentityError, IssuedCertificate, JoinRefusal, NodeId, PeerRole, Rights, TokenError,
    TokenVerifier,
};
use serde::{Deserialize, Serialize};

use crate::certificates::seconds;
use crate::data_dir::LeasedFile;
use crate::data_dir::identity_files::{MAX_FILE, read_text};
use crate::data_dir::versioned::parse_versioned;
use crate::error::DataDirError;

/// Maximum number of stored tokens. Expired tokens make room for new ones.
const MAX_TOKENS: usize = 1024;
/// Upper limit of the bytes that the use of a token adds to the file.
const BYTES_OF_USE: usize = 200;
/// Maximum number of node ids that tokens can assign during the life of the cluster.
const MAX_IDS: usize = 50_000;
/// Time for which expired tokens stay in the list.
const LISTED_AFTER_EXPIRY: Duration = Duration::from_secs(7 * 24 * 3600);

/// Range of the random node ids. People type and read ids, so they are short.
const IDS: std::ops::Range<NodeId> = 1_000..1_000_000;

/// Error of the token store.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenStoreError {
    #[error(
        "there are too many unused join tokens: revoke some (see `octopii token list`), or wait \
         until they expire"
    )]
    Full,
    #[error("the lifetime of a join token must be between a second and a year")]
    Lifetime,
    #[error(
        "node id {0} is in use or revoked, has been removed, or is reserved for a join token (see \
         `octopii token list`): choose another id, or omit the id"
    )]
    IdTaken(NodeId),
    #[error(
        "node {0} has already joined with this token, and keeps its access: run `octopii cluster \
         revoke {0}` to end that, and `octopii cluster remove {0}` first if it is a member"
    )]
    Used(NodeId),
    #[error("this node found no free node id: choose one with --id")]
    NoId,
    #[error(
        "this node listens on all addresses, so it cannot tell which one to put in the join token: \
         pass --address with an address that joining nodes can reach"
    )]
    NoAddress,
    #[error(
        "join tokens do not work while this node's certificate is from an earlier authority: \
         first replace the certificate by running `octopii cluster rotate` with the address of \
         this node"
    )]
    AuthorityChanging,
    #[error("the role must be \"member\", \"operator\" or \"client\"")]
    Role,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Rights(#[from] IdentityError),
    #[error("cannot store the join tokens, so nothing has changed: {0}")]
    Io(std::io::Error),
}

#[derive(Debug)]
pub(crate) struct TokenStore {
    file: LeasedFile,
    content: TokenFile,
}

/// Description of a join token. The token itself cannot be retrieved again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSummary {
    /// Short name of the token.
    pub id: String,
    /// Role of the joining node.
    pub role: String,
    /// Id of the joining node.
    pub node_id: NodeId,
    /// Time of creation, in seconds since 1970.
    pub created: u64,
    /// Time of expiry, in seconds since 1970.
    pub expires: u64,
    /// State of the token.
    pub state: TokenState,
}

/// State of a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenState {
    /// The token can be used.
    Waiting,
    /// A node has joined with the token.
    Used,
    /// The token has expired without use.
    Expired,
}

/// Content of `tokens.toml`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenFile {
    format: u32,
    /// Ids of joined nodes. They are never assigned to another node.
    #[serde(default)]
    ids: Vec<NodeId>,
    #[serde(default)]
    token: Vec<TokenRecord>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenRecord {
    /// Public key of the token. It reveals neither the token's secret nor a proof.
    verifier: String,
    role: String,
    /// The limits of the certificate. Missing if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    rights: String,
    created: u64,
    expires: u64,
    node_id: NodeId,
    /// Public key of the node that used the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used_by: Option<String>,
    /// Hash of the certificate that was issued for the token. Missing in records of earlier
    /// releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate: Option<String>,
}

pub(super) struct NewToken {
    pub(super) verifier: TokenVerifier,
    pub(super) role: PeerRole,
    pub(super) rights: Rights,
    pub(super) node_id: NodeId,
}

const FORMAT: u32 = 1;

type Certification = Result<IssuedCertificate, JoinRefusal>;

impl TokenStore {
    pub(crate) fn open(file: LeasedFile) -> Result<Self, DataDirError> {
        let damaged = |reason: String| DataDirError::Damaged { path: file.path.clone(), reason };
        let content = match read_text(&*file.vfs, &file.path)? {
            Some(text) => parse_versioned(&file.path, &text, FORMAT)?,
            None => TokenFile { format: FORMAT, ..TokenFile::default() },
        };
        if content
            .token
            .iter()
            .any(|t| t.role.parse::<PeerRole>().is_err() || t.verifier.len() != 64)
        {
            return Err(damaged(
                "a stored join token has an invalid `role` or `verifier` field".to_owned(),
            ));
        }
        Ok(Self { file, content })
    }

    pub(super) fn is_assigned(&self, id: NodeId, now: SystemTime) -> bool {
        self.content.ids.contains(&id)
            || self.content.token.iter().any(|t| t.node_id == id && !t.has_lapsed(seconds(now)))
    }

    pub(super) fn add(
        &mut self,
        new: NewToken,
        now: SystemTime,
        expires: SystemTime,
    ) -> Result<(), TokenStoreError> {
        let mut next = self.content.clone();
        let now = seconds(now);
        next.token.retain(|t| t.expires.saturating_add(LISTED_AFTER_EXPIRY.as_secs()) > now);
        // A clock that is set back must not revive a second token for this id.
        next.token.retain(|t| t.node_id != new.node_id || !t.has_lapsed(now));
        next.token.push(TokenRecord {
            verifier: new.verifier.to_string(),
            role: new.role.to_string(),
            rights: new.rights.to_string(),
            created: now,
            expires: seconds(expires),
            node_id: new.node_id,
            used_by: None,
            certificate: None,
        });
        if !next.fits()? {
            next.token.retain(|t| t.expires > now);
            while !next.fits()? {
                // Drop the oldest used token. The nodes of newer ones may still request their
                // certificates again.
                let used = next.token.iter().enumerate().filter(|(_, t)| t.used_by.is_some());
                let (oldest, _) =
                    used.min_by_key(|(_, t)| t.created).ok_or(TokenStoreError::Full)?;
                next.token.remove(oldest);
            }
        }
        self.replace(next).map_err(TokenStoreError::Io)
    }

    /// Marks a token as used for the certificate that `certify` issues. Durable on return.
    ///
    /// The same key can repeat the request until the token expires, and gets the same certificate.
    /// If the authority has changed since, the request fails: a revocation of the first certificate
    /// would not cover a second one.
    pub(super) fn redeem(
        &mut self,
        verifier: &TokenVerifier,
        public_key: &[u8; 32],
        now: SystemTime,
        certify: impl FnOnce(NodeId, PeerRole, &Rights, u64) -> Certification,
    ) -> Result<(NodeId, PeerRole, Rights, IssuedCertificate), JoinRefusal> {
        let verifier = verifier.to_string();
        let key = HEXLOWER.encode(public_key);
        let found = self.content.token.iter().position(|t| t.verifier == verifier);
        let at = found.ok_or(JoinRefusal::Unknown)?;
        let token = &self.content.token[at];
        let role = token.role.parse().map_err(|_| JoinRefusal::Failed)?;
        if token.used_by.as_ref().is_some_and(|used_by| *used_by != key) {
            return Err(JoinRefusal::Used);
        }
        if token.expires <= seconds(now) {
            return Err(JoinRefusal::Expired);
        }
        let id = token.node_id;
        let rights = token.rights.parse().map_err(|e: IdentityError| failed(&e.to_string()))?;
        // The end of the second, so that an earlier rotation does not cover the certificate.
        let generation = token.created.saturating_add(1).saturating_mul(1_000_000);
        let certified = certify(id, role, &rights, generation)?;
        let certificate = certified.hash().to_string();
        if token.used_by.is_some() {
            if token.certificate.as_ref() != Some(&certificate) {
                return Err(JoinRefusal::Used);
            }
            return Ok((id, role, rights, certified));
        }
        let mut next = self.content.clone();
        next.token[at].used_by = Some(key);
        next.token[at].certificate = Some(certificate);
        if !next.ids.contains(&id) {
            if next.ids.len() >= MAX_IDS {
                return Err(failed("all node ids are in use"));
            }
            next.ids.push(id);
        }
        self.replace(next).map_err(|e| failed(&format!("{}: {e}", self.file.path.display())))?;
        Ok((id, role, rights, certified))
    }

    pub(super) fn list(&self, now: SystemTime) -> Vec<TokenSummary> {
        let now = seconds(now);
        let summary = |t: &TokenRecord| TokenSummary {
            id: short(&t.verifier).to_owned(),
            role: t.role.clone(),
            node_id: t.node_id,
            created: t.created,
            expires: t.expires,
            state: match &t.used_by {
                Some(_) => TokenState::Used,
                None if t.expires <= now => TokenState::Expired,
                None => TokenState::Waiting,
            },
        };
        self.content.token.iter().map(summary).collect()
    }

    /// Returns the rights of the tokens with limits, by their short name.
    pub(super) fn rights(&self) -> BTreeMap<String, String> {
        let limited = self.content.token.iter().filter(|t| !t.rights.is_empty());
        limited.map(|t| (short(&t.verifier).to_owned(), t.rights.clone())).collect()
    }

    /// Removes a token by its short name from [`list`](Self::list). Returns whether the token
    /// existed. Fails if it has admitted a node, unless that node `is_revoked`. Durable on return.
    pub(super) fn revoke(
        &mut self,
        id: &str,
        is_revoked: impl Fn(NodeId) -> bool,
    ) -> Result<bool, TokenStoreError> {
        let token = self.content.token.iter().find(|t| short(&t.verifier) == id);
        if let Some(token) = token
            && token.used_by.is_some()
            && !is_revoked(token.node_id)
        {
            return Err(TokenStoreError::Used(token.node_id));
        }

        let mut next = self.content.clone();
        next.token.retain(|t| short(&t.verifier) != id);
        if next.token.len() == self.content.token.len() {
            return Ok(false);
        }
        self.replace(next).map_err(TokenStoreError::Io)?;
        Ok(true)
    }

    /// Returns a random id that is neither in this store nor taken according to `is_taken`.
    pub(super) fn free_id(&self, is_taken: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let free = |id: &NodeId| !is_taken(*id) && !self.is_assigned(*id, SystemTime::UNIX_EPOCH);
        (0..1_000).map(|_| rand::random_range(IDS)).find(free)
    }

    /// Writes the new state to the disk, then adopts it. An error leaves the state unchanged.
    fn replace(&mut self, next: TokenFile) -> std::io::Result<()> {
        let text = toml::to_string(&next).map_err(std::io::Error::other)?;
        if text.len() as u64 > MAX_FILE {
            return Err(std::io::Error::other(
                "the file of join tokens would exceed 1 MiB: revoke some tokens",
            ));
        }
        self.file.write(text.as_bytes())?;
        self.content = next;
        Ok(())
    }
}

impl TokenRecord {
    fn has_lapsed(&self, now: u64) -> bool {
        self.used_by.is_none() && self.expires <= now
    }
}

impl TokenFile {
    /// Returns whether the file stays within its limits, even when all tokens are used.
    fn fits(&self) -> Result<bool, TokenStoreError> {
        let text =
            toml::to_string(self).map_err(|e| TokenStoreError::Io(std::io::Error::other(e)))?;
        let unused = self.token.iter().filter(|t| t.used_by.is_none()).count();
        Ok(self.token.len() <= MAX_TOKENS
            && (text.len() + unused * BYTES_OF_USE) as u64 <= MAX_FILE)
    }
}

fn short(verifier: &str) -> &str {
    &verifier[..16]
}

fn failed(reason: &str) -> JoinRefusal {
    tracing::error!("a join failed: {reason}");
    JoinRefusal::Failed
}

#[cfg(test)]
mod tests {
    use octopii_transport::{ClusterAuthority, JoinToken};
    use octopii_vfs::RealVfs;
    use octopii_vfs::internal::write_file_durable;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
    }

    fn open(dir: &tempfile::TempDir) -> TokenStore {
        TokenStore::open(LeasedFile::at(dir.path().join("tokens.toml"))).unwrap()
    }

    fn made(store: &mut TokenStore, role: PeerRole, node_id: Option<NodeId>) -> JoinToken {
        let authority = ClusterAuthority::generate().unwrap();
        let (cluster, hash, expires) = (authority.cluster(), authority.hash(), now() + HOUR);
        let token =
            JoinToken::generate(cluster, hash, role, expires, vec!["a:1".to_owned()]).unwrap();
        let node_id = node_id.or_else(|| store.free_id(|_| false)).unwrap();
        store
            .add(
                NewToken { verifier: token.verifier(), role, rights: Rights::default(), node_id },
                now(),
                expires,
            )
            .unwrap();
        token
    }

    /// Redeems a token for a key. Returns the id and the role in the certificate.
    fn redeem(
        store: &mut TokenStore,
        token: &JoinToken,
        key: u8,
        now: SystemTime,
        authority: &ClusterAuthority,
    ) -> Result<(NodeId, PeerRole), JoinRefusal> {
        let key = [key; 32];
        let certify =
            |id, role, _: &Rights, _| authority.certify(id, role, &key).map_err(|e| panic!("{e}"));
        store.redeem(&token.verifier(), &key, now, certify).map(|(id, role, ..)| (id, role))
    }

    #[test]
    fn token_is_usable_once() {
        let authority = ClusterAuthority::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        let token = made(&mut store, PeerRole::Client, None);
        let mut store = open(&dir);
        let (id, role) = redeem(&mut store, &token, 1, now(), &authority).unwrap();
        assert!(IDS.contains(&id));
        assert_eq!(role, PeerRole::Client);
        let mut again = open(&dir);
        for store in [&mut store, &mut again] {
            // If the response was lost, the same key gets the same result.
            assert_eq!(redeem(store, &token, 1, now(), &authority), Ok((id, role)));
            assert_eq!(redeem(store, &token, 2, now(), &authority), Err(JoinRefusal::Used));
            let refused = store.redeem(&token.verifier(), &[2; 32], now(), |_, _, _, _| {
                panic!("another key is certified")
            });
            assert!(matches!(refused, Err(JoinRefusal::Used)));
            assert_eq!(store.list(now())[0].state, TokenState::Used);
        }
    }

    #[test]
    fn tokens_expire_and_can_be_revoked() {
        let authority = ClusterAuthority::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        let (late, withdrawn) =
            (made(&mut store, PeerRole::Member, Some(5)), made(&mut store, PeerRole::Member, None));
        assert_eq!(
            redeem(&mut store, &late, 1, now() + HOUR, &authority),
            Err(JoinRefusal::Expired)
        );
        assert_eq!(store.list(now() + HOUR)[0].state, TokenState::Expired);
        assert!(store.revoke(&withdrawn.verifier().short(), |_| false).unwrap());
        assert!(!store.revoke("0000000000000000", |_| false).unwrap());
        let mut store = open(&dir);
        assert_eq!(redeem(&mut store, &withdrawn, 1, now(), &authority), Err(JoinRefusal::Unknown));
        assert_eq!(redeem(&mut store, &late, 1, now(), &authority), Ok((5, PeerRole::Member)));
        assert!(store.is_assigned(5, now() + HOUR));
    }

    #[test]
    fn unused_token_frees_its_id_when_it_expires() {
        let (dir, authority) =
            (tempfile::tempdir().unwrap(), ClusterAuthority::generate().unwrap());
        let mut store = open(&dir);
        let (lapsed, verifier) = (
            made(&mut store, PeerRole::Member, Some(5)),
            made(&mut open(&tempfile::tempdir().unwrap()), PeerRole::Member, None).verifier(),
        );
        assert!(store.is_assigned(5, now()) && !store.is_assigned(5, now() + HOUR));
        let new =
            NewToken { verifier, role: PeerRole::Member, rights: Rights::default(), node_id: 5 };
        store.add(new, now() + HOUR, now() + 2 * HOUR).unwrap();
        assert_eq!(redeem(&mut store, &lapsed, 1, now(), &authority), Err(JoinRefusal::Unknown));
    }

    #[test]
    fn failed_writes_change_nothing() {
        let authority = ClusterAuthority::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        let token = made(&mut store, PeerRole::Member, None);
        let whole = std::mem::replace(&mut store.file.path, dir.path().join("absent/tokens.toml"));
        assert_eq!(redeem(&mut store, &token, 1, now(), &authority), Err(JoinRefusal::Failed));
        store.file.path = whole;
        assert!(redeem(&mut store, &token, 2, now(), &authority).is_ok());
    }

    #[test]
    fn file_has_no_secrets_and_a_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        let token = made(&mut store, PeerRole::Member, None);
        let text = std::fs::read_to_string(dir.path().join("tokens.toml")).unwrap();
        assert!(!text.contains(&token.expose()[13..40]), "{text}");
        // A full store refuses new tokens. It does not drop unused ones.
        let record = store.content.token[0].clone();
        store.content.token = vec![record; MAX_TOKENS];
        let new = || NewToken {
            verifier: token.verifier(),
            role: PeerRole::Member,
            rights: Rights::default(),
            node_id: 1,
        };
        let refused = store.add(new(), now(), now() + HOUR);
        assert!(matches!(refused, Err(TokenStoreError::Full)));
        // A used token makes room for a new one. The oldest is dropped, because its node has had
        // the most time to request its certificate again.
        store.content.token[7].used_by = Some("k".to_owned());
        store.content.token[5].used_by = Some("k".to_owned());
        store.content.token[5].created -= 1;
        store.add(new(), now(), now() + HOUR).unwrap();
        let used = store.content.token.iter().filter(|t| t.used_by.is_some());
        assert_eq!(used.map(|t| t.created).collect::<Vec<_>>(), [seconds(now())]);
        // Expired tokens make room.
        store.add(NewToken { node_id: 2, ..new() }, now() + HOUR + HOUR, now() + HOUR * 3).unwrap();
        assert_eq!(store.content.token.len(), 1);
    }

    #[test]
    fn large_rights_leave_room_for_every_use() {
        let (dir, authority) =
            (tempfile::tempdir().unwrap(), ClusterAuthority::generate().unwrap());
        let (mut store, rights) = (open(&dir), Rights::default().with_prefix([b'a'; 1000]));
        let token = made(&mut store, PeerRole::Client, Some(u64::MAX >> 1));
        let size = || std::fs::metadata(dir.path().join("tokens.toml")).unwrap().len() as usize;
        let unused = size();
        redeem(&mut store, &token, 1, now(), &authority).unwrap();
        assert!(size() - unused <= BYTES_OF_USE);
        let used = TokenRecord { rights: rights.to_string(), ..store.content.token[0].clone() };
        let add = |store: &mut TokenStore| {
            let (verifier, rights) = (token.verifier(), rights.clone());
            store.add(
                NewToken { verifier, role: PeerRole::Client, rights, node_id: 1 },
                now(),
                now() + HOUR,
            )
        };
        // These tokens fit only as long as they are unused.
        store.content.token =
            vec![TokenRecord { used_by: None, certificate: None, ..used.clone() }; 850];
        store.replace(store.content.clone()).unwrap();
        assert!(matches!(add(&mut store), Err(TokenStoreError::Full)));
        let most =
            MAX_FILE as usize / (toml::to_string(&used).unwrap().len() + "\n[[token]]\n".len());
        store.content.token = vec![used; most];
        add(&mut store).unwrap();
        assert!(store.content.token.len() <= most && size() + BYTES_OF_USE <= MAX_FILE as usize);
    }

    #[test]
    fn damaged_token_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for text in [
            "format = 0",
            "format = 1\n[[token]]\nverifier = \"short\"\nrole = \"member\"\ncreated = 1\nexpires = 2\nnode_id = 3",
            "x",
        ] {
            write_file_durable(&RealVfs, &dir.path().join("tokens.toml"), text.as_bytes()).unwrap();
            let opened = TokenStore::open(LeasedFile::at(dir.path().join("tokens.toml")));
            assert!(matches!(opened, Err(DataDirError::Damaged { .. })), "{text}");
        }
    }
}
