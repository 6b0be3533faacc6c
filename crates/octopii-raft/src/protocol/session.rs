//! Applies every proposal exactly once, even if several copies of it reach the log.
//!
//! The replicated state machine stores the outcome of each proposal until the client reports it as
//! settled. A copy receives the stored outcome. Copies of settled proposals are dropped.
//!
//! The table is limited, so it evicts sessions. A proposal therefore names an entry that precedes
//! all its copies. If a session with a later command was evicted, it may have been that of this
//! client, and the proposal is refused.

use std::io;
use std::io::{Read, Write};

use imbl::OrdMap;

use crate::protocol::proposal::{CommandOutcome, ProposalId};
use crate::protocol::wire::{read_array, read_bytes};
use crate::state_machine::Rejected;

/// Maximum number of stored clients. The client with the oldest last command is evicted first.
pub(crate) const MAX_CLIENTS: usize = 4096;

/// Maximum size of all stored replies in bytes. Beyond it, the replies of the clients with the
/// oldest commands are dropped. The commands remain marked as applied. Clients that propose once
/// and disconnect never settle their proposals.
///
/// A reply only answers copies, so members with different replies still apply the same commands.
pub(crate) const MAX_REPLY_BYTES: usize = 64 << 20;

/// A checkpoint keeps all replies of up to this size, such as those with a revision or a lease.
const SMALL_REPLY: usize = 512;

/// Replaces a dropped reason. A copy of a rejected command must not hear that it was applied.
const DROPPED_REASON: &str = "the command was rejected, but the reason is no longer stored";

/// Recent outcomes of all clients. Cloning takes constant time, and the clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionTable {
    clients: OrdMap<u128, ClientSession>,
    /// Clients in the order of their last commands.
    clients_by_use: OrdMap<u64, u128>,
    /// Size of the replies in `clients`, in bytes.
    reply_bytes: usize,
    /// Index of the entry that is being applied.
    index: u64,
    /// No evicted session had a command after the entry with this index.
    evicted: u64,
}

#[derive(Debug, Clone, Default)]
struct ClientSession {
    last_used: u64,
    /// Index of the entry with the last command.
    last_index: u64,
    /// [`SessionTable::evicted`] when this session began. It lacks the outcomes of an earlier
    /// session of its client.
    complete_after: u64,
    settled: u64,
    outcomes: OrdMap<u64, CommandOutcome>,
}

impl SessionTable {
    /// Sets the index of the entry that contains the next commands.
    pub(crate) fn enter(&mut self, index: u64) {
        self.index = index;
    }

    /// Returns the index that a proposal must have seen, if its client has no session.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Gives all members the same positions, at the upgrade to version 4. Earlier snapshots have
    /// none, so each session counts as used now, and a full table as having evicted one now.
    pub(crate) fn reset_positions(&mut self) {
        self.evicted = if self.clients.len() < MAX_CLIENTS { 0 } else { self.index };
        for client in self.clients_by_use.values() {
            let Some(session) = self.clients.get_mut(client) else { continue };
            session.last_index = self.index;
            session.complete_after = self.evicted;
        }
    }

    /// Starts a command. Returns the outcome if the command was or may have been applied before.
    /// Returns `None` if it must be applied now; call [`finish`] afterwards.
    ///
    /// Must be called for every command, in log order.
    ///
    /// [`finish`]: Sessions::finish
    pub(crate) fn begin(&mut self, id: ProposalId) -> Option<CommandOutcome> {
        self.mark_used(id.client);
        let session = self.clients.get_mut(&id.client)?;
        session.last_index = self.index;
        session.settled = session.settled.max(id.settled);
        while let Some(&(sequence, _)) = session.outcomes.get_min()
            && sequence < session.settled
        {
            self.reply_bytes -=
                session.outcomes.remove(&sequence).map_or(0, |outcome| size(&outcome));
        }
        if id.sequence < session.settled {
            return Some(CommandOutcome::AlreadyApplied);
        }
        let is_late = id.seen.is_some_and(|seen| seen < session.complete_after);
        session.outcomes.get(&id.sequence).cloned().or(is_late.then_some(CommandOutcome::TooLate))
    }

    /// Returns whether no command has ever arrived.
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Stores the outcome of an applied command.
    pub(crate) fn finish(&mut self, id: ProposalId, outcome: CommandOutcome) {
        let Some(session) = self.clients.get_mut(&id.client) else { return };
        self.reply_bytes += size(&outcome);
        session.outcomes.insert(id.sequence, outcome);
        if self.reply_bytes > MAX_REPLY_BYTES {
            self.drop_replies(MAX_REPLY_BYTES / 2, 0);
        }
    }

    /// Drops large replies until about `bytes` are left. Each checkpoint writes the remaining ones
    /// again.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        self.drop_replies(bytes, SMALL_REPLY);
    }

    /// Drops replies above the size `small` until `left` bytes are left, beginning with the clients
    /// with the oldest commands.
    fn drop_replies(&mut self, left: usize, small: usize) {
        for client in self.clients_by_use.values() {
            let Some(session) = self.clients.get_mut(client) else { continue };
            // The clone shares its memory with the original.
            for (sequence, outcome) in session.outcomes.clone() {
                if self.reply_bytes <= left {
                    return;
                }
                let rest = match outcome {
                    CommandOutcome::Rejected(_) => {
                        CommandOutcome::Rejected(Rejected::new(DROPPED_REASON))
                    }
                    _ => CommandOutcome::AlreadyApplied,
                };
                if size(&outcome) > small.max(size(&rest)) {
                    self.reply_bytes -= size(&outcome) - size(&rest);
                    session.outcomes.insert(sequence, rest);
                }
            }
        }
    }

    fn mark_used(&mut self, client: u128) {
        let index = match self.clients_by_use.get_max() {
            Some((_, latest)) if *latest == client => return,
            latest => latest.map_or(0, |(index, _)| index + 1),
        };
        match self.clients.get_mut(&client) {
            Some(session) => {
                self.clients_by_use.remove(&session.last_used);
                session.last_used = index;
            }
            None => {
                let session = ClientSession {
                    last_used: index,
                    complete_after: self.evicted,
                    ..ClientSession::default()
                };
                self.clients.insert(client, session);
            }
        }
        self.clients_by_use.insert(index, client);
        if self.clients.len() > MAX_CLIENTS
            && let Some(&(used, oldest)) = self.clients_by_use.get_min()
        {
            self.clients_by_use.remove(&used);
            let session = self.clients.remove(&oldest).unwrap_or_default();
            self.reply_bytes -= session.outcomes.values().map(size).sum::<usize>();
            self.evicted = self.evicted.max(session.last_index);
        }
    }

    /// Writes the sessions in the format of snapshots (`formats/raft.md`).
    pub(crate) fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(self.clients.len() as u64).to_le_bytes())?;
        for (client, session) in &self.clients {
            out.write_all(&client.to_le_bytes())?;
            out.write_all(&session.last_used.to_le_bytes())?;
            out.write_all(&session.settled.to_le_bytes())?;
            out.write_all(&(session.outcomes.len() as u64).to_le_bytes())?;
            for (sequence, outcome) in &session.outcomes {
                let (kind, bytes) = outcome.parts();
                out.write_all(&sequence.to_le_bytes())?;
                out.write_all(&[kind])?;
                out.write_all(&(bytes.len() as u64).to_le_bytes())?;
                out.write_all(bytes)?;
            }
        }
        Ok(())
    }

    /// Reads the output of [`write_to`](SessionTable::write_to).
    pub(crate) fn read_from(from: &mut dyn Read) -> io::Result<Self> {
        let mut sessions = Self::default();
        for _ in 0..u64::from_le_bytes(read_array(from)?) {
            let client = u128::from_le_bytes(read_array(from)?);
            let last_used = u64::from_le_bytes(read_array(from)?);
            // Later commands continue to count from here.
            if last_used > u64::MAX / 2 {
                let message = "the counter of a session is out of range";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            let settled = u64::from_le_bytes(read_array(from)?);
            let mut outcomes = OrdMap::new();
            for _ in 0..u64::from_le_bytes(read_array(from)?) {
                let sequence = u64::from_le_bytes(read_array(from)?);
                let [kind] = read_array(from)?;
                let outcome = CommandOutcome::from_parts(kind, read_bytes(from)?)?;
                sessions.reply_bytes += size(&outcome);
                outcomes.insert(sequence, outcome);
            }
            sessions.clients_by_use.insert(last_used, client);
            sessions.clients.insert(
                client,
                ClientSession { last_used, settled, outcomes, ..ClientSession::default() },
            );
        }
        Ok(sessions)
    }

    /// Writes the positions, which follow the sessions from version 4 on.
    pub(crate) fn write_positions(&self, out: &mut Vec<u8>) {
        let sessions =
            self.clients.values().flat_map(|session| [session.last_index, session.complete_after]);
        out.extend(sessions.chain([self.evicted]).flat_map(u64::to_le_bytes));
    }

    /// Reads the output of [`write_positions`](SessionTable::write_positions).
    pub(crate) fn read_positions(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut next = || read_array(from).map(u64::from_le_bytes);
        for (client, session) in self.clients.clone() {
            self.clients.insert(
                client,
                ClientSession { last_index: next()?, complete_after: next()?, ..session },
            );
        }
        self.evicted = next()?;
        Ok(())
    }
}

/// Returns the size of the application's bytes in an outcome.
fn size(outcome: &CommandOutcome) -> usize {
    outcome.parts().1.len()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn id(client: u128, sequence: u64, settled: u64) -> ProposalId {
        ProposalId { client, sequence, settled, seen: None }
    }

    fn reply(text: &'static str) -> CommandOutcome {
        CommandOutcome::Reply(Bytes::from_static(text.as_bytes()))
    }

    #[test]
    fn copies_return_the_first_outcome_in_any_order() {
        let mut sessions = SessionTable::default();
        assert_eq!(sessions.begin(id(1, 5, 4)), None);
        sessions.finish(id(1, 5, 4), reply("five"));
        assert_eq!(sessions.begin(id(1, 4, 4)), None, "smaller numbers can arrive later");
        sessions.finish(id(1, 4, 4), reply("four"));
        assert_eq!(sessions.begin(id(1, 5, 4)), Some(reply("five")));
        assert_eq!(sessions.begin(id(2, 5, 4)), None, "each client has its own numbers");
    }

    #[test]
    fn settled_proposals_are_dropped_and_never_applied_again() {
        let mut sessions = SessionTable::default();
        assert_eq!(sessions.begin(id(1, 0, 0)), None);
        sessions.finish(id(1, 0, 0), reply("zero"));
        assert_eq!(sessions.begin(id(1, 1, 1)), None);
        assert_eq!(sessions.begin(id(1, 0, 0)), Some(CommandOutcome::AlreadyApplied));
        assert!(sessions.clients[&1].outcomes.is_empty());
    }

    #[test]
    fn least_recent_client_is_dropped_first() {
        let mut sessions = SessionTable::default();
        for client in 0..MAX_CLIENTS as u128 {
            sessions.begin(id(client, 0, 0));
        }
        sessions.begin(id(0, 1, 0));
        sessions.begin(id(1 << 64, 0, 0));
        assert_eq!(sessions.clients.len(), MAX_CLIENTS);
        assert_eq!(sessions.clients_by_use.len(), MAX_CLIENTS);
        assert!(sessions.clients.contains_key(&0) && !sessions.clients.contains_key(&1));
    }

    /// Each `octopii kv put` is a client that proposes once and settles nothing.
    #[test]
    fn dropped_replies_do_not_allow_a_second_apply() {
        let mut sessions = SessionTable::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        for client in 0..200 {
            assert_eq!(sessions.begin(id(client, 0, 0)), None);
            sessions.finish(id(client, 0, 0), CommandOutcome::Reply(large.clone()));
            assert!(sessions.reply_bytes <= MAX_REPLY_BYTES, "{}", sessions.reply_bytes);
        }
        assert_eq!(sessions.begin(id(0, 0, 0)), Some(CommandOutcome::AlreadyApplied));
        assert_eq!(sessions.begin(id(199, 0, 0)), Some(CommandOutcome::Reply(large)));
        let kept: usize =
            sessions.clients.values().flat_map(|session| session.outcomes.values()).map(size).sum();
        assert_eq!(sessions.reply_bytes, kept);
    }

    /// One long command keeps a client from settling all commands after it.
    #[test]
    fn replies_of_one_client_are_bounded() {
        let mut sessions = SessionTable::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        for sequence in 1..200 {
            assert_eq!(sessions.begin(id(1, sequence, 0)), None);
            sessions.finish(id(1, sequence, 0), CommandOutcome::Reply(large.clone()));
            assert!(sessions.reply_bytes <= MAX_REPLY_BYTES, "{}", sessions.reply_bytes);
        }
        assert_eq!(sessions.begin(id(1, 1, 0)), Some(CommandOutcome::AlreadyApplied));
        assert_eq!(sessions.begin(id(1, 199, 0)), Some(CommandOutcome::Reply(large)));
    }

    /// Otherwise a copy of a command would have another answer after a change of the leader.
    #[test]
    fn restored_sessions_drop_the_same_replies() {
        let written = |sessions: &SessionTable| {
            let mut bytes = Vec::new();
            sessions.write_to(&mut bytes).unwrap();
            bytes
        };
        let (mut first, mut second) = (SessionTable::default(), SessionTable::default());
        for client in 0..100 {
            if client == 50 {
                second = SessionTable::read_from(&mut written(&first).as_slice()).unwrap();
            }
            for sessions in [&mut first, &mut second] {
                sessions.begin(id(client, 0, 0));
                sessions
                    .finish(id(client, 0, 0), CommandOutcome::Reply(Bytes::from(vec![7; 1 << 20])));
            }
        }
        assert!(written(&first) == written(&second));
    }

    #[test]
    fn sessions_survive_a_snapshot() {
        let mut sessions = SessionTable::default();
        for (sequence, outcome) in [
            reply("done"),
            reply(""),
            CommandOutcome::Rejected(Rejected::new("no")),
            CommandOutcome::AlreadyApplied,
        ]
        .into_iter()
        .enumerate()
        {
            sessions.begin(id(7, sequence as u64, 0));
            sessions.finish(id(7, sequence as u64, 0), outcome);
        }
        let mut bytes = Vec::new();
        sessions.write_to(&mut bytes).unwrap();
        let mut restored = SessionTable::read_from(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.begin(id(7, 0, 0)), Some(reply("done")));
        assert_eq!(
            restored.begin(id(7, 2, 0)),
            Some(CommandOutcome::Rejected(Rejected::new("no")))
        );
        assert!(SessionTable::read_from(&mut &bytes[..bytes.len() - 1]).is_err());
    }

    /// Applies one command in the entry `index`.
    fn apply(sessions: &mut SessionTable, index: u64, id: ProposalId) -> Option<CommandOutcome> {
        sessions.enter(index);
        sessions.begin(id).or_else(|| {
            sessions.finish(id, reply("done"));
            None
        })
    }

    fn after(seen: u64, client: u128, sequence: u64) -> ProposalId {
        ProposalId { seen: Some(seen), ..id(client, sequence, 0) }
    }

    fn evict_all(sessions: &mut SessionTable, index: u64) {
        for client in 0..MAX_CLIENTS as u128 {
            assert_eq!(
                apply(sessions, index, after(index - 1, u128::from(index) << 64 | client, 0)),
                None
            );
        }
    }

    #[test]
    fn copy_is_refused_after_its_session_was_evicted() {
        let mut sessions = SessionTable::default();
        assert_eq!(apply(&mut sessions, 10, after(9, 1, 0)), None);
        evict_all(&mut sessions, 11);
        assert_eq!(
            apply(&mut sessions, 12, after(11, 1, 1)),
            None,
            "the client begins a new session"
        );
        assert_eq!(apply(&mut sessions, 13, after(9, 1, 0)), Some(CommandOutcome::TooLate));
        assert_eq!(
            apply(&mut sessions, 14, after(9, 2, 0)),
            Some(CommandOutcome::TooLate),
            "it may be a copy too"
        );
        assert_eq!(
            apply(&mut sessions, 15, after(9, 1, 1)),
            Some(reply("done")),
            "this outcome is known"
        );
        assert_eq!(apply(&mut sessions, 16, id(3, 0, 0)), None, "older proposals name no entry");
    }

    #[test]
    fn session_that_was_never_evicted_accepts_old_positions() {
        let mut sessions = SessionTable::default();
        for index in 1..2 * MAX_CLIENTS as u64 {
            assert_eq!(apply(&mut sessions, index, after(index - 1, u128::from(index), 0)), None);
            assert_eq!(apply(&mut sessions, index, after(0, 0, index)), None);
        }
        assert!(sessions.evicted() > 0);
    }

    #[test]
    fn checkpoint_keeps_small_replies_and_rejections() {
        let (mut sessions, large) = (SessionTable::default(), "x".repeat(1000));
        let outcomes = [
            reply("small"),
            CommandOutcome::Reply(large.clone().into()),
            CommandOutcome::Rejected(Rejected::new(large)),
        ];
        for (client, outcome) in (0..).zip(outcomes) {
            sessions.begin(id(client, 0, 0));
            sessions.finish(id(client, 0, 0), outcome);
        }
        sessions.shrink(0);
        let expected = [
            reply("small"),
            CommandOutcome::AlreadyApplied,
            CommandOutcome::Rejected(Rejected::new(DROPPED_REASON)),
        ];
        assert_eq!([0, 1, 2].map(|client| sessions.begin(id(client, 0, 0))), expected.map(Some));
        assert_eq!(sessions.reply_bytes, "small".len() + DROPPED_REASON.len());
    }
}
