//! Keeps the transfer of a snapshot running across openraft's calls.
//!
//! A leader that misses its quorum for a moment cancels the call, and soon repeats it. The transfer
//! therefore runs in a task, which the next call joins. openraft drops the owner of this state when
//! the vote or the member changes, and that ends the task.

use octopii_rpc::{Code, Status};
use octopii_transport::{Executor, NodeId};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::network::snapshot_pause::SnapshotPause;
use crate::protocol::types::LogId;
use crate::protocol::wire::WireVote;

/// The attempts to bring one member up to date with a snapshot.
#[derive(Default)]
pub(super) struct SnapshotTransfer {
    running: Option<RunningTransfer>,
    /// Last entry that the member has, once it has installed a snapshot.
    pub(super) reached: Option<LogId>,
    pub(super) pause: SnapshotPause,
}

struct RunningTransfer {
    /// Has one task, which returns the vote of the member.
    task: JoinSet<Result<WireVote, Status>>,
    /// Last entry in the snapshot.
    last: Option<LogId>,
    begun: Instant,
    /// The room of the member at that time.
    room: Option<i64>,
}

impl SnapshotTransfer {
    /// Returns whether no snapshot is on its way or has arrived.
    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.reached.is_none()
    }

    /// Starts `sending` a snapshot that ends with the entry `last`.
    pub(super) fn start(
        &mut self,
        executor: &Executor,
        last: Option<LogId>,
        room: Option<i64>,
        sending: impl Future<Output = Result<WireVote, Status>> + Send + 'static,
    ) {
        let mut task = JoinSet::new();
        task.spawn_on(sending, executor.handle());
        self.running = Some(RunningTransfer { task, last, begun: Instant::now(), room });
    }

    /// Waits for the running transfer, if there is one, and returns the vote of the `member`.
    /// Cancel-safe.
    pub(super) async fn join(&mut self, member: NodeId) -> Result<Option<WireVote>, Status> {
        let Some(running) = &mut self.running else { return Ok(None) };
        let sent = match running.task.join_next().await {
            Some(Ok(sent)) => sent,
            _ => Err(Status::new(Code::Unavailable, "the task that sends the snapshot has ended")),
        };
        match &sent {
            Ok(_) => self.reached = running.last,
            Err(status) => self.pause.record(member, running.begun, running.room, status),
        }
        self.running = None;
        sent.map(Some)
    }
}
