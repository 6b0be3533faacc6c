//! Sends a checkpoint to a member that repairs its state.
//!
//! That member answers no calls yet, so it asks for each segment. The call holds the checkpoint,
//! which is therefore released if the member dies.

use futures_util::stream::{Stream, StreamExt, try_unfold};
use octopii_rpc::{Code, Context, Requests, Status};

use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{MemberRequest, SegmentReply, SegmentRequest, SnapshotReply};
use crate::network::snapshots::MAX_SEGMENT;
use crate::protocol::types::SnapshotMeta;
use crate::snapshot::segment::SegmentEncoder;
use crate::snapshot::store::SnapshotData;

/// Answers the requests of one call.
pub(crate) struct SegmentSource {
    local: LocalNode,
    network: MemberNetwork,
    context: Context,
    /// `None` before the first request.
    checkpoint: Option<OutgoingCheckpoint>,
}

struct OutgoingCheckpoint {
    meta: SnapshotMeta,
    segments: SegmentEncoder,
}

impl SegmentSource {
    pub(crate) fn new(local: &LocalNode, network: &MemberNetwork, context: Context) -> Self {
        Self { local: local.clone(), network: network.clone(), context, checkpoint: None }
    }

    pub(crate) fn answer(
        self,
        requests: Requests<MemberRequest<SegmentRequest>>,
    ) -> impl Stream<Item = Result<SegmentReply, Status>> {
        try_unfold((self, requests.boxed()), |(mut source, mut requests)| async move {
            let Some(request) = requests.next().await else { return Ok(None) };
            let reply = source.send_next(request?).await?;
            Ok(Some((reply, (source, requests))))
        })
    }

    async fn send_next(
        &mut self,
        MemberRequest { header, body }: MemberRequest<SegmentRequest>,
    ) -> Result<SegmentReply, Status> {
        self.local.check(&self.context, header)?;
        let to = self.local.require_member(&self.context)?;
        self.network.machine.check_not_diverged().map_err(unavailable)?;

        let OutgoingCheckpoint { meta, segments } = match &mut self.checkpoint {
            Some(checkpoint) => checkpoint,
            none => none.insert(open(&self.network, body).await?),
        };
        let bytes = body.max_bytes.min(self.network.config.snapshot_rate).clamp(1, MAX_SEGMENT);
        let sending = self.network.send_parts(to, self.context.remote_addr, segments.next(bytes));
        let digest = sending.await.map_err(unavailable)?;
        let file = SnapshotReply { meta: (&*meta).into(), digest };
        Ok(SegmentReply { file, is_last: segments.is_complete() })
    }
}

/// Returns the checkpoint for the first request of a call.
async fn open(
    network: &MemberNetwork,
    SegmentRequest { last, is_lean, .. }: SegmentRequest,
) -> Result<OutgoingCheckpoint, Status> {
    let (meta, snapshot) = network.machine.snapshot_with(last).await.map_err(unavailable)?;
    let SnapshotData::Checkpoint(checkpoint) = snapshot else {
        return Err(Status::new(Code::Unimplemented, "a state in memory has no segments"));
    };
    let split =
        move || if is_lean { checkpoint.into_lean_segments() } else { checkpoint.into_segments() };
    let segments = network.machine.executor.blocking(split).await;
    Ok(OutgoingCheckpoint { meta, segments })
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Unavailable, error.to_string())
}
