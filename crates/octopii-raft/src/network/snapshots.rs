//! Sends snapshots to other members.

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryFutureExt};
use octopii_rpc::{Code, Status};
use octopii_transfer::{AckLevel, Source, TransferError, TransferPlan};
use octopii_transport::{EventKind, NodeId};
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{AppendEntriesRequest, AppendError};
use openraft::storage::RaftLogReader;
use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

use crate::apply::headroom::SHORT;
use crate::apply::state::DISPUTED;
use crate::apply::state::DIVERGED;
use crate::error::failed_snapshot;
use crate::network::member_client::{MemberClient, MemberNetwork, NO_ROOM, retry_later};
use crate::network::message;
use crate::protocol::member::Member;
use crate::protocol::types::{LeaderId, LogId, Membership, TypeConfig, Vote};
use crate::protocol::wire::WireVote;
use crate::snapshot::received::SNAPSHOT_PURPOSE;
use crate::snapshot::segment::SegmentPosition;
use crate::snapshot::store::SnapshotData;
use crate::snapshot::stream::{StreamedParts, to_stream};

/// A segment takes one second at `snapshot_rate`, but ends after this many bytes.
pub(super) const MAX_SEGMENT: u64 = 64 << 20;

/// The same for a member that is short of space. It needs room for about four segments beside the
/// store.
const SHORT_SEGMENT: u64 = 2 << 20;

/// Pause after a member has refused a snapshot in a dispute. Each attempt sends a segment, or the
/// whole state if that is in memory.
const REFUSAL_PAUSE: Duration = Duration::from_secs(20);

type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

impl MemberClient {
    /// Brings the member up to the last entry of `snapshot`, and returns its vote. If the future is
    /// dropped, the next call continues its work.
    ///
    /// That call can have a later snapshot, and openraft credits the member with its position. So
    /// the entries between the two snapshots follow the transfer.
    pub(super) async fn bring_up_to(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        option: &RPCOption,
    ) -> Result<Vote, RPCError<TypeConfig>> {
        let goal = snapshot.meta.last_log_id;
        if self.snapshot.is_idle() && self.network.is_disputed() {
            // The member gets no snapshot, but a repair can have fetched one meanwhile.
            let probe = AppendEntriesRequest {
                vote,
                prev_log_id: goal,
                entries: Vec::new(),
                leader_commit: goal,
            };
            return match self.append(probe, None, option).await? {
                Ok(accepted) if accepted >= goal => Ok(vote),
                Err(AppendError::HigherVote(higher)) => Ok(higher),
                _ => Err(retry_later(DISPUTED)),
            };
        } else if self.snapshot.is_idle() {
            self.start_transfer(vote, snapshot)?;
        } else {
            // A checkpoint keeps files that the store would delete.
            drop(snapshot);
        }

        let timeout = self.network.config.snapshot_timeout;
        match self.snapshot.join(self.target).await {
            Ok(Some(answer)) if Vote::from(answer) > vote => return Ok(answer.into()),
            Ok(_) => {}
            Err(status) => {
                return Err(self.to_rpc_error(RPCTypes::InstallSnapshot, &status, timeout));
            }
        }
        self.append_until(vote, goal, option).await
    }

    fn start_transfer(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<(), RPCError<TypeConfig>> {
        if self.network.machine.is_diverged() {
            return Err(retry_later(DIVERGED));
        }
        let room = self.network.room_beside_store(self.target);
        if !self.snapshot.pause.is_over(room) {
            return Err(retry_later(NO_ROOM));
        }

        let last = snapshot.meta.last_log_id;
        let network = self.network.clone();
        let target = self.target;
        let member = self.member.clone();
        let sending = async move {
            let answer = network.install_snapshot(target, &member, vote.into(), snapshot).await;
            if answer.as_ref().is_err_and(|status| status.code == Code::FailedPrecondition) {
                sleep(REFUSAL_PAUSE).await;
            }
            answer
        };
        self.snapshot.start(self.network.endpoint.executor(), last, room, sending);
        Ok(())
    }

    /// Sends the entries between the installed snapshot and `goal`, and returns the member's vote.
    ///
    /// Sends a request even if there are none. openraft takes the success as an answer to the
    /// current call, and renews its lease with it, although the transfer can have ended earlier.
    async fn append_until(
        &mut self,
        vote: Vote,
        goal: Option<LogId>,
        option: &RPCOption,
    ) -> Result<Vote, RPCError<TypeConfig>> {
        let after = |entry: Option<LogId>| entry.map_or(0, |id| id.index + 1);
        loop {
            let reached = self.snapshot.reached;
            let mut log = self.network.log.clone();
            let entries = log.limited_get_log_entries(after(reached), after(goal)).await;
            let entries = entries.map_err(retry_later)?;
            let first = entries.first().map(|entry| entry.log_id.index);
            if reached < goal && first != Some(after(reached)) {
                self.snapshot.reached = None;
                return Err(retry_later("the log after the installed snapshot has been purged"));
            }

            let request =
                AppendEntriesRequest { vote, prev_log_id: reached, entries, leader_commit: goal };
            match self.append(request, None, option).await? {
                Ok(accepted) if accepted >= goal => return Ok(vote),
                Ok(accepted) => self.snapshot.reached = accepted,
                Err(AppendError::HigherVote(higher)) => return Ok(higher),
                Err(AppendError::Conflict { .. }) => {
                    self.snapshot.reached = None;
                    return Err(retry_later("the member no longer has the installed snapshot"));
                }
            }
        }
    }
}

impl MemberNetwork {
    /// Sends a snapshot to a member and lets it install it. Returns the vote of the member.
    async fn install_snapshot(
        &self,
        to: NodeId,
        member: &Member,
        vote: WireVote,
        Snapshot { meta, snapshot }: Snapshot,
    ) -> Result<WireVote, Status> {
        let timeout = self.config.snapshot_timeout;
        let addr = self.connect(to, member, Instant::now() + timeout).await?.remote_addr();
        let message = format!("node {to} is too far behind for the log, so it receives a snapshot");
        self.endpoint.monitor().record_repeated(EventKind::Snapshot, message);

        let _in_transit = self.snapshots_in_transit.subscribe();
        let unavailable = |error: io::Error| failed_snapshot(error.kind(), error.to_string());
        let install = |digest, segment| {
            let body = message::InstallRequest { vote, meta: (&meta).into(), digest, segment };
            self.call::<_, WireVote>(to, member, message::INSTALL, body, timeout)
        };
        let answer = if let SnapshotData::Checkpoint(checkpoint) = snapshot {
            let is_short =
                self.machine.headroom.reports().get(&to).is_some_and(|room| *room < SHORT);
            let split = move || {
                if is_short { checkpoint.into_lean_segments() } else { checkpoint.into_segments() }
            };
            let mut segments = self.machine.executor.blocking(split).await;
            let send = |parts| self.send_parts(to, addr, parts).map_err(unavailable);
            let attempt = (vote.leader, self.sequences.fetch_add(1, Ordering::Relaxed));
            let bytes =
                self.config.snapshot_rate.min(if is_short { SHORT_SEGMENT } else { MAX_SEGMENT });
            let mut digest = send(segments.next(bytes)).await?;
            let mut number = 0;
            while !segments.is_complete() {
                let staging = install(digest, SegmentPosition { attempt, number, is_last: false });
                let (answer, next) = tokio::try_join!(staging, send(segments.next(bytes)))?;
                if answer.leader != vote.leader {
                    return Ok(answer);
                }
                digest = next;
                number += 1;
            }
            install(digest, SegmentPosition { attempt, number, is_last: true }).await?
        } else {
            install(
                self.send_snapshot(to, addr, snapshot).await.map_err(unavailable)?,
                SegmentPosition::WHOLE,
            )
            .await?
        };
        self.snapshots_in_transit.send_replace(Some(Instant::now()));
        Ok(answer)
    }

    /// Sends a snapshot to node `to` as one file. Returns its SHA-256, which identifies the file at
    /// the receiver.
    pub(crate) async fn send_snapshot(
        &self,
        to: NodeId,
        addr: SocketAddr,
        snapshot: SnapshotData,
    ) -> io::Result<[u8; 32]> {
        let (_, parts) = self.machine.open_outgoing(&self.machine.executor, snapshot).await?;
        self.send_parts(to, addr, parts).await
    }

    pub(super) async fn send_parts(
        &self,
        to: NodeId,
        addr: SocketAddr,
        parts: StreamedParts,
    ) -> io::Result<[u8; 32]> {
        let mut parts = to_stream(self.machine.executor.clone(), parts);
        let (mut writer, reader) = tokio::io::duplex(1 << 20);
        let reading = async {
            while let Some(part) = parts.next().await {
                let part = part.inspect_err(|error| {
                    tracing::error!("cannot read the snapshot for node {to}: {error}");
                    if error.kind() == io::ErrorKind::InvalidData
                        || Errno::from_io_error(error) == Some(Errno::IO)
                    {
                        *self.snapshot_damaged_at.lock() = Some(Instant::now());
                    }
                })?;
                // The transfer has ended, and returns the reason.
                if writer.write_all(&part).await.is_err() {
                    break;
                }
            }
            writer.shutdown().await
        };
        let mut plan = TransferPlan::push();
        plan.set_purpose(SNAPSHOT_PURPOSE.to_owned())
            .set_timeout(Some(self.config.snapshot_timeout))
            .set_rate_limit(NonZeroU64::new(self.config.snapshot_rate))
            // Another node may take over the address at any time. It must not receive the state.
            .set_node_id(Some(to))
            // The receiver syncs the files that it keeps.
            .set_ack(Some(AckLevel::Verified));
        let sending = async {
            let mut results = self.transfer.execute(Source::stream(reader), vec![addr], plan).await;
            results.pop().unwrap_or(Err(TransferError::ShuttingDown)).map_err(|error| match error {
                TransferError::StorageFull(_) => io::Error::new(io::ErrorKind::StorageFull, error),
                _ => io::Error::other(error),
            })
        };
        let ((), receipt) = tokio::try_join!(reading, sending)?;
        Ok(receipt.digest.0)
    }
}
