//! RPC methods for long reads: lists, watches and backups.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use octopii_files::internal::{RequestSlot, RequestSlots};
use octopii_raft::internal::StoreCaller;
use octopii_raft::internal::watch::{Request, WatchPublisher};
use octopii_raft::{ConsensusError, KeyRange, KvReply, KvResponse};
use octopii_rpc::{Code, Context, Requests, Status};
use octopii_transport::{Monitor, Right};
use serde::{Deserialize, Serialize};

use super::builtins::BuiltinRouter;
use super::{nested_query_status, query_status, require_administrator};

pub(crate) const LIST: &str = "octopii.list_keys";
/// Like [`LIST`], for a range and a maximum number of keys.
pub(crate) const LIST_FIRST: &str = "octopii.list_first_keys";
/// Metadata that asks for a list without values. A node of 0.1.6 sends them anyway.
pub(crate) const KEYS_ONLY: &str = "keys-only";
/// Polls for the changes of one watch.
pub(crate) const WATCH: &str = "octopii.watch_keys";
/// Pushes the changes for all watches of a client.
pub(crate) const FEED: &str = "octopii.watch_feed";
pub(crate) const BACKUP: &str = "octopii.backup";
/// The backup of a node that has diverged or is in a dispute. Such a node refuses [`BACKUP`], so
/// that the client asks another node.
pub(crate) const BACKUP_DOUBTFUL: &str = "octopii.backup_diverged";

/// Time for which a request waits for a change. After 500 ms, a client would also ask the next
/// node.
pub(crate) const WATCH_WAIT: Duration = Duration::from_millis(400);

/// Response in the stream of a list or a backup. The revision comes first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    Revision(u64),
    Content(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// A revision, and the parts of a read at this revision.
pub(crate) type LongRead<E = Status> = (u64, BoxStream<'static, Result<Bytes, E>>);

pub(super) fn register(
    router: &mut BuiltinRouter,
    publisher: &WatchPublisher,
    monitor: &Arc<Monitor>,
) {
    let consensus = publisher.consensus();
    let listing = Arc::new((consensus.clone(), RequestSlots::new(monitor)));
    let list = move |context: Context, (keys, limit): (KeyRange, u64)| {
        let shared = Arc::clone(&listing);
        async move {
            let (consensus, slots) = &*shared;
            StoreCaller::new(consensus.clone(), &context).check_read(&keys)?;
            let slot = slots.acquire(context.peer.node_id).await?;
            let limit = limit.try_into().unwrap_or(usize::MAX);
            let read = convert(consensus.list_first_keys(keys, limit).await);
            let is_keys_only = context.metadata.get(KEYS_ONLY).is_some();
            respond(slot, if is_keys_only { read.map(without_values) } else { read })
        }
    };
    router.require(LIST_FIRST, Right::Connect).register_server_stream(LIST_FIRST, list.clone());
    router
        .require(LIST, Right::Connect)
        .register_server_stream(LIST, move |context: Context, keys: KeyRange| {
            list(context, (keys, u64::MAX))
        });
    // The lists of clients must not keep an operator from a backup.
    let shared = Arc::new((consensus.clone(), RequestSlots::new(monitor)));
    for method in [BACKUP, BACKUP_DOUBTFUL] {
        let shared = Arc::clone(&shared);
        let backup = move |context: Context, (): ()| {
            let shared = Arc::clone(&shared);
            async move {
                let (consensus, slots) = &*shared;
                require_administrator(&context, Some(consensus))?;
                if method == BACKUP_DOUBTFUL && consensus.check_trusted().is_ok() {
                    let message = "the state of this node is not in doubt";
                    return Err(Status::new(Code::FailedPrecondition, message));
                }
                let slot = slots.acquire(context.peer.node_id).await?;
                let read = match method {
                    BACKUP => consensus.backup().await,
                    _ => consensus.force_backup().await,
                };
                respond(slot, convert(read))
            }
        };
        router.require(method, Right::Unlimited).register_server_stream(method, backup);
    }
    router.add(
        WATCH,
        Right::Connect,
        consensus,
        async |consensus, context, (keys, from): (KeyRange, u64)| {
            StoreCaller::new(consensus.clone(), &context).check_read(&keys)?;
            consensus.watch_keys(&keys, from, WATCH_WAIT).await.map_err(query_status)
        },
    );
    router.require(WATCH, Right::Connect).mark_long_poll(WATCH);
    let publisher = publisher.clone();
    router.require(FEED, Right::Connect).register_bidirectional(
        FEED,
        move |context: Context, requests: Requests<Request>| {
            let caller = StoreCaller::new(publisher.consensus().clone(), &context);
            let checked = requests.map(move |request| {
                let request = request?;
                request.keys().try_for_each(|keys| caller.check_read(keys))?;
                Ok(request)
            });
            std::future::ready(Ok(publisher.serve(checked.boxed())))
        },
    );
}

/// Converts the errors of a read on this node.
pub(crate) fn convert(
    read: Result<LongRead<io::Error>, ConsensusError>,
) -> Result<LongRead, Status> {
    let (revision, parts) = read.map_err(nested_query_status)?;
    let unreadable = |e| {
        Status::new(
            Code::Unavailable,
            format!("the node cannot read its copy of the replicated data: {e}; ask another node"),
        )
        .nested()
    };
    Ok((revision, parts.map_err(unreadable).boxed()))
}

/// Empties the values in the pages of a list. Each page still stands for a limited read of the disk.
fn without_values((revision, pages): LongRead) -> LongRead {
    let strip = |page: Result<Bytes, Status>| {
        let unreadable = |_| Status::new(Code::Internal, "a page of the list is malformed");
        let mut reply = KvReply::decode(&page?).map_err(unreadable)?;
        if let KvResponse::Found(entries) = &mut reply.response {
            entries.iter_mut().for_each(|entry| entry.value.clear());
        }
        Ok(reply.encode())
    };
    (revision, pages.map(strip).boxed())
}

/// Lets a read own the runtime that it needs.
pub(crate) fn keep_alive(needed: Box<dyn Send>, (revision, parts): LongRead) -> LongRead {
    (
        revision,
        parts
            .inspect(move |_| {
                let _held = &needed;
            })
            .boxed(),
    )
}

/// Returns the responses of a read. Its errors keep their codes, so that the client asks the next
/// node.
fn respond(
    slot: RequestSlot,
    read: Result<LongRead, Status>,
) -> Result<impl Stream<Item = Result<Part, Status>>, Status> {
    let (revision, parts) = read.map_err(Status::into_own)?;
    Ok(stream::iter([Ok(Part::Revision(revision))]).chain(parts.map_err(Status::into_own).map_ok(
        move |part| {
            let _held = &slot;
            Part::Content(part.into())
        },
    )))
}
