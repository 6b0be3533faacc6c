//! Packs of small files for several peers, in one chunk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use octopii_vfs::DirHandle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::delays::Arrival;
use super::plan::SharedFile;
use crate::directory::protocol::chunk::{PACKS, chunk_meta};
use crate::directory::protocol::{self, RECORDS, SMALL, UnpackMessage};
use crate::directory::sender::group::{GroupAttempt, GroupDelivery, UnpackMessages};
use crate::directory::sender::pack::{self, FileRequest, PackDigests, RECORD_COST, chunk_plan};
use crate::fanout::{Recipient, chain};
use crate::protocol::blocks::compression::{AUTOMATIC, Compressor};
use crate::sender::block_source::SendSource;
use crate::shared::SharedServiceState;
use crate::{ChunkSource, TransferId};

/// Minimum time for the other peers after the first one has a result. They get at least as long as
/// the first one took.
const GRACE: Duration = Duration::from_secs(5);

/// Time for a straggler after all others. It can have recovered.
const LAST_CHANCE: Duration = Duration::from_millis(500);

/// Consecutive pack messages. In each of them, the entries are numbered from 0.
#[derive(Debug)]
struct PackChunk {
    bytes: Bytes,
    parts: Vec<PackPosition>,
    files: Vec<SharedFile>,
    /// Files that the chunk omits, because they differ from the manifest.
    changed: Vec<SharedFile>,
}

#[derive(Debug)]
struct PackPosition {
    offset: u64,
    files: Range<usize>,
}

/// How the peers have received a chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkTiming {
    /// In the order of their times.
    pub(super) arrivals: Vec<Arrival>,
    /// The peers that were given up, because they delayed the others.
    pub(super) late: Vec<usize>,
}

/// Packs the files, relays the chunk, and delivers the result to each peer. `recipients` has the
/// order of `peers`.
pub(super) async fn relay(
    shared: Arc<SharedServiceState>,
    tree: TransferId,
    files: Vec<SharedFile>,
    peers: Vec<(usize, GroupAttempt)>,
    recipients: Vec<Recipient>,
) -> ChunkTiming {
    // Compress only if all peers accept it. An automatic level depends on the link, so the chain
    // selects it.
    let compress = peers.iter().map(|(_, attempt)| attempt.compress).min().flatten();
    let fixed = compress.filter(|level| *level != AUTOMATIC);
    let Some((_, first)) = peers.first() else { return ChunkTiming::default() };
    let source = Arc::clone(&first.source);
    let digests = PackDigests { cache: first.plan.hash_cache.clone(), are_omitted: true };
    let PackChunk { bytes, parts, files, changed } =
        shared.executor.blocking(move || pack_all(&source.root, files, &digests, fixed)).await;
    let number: u64 = rand::random();
    tracing::debug!(
        files = files.len(),
        bytes = bytes.len(),
        peers = peers.len(),
        "sending packs of small files through relays"
    );
    let plans: Vec<_> = peers.iter().map(|(_, attempt)| &*attempt.plan).collect();
    let mut plan = chunk_plan(PACKS, chunk_meta(tree, number), &plans);
    plan.set_resume(false).set_compress(if fixed.is_none() { compress } else { None });
    let started = Instant::now();
    let idle = plan.idle_timeout;
    let (tx, mut outcomes) = mpsc::channel(recipients.len());
    let source = SendSource::Chunk(ChunkSource::Memory(bytes));
    let executor = shared.executor.clone();
    let service = Arc::clone(&shared);
    let sending =
        AbortOnDropHandle::new(executor.spawn(chain(service, source, recipients, plan, tx)));
    let mut left: BTreeMap<_, _> = peers.iter().cloned().enumerate().collect();
    let (queued_guard, mut all_queued) = mpsc::channel(1);
    let direct = |files: &[SharedFile], peer, sent_bytes| {
        let own = files.iter().filter(|shared| shared.by.contains(&peer));
        GroupDelivery::Direct { files: own.map(|shared| shared.file.clone()).collect(), sent_bytes }
    };
    let mut until: Option<Instant> = None;
    let mut arrivals = Vec::new();
    loop {
        let is_straggler =
            |(_, attempt): &(usize, GroupAttempt)| shared.is_straggler(&attempt.addr.into());
        let next = match until {
            None => outcomes.recv().await,
            // The next chunk must not wait for a peer that is known to be slow or silent.
            Some(until) if !arrivals.is_empty() && left.values().all(is_straggler) => {
                timeout_at(until.min(Instant::now() + LAST_CHANCE), outcomes.recv())
                    .await
                    .unwrap_or(None)
            }
            Some(until) => timeout_at(until, outcomes.recv()).await.unwrap_or(None),
        };
        let Some((at, outcome)) = next else { break };
        // Peers that take more than about twice as long as the first one get the files directly.
        until.get_or_insert_with(|| Instant::now() + idle.min(GRACE).max(started.elapsed()));
        let Some((peer, attempt)) = left.remove(&at) else { continue };
        let delivery = match outcome.result {
            Ok(_) => {
                arrivals.push(Arrival { peer, after: outcome.duration });
                let (messages, files) = unpack_messages(peer, number, &files, &parts);
                let sent_bytes = outcome.sent_bytes;
                let queued_guard = queued_guard.clone();
                GroupDelivery::Packs(UnpackMessages { messages, files, sent_bytes, queued_guard })
            }
            Err(error) => {
                tracing::debug!(
                    peer = %attempt.addr,
                    "relaying to this peer failed, so its small files are sent directly: {error}"
                );
                direct(&files, peer, outcome.sent_bytes)
            }
        };
        // An error means that the attempt has ended.
        let _ = attempt.deliveries.send(delivery);
    }
    drop(sending);
    for (peer, attempt) in left.values() {
        tracing::info!(
            peer = %attempt.addr,
            "this peer is slower than the others, so it now gets its files directly, not through \
             another receiver"
        );
        let _ = attempt.deliveries.send(direct(&files, *peer, 0));
    }
    if !changed.is_empty() {
        for (peer, attempt) in peers.iter() {
            let _ = attempt.deliveries.send(direct(&changed, *peer, 0));
        }
    }
    // Wait until the peers have unpacked this chunk, because they would refuse the next one. A slow
    // disk delays it only until `until`.
    drop(queued_guard);
    if let Some(until) = until {
        let _ = timeout_at(until, all_queued.recv()).await;
    }
    let late = left.into_values().map(|(peer, _)| peer).collect();
    ChunkTiming { arrivals, late }
}

/// Packs files into a chunk. Blocks.
fn pack_all(
    root: &DirHandle,
    requested: Vec<SharedFile>,
    digests: &PackDigests,
    level: Option<i32>,
) -> PackChunk {
    let mut compressor = level.and_then(Compressor::new);
    let buffers = Arc::default();
    // A buffer that grows would hold the chunk twice for a moment.
    let most: u64 = requested.iter().map(|shared| shared.file.size + RECORD_COST).sum();
    let mut bytes = BytesMut::with_capacity(most as usize);
    let mut parts = Vec::new();
    let mut files = Vec::new();
    let mut changed = Vec::new();
    let mut rest = requested.into_iter();
    while !rest.as_slice().is_empty() {
        let mut together = Vec::new();
        let mut size = 0;
        while size < SMALL
            && together.len() < RECORDS
            && let Some(SharedFile { file, .. }) = rest.as_slice().get(together.len())
        {
            size += file.size + RECORD_COST;
            together.push(FileRequest { entry: together.len() as u64, ..file.clone() });
        }
        let pack = pack::pack(root, &together, digests, &buffers, compressor.as_mut());
        let begin = files.len();
        for (at, file) in rest.by_ref().take(together.len()).enumerate() {
            if pack.changed.binary_search(&at).is_ok() {
                changed.push(file);
            } else {
                files.push(file);
            }
        }
        parts.push(PackPosition { offset: bytes.len() as u64, files: begin..files.len() });
        bytes.extend_from_slice(&pack.message);
    }
    PackChunk { bytes: bytes.freeze(), parts, files, changed }
}

/// Returns the unpack messages for a peer, and the number of files that it has requested.
fn unpack_messages(
    peer: usize,
    chunk: u64,
    files: &[SharedFile],
    parts: &[PackPosition],
) -> (Vec<Bytes>, usize) {
    let mut messages = Vec::new();
    let mut count = 0;
    for (at, PackPosition { offset, files: range }) in parts.iter().enumerate() {
        let last = at + 1 == parts.len();
        let wanted = |shared: &SharedFile| shared.by.contains(&peer).then_some(shared.file.entry);
        let mut entries: Vec<_> = files[range.clone()].iter().map(wanted).collect();
        let own = entries.iter().flatten().count();
        count += own;
        if own == 0 {
            entries.clear();
        }
        if own > 0 || last {
            messages.push(protocol::unpack(&UnpackMessage {
                chunk,
                offset: *offset,
                last,
                entries,
            }));
        }
    }
    (messages, count)
}
