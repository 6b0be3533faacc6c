//! Sends a command, so that the cluster applies it once, through however many nodes its copies
//! arrive, and however late.

use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::try_join;
use octopii_rpc::{Bincode, Code, Codec, Status};
use tokio::time::Instant;

use super::Client;
use super::failover::RetryRule;
use crate::service::commands::{APPLIED, POSITION, PROPOSE_AFTER, REJECTED};
use crate::service::commands::{NO_POSITION, PROPOSE_TYPED};
use crate::service::{PROPOSE_NUMBERED, decode_response};

/// Longest wait of a command for those that began before an abandoned one. Their callers may have
/// stopped polling them.
const TURN_PATIENCE: Duration = Duration::from_secs(2);

/// Time for which commands share a position. With an older one, more of those that fail over would
/// end as unknown.
const POSITION_LIFETIME: Duration = Duration::from_secs(10);

/// Longest search for a node that can confirm a position.
const POSITION_SEARCH: Duration = Duration::from_secs(2);

/// An entry that was committed before the next commands.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommittedPosition {
    /// `None` if the cluster has not reached version 4 yet.
    index: Option<u64>,
    expires: Instant,
}

/// What the bytes of a command are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandKind {
    Bytes,
    /// A command of the key-value store, which no other state machine may get.
    Store,
    /// A command of a `Replicated` type, with the names of its parts.
    Typed,
}

impl Client {
    pub(crate) async fn propose_as(
        &self,
        kind: CommandKind,
        end: Instant,
        command: Bytes,
    ) -> Result<Bytes, Status> {
        let check =
            async { if kind == CommandKind::Store { self.check_store(end).await } else { Ok(()) } };
        // A new client needs a round trip for each.
        let ((), seen) = try_join(check, self.position(end)).await?;

        self.proposer.wait_for_turn(self.executor(), (self.timeout / 2).min(TURN_PATIENCE)).await;
        let mut proposal = self.proposer.open();
        proposal.set_awaited(true);
        let numbered = proposal.numbered(command.clone());
        let mut answer = self.send_numbered(kind, end, seen, numbered.clone()).await;
        if seen.is_some() && answer.as_ref().is_err_and(|status| status.code == Code::Aborted) {
            // No node has proposed the command, so it may name a later position.
            *self.position.lock() = None;
            answer = Box::pin(async {
                self.send_numbered(kind, end, self.position(end).await?, numbered).await
            })
            .await;
        }
        let answer = match answer {
            Err(status) if status.code == Code::Aborted => {
                Err(Status::new(Code::Unavailable, status.message).nested())
            }
            // The node would claim that the command was applied.
            Err(status) if status.code == Code::Unknown && proposal.is_overtaken() => {
                let message = "this command was delayed until the cluster had stopped tracking it, \
                    so its outcome is unknown: read the state to see whether the command was \
                    applied";
                Err(Status::new(Code::Unknown, message).nested())
            }
            answered => answered,
        };
        proposal.set_awaited(answer.as_ref().is_err_and(|status| status.code.is_outcome_unknown()));
        answer
    }

    async fn send_numbered(
        &self,
        kind: CommandKind,
        end: Instant,
        seen: Option<u64>,
        numbered: Bytes,
    ) -> Result<Bytes, Status> {
        let (method, seen) = match (kind, seen) {
            (CommandKind::Typed, seen) => (PROPOSE_TYPED, seen.unwrap_or(NO_POSITION)),
            (CommandKind::Bytes | CommandKind::Store, Some(seen)) => (PROPOSE_AFTER, seen),
            (CommandKind::Bytes | CommandKind::Store, None) => {
                return self.ask_until(end, PROPOSE_NUMBERED, numbered, RetryRule::Numbered).await;
            }
        };
        let request = [&seen.to_le_bytes()[..], &numbered].concat().into();
        let response = self.ask_until(end, method, request, RetryRule::Numbered).await?;
        match response.split_last() {
            Some((&APPLIED, rest)) if rest.len() >= 8 => {
                let (reply, mut position) = rest.split_at(rest.len() - 8);
                let index = position.get_u64_le();
                let expires = self.executor().deadline(POSITION_LIFETIME);
                // A node that lags behind knows no later entry.
                if index > seen {
                    *self.position.lock() = Some(CommittedPosition { index: Some(index), expires });
                }
                Ok(response.slice_ref(reply))
            }
            Some((&REJECTED, reason)) => Err(Status::new(
                Code::FailedPrecondition,
                String::from_utf8_lossy(reason).into_owned(),
            )
            .nested()),
            _ => Err(Status::new(
                Code::Unknown,
                "the response to the command is malformed: read the state to see whether the \
                 command was applied",
            )
            .nested()),
        }
    }

    /// Returns the index of an entry that is committed by now, if the cluster can use one.
    async fn position(&self, end: Instant) -> Result<Option<u64>, Status> {
        let now = self.executor().now();
        if let Some(known) = self.position.lock().filter(|known| now < known.expires) {
            return Ok(known.index);
        }
        // A node that is cut off knows only an old entry, for which the others would refuse the
        // command.
        let search = POSITION_SEARCH.min(end.saturating_duration_since(now) / 4);
        match Box::pin(self.ask_position(now + search, true)).await {
            Ok(index) => {
                *self.position.lock() =
                    Some(CommittedPosition { index, expires: now + POSITION_LIFETIME });
                Ok(index)
            }
            // Without a quorum anywhere, the command waits for one, and its answer says what is
            // wrong.
            Err(_) => Box::pin(self.ask_position(end, false)).await,
        }
    }

    async fn ask_position(&self, end: Instant, is_confirmed: bool) -> Result<Option<u64>, Status> {
        let request = Bincode::encode(&is_confirmed)?.into();
        let answer = self.ask_until(end, POSITION, request, RetryRule::ReadOnly).await?;
        decode_response(&answer)
    }
}
