//! Sends snapshots to other members.

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt, TryFutureExt};
use octopii_rpc::{Code, Status};
use octopii_transfer::{AckLevel, SendOptions};
use octopii_transport::NodeId;
use openraft::Snapshot;
use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use crate::apply::room::SHORT;
use crate::network::member_client::Network;
use crate::network::message;
use crate::protocol::member::Member;
use crate::protocol::types::{LeaderId, Membership};
use crate::protocol::wire::WireVote;
use crate::snapshot::received::SNAPSHOT_PURPOSE;
use crate::snapshot::segment::Segment;
use crate::snapshot::store::SnapshotData;
use crate::snapshot::stream::{Parts, to_stream};

/// A segment takes one second at `snapshot_rate`, but ends after this many bytes.
const MAX_SEGMENT: u64 = 64 << 20;

/// The same for a member that is short of space. It needs room for about four segments beside the
/// store.
const SHORT_SEGMENT: u64 = 2 << 20;

impl Network {
    /// Sends a snapshot to a member and lets it install it. Returns the vote of the member.
    pub(super) async fn install_snapshot(
        &self,
        to: NodeId,
        member: &Member,
        vote: WireVote,
        Snapshot { meta, snapshot }: Snapshot<LeaderId, Membership, SnapshotData>,
    ) -> Result<WireVote, Status> {
        let timeout = self.config.snapshot_timeout;
        let addr = self.connect(to, member, Instant::now() + timeout).await?.remote_addr();
        let _in_transit = self.snapshots_in_transit.subscribe();
        let unavailable = |error: io::Error| Status::new(Code::Unavailable, error.to_string());
        let install = |digest, segment| {
            let body = message::InstallRequest { vote, meta: (&meta).into(), digest, segment };
            self.call::<_, WireVote>(to, member, message::INSTALL, body, timeout)
        };
        let answer = if let SnapshotData::Checkpoint(checkpoint) = snapshot {
            let is_short = self.machine.room.reports().get(&to).is_some_and(|room| *room < SHORT);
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
                let staging = install(digest, Segment { attempt, number, is_last: false });
                let (answer, next) = tokio::try_join!(staging, send(segments.next(bytes)))?;
                if answer.leader != vote.leader {
                    return Ok(answer);
                }
                digest = next;
                number += 1;
            }
            install(digest, Segment { attempt, number, is_last: true }).await?
        } else {
            install(
                self.send_snapshot(to, addr, snapshot).await.map_err(unavailable)?,
                Segment::WHOLE,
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
        let (_, parts) = self.machine.open_outgoing(snapshot).await?;
        self.send_parts(to, addr, parts).await
    }

    async fn send_parts(&self, to: NodeId, addr: SocketAddr, parts: Parts) -> io::Result<[u8; 32]> {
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
        let options = SendOptions {
            timeout: Some(self.config.snapshot_timeout),
            rate_limit: NonZeroU64::new(self.config.snapshot_rate),
            // Another node may take over the address at any time. It must not receive the state.
            node: Some(to),
            // The receiver syncs the files that it keeps.
            ack: Some(AckLevel::Verified),
            ..SendOptions::new(SNAPSHOT_PURPOSE)
        };
        let sending = async {
            self.transfer.send_stream(addr, reader, options).await.map_err(io::Error::other)
        };
        let ((), receipt) = tokio::try_join!(reading, sending)?;
        Ok(receipt.digest.0)
    }
}
