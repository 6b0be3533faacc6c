//! Entry points for fuzzing the decoders. Not a part of the API.
//!
//! Each one returns whether its input was valid, and panics if a decoded value breaks a rule.

pub mod seeds;

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::consensus::formation::Formation;
use crate::consensus::survey::{MemberView, Survey};
use crate::kv::command::LockReply;
use crate::kv::machine::KvStore;
use crate::kv::message::KvReply;
use crate::kv::watch;
use crate::log::entry;
use crate::network::message::{self, AppendRequest, MemberRequest, ProposeReply};
use crate::protocol::proposal::take_part;
use crate::protocol::session::SessionTable;
use crate::protocol::types::SnapshotMeta;
use crate::protocol::{version, wire};
use crate::snapshot::header::{FIRST_REVISION, SnapshotHeader};
use crate::snapshot::stream::{BackupVerifier, read_entry};
use crate::stats::MemberFaults;
use crate::store::StoreChanges;
use crate::store::disk_machine::{DiskStateMachine, MachineError};
use crate::store::state::StateView;

/// Decodes the bytes as each message of a member, and of a watch.
pub fn decode_message(bytes: &[u8]) -> bool {
    fn is_request<T: DeserializeOwned>(bytes: &[u8]) -> bool {
        is_valid::<MemberRequest<T>>(bytes)
    }

    let append = AppendRequest::decode(Bytes::copy_from_slice(bytes));
    if let Ok(request) = &append {
        let encoded = request.encode();
        let again = AppendRequest::decode(encoded.clone()).expect("a request decodes again");
        assert_eq!(again.encode(), encoded);
    }
    let install = wire::decode::<MemberRequest<message::InstallRequest>>(bytes);
    let segment = wire::decode::<message::SegmentReply>(bytes);
    [
        append.is_ok(),
        install.and_then(|request| SnapshotMeta::try_from(request.body.meta)).is_ok(),
        segment.and_then(|reply| SnapshotMeta::try_from(reply.file.meta)).is_ok(),
        is_request::<message::VoteRequest>(bytes),
        is_request::<message::LeaderTransferRequest>(bytes),
        is_request::<message::MembershipChange>(bytes),
        is_request::<message::RevisionSample>(bytes),
        is_request::<message::SegmentRequest>(bytes),
        is_valid::<message::AppendReply>(bytes),
        is_valid::<message::HelloReply>(bytes),
        is_valid::<message::LeaderReply>(bytes),
        is_valid::<message::LeaderTransferReply>(bytes),
        is_valid::<message::MembershipReply>(bytes),
        is_valid::<message::VersionReply>(bytes),
        is_valid::<message::VoteReply>(bytes),
        is_valid::<Formation>(bytes),
        is_valid::<MemberFaults>(bytes),
        is_valid::<MemberView>(bytes),
        is_valid::<Survey>(bytes),
        is_valid::<watch::Request>(bytes),
        is_valid::<watch::Update>(bytes),
    ]
    .contains(&true)
}

/// Decodes the bytes as the commands that a member forwards, and as the reply of the leader.
pub fn decode_proposal(bytes: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(bytes);
    let request = message::decode_propose(bytes.clone());
    if let Ok((header, commands)) = &request {
        assert_eq!(message::encode_propose(*header, commands), bytes);
        seeds::record(&mut SessionTable::default(), commands);
    }
    let reply = ProposeReply::decode(bytes);
    if let Ok(reply) = &reply {
        assert_eq!(ProposeReply::decode(reply.encode()).ok().as_ref(), Some(reply));
    }
    request.is_ok() || reply.is_ok()
}

/// Decodes the bytes as a table of sessions with their positions, and continues to use it.
pub fn decode_sessions(mut bytes: &[u8]) -> bool {
    let Ok(mut sessions) = SessionTable::read_from(&mut bytes) else { return false };
    if sessions.read_positions(&mut bytes).is_err() {
        return false;
    }
    seeds::record(&mut sessions, &seeds::commands());
    sessions.shrink(0);
    sessions.reset_positions();

    let mut written = Vec::new();
    sessions.write_to(&mut written).expect("writing to memory cannot fail");
    SessionTable::read_from(&mut &written[..]).expect("the sessions decode again");
    true
}

/// Decodes the bytes as an entry of the log.
pub fn decode_entry(bytes: &[u8]) -> bool {
    let Ok(decoded) = entry::decode(Bytes::copy_from_slice(bytes)) else { return false };
    assert!(!entry::is_placeholder(&decoded));
    let encoded = entry::encode(&decoded);
    let again = entry::decode(encoded.clone()).expect("an entry decodes again");
    assert_eq!(entry::encode(&again), encoded);
    true
}

/// Decodes the bytes as a snapshot or a backup of the key-value store, whatever its checksum is.
pub fn decode_snapshot(mut bytes: &[u8]) -> bool {
    let mut verifier = BackupVerifier::default();
    bytes.chunks(7).for_each(|part| verifier.update(part));

    let Ok(header) = SnapshotHeader::read("snapshot".as_ref(), &mut bytes) else { return false };
    let encoded = header.encode();
    SnapshotHeader::read("snapshot".as_ref(), &mut &encoded[..]).expect("a header decodes again");
    if header.is_store {
        std::iter::from_fn(|| read_entry(&mut bytes).transpose()).all(|entry| entry.is_ok())
    } else {
        KvStore.import(&mut bytes).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok()))
    }
}

/// Splits the bytes into parts, each after its length (4 bytes). Gives each part to one key-value
/// store as a command and as a query, and decodes it as a reply.
pub fn apply_commands(bytes: &[u8]) -> bool {
    let mut rest = Bytes::copy_from_slice(bytes);
    let mut state = StateView::new(Arc::new(StoreChanges::new()), FIRST_REVISION);
    let mut is_valid = false;
    while let Ok(part) = take_part(&mut rest) {
        // The leader looks at each command before the members apply it.
        is_valid |= KvStore.validate(&part).is_ok();
        KvStore.needs_space(&part);
        KvStore.is_slow(&state, &part);

        let revision = state.revision() + 1;
        let applied = state.apply(&KvStore, revision, version::LATEST, &part, &mut Vec::new());
        if let Err(MachineError::Io(error)) = applied {
            panic!("this command would stop every member: {error}");
        }
        is_valid |= state.query(&KvStore, &part).is_ok();
        is_valid |= KvReply::decode(&part).is_ok() || LockReply::decode(&part).is_ok();
    }
    is_valid
}

fn is_valid<T: DeserializeOwned>(bytes: &[u8]) -> bool {
    wire::decode::<T>(bytes).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each seed must be valid, or the fuzzer would start far from the interesting inputs.
    fn check(decode: fn(&[u8]) -> bool, seeds: Vec<Vec<u8>>) {
        for seed in seeds {
            assert!(decode(&seed), "{seed:?}");
            for at in 0..seed.len() {
                decode(&seed[..at]);
                for (byte, len) in [(0, 1), (1, 1), (0xff, 1), (0xff, 8)] {
                    let mut changed = seed.clone();
                    changed[at..seed.len().min(at + len)].fill(byte);
                    decode(&changed);
                }
            }
        }
    }

    #[test]
    fn damaged_messages_cause_no_panic() {
        check(decode_message, seeds::messages());
        check(decode_proposal, seeds::proposals());
        check(decode_entry, seeds::entries());
    }

    #[test]
    fn damaged_sessions_cause_no_panic() {
        check(decode_sessions, seeds::sessions());
    }

    #[test]
    fn damaged_snapshots_cause_no_panic() {
        check(decode_snapshot, seeds::snapshots());
    }

    #[test]
    fn damaged_commands_stop_no_member() {
        check(apply_commands, seeds::store_commands());
    }
}
