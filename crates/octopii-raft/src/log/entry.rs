//! Encoding of a log entry, identical on disk and on the wire.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | kind: 0 blank, 1 command without a revision, 2 membership, 3 commands, 4 skipped revisions, 5 upgrade, 6 marked commands; 7 and 8 like 3 and 6, with positions |
//! | 8 | log index |
//! | 8 | term of the leader that wrote it |
//! | 8 | node id of that leader |
//! | rest | content; see `formats/raft.md` |
//!
//! Integers are little-endian. The encoding has no checksum, because the write-ahead log and the
//! transport detect damage.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::EntryPayload;

use crate::protocol::proposal::{Command, EntryContent, decode_batch, encode_batch};
use crate::protocol::types::{Entry, LeaderId, LogId};
use crate::protocol::wire::{self, WireMembership};

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;
const BATCH: u8 = 3;
const SKIP: u8 = 4;
const UPGRADE: u8 = 5;
const MARKED: u8 = 6;
/// Batches with [`seen`](crate::protocol::proposal::ProposalId::seen). Under the earlier kinds, an
/// older program would take them for damage.
const SEEN_BATCH: u8 = 7;
const SEEN_MARKED: u8 = 8;

const HEADER: usize = 1 + 8 + 8 + 8;

pub(crate) fn encode(entry: &Entry) -> Bytes {
    let has_seen = |commands: &[Command]| commands.iter().any(|command| command.id.seen.is_some());
    let kind = match &entry.payload {
        EntryPayload::Normal(EntryContent::Batch(commands)) if has_seen(commands) => SEEN_BATCH,
        EntryPayload::Normal(EntryContent::Marked { commands, .. }) if has_seen(commands) => {
            SEEN_MARKED
        }
        EntryPayload::Blank => BLANK,
        EntryPayload::Normal(EntryContent::Legacy(_)) => COMMAND,
        EntryPayload::Normal(EntryContent::Batch(_)) => BATCH,
        EntryPayload::Normal(EntryContent::SkipRevisions(_)) => SKIP,
        EntryPayload::Normal(EntryContent::Upgrade(_)) => UPGRADE,
        EntryPayload::Normal(EntryContent::Marked { .. }) => MARKED,
        EntryPayload::Normal(EntryContent::Newer { kind, .. }) => *kind,
        EntryPayload::Membership(_) => MEMBERSHIP,
    };
    let mut out = BytesMut::with_capacity(HEADER);
    out.put_u8(kind);
    out.put_u64_le(entry.log_id.index);
    out.put_u64_le(entry.log_id.leader_id.term);
    out.put_u64_le(entry.log_id.leader_id.node_id);
    match &entry.payload {
        EntryPayload::Blank | EntryPayload::Normal(EntryContent::SkipRevisions(None)) => {}
        EntryPayload::Normal(EntryContent::SkipRevisions(Some(time))) => out.put_u64_le(*time),
        EntryPayload::Normal(EntryContent::Legacy(command)) => command.encode_to(&mut out),
        EntryPayload::Normal(EntryContent::Batch(commands)) => encode_batch(commands, &mut out),
        EntryPayload::Normal(EntryContent::Upgrade(upgrade)) => {
            out.put_slice(&wire::encode(upgrade));
        }
        EntryPayload::Normal(EntryContent::Marked { since, commands }) => {
            out.put_u64_le(*since);
            encode_batch(commands, &mut out);
        }
        EntryPayload::Normal(EntryContent::Newer { content, .. }) => out.put_slice(content),
        EntryPayload::Membership(membership) => {
            out.put_slice(&wire::encode(&WireMembership::from(membership)));
        }
    }
    out.freeze()
}

/// Decodes an entry. The application's bytes share the memory of `bytes`.
pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Entry> {
    if bytes.len() < HEADER {
        return Err(invalid("the Raft log entry is shorter than its header"));
    }
    let kind = bytes.get_u8();
    let index = bytes.get_u64_le();
    let leader_id = LeaderId { term: bytes.get_u64_le(), node_id: bytes.get_u64_le() };
    let payload = match kind {
        BLANK if bytes.is_empty() => EntryPayload::Blank,
        COMMAND => EntryPayload::Normal(EntryContent::Legacy(Command::decode(bytes)?)),
        BATCH | SEEN_BATCH => EntryPayload::Normal(EntryContent::Batch(decode_batch(bytes)?)),
        SKIP if bytes.is_empty() => EntryPayload::Normal(EntryContent::SkipRevisions(None)),
        SKIP if bytes.len() == 8 => {
            EntryPayload::Normal(EntryContent::SkipRevisions(Some(bytes.get_u64_le())))
        }
        MEMBERSHIP => EntryPayload::Membership(wire::decode::<WireMembership>(&bytes)?.try_into()?),
        UPGRADE => EntryPayload::Normal(EntryContent::Upgrade(wire::decode(&bytes)?)),
        MARKED | SEEN_MARKED => {
            let since = bytes.try_get_u64_le()?;
            EntryPayload::Normal(EntryContent::Marked { since, commands: decode_batch(bytes)? })
        }
        BLANK | SKIP => {
            return Err(invalid("the Raft log entry has the wrong length for its kind"));
        }
        _ => EntryPayload::Normal(EntryContent::Newer { kind, content: bytes }),
    };
    Ok(Entry { log_id: LogId { leader_id, index }, payload })
}

/// Returns an entry without content that stands for the entry `log_id`. No stored entry looks like
/// it, and a member that tried to apply it would stop.
pub(crate) fn placeholder(log_id: LogId) -> Entry {
    let nothing = EntryContent::Newer { kind: BLANK, content: Bytes::new() };
    Entry { log_id, payload: EntryPayload::Normal(nothing) }
}

pub(crate) fn is_placeholder(entry: &Entry) -> bool {
    matches!(entry.payload, EntryPayload::Normal(EntryContent::Newer { kind: BLANK, .. }))
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::protocol::member::Member;
    use crate::protocol::proposal::ProposalId;
    use crate::protocol::types::Membership;
    use crate::protocol::version::Upgrade;

    fn round_trip(payload: EntryPayload<EntryContent, Membership>) {
        let entry = Entry {
            log_id: LogId { leader_id: LeaderId { term: 3, node_id: 9 }, index: 77 },
            payload,
        };
        assert_eq!(decode(encode(&entry)).unwrap(), entry);
    }

    #[test]
    fn entries_survive_encoding() {
        let id = ProposalId { client: u128::MAX - 5, sequence: 6, settled: 2, seen: None };
        round_trip(EntryPayload::Blank);
        let commands = ["put", ""].map(|payload| Command::new(id, payload.into()));
        round_trip(EntryPayload::Normal(EntryContent::Legacy(commands[0].clone())));
        let typed = commands.clone().map(|command| Command {
            is_typed: true,
            is_refused: command.payload.is_empty(),
            ..command
        });
        let seen = Command::new(ProposalId { seen: Some(70), ..id }, "put".into());
        round_trip(EntryPayload::Normal(EntryContent::Batch(
            [commands[0].clone(), seen.clone()].into(),
        )));
        round_trip(EntryPayload::Normal(EntryContent::Marked {
            since: 4,
            commands: [seen].into(),
        }));
        round_trip(EntryPayload::Normal(EntryContent::Batch(commands.into())));
        round_trip(EntryPayload::Normal(EntryContent::Marked { since: 4, commands: typed.into() }));
        round_trip(EntryPayload::Normal(EntryContent::Upgrade(Upgrade {
            replaces: 4,
            number: 9,
            types: vec![1],
        })));
        round_trip(EntryPayload::Normal(EntryContent::Newer {
            kind: 200,
            content: "later".into(),
        }));
        round_trip(EntryPayload::Normal(EntryContent::SkipRevisions(None)));
        round_trip(EntryPayload::Normal(EntryContent::SkipRevisions(Some(7))));
        let nodes = BTreeMap::from([
            (1, Member::default()),
            (2, Member::default()),
            (3, Member::default()),
        ]);
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap();
        round_trip(EntryPayload::Membership(membership));
    }

    #[test]
    fn addresses_are_stored_as_text_and_checked() {
        let entry = |addr: &str| {
            let member = |addr: &str| Member { addr: addr.parse().unwrap(), incarnation: 5 };
            let membership =
                Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, member(addr))]))
                    .unwrap();
            let log_id = LogId { leader_id: LeaderId { term: 3, node_id: 9 }, index: 77 };
            Entry { log_id, payload: EntryPayload::Membership(membership) }
        };
        for addr in ["10.0.0.1:4701", "[2001:db8::1]:4701", "node-1.octopii.svc:4400", "Node_1.:1"]
        {
            let bytes = encode(&entry(addr));
            assert_eq!(decode(bytes.clone()).unwrap(), entry(addr));
            assert!(
                bytes.windows(addr.len()).any(|part| part == addr.as_bytes()),
                "not stored as text: {addr}"
            );
        }
        // The replacements have the same length, so that only the address is invalid.
        let good = encode(&entry("node:4400"));
        let at = good.windows(9).position(|part| part == b"node:4400").unwrap();
        for wrong in [
            b"n\x1bde:4400",
            b"n de:4400",
            b"node:0000",
            b"node-4400",
            b"n\xffde:4400",
            b"n\0de:4400",
        ] {
            let mut bytes = good.to_vec();
            bytes[at..at + 9].copy_from_slice(wrong);
            assert!(decode(bytes.into()).is_err(), "{}", wrong.escape_ascii());
        }
    }

    #[test]
    fn command_has_the_documented_format() {
        let id = ProposalId { client: 1, sequence: 2, settled: 3, seen: None };
        let entry = Entry {
            log_id: LogId { leader_id: LeaderId { term: 5, node_id: 6 }, index: 4 },
            payload: EntryPayload::Normal(EntryContent::Legacy(Command::new(
                id,
                Bytes::from_static(b"x"),
            ))),
        };
        let mut expected =
            vec![1, 4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0];
        expected.extend([1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, b'x']);
        assert_eq!(encode(&entry), expected);
    }

    #[test]
    fn damaged_entries_are_refused() {
        for bytes in [&[][..], &[0; 24], &[0; 26], &[3; 40], &[1; 40], &[2; 40]] {
            assert!(decode(Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}
