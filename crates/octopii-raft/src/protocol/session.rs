//! Applies every proposal exactly once, even if several copies of it reach the log.
//!
//! The replicated state machine stores the outcome of each proposal until the client reports it as settled. A
//! copy receives the stored outcome. Copies of settled proposals are dropped.

use std::io;
use std::io::{Read, Write};

use imbl::OrdMap;

use crate::protocol::proposal::{Outcome, ProposalId};
use crate::protocol::wire::{read_array, read_bytes};

/// Maximum number of stored clients. The client with the oldest last command is dropped first.
///
/// A client retries a proposal only until its deadline. Therefore a command can be applied twice only if this
/// many *other* clients propose within that time.
pub(crate) const MAX_CLIENTS: usize = 4096;

/// Maximum size of all stored replies in bytes. Beyond it, the replies of the clients with the oldest
/// commands are dropped. The commands remain marked as applied. Clients that propose once and disconnect
/// never settle their proposals.
///
/// Every member must drop the same replies at the same log position. Therefore the decision depends only on
/// values that a snapshot contains.
pub(crate) const MAX_REPLY_BYTES: usize = 64 << 20;

/// Recent outcomes of all clients. Cloning takes constant time, and the clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sessions {
    clients: OrdMap<u128, Session>,
    /// Clients in the order of their last commands.
    clients_by_use: OrdMap<u64, u128>,
    /// Size of the replies in `clients`, in bytes.
    reply_bytes: usize,
}

#[derive(Debug, Clone)]
struct Session {
    last_used: u64,
    settled: u64,
    outcomes: OrdMap<u64, Outcome>,
}

impl Sessions {
    /// Starts a command. Returns the outcome if the command was applied before. Returns `None` if it must be
    /// applied now; call [`finish`] afterwards.
    ///
    /// Must be called for every command, in log order.
    ///
    /// [`finish`]: Sessions::finish
    pub(crate) fn begin(&mut self, id: ProposalId) -> Option<Outcome> {
        self.mark_used(id.client);
        let session = self.clients.get_mut(&id.client)?;
        session.settled = session.settled.max(id.settled);
        while let Some(&(sequence, _)) = session.outcomes.get_min()
            && sequence < session.settled
        {
            self.reply_bytes -= session.outcomes.remove(&sequence).map_or(0, |outcome| size(&outcome));
        }
        if id.sequence < session.settled {
            return Some(Outcome::AlreadyApplied);
        }
        session.outcomes.get(&id.sequence).cloned()
    }

    /// Returns whether no command has ever arrived.
    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Stores the outcome of an applied command.
    pub(crate) fn finish(&mut self, id: ProposalId, outcome: Outcome) {
        let Some(session) = self.clients.get_mut(&id.client) else { return };
        self.reply_bytes += size(&outcome);
        session.outcomes.insert(id.sequence, outcome);
        if self.reply_bytes > MAX_REPLY_BYTES {
            self.drop_replies();
        }
    }

    /// Drops replies until half of the limit is left, beginning with the clients with the oldest commands.
    fn drop_replies(&mut self) {
        for client in self.clients_by_use.values() {
            let Some(session) = self.clients.get_mut(client) else { continue };
            // The clone shares its memory with the original.
            for (sequence, outcome) in session.outcomes.clone() {
                if self.reply_bytes <= MAX_REPLY_BYTES / 2 {
                    return;
                }
                if size(&outcome) > 0 {
                    self.reply_bytes -= size(&outcome);
                    session.outcomes.insert(sequence, Outcome::AlreadyApplied);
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
                self.clients
                    .insert(client, Session { last_used: index, settled: 0, outcomes: OrdMap::new() });
            }
        }
        self.clients_by_use.insert(index, client);
        if self.clients.len() > MAX_CLIENTS
            && let Some(&(used, oldest)) = self.clients_by_use.get_min()
        {
            self.clients_by_use.remove(&used);
            let session = self.clients.remove(&oldest);
            self.reply_bytes -= session.map_or(0, |session| session.outcomes.values().map(size).sum());
        }
    }

    /// Writes the sessions in the format of snapshots (`docs/formats/raft.md`).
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

    /// Reads the output of [`write_to`](Sessions::write_to).
    pub(crate) fn read_from(from: &mut dyn Read) -> io::Result<Self> {
        let mut sessions = Self::default();
        for _ in 0..u64::from_le_bytes(read_array(from)?) {
            let client = u128::from_le_bytes(read_array(from)?);
            let last_used = u64::from_le_bytes(read_array(from)?);
            let settled = u64::from_le_bytes(read_array(from)?);
            let mut outcomes = OrdMap::new();
            for _ in 0..u64::from_le_bytes(read_array(from)?) {
                let sequence = u64::from_le_bytes(read_array(from)?);
                let [kind] = read_array(from)?;
                let outcome = Outcome::from_parts(kind, read_bytes(from)?)?;
                sessions.reply_bytes += size(&outcome);
                outcomes.insert(sequence, outcome);
            }
            sessions.clients_by_use.insert(last_used, client);
            sessions.clients.insert(client, Session { last_used, settled, outcomes });
        }
        Ok(sessions)
    }
}

/// Returns the size of the application's bytes in an outcome.
fn size(outcome: &Outcome) -> usize {
    outcome.parts().1.len()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::state_machine::Rejected;

    fn id(client: u128, sequence: u64, settled: u64) -> ProposalId {
        ProposalId { client, sequence, settled }
    }

    fn reply(text: &'static str) -> Outcome {
        Outcome::Reply(Bytes::from_static(text.as_bytes()))
    }

    #[test]
    fn copies_return_the_first_outcome_in_any_order() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.begin(id(1, 5, 4)), None);
        sessions.finish(id(1, 5, 4), reply("five"));
        assert_eq!(sessions.begin(id(1, 4, 4)), None, "smaller numbers can arrive later");
        sessions.finish(id(1, 4, 4), reply("four"));
        assert_eq!(sessions.begin(id(1, 5, 4)), Some(reply("five")));
        assert_eq!(sessions.begin(id(2, 5, 4)), None, "each client has its own numbers");
    }

    #[test]
    fn settled_proposals_are_dropped_and_never_applied_again() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.begin(id(1, 0, 0)), None);
        sessions.finish(id(1, 0, 0), reply("zero"));
        assert_eq!(sessions.begin(id(1, 1, 1)), None);
        assert_eq!(sessions.begin(id(1, 0, 0)), Some(Outcome::AlreadyApplied));
        assert!(sessions.clients[&1].outcomes.is_empty());
    }

    #[test]
    fn least_recent_client_is_dropped_first() {
        let mut sessions = Sessions::default();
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
        let mut sessions = Sessions::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        for client in 0..200 {
            assert_eq!(sessions.begin(id(client, 0, 0)), None);
            sessions.finish(id(client, 0, 0), Outcome::Reply(large.clone()));
            assert!(sessions.reply_bytes <= MAX_REPLY_BYTES, "{}", sessions.reply_bytes);
        }
        assert_eq!(sessions.begin(id(0, 0, 0)), Some(Outcome::AlreadyApplied));
        assert_eq!(sessions.begin(id(199, 0, 0)), Some(Outcome::Reply(large)));
        let kept: usize =
            sessions.clients.values().flat_map(|session| session.outcomes.values()).map(size).sum();
        assert_eq!(sessions.reply_bytes, kept);
    }

    /// One long command keeps a client from settling all commands after it.
    #[test]
    fn replies_of_one_client_are_bounded() {
        let mut sessions = Sessions::default();
        let large = Bytes::from(vec![7; 1 << 20]);
        for sequence in 1..200 {
            assert_eq!(sessions.begin(id(1, sequence, 0)), None);
            sessions.finish(id(1, sequence, 0), Outcome::Reply(large.clone()));
            assert!(sessions.reply_bytes <= MAX_REPLY_BYTES, "{}", sessions.reply_bytes);
        }
        assert_eq!(sessions.begin(id(1, 1, 0)), Some(Outcome::AlreadyApplied));
        assert_eq!(sessions.begin(id(1, 199, 0)), Some(Outcome::Reply(large)));
    }

    /// Otherwise a copy of a command would have another answer after a change of the leader.
    #[test]
    fn restored_sessions_drop_the_same_replies() {
        let written = |sessions: &Sessions| {
            let mut bytes = Vec::new();
            sessions.write_to(&mut bytes).unwrap();
            bytes
        };
        let (mut first, mut second) = (Sessions::default(), Sessions::default());
        for client in 0..100 {
            if client == 50 {
                second = Sessions::read_from(&mut written(&first).as_slice()).unwrap();
            }
            for sessions in [&mut first, &mut second] {
                sessions.begin(id(client, 0, 0));
                sessions.finish(id(client, 0, 0), Outcome::Reply(Bytes::from(vec![7; 1 << 20])));
            }
        }
        assert!(written(&first) == written(&second));
    }

    #[test]
    fn sessions_survive_a_snapshot() {
        let mut sessions = Sessions::default();
        for (sequence, outcome) in
            [reply("done"), reply(""), Outcome::Rejected(Rejected::new("no")), Outcome::AlreadyApplied]
                .into_iter()
                .enumerate()
        {
            sessions.begin(id(7, sequence as u64, 0));
            sessions.finish(id(7, sequence as u64, 0), outcome);
        }
        let mut bytes = Vec::new();
        sessions.write_to(&mut bytes).unwrap();
        let mut restored = Sessions::read_from(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.begin(id(7, 0, 0)), Some(reply("done")));
        assert_eq!(restored.begin(id(7, 2, 0)), Some(Outcome::Rejected(Rejected::new("no"))));
        assert!(Sessions::read_from(&mut &bytes[..bytes.len() - 1]).is_err());
    }
}
