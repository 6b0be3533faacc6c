//! Methods for commands that name a position of the log, so that no copy is applied after its
//! session was evicted.

use bytes::{Buf, Bytes};
use octopii_raft::Consensus;
use octopii_raft::internal::StoreCaller;
use octopii_rpc::{Code, Context, Status};
use octopii_transport::Right;

use super::builtins::BuiltinRouter;
use super::{change_status, explain, query_status};

/// Returns the index of a committed entry, if the cluster can use one. The request says whether a
/// majority must confirm it.
pub(crate) const POSITION: &str = "octopii.position";

/// Proposes a numbered command behind a position (8 bytes). The response is the reply, a position
/// for the next commands and [`APPLIED`], or the reason and [`REJECTED`]. `Aborted` means that the
/// position is too old, and that nothing was proposed.
pub(crate) const PROPOSE_AFTER: &str = "octopii.propose_after";
/// Like [`PROPOSE_AFTER`], for a typed command. The position can be [`NO_POSITION`].
pub(crate) const PROPOSE_TYPED: &str = "octopii.propose_typed";
pub(crate) const NO_POSITION: u64 = u64::MAX;
/// Returns the description of the replicated type that the members have agreed on.
pub(crate) const AGREED_TYPES: &str = "octopii.agreed_types";
pub(crate) const APPLIED: u8 = 0;
pub(crate) const REJECTED: u8 = 1;

pub(super) fn register(router: &mut BuiltinRouter, consensus: &Consensus) {
    router.add(POSITION, Right::Connect, consensus, async |consensus, _, is_confirmed: bool| {
        consensus.position(is_confirmed).await.map_err(|e| explain(&consensus, query_status(e)))
    });
    for method in [PROPOSE_AFTER, PROPOSE_TYPED] {
        let consensus = consensus.clone();
        router.require(method, Right::Write).register_raw(
            method,
            move |context: Context, body: Bytes| {
                propose(
                    StoreCaller::new(consensus.clone(), &context),
                    method == PROPOSE_TYPED,
                    body,
                )
            },
        );
    }
    let consensus = consensus.clone();
    router
        .require(AGREED_TYPES, Right::Write)
        .register_raw(AGREED_TYPES, move |_, _| std::future::ready(Ok(consensus.agreed_types())));
}

async fn propose(caller: StoreCaller, is_typed: bool, mut body: Bytes) -> Result<Bytes, Status> {
    let consensus = &caller.consensus;
    let seen =
        body.try_get_u64_le().map_err(|e| Status::new(Code::InvalidArgument, e.to_string()))?;
    let position = Some(seen).filter(|seen| !is_typed || *seen != NO_POSITION);
    if position.is_some_and(|seen| !consensus.is_usable_position(seen)) {
        return Err(Status::new(
            Code::Aborted,
            "the command was refused, because it is too old for the cluster to rule out a \
             duplicate: send the command again",
        ));
    }
    let numbered = caller.numbered(body)?;
    let outcome = match is_typed {
        true => Box::pin(consensus.propose_typed_after(position, numbered)).await,
        false => consensus.propose_after(seen, numbered).await,
    };
    Ok(match outcome.map_err(|e| explain(consensus, change_status(e)))? {
        Ok(reply) => {
            [&caller.reply(reply)?[..], &consensus.known_position().to_le_bytes(), &[APPLIED]]
                .concat()
                .into()
        }
        Err(rejected) => [rejected.to_string().as_bytes(), &[REJECTED]].concat().into(),
    })
}
