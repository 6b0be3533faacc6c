//! Methods of a member for tokens. The caller decides who can use them.

use std::io;
use std::path::Path;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_transport::internal::WorkClass;
use octopii_vfs::Vfs;
use serde::de::DeserializeOwned;

use super::access::message::{
    ACCESS, AccessCommand, GuardedReply, HttpToken, Idempotency, TokenRefusal, id_of,
};
use super::access::owners::LeaseOwner;
use super::access::{idempotency, owners, tokens};
use crate::consensus::Consensus;
use crate::error::{ConsensusError, SnapshotError};
use crate::protocol::wire;
use crate::snapshot::{file, restore, stream};
use crate::state_machine::Rejected;
use crate::store::state::{KeyNamespace, StateView};

/// Returns the tokens in the backup that [`stage_backup`](crate::stage_backup) has put into
/// `state_dir`. Blocks.
pub fn staged_http_tokens(
    vfs: &dyn Vfs,
    state_dir: &Path,
) -> Result<Vec<HttpToken>, SnapshotError> {
    let mut backup = file::open(vfs, &restore::staged(state_dir))?;
    let mut found = Vec::new();
    let key_of = |id| KeyNamespace::Application.key(&tokens::stored_key(id));
    let first = key_of(0);
    let last = key_of(u64::MAX);
    while backup.header.is_store
        && let Some((key, value)) =
            stream::read_entry(&mut backup.payload).map_err(SnapshotError::Input)?
        && key[..] <= last[..]
    {
        // Another state machine can use these keys for anything.
        let token =
            (key[..] >= first[..]).then(|| wire::decode::<HttpToken>(&value).ok()).flatten();
        found.extend(token.filter(|token| key[..] == key_of(token.id())[..]));
    }
    Ok(found)
}

impl Consensus {
    /// Stores a token in a [`KvStore`](crate::KvStore). `now` is the time in seconds since 1970.
    /// Safe to repeat.
    #[doc(hidden)]
    #[compile_once]
    pub async fn create_http_token(
        &self,
        token: HttpToken,
        now: u64,
    ) -> Result<(), ConsensusError> {
        self.propose_access(&AccessCommand::Create { token, now }).await
    }

    /// Removes the token with this id, and returns whether it existed.
    #[doc(hidden)]
    #[compile_once]
    pub async fn revoke_http_token(&self, id: u64) -> Result<bool, ConsensusError> {
        self.propose_access(&AccessCommand::Revoke(id)).await
    }

    /// Returns all tokens, linearizably.
    #[compile_once]
    pub async fn http_tokens(&self) -> Result<Vec<HttpToken>, ConsensusError> {
        self.current_revision().await?;
        self.stored_http_tokens().await
    }

    /// Returns all tokens from the state of this node, which can be outdated.
    #[doc(hidden)]
    #[compile_once]
    pub async fn stored_http_tokens(&self) -> Result<Vec<HttpToken>, ConsensusError> {
        self.read_access(tokens::list).await
    }

    /// Returns the token with this hash from the state of this node, which can be outdated. The
    /// token may have expired.
    #[doc(hidden)]
    #[compile_once]
    pub async fn find_http_token(
        &self,
        hash: [u8; 32],
    ) -> Result<Option<HttpToken>, ConsensusError> {
        self.require_store()?;
        let found =
            self.machine().read_for_renewal(move |state| tokens::find(state, id_of(&hash))).await?;
        Ok(found.filter(|token| token.hash == hash))
    }

    /// Returns the id of the token that owns a lease, from the state of this node. The owner never
    /// changes.
    #[doc(hidden)]
    #[compile_once]
    pub async fn lease_owner(&self, lease: u64) -> Result<Option<u64>, ConsensusError> {
        self.require_store()?;
        let owner =
            self.machine().read_for_renewal(move |state| owners::find(state, lease)).await?;
        Ok(if let Some(LeaseOwner::Token(id)) = owner { Some(id) } else { None })
    }

    /// Proposes a transaction, or a command for a lease or a lock, for the token with this id. The
    /// caller must check the expiry and the limits of the token.
    ///
    /// For at least five minutes, a command with the same `idempotency` returns the same reply and
    /// changes nothing.
    #[doc(hidden)]
    #[compile_once]
    pub async fn propose_for_token(
        &self,
        token: u64,
        idempotency: Option<Idempotency>,
        command: Bytes,
    ) -> Result<Result<Bytes, TokenRefusal>, ConsensusError> {
        let command = AccessCommand::ForToken { token, idempotency, command: command.into() };
        match (self.propose_access::<GuardedReply>(&command).await, idempotency) {
            // The leader rejects a command for lack of space before the store can see that it is a
            // copy.
            (Err(rejected @ ConsensusError::Rejected(_)), Some(mark)) => {
                self.current_revision().await?;
                let earlier =
                    self.read_access(move |state| idempotency::find(state, token, mark)).await?;
                earlier.filter(|earlier| *earlier != Err(TokenRefusal::TableFull)).ok_or(rejected)
            }
            (reply, _) => Ok(reply?.map(|reply| reply.into_vec().into())),
        }
    }

    pub(super) async fn propose_access<T: DeserializeOwned>(
        &self,
        command: &AccessCommand,
    ) -> Result<T, ConsensusError> {
        self.require_store()?;
        let reply = self.propose_reserved(command.encode()).await?;
        wire::decode(&reply).map_err(|e| ConsensusError::Unreadable(e.to_string()))
    }

    async fn read_access<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StateView) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ConsensusError> {
        self.require_store()?;
        self.machine().read(WorkClass::Control, read).await
    }

    /// In another state machine, clients may be able to write any entry of the map.
    fn require_store(&self) -> Result<(), Rejected> {
        match self.machine().is_reserved(ACCESS) {
            true => Ok(()),
            false => Err(Rejected::new(
                "HTTP tokens are kept in the key-value store, but this cluster replicates another \
                 state machine: set http.token_file instead",
            )),
        }
    }
}
