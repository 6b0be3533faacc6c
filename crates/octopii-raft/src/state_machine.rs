//! The interface of the application's state machine.

pub(crate) mod kind;
pub(crate) mod typed;

use std::fmt;
use std::io;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;

use crate::state_machine::typed::TypedMachine;

/// A state machine in memory, replicated by [`Consensus`](crate::Consensus).
///
/// Every member applies the same commands in the same order. Therefore the result of
/// [`apply`](StateMachine::apply) must depend only on the state and the command. It must not depend
/// on a clock, on randomness, on the iteration order of a hash map, on files or on the network.
///
/// The state machine itself stores nothing on disk: the replicated log and the snapshots make its
/// state durable. After a restart, [`restore`](StateMachine::restore) loads the newest snapshot,
/// and the node applies the later entries of the log.
///
/// A panic in any method except [`query`](StateMachine::query) stops consensus on the node, because
/// its state may differ from that of the other members.
///
/// If the leader applies nothing for half of
/// [`request_timeout`](crate::RaftConfig::request_timeout), it transfers the leadership to a voter
/// that has applied more commands. It waits at least two election timeouts.
///
/// # Adding a command
///
/// Here, `-NAME` is new. First give every member the program with its line in `apply`. Only then
/// propose `-ann`, because a member with the old program would reject what the others apply.
///
/// ```
/// use std::collections::BTreeSet;
/// use std::io::{self, Read, Write};
///
/// use bytes::Bytes;
/// use octopii_raft::{Rejected, SnapshotSource, StateMachine};
///
/// #[derive(Clone)]
/// struct Names(BTreeSet<Vec<u8>>);
///
/// impl StateMachine for Names {
///     fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
///         match command {
///             [b'+', name @ ..] => self.0.insert(name.to_vec()),
///             [b'-', name @ ..] => self.0.remove(name), // new
///             _ => return Err(Rejected::new("unknown command")),
///         };
///         Ok(Bytes::new())
///     }
///
///     fn query(&self, name: &[u8]) -> Result<Bytes, Rejected> {
///         Ok(if self.0.contains(name) { "present" } else { "absent" }.into())
///     }
///
///     fn capture(&self) -> Box<dyn SnapshotSource> {
///         Box::new(self.clone())
///     }
///
///     fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
///         self.0 = serde_json::from_reader(snapshot)?;
///         Ok(())
///     }
/// }
///
/// impl SnapshotSource for Names {
///     fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
///         Ok(serde_json::to_writer(out, &self.0)?)
///     }
/// }
/// ```
pub trait StateMachine: Send + 'static {
    /// Applies a committed command and returns its reply.
    ///
    /// A rejected command must leave the state unchanged. Every member must reject it alike, and
    /// the proposer receives the error. So send a new kind of command only when the program of
    /// every member can apply it. A member that differs from the majority stops answering queries.
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected>;

    /// Answers a query without changing the state. No command is applied in the meantime, so it
    /// should be fast.
    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected>;

    /// Captures the current state for a snapshot. Another thread serializes it later, while the
    /// node applies further commands.
    ///
    /// Must be cheap, because writes wait for it. Use persistent data structures or copy on write.
    fn capture(&self) -> Box<dyn SnapshotSource>;

    /// Replaces the whole state by the output of [`SnapshotSource::write_to`], perhaps from another
    /// member.
    ///
    /// The node has verified the checksum of the bytes. After an error the state is undefined, and
    /// the node stops.
    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()>;

    /// Returns the types of a state machine that lets the members agree on them.
    #[doc(hidden)]
    fn typed(&self) -> Option<Arc<dyn TypedMachine>> {
        None
    }
}

/// A state captured by [`StateMachine::capture`].
pub trait SnapshotSource: Send {
    /// Writes the state. `out` is buffered. Errors of `out` must be returned.
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()>;
}

/// Rejection of a command or a query by the state machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the state machine refused: {reason}")]
pub struct Rejected {
    reason: String,
}

impl Rejected {
    /// Creates a rejection with a reason for the client. The reason is truncated to 4 KiB.
    pub fn new(reason: impl fmt::Display) -> Self {
        let mut reason = reason.to_string();
        if reason.len() > REASON_LIMIT {
            let mut end = REASON_LIMIT;
            while !reason.is_char_boundary(end) {
                end -= 1;
            }
            reason.truncate(end);
        }
        Self { reason }
    }

    /// Returns the reason.
    pub fn reason(&self) -> &str {
        &self.reason
    }
}

/// Maximum length of a reason in bytes. Sessions and snapshots contain the reasons, so they must be
/// bounded.
const REASON_LIMIT: usize = 4096;
