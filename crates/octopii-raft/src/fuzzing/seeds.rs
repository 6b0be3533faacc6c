//! Valid inputs, from which the fuzzers start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::consensus::survey::Survey;
use crate::kv::access::message::{AccessCommand, HttpToken, Idempotency};
use crate::kv::command::{LockCommand, LockLease};
use crate::kv::message::{Condition, KeyRange, KvCommand, KvQuery, KvTransaction, Operation};
use crate::kv::releases::{Change, Content};
use crate::log::entry;
use crate::network::message::{
    self, AppendRequest, InstallRequest, MemberRequest, MembershipChange, ProposeReply,
    RequestHeader,
};
use crate::protocol::member::Member;
use crate::protocol::proposal::{Command, CommandOutcome, EntryContent, ProposalId};
use crate::protocol::session::SessionTable;
use crate::protocol::types::{
    Entry, LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, Vote,
};
use crate::protocol::version::{self, ClusterVersion, Upgrade};
use crate::protocol::wire;
use crate::snapshot::header::SnapshotHeader;
use crate::snapshot::segment::SegmentPosition;
use crate::snapshot::stream;
use crate::state_machine::Rejected;

const HEADER: RequestHeader = RequestHeader { to: 2, to_incarnation: 20, from_incarnation: 10 };
const LEADER: LeaderId = LeaderId { term: 3, node_id: 1 };
const LAST: LogId = LogId { leader_id: LEADER, index: 9 };
const VOTE: Vote = Vote { leader_id: LEADER, committed: true };

/// Returns inputs of [`decode_message`](super::decode_message).
pub fn messages() -> Vec<Vec<u8>> {
    let request = AppendEntriesRequest {
        vote: VOTE,
        prev_log_id: Some(LAST),
        entries: log_entries(),
        leader_commit: Some(LAST),
    };
    let install = InstallRequest {
        vote: VOTE.into(),
        meta: (&meta()).into(),
        digest: [7; 32],
        segment: SegmentPosition::WHOLE,
    };
    let change = MembershipChange::AddLearner { id: 3, addr: member("node3:4701").addr };
    vec![
        AppendRequest { header: HEADER, position: None, request }.encode().into(),
        wire::encode(&MemberRequest { header: HEADER, body: install }),
        wire::encode(&MemberRequest { header: HEADER, body: change }),
        wire::encode(&message::LeaderReply::Refused("why".to_owned())),
        wire::encode(&Survey::default()),
    ]
}

/// Returns inputs of [`decode_proposal`](super::decode_proposal).
pub fn proposals() -> Vec<Vec<u8>> {
    let outcomes = vec![
        CommandOutcome::Reply("reply".into()),
        CommandOutcome::Rejected(Rejected::new("why")),
        CommandOutcome::TooLate,
    ];
    vec![
        message::encode_propose(HEADER, &commands()).into(),
        ProposeReply::Applied(outcomes).encode().into(),
        ProposeReply::Failed("why".to_owned()).encode().into(),
    ]
}

/// Returns inputs of [`decode_sessions`](super::decode_sessions).
pub fn sessions() -> Vec<Vec<u8>> {
    let table = session_table();
    let mut bytes = Vec::new();
    table.write_to(&mut bytes).expect("writing to memory cannot fail");
    table.write_positions(&mut bytes);
    vec![bytes]
}

/// Returns inputs of [`decode_entry`](super::decode_entry).
pub fn entries() -> Vec<Vec<u8>> {
    log_entries().iter().map(|it| entry::encode(it).into()).collect()
}

/// Returns inputs of [`decode_snapshot`](super::decode_snapshot).
pub fn snapshots() -> Vec<Vec<u8>> {
    let snapshot = |number| {
        let header = SnapshotHeader {
            meta: meta(),
            version: Arc::new(ClusterVersion { number, ..ClusterVersion::default() }),
            is_store: true,
            sessions: session_table(),
            ..SnapshotHeader::default()
        };
        let entries = [Ok((Bytes::from("\x01key"), Bytes::from("value")))];
        stream::encode(&header, Box::new(entries.into_iter())).flatten().flatten().collect()
    };
    (version::FIRST..=version::LATEST).map(snapshot).collect()
}

/// Returns inputs of [`apply_commands`](super::apply_commands).
pub fn store_commands() -> Vec<Vec<u8>> {
    // The first command of each input has this revision, which is the id of what it creates.
    const FIRST: u64 = 2;
    let key = || b"key".to_vec();
    let ttl = Duration::from_secs(10);
    let transaction = KvCommand::Transaction(KvTransaction {
        conditions: vec![Condition::Revision { key: key(), revision: 0 }],
        then: vec![Operation::Put { key: key(), value: vec![1], lease: Some(FIRST) }],
        otherwise: vec![Operation::Get(key()), Operation::Delete(KeyRange::prefix("k"))],
    });
    let keys = [
        KvCommand::GrantLease(ttl).encode(),
        transaction.encode(),
        KvQuery::Range { start: Vec::new(), end: None, limit: 9 }.encode(),
        KvCommand::CompareAndSet { key: key(), expected: Some(vec![1]), value: None }.encode(),
        KvCommand::RenewLease(FIRST).encode(),
        KvCommand::RevokeLease(FIRST).encode(),
    ];

    let name = || "name".to_owned();
    let lease = LockLease::New(ttl);
    let acquire = |value| LockCommand::Acquire { name: name(), lease, waits: true, value };
    let locks = [
        acquire(Vec::new()).encode(),
        acquire(vec![1]).encode(),
        LockCommand::Prolong { name: name(), lease: FIRST, ttl }.encode(),
        KvCommand::Put { key: b"locks/name".to_vec(), value: vec![1] }.encode(),
        KvCommand::ExpireLease { lease: FIRST, renewed: FIRST + 2 }.encode(),
        LockCommand::Leave { name: name(), lease: FIRST + 1 }.encode(),
    ];

    let token = HttpToken { name: name(), expires: 9, ..HttpToken::default() };
    let command = KvCommand::GrantLease(ttl).encode();
    let idempotency = Some(Idempotency::new(b"once", &command));
    let for_token =
        AccessCommand::ForToken { token: token.id(), idempotency, command: command.into() };
    let tokens = [
        AccessCommand::Create { token: token.clone(), now: 1 }.encode(),
        for_token.encode(),
        for_token.encode(),
        AccessCommand::Forget { timer: FIRST + 1, until: FIRST + 1 }.encode(),
        AccessCommand::Revoke(token.id()).encode(),
    ];

    let content = Content { digest: [7; 32], files: 1, bytes: 1 };
    let releases = [
        Change::Begin { content, created: 1 },
        Change::Hold { version: FIRST, node: 1 },
        Change::Use { version: FIRST, ordered: 0, is_staged: false, keep: Some(2) },
        Change::Pin,
        Change::Remove(None),
    ];
    let releases = releases.map(|change| AccessCommand::Release(name(), change).encode());

    let with_length = |part: &Bytes| [&(part.len() as u32).to_le_bytes()[..], part].concat();
    let join = |parts: &[Bytes]| parts.iter().flat_map(with_length).collect();
    vec![join(&keys), join(&locks), join(&tokens), join(&releases)]
}

/// Returns a command of each of two clients.
pub(super) fn commands() -> Arc<[Command]> {
    let command = |client, seen| {
        Command::new(ProposalId { client, sequence: 5, settled: 4, seen }, "command".into())
    };
    [command(1, None), Command { is_typed: true, ..command(2, Some(8)) }].into()
}

/// Enters the commands as a member does that applies them.
pub(super) fn record(sessions: &mut SessionTable, commands: &[Command]) {
    for command in commands {
        if sessions.begin(command.id).is_none() {
            sessions.finish(command.id, CommandOutcome::Reply(command.payload.clone()));
        }
    }
}

fn session_table() -> SessionTable {
    let mut sessions = SessionTable::default();
    record(&mut sessions, &commands());
    sessions
}

fn log_entries() -> Vec<Entry> {
    let contents = [
        EntryContent::Batch(commands()),
        EntryContent::Legacy(Command::no_op()),
        EntryContent::SkipRevisions(Some(7)),
        EntryContent::Upgrade(Upgrade { replaces: 0, number: version::LATEST, types: vec![1] }),
        EntryContent::Marked { since: 4, commands: commands() },
    ];
    let others = [EntryPayload::Blank, EntryPayload::Membership(membership())];
    let payloads = contents.map(EntryPayload::Normal).into_iter().chain(others);
    payloads.map(|payload| Entry { log_id: LAST, payload }).collect()
}

fn meta() -> SnapshotMeta {
    let last_membership = StoredMembership::new(Some(LAST), membership());
    SnapshotMeta { last_log_id: Some(LAST), last_membership }
}

fn membership() -> Membership {
    let nodes = BTreeMap::from([(1, member("192.0.2.1:4701")), (2, member("node2:4701"))]);
    Membership::new(vec![[1].into(), [1, 2].into()], nodes).expect("all voters are members")
}

fn member(addr: &str) -> Member {
    Member { addr: addr.parse().expect("the address is valid"), incarnation: 10 }
}
