//! A program that depends only on `octopii` can name the types of its signatures.

use std::path::Path;

use octopii::raft::{ConsensusStatus, KvDecodeError, KvQuery, MemberStatus};
use octopii::transfer::{All, SendToAll, Transfer};
use octopii::vfs::{FileHandle, FileMetadata, OpenMode, RealVfs, Vfs};
use octopii::wal::{DurableFuture, Ticket};

const _: fn(ConsensusStatus) -> Vec<MemberStatus> = |status| status.members;
const _: fn(&[u8]) -> Result<KvQuery, KvDecodeError> = KvQuery::decode;
const _: fn(Transfer<All<()>>) -> SendToAll<()> = IntoFuture::into_future;
const _: fn(Ticket) -> DurableFuture = Ticket::durable;
const _: fn(&RealVfs, &Path, OpenMode) -> std::io::Result<FileHandle> = Vfs::open;
const _: fn(&RealVfs, &Path) -> std::io::Result<FileMetadata> = Vfs::metadata;
