//! Methods for clients that name a committed entry with each command; see `protocol::session`.
//!
//! A client must learn that entry before it sends the first copy. The node that receives a copy
//! cannot tell its age.

use std::sync::Arc;

use bytes::Bytes;
use octopii_macros::compile_once;

use super::{Consensus, SHUTTING_DOWN};
use crate::error::ConsensusError;
use crate::protocol::proposal::Command;
use crate::protocol::version;
use crate::state_machine::Rejected;

impl Consensus {
    /// Returns the index of a committed entry, or `None` if the cluster version is too low to use
    /// it. Unless the entry `is_confirmed` by a majority, it can be of any age.
    #[doc(hidden)]
    #[compile_once]
    pub async fn position(&self, is_confirmed: bool) -> Result<Option<u64>, ConsensusError> {
        let inner = Arc::clone(&self.inner);
        let mut index = self.inner.leader.known_commit();
        if is_confirmed {
            let deadline = inner.executor.deadline(inner.config.request_timeout);
            let confirmed =
                self.run(async move { inner.leader.read_position(deadline).await }).await;
            index = confirmed.unwrap_or_else(|| Err(ConsensusError::stopped(SHUTTING_DOWN)))?;
        }
        Ok((self.inner.machine.version().number >= version::FOURTH).then_some(index))
    }

    /// Returns the index of the last entry that this node knows to be committed.
    #[doc(hidden)]
    pub fn known_position(&self) -> u64 {
        self.inner.leader.known_commit()
    }

    /// Returns whether [`propose_after`](Self::propose_after) can use this position. If not, the
    /// client needs a new one.
    #[doc(hidden)]
    pub fn is_usable_position(&self, seen: u64) -> bool {
        let machine = &self.inner.machine;
        machine.version().number >= version::FOURTH && seen >= machine.applied().borrow().evicted
    }

    /// Like [`propose_numbered`](Self::propose_numbered), for a client that has `seen` this
    /// position before it sent any copy. The inner result is in the log, so it holds for all
    /// copies. An outer error says nothing about the others.
    #[doc(hidden)]
    #[compile_once]
    pub async fn propose_after(
        &self,
        seen: u64,
        numbered: Bytes,
    ) -> Result<Result<Bytes, Rejected>, ConsensusError> {
        self.submit_after(Some(seen), Command::decode(numbered).map_err(Rejected::new)?).await
    }

    /// Like [`propose_after`](Self::propose_after), for the typed command of a client.
    #[doc(hidden)]
    #[compile_once]
    pub async fn propose_typed_after(
        &self,
        seen: Option<u64>,
        numbered: Bytes,
    ) -> Result<Result<Bytes, Rejected>, ConsensusError> {
        let other = || {
            Rejected::new(
                "the state of this cluster is not a `Replicated` type: use `kv()` if it runs the \
                 key-value store, or `propose` if it runs your own `StateMachine`",
            )
        };
        let typed = self.inner.machine.typed.as_ref().ok_or_else(other)?;
        let command = Command::decode(numbered).map_err(Rejected::new)?;
        let mut admitted = typed.admit(&command.payload);
        if admitted.is_err() {
            // The cluster may be new, or its last member may just have got the newer types.
            match self.upgrade().await {
                Ok(()) | Err(ConsensusError::Refused(_) | ConsensusError::Unreadable(_)) => {
                    admitted = typed.admit(&command.payload);
                }
                Err(error) => return Err(error),
            }
        }
        let payload = admitted.map_err(Rejected::new)?;
        self.submit_after(seen, Command { payload, is_typed: true, ..command }).await
    }

    /// Returns the types that the members have agreed on. Empty without an agreement.
    #[doc(hidden)]
    pub fn agreed_types(&self) -> Bytes {
        Bytes::copy_from_slice(&self.inner.machine.version().types)
    }

    async fn submit_after(
        &self,
        seen: Option<u64>,
        mut command: Command,
    ) -> Result<Result<Bytes, Rejected>, ConsensusError> {
        self.check(&command, false)?;
        let has_positions = self.inner.machine.version().number >= version::FOURTH;
        command.id.seen = if has_positions { seen } else { None };
        match self.submit_unchecked(command, false).await {
            Err(ConsensusError::Rejected(rejected)) => Ok(Err(rejected)),
            answer => answer.map(Ok),
        }
    }
}
