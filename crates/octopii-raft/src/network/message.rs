//! Messages between the members of a group.
//!
//! Every request except [`HELLO`] contains its receiver and the incarnations of both sides; see
//! [`RequestHeader`]. Requests with the application's bytes have a format of their own, which
//! avoids copying those bytes field by field. All other messages use bincode.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use octopii_transport::NodeId;
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use crate::log::entry;
use crate::protocol::member::Member;
use crate::protocol::proposal::{Command, CommandOutcome, decode_batch, encode_batch, take_part};
use crate::protocol::types::TypeConfig;
use crate::protocol::version::SupportedVersions;
use crate::protocol::wire::{self, WireLogId, WireSnapshotMeta, WireVote};
use crate::snapshot::segment::SegmentPosition;

/// Sends entries of the leader's log; see [`AppendRequest`].
pub(crate) const APPEND: &str = "raft.append";
/// Requests a vote: [`VoteRequest`] → [`VoteReply`].
pub(crate) const VOTE: &str = "raft.vote";
/// Asks whether the receiver would grant a vote: [`VoteRequest`] → [`VoteReply`].
pub(crate) const PRE_VOTE: &str = "raft.pre_vote";
/// Announces the next leader to a member: [`LeaderTransferRequest`] → [`LeaderTransferReply`].
pub(crate) const TRANSFER: &str = "raft.transfer_leader";
/// Installs a snapshot, or stages a segment of it, after its transfer: [`InstallRequest`] →
/// [`WireVote`].
pub(crate) const INSTALL: &str = "raft.install_snapshot";
/// Requests a snapshot: [`SnapshotRequest`] → [`SnapshotReply`], after the transfer of the file.
pub(crate) const SNAPSHOT: &str = "raft.snapshot";
/// Requests a checkpoint in segments: a stream of [`SegmentRequest`]s → a [`SegmentReply`] for
/// each, after the transfer of its file.
pub(crate) const SEGMENTS: &str = "raft.snapshot_segments";
/// Forwards commands to the leader; see [`encode_propose`].
pub(crate) const PROPOSE: &str = "raft.propose_batch";
/// Asks the leader for the log position that a query must wait for: the vote of the sender →
/// [`LeaderReply`].
pub(crate) const READ_INDEX: &str = "raft.read_position";
/// Asks for the durable vote of the receiver: `()` → an optional [`WireVote`].
pub(crate) const CURRENT_VOTE: &str = "raft.current_vote";
/// Asks the leader for a membership change: [`MembershipChange`] → [`LeaderReply`].
pub(crate) const CHANGE: &str = "raft.change";
/// Like [`CHANGE`], even if the change leaves only voters whose state is bad.
pub(crate) const FORCE_CHANGE: &str = "raft.force_change";
/// Tells a diverged member to answer from its state again, once the cluster has these voters: their
/// ids → `()`.
pub(crate) const KEEP_STATE: &str = "raft.keep_state";
/// Asks whether the receiver has found damage in its store: `()` → a boolean.
pub(crate) const IS_DAMAGED: &str = "raft.is_damaged";
/// Asks whether the receiver differs from a member, and no majority has decided: `()` → a
/// boolean. Fails if the receiver has diverged.
pub(crate) const IS_DISPUTED: &str = "raft.is_disputed";
/// Asks whether the sender is a member: `()` → [`MembershipReply`].
pub(crate) const MEMBERSHIP: &str = "raft.standing";
/// Asks a node for its identity and state: [`HelloRequest`] → [`HelloReply`].
pub(crate) const HELLO: &str = "raft.hello";

/// Asks a node for the versions that it supports: `()` → [`VersionReply`].
pub(crate) const VERSION: &str = "raft.version";
/// Asks a node for its kind of state machine: `()` → the name of the kind.
pub(crate) const MACHINE: &str = "raft.machine";
/// Asks the leader to raise the cluster version now: the newest types of the sender →
/// [`LeaderReply`].
pub(crate) const UPGRADE: &str = "raft.upgrade";
/// Asks a member whether it can read typed commands: their payloads → the reason for each one that
/// it cannot.
pub(crate) const CHECK: &str = "raft.check_commands";
/// Reports that the sender is short of disk space, or behind: its room in bytes → `()`.
pub(crate) const ROOM: &str = "raft.room";
/// Asks the leader to restart timers: the vote of the sender and their revisions → [`LeaderReply`].
pub(crate) const RESTART_TIMERS: &str = "raft.restart_timers";
/// Asks a voter whether the process of the leader has ended: the vote of that leader →
/// [`LeaderGoneReply`].
pub(crate) const LEADER_GONE: &str = "raft.leader_gone";
/// Asks a member to probe the others: `()` → its `MemberView`.
pub(crate) const VIEW: &str = "raft.view";
/// Compares two states: the sender's [`RevisionSample`] → the receiver's at the same index, if it
/// remembers that entry.
pub(crate) const COMPARE: &str = "raft.compare_revisions";
/// Asks a voter how far its log is: `()` → [`LogSummary`].
pub(crate) const LOG_SUMMARY: &str = "raft.log_summary";
/// Asks the leader for some of its entries: its vote and their indexes → an `EntryDigest` for
/// each, or for none if it no longer leads with that vote.
pub(crate) const DIGESTS: &str = "raft.entry_digests";
/// Asks for the recorded initial state of a replicated type: its version → the state, or no bytes.
pub(crate) const INITIAL_STATE: &str = "raft.initial_state";

/// The last entry of a voter that finds the leader gone. `None` if the voter does not.
pub(crate) type LeaderGoneReply = Option<WireLogId>;

/// Time limit for the answer to a [`HELLO`] or [`MEMBERSHIP`] request.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Receiver of a request, with the incarnations of both sides. The certificate of the connection
/// identifies the sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestHeader {
    pub(crate) to: NodeId,
    /// Incarnation of the receiver in the sender's membership.
    pub(crate) to_incarnation: u64,
    pub(crate) from_incarnation: u64,
}

/// A request to another member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberRequest<T> {
    pub(crate) header: RequestHeader,
    pub(crate) body: T,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: WireVote,
    pub(crate) last: Option<WireLogId>,
    pub(crate) leadership_transfer: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    pub(crate) vote: WireVote,
    pub(crate) granted: bool,
    pub(crate) last: Option<WireLogId>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeaderTransferRequest {
    pub(crate) from: WireVote,
    pub(crate) to: NodeId,
    pub(crate) last: Option<WireLogId>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum LeaderTransferReply {
    Accepted,
    VoteChanged { expected: WireVote, actual: WireVote },
    LogNotFlushed { expected: Option<WireLogId>, actual: Option<WireLogId> },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct InstallRequest {
    pub(crate) vote: WireVote,
    pub(crate) meta: WireSnapshotMeta,
    /// SHA-256 of the transferred file.
    pub(crate) digest: [u8; 32],
    pub(crate) segment: SegmentPosition,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SnapshotRequest {
    /// Index of an entry that the snapshot must contain.
    pub(crate) last: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotReply {
    pub(crate) meta: WireSnapshotMeta,
    /// SHA-256 of the transferred file.
    pub(crate) digest: [u8; 32],
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SegmentRequest {
    /// Index of an entry that the checkpoint must contain.
    pub(crate) last: u64,
    /// Size after which the segment ends, at the latest.
    pub(crate) max_bytes: u64,
    /// Whether to leave out what a node drops when it is short of space. The first request decides.
    pub(crate) is_lean: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SegmentReply {
    pub(crate) file: SnapshotReply,
    pub(crate) is_last: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HelloRequest {
    pub(crate) from_incarnation: u64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HelloReply {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    /// Whether this node has never voted or stored an entry.
    pub(crate) is_blank: bool,
    /// Whether this node has a membership.
    pub(crate) has_membership: bool,
    /// Whether the sender has the incarnation that the membership contains. `None` if the
    /// membership lacks the sender.
    pub(crate) is_same_sender: Option<bool>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VersionReply {
    pub(crate) support: SupportedVersions,
    /// Last entry that the node has applied.
    pub(crate) applied: Option<u64>,
}

/// The revision of a member after it had applied the entry `index`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RevisionSample {
    pub(crate) index: u64,
    pub(crate) revision: u64,
    /// Random number that changes when the member starts or installs a snapshot.
    pub(crate) epoch: u64,
    /// Whether the member has stopped answering from its state.
    pub(crate) is_diverged: bool,
}

/// What a voter tells a node that was started from a copy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LogSummary {
    pub(crate) is_copy: bool,
    pub(crate) is_leader: bool,
    pub(crate) vote: WireVote,
    pub(crate) last: Option<WireLogId>,
    pub(crate) voters: BTreeMap<NodeId, Member>,
}

/// Result of an attempt to raise the cluster version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upgraded {
    /// Entry that has set the current version, or 0.
    pub(crate) since: u64,
    /// Reason why the cluster cannot use the newest version of the sender.
    pub(crate) obstacle: Option<String>,
}

/// Whether the sender belongs to the newest committed membership of the receiver.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MembershipReply {
    /// Log position of that membership.
    pub(crate) as_of: Option<WireLogId>,
    pub(crate) is_member: bool,
}

/// A change that the leader makes. The methods of `Consensus` describe the variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the methods describe them")]
pub enum MembershipChange {
    AddLearner { id: NodeId, addr: octopii_transport::Address },
    Promote { id: NodeId },
    Remove { id: NodeId },
    TransferLeader { to: NodeId },
    PromoteIfNeeded { id: NodeId },
    Replace { old: NodeId, new: NodeId },
    Move { id: NodeId, addr: octopii_transport::Address },
}

/// Whether a change of the voters may give up the good state of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateLoss {
    /// The leader refuses such a change.
    Refused,
    /// The operator has forced the change.
    Accepted,
}

/// Response of a node to a request for the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderReply {
    ReadIndex(u64),
    Changed,
    /// The node is not the leader. Ask another one.
    NotLeader,
    /// The request is not possible. Contains the reason.
    Refused(String),
    /// The attempt failed. Another one may succeed.
    Failed(String),
    Upgraded(Upgraded),
    /// Whether each timer was restarted.
    Restarted(Vec<bool>),
}

/// Response to an append request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    Partial(Option<WireLogId>),
    Conflict,
    HigherVote(WireVote),
}

/// Position of an append request in a sequence; see `append_order`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendPosition {
    /// Term of the leader and number of the sequence. A later sequence has a greater id.
    pub(crate) sequence: (u64, u64),
    /// Number of the request in the sequence.
    pub(crate) number: u64,
}

/// Entries of the leader's log. The encoding begins with the length of the head (4 bytes) and the
/// head in bincode. The entries follow, each after its length (4 bytes).
pub(crate) struct AppendRequest {
    pub(crate) header: RequestHeader,
    pub(crate) position: Option<AppendPosition>,
    pub(crate) request: AppendEntriesRequest<TypeConfig>,
}

#[derive(Debug, Serialize, Deserialize)]
struct AppendHead {
    header: RequestHeader,
    position: Option<AppendPosition>,
    vote: WireVote,
    prev: Option<WireLogId>,
    commit: Option<WireLogId>,
}

impl AppendRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let head = wire::encode(&AppendHead {
            header: self.header,
            position: self.position,
            vote: self.request.vote.into(),
            prev: self.request.prev_log_id.map(Into::into),
            commit: self.request.leader_commit.map(Into::into),
        });
        let entries: Vec<Bytes> = self.request.entries.iter().map(entry::encode).collect();
        let size = 4 + head.len() + entries.iter().map(|e| 4 + e.len()).sum::<usize>();
        let mut out = BytesMut::with_capacity(size);
        for part in std::iter::once(head.as_slice()).chain(entries.iter().map(|e| &e[..])) {
            out.put_u32_le(part.len() as u32);
            out.put_slice(part);
        }
        out.freeze()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Self> {
        let head: AppendHead = wire::decode(&take_part(&mut bytes)?)?;
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            entries.push(entry::decode(take_part(&mut bytes)?)?);
        }
        let request = AppendEntriesRequest {
            vote: head.vote.into(),
            prev_log_id: head.prev.map(Into::into),
            entries,
            leader_commit: head.commit.map(Into::into),
        };
        Ok(Self { header: head.header, position: head.position, request })
    }
}

/// Encodes commands for the leader: the header (3 × 8 bytes), then the commands as in the log.
pub(crate) fn encode_propose(header: RequestHeader, commands: &[Command]) -> Bytes {
    let mut out = BytesMut::with_capacity(24);
    out.put_u64_le(header.to);
    out.put_u64_le(header.to_incarnation);
    out.put_u64_le(header.from_incarnation);
    encode_batch(commands, &mut out);
    out.freeze()
}

pub(crate) fn decode_propose(mut bytes: Bytes) -> io::Result<(RequestHeader, Arc<[Command]>)> {
    if bytes.len() < 24 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let header = RequestHeader {
        to: bytes.get_u64_le(),
        to_incarnation: bytes.get_u64_le(),
        from_incarnation: bytes.get_u64_le(),
    };
    Ok((header, decode_batch(bytes)?))
}

/// Response of a node to commands for the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProposeReply {
    /// Outcomes of the first commands. The sender proposes the others again, and then gets their
    /// stored outcomes.
    Applied(Vec<CommandOutcome>),
    NotLeader,
    Failed(String),
}

/// Maximum size of a response with several outcomes, in bytes.
const MAX_OUTCOME_BYTES: usize = 4 << 20;
/// The longest reply that fits into a response of 16 MiB, behind two kinds and its length.
const MAX_REPLY_BYTES: usize = (16 << 20) - 6;

impl ProposeReply {
    /// Encodes the kind in one byte. The reason follows, or kind, length and content of each
    /// outcome.
    pub(crate) fn encode(&self) -> Bytes {
        let outcomes = match self {
            Self::Applied(outcomes) => outcomes,
            Self::NotLeader => return Bytes::from_static(&[1]),
            Self::Failed(reason) => return [&[2], reason.as_bytes()].concat().into(),
        };
        let mut out = vec![0];
        for outcome in outcomes {
            let (kind, content) = match outcome {
                // The proposer would refuse the response, and ask again until its deadline.
                CommandOutcome::Reply(reply) if reply.len() > MAX_REPLY_BYTES => {
                    CommandOutcome::AlreadyApplied.parts()
                }
                outcome => outcome.parts(),
            };
            if out.len() > 1 && out.len() + content.len() > MAX_OUTCOME_BYTES {
                break;
            }
            out.put_u8(kind);
            out.put_u32_le(content.len() as u32);
            out.put_slice(content);
        }
        out.into()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Self> {
        match bytes.try_get_u8()? {
            0 if !bytes.is_empty() => {
                let mut outcomes = Vec::new();
                while let Ok(kind) = bytes.try_get_u8() {
                    outcomes.push(CommandOutcome::from_parts(kind, take_part(&mut bytes)?)?);
                }
                Ok(Self::Applied(outcomes))
            }
            1 => Ok(Self::NotLeader),
            2 => Ok(Self::Failed(String::from_utf8_lossy(&bytes).into_owned())),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "cannot decode the leader's response to a command: the response has an unknown \
                 kind",
            )),
        }
    }
}
