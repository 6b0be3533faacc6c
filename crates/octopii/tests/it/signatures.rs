//! A program that depends only on `octopii` can name the types of its signatures.

use std::path::Path;

use octopii::Status;
use octopii::raft::{ConsensusStatus, KvDecodeError, KvQuery, MemberStatus};
use octopii::transfer::{All, Digest, FetchError, NotADigest, SendToAll, Transfer, TransferError};
use octopii::vfs::{FileHandle, FileMetadata, OpenMode, RealVfs, Vfs};
use octopii::wal::{DurableFuture, Ticket};

const _: fn(ConsensusStatus) -> Vec<MemberStatus> = |status| status.members;
const _: fn(&[u8]) -> Result<KvQuery, KvDecodeError> = KvQuery::decode;
const _: fn(Transfer<All<()>>) -> SendToAll<()> = IntoFuture::into_future;
const _: fn(Ticket) -> DurableFuture = Ticket::durable;
const _: fn(&RealVfs, &Path, OpenMode) -> std::io::Result<FileHandle> = Vfs::open;
const _: fn(&RealVfs, &Path) -> std::io::Result<FileMetadata> = Vfs::metadata;

/// A program can keep these futures in a type that must be `Sync`, such as the body of a response.
#[expect(dead_code, reason = "it only has to compile")]
fn waits_for_a_signal_are_send_and_sync(node: &octopii::OctopiiNode, lock: &octopii::kv::Lock) {
    fn check(_: impl Future + Send + Sync) {}
    check(node.joined());
    check(lock.lost());
}

/// No path names these implementations of traits.
#[expect(dead_code, reason = "it only has to compile")]
fn calls_carry_chunks_and_their_errors(transfer: TransferError, fetch: FetchError) -> [Status; 2] {
    fn has_serde<T: serde::Serialize + serde::de::DeserializeOwned>() {}
    fn parses<T: std::str::FromStr<Err = NotADigest>>() {}
    has_serde::<Digest>();
    has_serde::<bytes::Bytes>();
    parses::<Digest>();
    [transfer.into(), fetch.into()]
}
