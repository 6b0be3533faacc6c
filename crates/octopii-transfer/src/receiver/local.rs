//! Receives a chunk from this process, for a sender without a certificate.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use octopii_sha256::internal::Sha256;
use octopii_vfs::FileKind;
use tokio::time::timeout;

use crate::protocol::sample::sample;
use crate::protocol::{OfferExtension, RepairSpan};
use crate::receiver::admission::track;
use crate::receiver::delivery::{deliver, pass_to_policy};
use crate::receiver::partial::partial_file::{check_destination_name, check_name_is_free};
use crate::receiver::policy::notify;
use crate::receiver::state::{InstalledPolicy, ReceiverState};
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::existing_file::{ExistingFile, OfferedFile};
use crate::receiver::write::finished_chunk::FinishedChunk;
use crate::receiver::write::storage::{AnnouncedContent, StorageResources};
use crate::receiver::write::verifier::BlockVerifier;
use crate::{
    AckLevel, Destination, Digest, Existing, FailureCode, Offer, ReceivePolicy, ReceivedChunk,
    Refusal, TransferError, decode_name,
};

/// Size of a block in bytes. A transfer holds three: one arrives, one is hashed and written, and
/// its aligned copy.
const BLOCK: usize = 1 << 20;

/// Wait for a slot before the refusal. The queue keeps the position for the next attempt, so
/// senders with a backlog cannot take every slot.
const SLOT_WAIT: Duration = Duration::from_secs(1);

/// Content of a chunk. An error ends the transfer.
pub(crate) type LocalContent = BoxStream<'static, Result<Bytes, Refusal>>;

pub(crate) async fn receive(
    shared: Arc<ReceiverState>,
    offer: Offer,
    expected: Option<Digest>,
    must_be_new: bool,
    content: LocalContent,
) -> Result<ReceivedChunk, Refusal> {
    let InstalledPolicy { policy, handler, .. } = shared.policy(&offer.purpose)?;
    let offer = Arc::new(offer);
    let until = shared.executor.deadline(SLOT_WAIT);
    let slot = shared.wait_for_slot(offer.peer.node_id, until).await?;
    let shared = shared.holding(&slot);
    let state = Arc::clone(&shared);
    let deciding = Arc::clone(&policy);
    let offered = Arc::clone(&offer);
    let (sink, destination) =
        shared.executor.blocking(move || open(&state, &*deciding, &offered, must_be_new)).await?;
    let tracked = track(&shared, &offer);
    let report = |size| {
        notify(|| policy.progress(&offer, size));
        tracked.advance(size, 0);
    };
    let (sink, stored) = store(&shared, report, &offer, sink, content).await;
    let digest = Digest(sink.checker.hasher.digest());
    let (sink, same) = match stored.is_ok() && !must_be_new {
        true => find_same(&shared, destination, sink).await,
        false => (sink, None),
    };

    let state = Arc::clone(&shared);
    let deciding = Arc::clone(&policy);
    let offered = Arc::clone(&offer);
    // Dropping the sink removes its file, which blocks too.
    let finish = move || {
        stored?;
        check_digest(digest, expected)?;
        check_digest(digest, deciding.required_digest(&offered))?;
        if let Some(same) = same.filter(|same| same.digest == digest) {
            match same.finish(digest, AckLevel::Durable, &state.failed_syncs) {
                // Another upload has just replaced that file.
                Err(error) if error.to_peer().code == FailureCode::Busy => {}
                finished => return finished,
            }
        }
        sink.finish(digest, &state.failed_syncs)
    };
    let consuming = Arc::clone(&policy);
    let offered = Arc::clone(&offer);
    let conclude = move |chunk: FinishedChunk| {
        let received = chunk.to_received(&offered);
        pass_to_policy(&*consuming, &offered, chunk, false).map(|()| received)
    };

    match deliver(&shared, &offer, handler.as_ref(), finish, conclude).await {
        Ok(received) => {
            tracked.end(true);
            Ok(received)
        }
        Err(error) => {
            let refusal = error.to_peer();
            shared.executor.blocking(move || notify(|| policy.failed(&offer, &error))).await;
            Err(refusal)
        }
    }
}

fn check_digest(digest: Digest, expected: Option<Digest>) -> Result<(), TransferError> {
    match expected {
        Some(other) if other != digest => Err(TransferError::DigestMismatch(format!(
            "the content has the SHA-256 {digest}, not {other}"
        ))),
        _ => Ok(()),
    }
}

/// Asks the policy for the destination, and opens it. Blocks.
fn open(
    shared: &ReceiverState,
    policy: &dyn ReceivePolicy,
    offer: &Offer,
    must_be_new: bool,
) -> Result<(Box<OpenDestination>, Destination), Refusal> {
    let mut destination = policy.accept(offer)?;
    if must_be_new && let Destination::File { existing, .. } = &mut destination {
        *existing = Existing::Refuse;
    }
    let opening = || {
        match &destination {
            Destination::File { dir, name, existing } => {
                check_destination_name(name)?;
                shared.sweeper.sweep_once(dir, &[]);
                let path = dir.join(decode_name(name));
                // Only the content can tell a repetition from a conflict. The rename checks the
                // name again, so a file that appears after this look is no conflict yet.
                let has_other_entry = shared.vfs.metadata(&path).is_ok_and(|found| {
                    found.kind != FileKind::File || offer.size.is_some_and(|size| size != found.len)
                });
                if must_be_new || has_other_entry {
                    check_name_is_free(&*shared.vfs, &path, *existing)?;
                }
            }
            Destination::Memory { .. } if policy.pipe(offer).is_some() => {
                let message = "the receiver writes to a pipe, so it cannot accept this upload: \
                     send the file with `octopii send`";
                return Err(TransferError::unacceptable(FailureCode::Rejected, message));
            }
            Destination::Memory { .. } => {}
        }
        let mut resources = shared.resources_of(offer);
        resources.apply_reserve_of(policy);
        let announced = AnnouncedContent {
            size: offer.size,
            stored: None,
            block_size: BLOCK as u32,
            attributes: None,
        };
        let level = AckLevel::Durable;
        let sink = OpenDestination::open(&resources, &destination, announced, None, level)?;
        sink.ok_or_else(|| {
            TransferError::unacceptable(FailureCode::Busy, "the file is in use; try again later")
        })
    };
    let sink = opening().inspect_err(|error| notify(|| policy.failed(offer, error)));
    Ok((sink.map_err(|error| error.to_peer())?, destination))
}

/// Searches an existing file with the size and the sample of the stored content, as for the offer
/// of a peer.
async fn find_same(
    shared: &Arc<ReceiverState>,
    destination: Destination,
    mut sink: Box<OpenDestination>,
) -> (Box<OpenDestination>, Option<Box<ExistingFile>>) {
    let Destination::File { dir, name, existing } = destination else { return (sink, None) };
    let state = Arc::clone(shared);
    let searching = shared.executor.blocking(move || {
        let size = sink.checker.offset();
        let sample =
            sample(size, |offset, len| sink.store.read_at(RepairSpan { offset, len: len as u32 }))
                .inspect_err(|e| {
                    tracing::warn!("cannot compare an upload with existing files: {e}");
                })
                .ok();
        let extension = OfferExtension { sample, ..OfferExtension::default() };
        let name = decode_name(&name);
        let offered =
            OfferedFile { dir: &dir, name: &name, existing, size, extension, archived: None };
        sink.offered = Some(extension);
        let StorageResources { vfs, latest_numbers, .. } = &state.resources;
        (sink, ExistingFile::search(vfs, latest_numbers, offered, &state.failed_syncs))
    });
    match searching.await {
        (sink, Some(similar)) => (sink, similar.hash(&shared.executor).await),
        (sink, None) => (sink, None),
    }
}

/// Hashes and writes each block while the next one arrives.
async fn store(
    shared: &ReceiverState,
    report: impl Fn(u64),
    offer: &Offer,
    mut sink: Box<OpenDestination>,
    content: LocalContent,
) -> (Box<OpenDestination>, Result<(), TransferError>) {
    let mut blocks = LocalBlockReader { content: content.fuse(), rest: Bytes::new(), shared };
    let mut hasher = Sha256::new();
    let mut size = 0;
    let mut next = blocks.next().await;
    loop {
        let block = match next {
            Ok(block) if block.is_empty() => break,
            Ok(block) => block,
            Err(error) => return (sink, Err(error)),
        };
        let offset = size;
        let hashed = block.clone();
        size += block.len() as u64;
        if offer.size.is_some_and(|announced| size > announced) {
            break;
        }
        let hashing = shared.executor.blocking(move || {
            hasher.update(&hashed);
            hasher
        });
        let writing = shared.executor.blocking(move || {
            let written = sink.store.write_at(offset, &[block]);
            (sink, written)
        });
        let written;
        (hasher, (sink, written), next) = tokio::join!(hashing, writing, blocks.next());
        if written.is_err() {
            return (sink, written);
        }
        report(size);
    }
    if offer.size.is_some_and(|announced| size != announced) {
        let message = "the size of the content differs from the announced size";
        return (sink, Err(TransferError::unacceptable(FailureCode::SizeMismatch, message)));
    }
    sink.checker = BlockVerifier::new(hasher, size, BLOCK as u32);
    (sink, Ok(()))
}

struct LocalBlockReader<'a> {
    content: futures_util::stream::Fuse<LocalContent>,
    rest: Bytes,
    shared: &'a ReceiverState,
}

impl LocalBlockReader<'_> {
    /// Returns the next block, which is empty at the end. It copies, because a short piece can hold
    /// a large buffer.
    async fn next(&mut self) -> Result<Bytes, TransferError> {
        let mut block = BytesMut::new();
        let idle = self.shared.options.idle_timeout;
        while block.len() < BLOCK {
            if self.rest.is_empty() {
                match timeout(idle, self.content.next())
                    .await
                    .map_err(|_| TransferError::Stalled { idle })?
                {
                    Some(piece) => self.rest = piece.map_err(TransferError::Unacceptable)?,
                    None => break,
                }
            }
            block.reserve(BLOCK - block.len());
            block.extend_from_slice(&self.rest.split_to(self.rest.len().min(BLOCK - block.len())));
        }
        Ok(block.freeze())
    }
}
