//! Proposals: commands with the number that identifies their copies.
//!
//! Every [`Consensus`](crate::Consensus) is a client with a random id, and numbers its proposals.
//! The replicated state machine recognizes a retry by its number and applies the command once; see
//! `session`.
//!
//! A proposal is *abandoned* if its caller has left without knowing the outcome. Copies of it can
//! still be on their way. Later proposals of the client wait until they can settle it, so the
//! members apply it before them or never.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use octopii_transport::Executor;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::protocol::version::Upgrade;
use crate::state_machine::Rejected;

/// Identifies a proposal. All its copies have the same client and sequence number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProposalId {
    pub(crate) client: u128,
    pub(crate) sequence: u64,
    /// The client has received an answer for all smaller sequence numbers, or has given them up.
    pub(crate) settled: u64,
    /// Index of an entry that was committed before the proposer sent this copy and all earlier ones
    /// that may be applied. Only a batch contains it, from cluster version 4 on.
    pub(crate) seen: Option<u64>,
}

/// A command in the log: the application's bytes, with an id that identifies retries.
///
/// The encoding is the client (16 bytes), the sequence number (8), `settled` (8) and the
/// application's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) id: ProposalId,
    pub(crate) payload: Bytes,
    /// Whether a [`TypedMachine`](crate::internal::TypedMachine) has encoded the payload. Clients
    /// cannot set this, because only a batch contains it.
    pub(crate) is_typed: bool,
    /// Whether the leader has replaced the payload by the reason why it refuses the command. The
    /// sessions then reject every later copy too.
    pub(crate) is_refused: bool,
}

impl Command {
    const HEADER: usize = 16 + 8 + 8;

    pub(crate) fn new(id: ProposalId, payload: Bytes) -> Self {
        Self { id, payload, is_typed: false, is_refused: false }
    }

    /// Returns a command that changes nothing. It is settled already, so the members take it for a
    /// copy.
    pub(crate) fn no_op() -> Self {
        Self::new(ProposalId { client: 0, sequence: 0, settled: 1, seen: None }, Bytes::new())
    }

    /// Returns whether the members skip this command in any case.
    pub(crate) fn is_no_op(&self) -> bool {
        self.id.sequence < self.id.settled
    }

    pub(crate) fn encoded_len(&self) -> usize {
        Self::HEADER + self.payload.len()
    }

    pub(crate) fn encode_to(&self, out: &mut BytesMut) {
        out.put_u128_le(self.id.client);
        out.put_u64_le(self.id.sequence);
        out.put_u64_le(self.id.settled);
        out.put_slice(&self.payload);
    }

    /// Decodes a command. The application's bytes share the memory of `bytes`.
    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Self> {
        if bytes.len() < Self::HEADER {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the command is shorter than its header",
            ));
        }
        let client = bytes.get_u128_le();
        let sequence = bytes.get_u64_le();
        let settled = bytes.get_u64_le();
        Ok(Self::new(ProposalId { client, sequence, settled, seen: None }, bytes))
    }
}

/// Bits in the length of a command that stand for [`Command::is_typed`], [`Command::is_refused`]
/// and [`ProposalId::seen`].
const TYPED: u32 = 1 << 31;
const REFUSED: u32 = 1 << 30;
const SEEN: u32 = 1 << 29;

/// Encodes commands, each after its length (4 bytes) and its `seen` (8), if it has one.
pub(crate) fn encode_batch(commands: &[Command], out: &mut BytesMut) {
    out.reserve(commands.iter().map(|command| 4 + 8 + command.encoded_len()).sum());
    for command in commands {
        let flags =
            (u32::from(command.is_typed) * TYPED) | (u32::from(command.is_refused) * REFUSED);
        out.put_u32_le(command.encoded_len() as u32 | flags | command.id.seen.map_or(0, |_| SEEN));
        command.id.seen.into_iter().for_each(|seen| out.put_u64_le(seen));
        command.encode_to(out);
    }
}

pub(crate) fn decode_batch(mut bytes: Bytes) -> io::Result<Arc<[Command]>> {
    let next = |bytes: &mut Bytes| {
        let len = bytes.try_get_u32_le()?;
        let seen = (len & SEEN != 0).then(|| bytes.try_get_u64_le()).transpose()?;
        let mut command = Command::decode(take(bytes, len & !(TYPED | REFUSED | SEEN))?)?;
        command.id.seen = seen;
        Ok(Command { is_typed: len & TYPED != 0, is_refused: len & REFUSED != 0, ..command })
    };
    std::iter::from_fn(|| (!bytes.is_empty()).then(|| next(&mut bytes))).collect()
}

/// Removes a length (4 bytes) and this number of bytes from the start of `bytes`.
pub(crate) fn take_part(bytes: &mut Bytes) -> io::Result<Bytes> {
    let len = bytes.try_get_u32_le()?;
    take(bytes, len)
}

fn take(bytes: &mut Bytes, len: u32) -> io::Result<Bytes> {
    let len = len as usize;
    if len > bytes.len() {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(bytes.split_to(len))
    }
}

/// Content of a log entry for the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EntryContent {
    /// Each applied command gets the next revision.
    Batch(Arc<[Command]>),
    /// A command of a version without revisions. It gets none, because the members have replaced
    /// different numbers of these commands by snapshots.
    Legacy(Command),
    /// Skips the revisions that a lost part of the log may have used. Contains the Unix time of the
    /// restore or the recovery in microseconds, except in entries of 0.1.0.
    SkipRevisions(Option<u64>),
    /// Raises the cluster version.
    Upgrade(Upgrade),
    /// A batch in the types of the cluster version that the entry `since` has set.
    Marked { since: u64, commands: Arc<[Command]> },
    /// An entry of a newer program. A member stores it, and stops instead of applying it.
    Newer { kind: u8, content: Bytes },
}

impl EntryContent {
    pub(crate) fn as_slice(&self) -> &[Command] {
        match self {
            Self::Batch(commands) | Self::Marked { commands, .. } => commands,
            Self::Legacy(command) => std::slice::from_ref(command),
            Self::SkipRevisions(_) | Self::Upgrade(_) | Self::Newer { .. } => &[],
        }
    }
}

impl fmt::Display for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.as_slice().len())
    }
}

/// Result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CommandOutcome {
    Reply(Bytes),
    Rejected(Rejected),
    /// The command was applied before, and its reply is no longer stored. It was not applied again.
    AlreadyApplied,
    /// This copy was not applied, because an earlier one may be among the evicted sessions. Never
    /// stored.
    TooLate,
}

impl CommandOutcome {
    /// Returns the kind and the content, for snapshots and messages.
    pub(crate) fn parts(&self) -> (u8, &[u8]) {
        match self {
            Self::Reply(reply) => (1, reply),
            Self::Rejected(rejected) => (2, rejected.reason().as_bytes()),
            Self::AlreadyApplied => (3, &[]),
            Self::TooLate => (4, &[]),
        }
    }

    pub(crate) fn from_parts(kind: u8, content: Bytes) -> io::Result<Self> {
        match kind {
            1 => Ok(Self::Reply(content)),
            2 => Ok(Self::Rejected(Rejected::new(String::from_utf8_lossy(&content)))),
            3 => Ok(Self::AlreadyApplied),
            4 => Ok(Self::TooLate),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "unknown kind of outcome")),
        }
    }
}

/// Numbers the proposals of one client, so that the replicated state machine recognizes copies.
///
/// Every member has its own `Proposer`. A client outside the cluster uses one to send a command to
/// several members. It passes the result of [`OpenProposal::numbered`] to
/// [`Consensus::propose_numbered`](crate::Consensus::propose_numbered).
#[derive(Debug)]
pub struct Proposer {
    client: u128,
    state: Mutex<OpenProposals>,
    /// Signals the end of a proposal before an abandoned one.
    ended: Notify,
}

#[derive(Debug, Default)]
struct OpenProposals {
    next: u64,
    open: BTreeSet<u64>,
    /// Sequence number after the latest abandoned proposal.
    abandoned_end: u64,
}

/// A proposal in progress. Keep it until the answer arrives: after the drop, the members ignore
/// further copies of the command.
#[derive(Debug)]
pub struct OpenProposal {
    proposer: Arc<Proposer>,
    sequence: u64,
    /// Whether a drop abandons the proposal.
    is_awaited: bool,
}

impl Proposer {
    /// Creates a proposer for the client `client`. The id must be random, because it distinguishes
    /// the clients.
    pub fn new(client: u128) -> Arc<Self> {
        Arc::new(Self { client, state: Mutex::default(), ended: Notify::new() })
    }

    /// Waits until a new proposal settles all that were abandoned before this call. That takes
    /// until the proposals before them have ended.
    ///
    /// After `patience`, [overtakes](OpenProposal::is_overtaken) those and returns false. Their
    /// callers may never poll them.
    #[doc(hidden)]
    pub async fn wait_for_turn(&self, executor: &Executor, patience: Duration) -> bool {
        let end = self.state.lock().abandoned_end;
        let must_wait = || self.state.lock().open.first().is_some_and(|first| *first < end);
        let waiting = async {
            while let ended = self.ended.notified()
                && must_wait()
            {
                ended.await;
            }
        };
        if !must_wait() || Box::pin(executor.timeout(patience, waiting)).await.is_some() {
            return true;
        }
        self.state.lock().open.retain(|sequence| *sequence >= end);
        self.ended.notify_waiters();
        false
    }

    /// Starts a proposal.
    pub fn open(self: &Arc<Self>) -> OpenProposal {
        let mut state = self.state.lock();
        let sequence = state.next;
        state.next += 1;
        state.open.insert(sequence);
        OpenProposal { proposer: Arc::clone(self), sequence, is_awaited: false }
    }
}

impl OpenProposal {
    /// Returns the command with its number, which adds 32 bytes.
    pub fn numbered(&self, command: Bytes) -> Bytes {
        let command = Command::new(self.id(), command);
        let mut out = BytesMut::with_capacity(command.encoded_len());
        command.encode_to(&mut out);
        out.freeze()
    }

    /// Sets whether the caller still waits for the outcome. If so, a drop abandons the proposal.
    #[doc(hidden)]
    pub fn set_awaited(&mut self, is_awaited: bool) {
        self.is_awaited = is_awaited;
    }

    /// Returns whether later proposals have settled this one. The members then take it for a copy,
    /// even if it is the first.
    #[doc(hidden)]
    pub fn is_overtaken(&self) -> bool {
        !self.proposer.state.lock().open.contains(&self.sequence)
    }

    /// Returns a handle for the caller, beside the task that sends the proposal. The first drop of
    /// either ends it.
    pub(crate) fn awaited(&self) -> Self {
        Self { proposer: Arc::clone(&self.proposer), sequence: self.sequence, is_awaited: true }
    }

    /// Returns the id for the next attempt. Its `settled` can be higher than in the previous
    /// attempt.
    pub(crate) fn id(&self) -> ProposalId {
        let state = self.proposer.state.lock();
        let settled = state.open.first().copied().unwrap_or(self.sequence);
        ProposalId { client: self.proposer.client, sequence: self.sequence, settled, seen: None }
    }
}

impl Drop for OpenProposal {
    fn drop(&mut self) {
        let mut state = self.proposer.state.lock();
        state.open.remove(&self.sequence);
        if self.is_awaited {
            state.abandoned_end = state.abandoned_end.max(self.sequence + 1);
        }
        let is_waited_for = self.sequence < state.abandoned_end;
        drop(state);
        if is_waited_for {
            self.proposer.ended.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_are_settled_up_to_the_oldest_open_one() {
        let proposer = Proposer::new(3);
        let (a, b, c) = (proposer.open(), proposer.open(), proposer.open());
        assert_eq!(c.id().settled, 0);
        drop(b);
        assert_eq!(c.id().settled, 0);
        drop(a);
        assert_eq!(c.id(), ProposalId { client: 3, sequence: 2, settled: 2, seen: None });
    }

    #[tokio::test(start_paused = true)]
    async fn later_proposals_settle_an_abandoned_one() {
        use futures_util::FutureExt;

        let (proposer, patience) = (Proposer::new(3), Duration::from_secs(1));
        let executor = Executor::new(tokio::runtime::Handle::current());
        let turn = || Box::pin(proposer.wait_for_turn(&executor, patience));
        let (earlier, sent, later) = (proposer.open(), proposer.open(), proposer.open());
        assert_eq!(
            turn().now_or_never(),
            Some(true),
            "concurrent proposals do not wait for each other"
        );
        drop(sent.awaited());
        let mut waiting = turn();
        assert_eq!((&mut waiting).now_or_never(), None);
        drop(earlier);
        assert_eq!(waiting.now_or_never(), Some(true));
        assert_eq!(proposer.open().id().settled, 2);

        drop(proposer.open().awaited());
        let concurrent = proposer.open();
        assert!(!turn().await, "nobody ends `later`");
        assert!(later.is_overtaken() && !concurrent.is_overtaken());
        assert_eq!(proposer.open().id().settled, 5);
    }
}
