//! Methods for commands that name a position of the log, so that no copy is applied after its session was evicted.

use bytes::{Buf, Bytes};
use octopii_raft::Consensus;
use octopii_raft::internal::StoreCaller;
use octopii_rpc::{Code, Context, Status};
use octopii_transport::Right;

use super::builtins::Builtins;
use super::{change_status, explain, query_status};

/// Returns the index of a committed entry, if the cluster can use one. The request says whether a majority must confirm it.
pub(crate) const POSITION: &str = "octopii.position";

/// Proposes a numbered command behind a position (8 bytes). The response is the reply, a position for the next commands
/// and [`APPLIED`], or the reason and [`REJECTED`]. `Aborted` means that the position is too old, and that nothing was proposed.
pub(crate) const PROPOSE_AFTER: &str = "octopii.propose_after";
pub(crate) const APPLIED: u8 = 0;
pub(crate) const REJECTED: u8 = 1;

pub(super) fn register(router: &mut Builtins, consensus: &Consensus) {
    router.add(POSITION, Right::Connect, consensus, async |consensus, _, is_confirmed: bool| {
        consensus.position(is_confirmed).await.map_err(|e| explain(&consensus, query_status(e)))
    });
    router.describe_response::<Option<u64>>(POSITION);
    let consensus = consensus.clone();
    router
        .require(PROPOSE_AFTER, Right::Write)
        .register_raw(PROPOSE_AFTER, move |context: Context, body: Bytes| {
            propose(StoreCaller::new(consensus.clone(), &context), body)
        });
}

async fn propose(caller: StoreCaller, mut body: Bytes) -> Result<Bytes, Status> {
    let consensus = &caller.consensus;
    let seen = body.try_get_u64_le().map_err(|e| Status::new(Code::InvalidArgument, e.to_string()))?;
    if !consensus.is_usable_position(seen) {
        return Err(Status::new(Code::Aborted, "the position of the command is outdated: send it again"));
    }
    let outcome = consensus.propose_after(seen, caller.numbered(body).await?).await;
    Ok(match outcome.map_err(|e| explain(consensus, change_status(e)))? {
        Ok(reply) => {
            [&caller.reply(reply)?[..], &consensus.known_position().to_le_bytes(), &[APPLIED]].concat().into()
        }
        Err(rejected) => [rejected.to_string().as_bytes(), &[REJECTED]].concat().into(),
    })
}
