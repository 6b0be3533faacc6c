//! Applies the commands for tokens and limited certificates.
//!
//! The node that gets a request checks its rights, which never change. This module checks the rules
//! that depend on the state: the holder owns the leases, a token still exists, and its request is
//! no copy.

#[cfg(test)]
mod tests;

use std::io;

use bytes::Bytes;

use crate::kv::access::message::{AccessCommand, GuardedReply, Idempotency, TokenRefusal};
use crate::kv::access::owners::LeaseOwner;
use crate::kv::access::{idempotency, owners, tokens};
use crate::kv::command::{LockCommand, LockLease, StoreCommand};
use crate::kv::leases::{Lease, TransactionWeight};
use crate::kv::message::{KeyRange, KvCommand, Operation};
use crate::kv::{keys, releases};
use crate::protocol::wire;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// Applies a command of the store.
type ApplyFn = fn(&mut StateWriter<'_>, StoreCommand<'_>) -> Result<Bytes, MachineError>;

pub(in crate::kv) fn apply(
    state: &mut StateWriter<'_>,
    command: AccessCommand,
    apply_inner: ApplyFn,
) -> Result<Bytes, MachineError> {
    // A renewal over HTTP needs its token.
    if matches!(command, AccessCommand::Create { .. } | AccessCommand::Revoke(_)) {
        state.notify_renewals();
    }
    let reply = match command {
        AccessCommand::Create { token, now } => {
            tokens::create(state, &token, now).map(|()| Vec::new())?
        }
        AccessCommand::Revoke(id) => wire::encode(&tokens::revoke(state, id)?),
        AccessCommand::Forget { timer, until } => {
            idempotency::forget(state, timer, until).map(|()| Vec::new())?
        }
        AccessCommand::ForToken { token, idempotency, command } => {
            encode(apply_for(state, token, idempotency, &command, apply_inner)?)
        }
        // A member without that version cannot decode the command, and rejects it.
        AccessCommand::Release(_, change) if state.cluster_version < change.since() => {
            let reason = format!(
                "`octopii release` needs the data formats of cluster version {}: upgrade every \
                 member",
                change.since()
            );
            return Err(Rejected::new(reason).into());
        }
        AccessCommand::Release(name, change) => {
            releases::apply(state, &name, change).map(|()| wire::encode(&state.revision()))?
        }
    };
    Ok(reply.into())
}

fn apply_for(
    state: &mut StateWriter<'_>,
    id: u64,
    mark: Option<Idempotency>,
    command: &[u8],
    apply_inner: ApplyFn,
) -> Result<Result<Bytes, TokenRefusal>, MachineError> {
    let Some(token) = tokens::find(state, id)? else {
        // A waiter must be able to leave. Otherwise it would get the lock, and block it.
        return Ok(match StoreCommand::decode(command, state.cluster_version) {
            Ok(leave @ StoreCommand::Lock(LockCommand::Leave { lease, .. }))
                if owners::find(state, lease)? == Some(LeaseOwner::Token(id)) =>
            {
                Ok(apply_inner(state, leave)?)
            }
            _ => Err(TokenRefusal::Revoked),
        });
    };
    if let Some(earlier) =
        mark.map(|mark| idempotency::find(state, id, mark)).transpose()?.flatten()
    {
        return Ok(earlier);
    }
    let command = StoreCommand::decode(command, state.cluster_version)?;
    let reply = apply_checked(
        state,
        CredentialHolder { owner: LeaseOwner::Token(id), is_operator: token.is_operator },
        command,
        apply_inner,
    )?;
    // A failed condition is a reply too, so a retry gets it again. A refusal is not recorded, so
    // its retry counts as a new request.
    if let (Some(mark), Ok(reply)) = (mark, &reply) {
        idempotency::record(state, id, mark, reply)?;
    }
    Ok(reply)
}

/// Applies a command for a limited certificate. Replies with a [`GuardedReply`].
pub(in crate::kv) fn apply_for_node(
    state: &mut StateWriter<'_>,
    owner: u64,
    command: &[u8],
    apply_inner: ApplyFn,
) -> Result<Bytes, MachineError> {
    let command = StoreCommand::decode(command, state.cluster_version)?;
    let holder = CredentialHolder { owner: LeaseOwner::Node(owner), is_operator: false };
    Ok(encode(apply_checked(state, holder, command, apply_inner)?).into())
}

fn encode(reply: Result<Bytes, TokenRefusal>) -> Vec<u8> {
    wire::encode::<GuardedReply>(&reply.map(|reply| Vec::from(reply).into()))
}

#[derive(Clone, Copy)]
struct CredentialHolder {
    owner: LeaseOwner,
    /// Whether it can change keys with the lease of another holder.
    is_operator: bool,
}

fn apply_checked(
    state: &mut StateWriter<'_>,
    holder: CredentialHolder,
    command: StoreCommand<'_>,
    apply_inner: ApplyFn,
) -> Result<Result<Bytes, TokenRefusal>, MachineError> {
    if let Some(refusal) = check(state, holder, &command)? {
        return Ok(Err(refusal));
    }
    let may_grant = matches!(
        command,
        StoreCommand::Public(KvCommand::GrantLease(_))
            | StoreCommand::Lock(LockCommand::Acquire { lease: LockLease::New(_), .. })
    );
    let reply = apply_inner(state, command)?;
    if may_grant && Lease::find(state, state.revision())?.is_some() {
        owners::set(state, state.revision(), holder.owner)?;
    }
    Ok(Ok(reply))
}

/// Returns the reason why a holder cannot apply a command. Rejects every command that it has no
/// rule for.
fn check(
    state: &StateView,
    holder: CredentialHolder,
    command: &StoreCommand<'_>,
) -> Result<Option<TokenRefusal>, MachineError> {
    // Some commands are rejected only for tokens. Stored logs must get the same results again.
    let is_node = matches!(holder.owner, LeaseOwner::Node(_));
    Ok(match command {
        StoreCommand::Public(KvCommand::GrantLease(_)) => None,
        StoreCommand::Public(KvCommand::RenewLease(lease))
        | StoreCommand::Lock(LockCommand::Acquire { lease: LockLease::Existing(lease), .. }) => {
            check_lease(state, holder, *lease)?
        }
        StoreCommand::Public(KvCommand::RevokeLease(lease))
        | StoreCommand::Lock(LockCommand::Leave { lease, .. }) => {
            check_lease(state, holder, *lease)?
                .filter(|refusal| *refusal != TokenRefusal::LeaseEnded)
        }
        StoreCommand::Public(KvCommand::Transaction(transaction)) => {
            transaction.check_size()?;
            let holds = keys::all_hold(state, &transaction.conditions)?;
            check_operations(
                state,
                holder,
                if holds { &transaction.then } else { &transaction.otherwise },
            )?
        }
        StoreCommand::Public(
            KvCommand::Put { key, .. }
            | KvCommand::Delete { key }
            | KvCommand::CompareAndSet { key, .. },
        ) if is_node => {
            has_foreign_key(state, holder, &KeyRange::key(key))?.then_some(TokenRefusal::ForeignKey)
        }
        StoreCommand::Lock(LockCommand::Acquire { .. }) if is_node => None,
        StoreCommand::Lock(LockCommand::Prolong { lease, .. }) if is_node => {
            check_lease(state, holder, *lease)?
        }
        _ => return Err(Rejected::new(
            "an HTTP token or a restricted certificate cannot use this command: use a transaction",
        )
        .into()),
    })
}

fn check_operations(
    state: &StateView,
    holder: CredentialHolder,
    operations: &[Operation],
) -> Result<Option<TokenRefusal>, MachineError> {
    for operation in operations {
        let changed = match operation {
            Operation::Get(_) => continue,
            Operation::Delete(range) => range.clone(),
            Operation::Put { key, lease, .. } => {
                if let Some(refusal) =
                    lease.map(|lease| check_lease(state, holder, lease)).transpose()?.flatten()
                {
                    return Ok(Some(refusal));
                }
                KeyRange::key(key)
            }
        };
        if !holder.is_operator && has_foreign_key(state, holder, &changed)? {
            return Ok(Some(TokenRefusal::ForeignKey));
        }
    }
    Ok(None)
}

fn has_foreign_key(
    state: &StateView,
    holder: CredentialHolder,
    changed: &KeyRange,
) -> Result<bool, MachineError> {
    for (_, stored) in keys::removable(state, changed, &mut TransactionWeight::default())? {
        if let Some(lease) = stored.lease
            && owners::find(state, lease)? != Some(holder.owner)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn check_lease(
    state: &StateView,
    holder: CredentialHolder,
    lease: u64,
) -> io::Result<Option<TokenRefusal>> {
    if owners::find(state, lease)? == Some(holder.owner) {
        return Ok(None);
    }
    // For a certificate, the command itself reports the end of a lease, as it does without limits.
    let ended = matches!(holder.owner, LeaseOwner::Token(_)).then_some(TokenRefusal::LeaseEnded);
    Ok(Lease::find(state, lease)?.map_or(ended, |_| Some(TokenRefusal::ForeignLease)))
}
