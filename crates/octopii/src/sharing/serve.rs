//! Methods of a node that shares directories.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::unfold;
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transfer::{
    Digest, FailureCode, Links, Progress, Refusal, SendOptions, SharedDir, SourceError, Transfer,
    TransferError, TransferId, TreeOptions, encode_name,
};
use octopii_transport::Endpoint;
use octopii_vfs::{Attributes, EntryKind, Vfs};
use tokio::sync::watch;
use tokio::time::sleep;

use super::digests::Digests;
use super::message::{
    FETCH, FetchProgress, FetchRequest, LIST, PURPOSE, Requested, SharedFile, SharedKind, refusal_status,
};
use super::shares::{Shares, missing, nothing_shared};
use crate::service::slots::Slots;

/// Maximum level of compression. The caller requests a level, but this node needs its processor for others too.
const MAX_LEVEL: i32 = 3;

/// Interval between two reports of the progress. They also show that this node is alive.
const REPORT_PERIOD: Duration = Duration::from_millis(200);

/// Number of checks whether the caller's connection can be used, and the pause after each.
const CONNECTION_CHECKS: u32 = 100;
const CONNECTION_PERIOD: Duration = Duration::from_millis(20);

/// Number of retries while the caller is busy.
const RETRIES: u32 = 3;

/// Maximum number of entries in one page of a list.
const PAGE: usize = 256;

/// Serves the shared directories of a node.
struct ShareServer {
    endpoint: Endpoint,
    transfer: Transfer,
    vfs: Arc<dyn Vfs>,
    shares: Shares,
    digests: Digests,
    fetches: Slots,
    /// A list holds all names of its directory in memory.
    lists: Slots,
}

/// Registers the methods. Without shared directories, they say so.
pub(crate) fn register(
    router: &mut Router,
    endpoint: &Endpoint,
    transfer: &Transfer,
    vfs: &Arc<dyn Vfs>,
    shares: Shares,
) {
    let server = Arc::new(ShareServer {
        endpoint: endpoint.clone(),
        transfer: transfer.clone(),
        vfs: Arc::clone(vfs),
        shares,
        digests: Digests::default(),
        fetches: Slots::new(),
        lists: Slots::new(),
    });
    let listing = Arc::clone(&server);
    router.register_server_stream(FETCH, move |context: Context, request: FetchRequest| {
        let (progress, reports) = watch::channel(FetchProgress::default());
        let sending = Arc::clone(&server).send(context, request, progress);
        async move { Ok(reports_until(Box::pin(sending), reports)) }
    });
    router.register_server_stream(LIST, move |context: Context, path: String| {
        Arc::clone(&listing).list(context, path)
    });
    router
        .describe(
            FETCH,
            "(FetchRequest) -> stream FetchProgress",
            "Sends shared content to the caller.",
            false,
        )
        .describe_response::<FetchProgress>(FETCH)
        .allow_any_deadline(FETCH)
        .describe(LIST, "(path: String) -> stream Vec<SharedFile>", "Lists a shared directory.", true)
        .describe_response::<Vec<SharedFile>>(LIST);
}

/// Returns the latest report in regular intervals, until `sending` ends. Dropping the stream cancels it.
fn reports_until(
    sending: BoxFuture<'static, Result<(), Status>>,
    reports: watch::Receiver<FetchProgress>,
) -> impl Stream<Item = Result<FetchProgress, Status>> + Send + 'static {
    unfold(Some((sending, reports)), |state| async move {
        let (mut sending, reports) = state?;
        let ended = tokio::select! {
            biased;
            ended = &mut sending => Some(ended),
            () = sleep(REPORT_PERIOD) => None,
        };
        let latest = *reports.borrow();
        match ended {
            None => Some((Ok(latest), Some((sending, reports)))),
            Some(ended) => Some((ended.map(|()| latest), None)),
        }
    })
}

impl ShareServer {
    /// Sends the requested content to the caller, over the connection that the caller has opened.
    async fn send(
        self: Arc<Self>,
        context: Context,
        request: FetchRequest,
        progress: watch::Sender<FetchProgress>,
    ) -> Result<(), Status> {
        let (dir, path, content) = match &request.content {
            Requested::Path(path) => {
                let (share, below) = self.shares.find(&context.peer, path)?;
                let dir = self.open(share.path).await.map_err(|e| source_status(&e, path))?;
                (dir, below, None)
            }
            Requested::Digest(digest) => {
                let digest = Digest(*digest);
                let (dir, path) = self.find(&context, digest).await?;
                (dir, path, Some(digest))
            }
        };
        let _slot = self.fetches.acquire(context.peer.node_id).await?;
        let send = SendOptions {
            id: Some(TransferId(u128::from_le_bytes(request.transfer))),
            node: Some(context.peer.node_id),
            progress: Some(Arc::new(move |now: Progress| {
                progress.send_replace(now.into());
            })),
            retries: RETRIES,
            content,
            compress: request.compress.map(|level| level.min(MAX_LEVEL)),
            rate_limit: request.rate_limit.and_then(NonZeroU64::new),
            ..SendOptions::new(PURPOSE)
        };
        let options = TreeOptions { links: Links::KeepInside, ..send.into() };
        self.await_connection(context.remote_addr).await;
        let sent = self.transfer.send_shared(context.remote_addr, &dir, path, options).await;
        sent.map(drop).map_err(|error| match (error, &request.content) {
            (TransferError::Source(error), Requested::Path(path)) => source_status(&error, path),
            (TransferError::Source(_) | TransferError::SourceChanged(_), _) => {
                Status::new(Code::Aborted, "the file changed while it was being sent: fetch it again")
            }
            (TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }, _) => {
                refusal_status(&refusal)
            }
            (TransferError::StorageFull(message), _) => {
                refusal_status(&Refusal::new(FailureCode::StorageFull, message))
            }
            (error, _) => Status::new(Code::Aborted, error.to_string()),
        })
    }

    /// Waits until this node can open streams on the connection of the caller. That can take a moment longer than
    /// the call. A new connection could fail, because nobody may be able to connect to the caller.
    async fn await_connection(&self, caller: SocketAddr) {
        for _ in 0..CONNECTION_CHECKS {
            if self.endpoint.cached_connection(&caller.into()).is_some() {
                return;
            }
            sleep(CONNECTION_PERIOD).await;
        }
    }

    async fn open(&self, path: PathBuf) -> Result<SharedDir, SourceError> {
        let vfs = Arc::clone(&self.vfs);
        self.transfer.executor().blocking(move || SharedDir::open(&vfs, path)).await
    }

    /// Returns a file with this digest, if the caller can read one.
    async fn find(
        self: &Arc<Self>,
        context: &Context,
        digest: Digest,
    ) -> Result<(SharedDir, PathBuf), Status> {
        let shares = self.shares.permitted(&context.peer);
        if shares.is_empty() {
            return Err(nothing_shared(&context.peer));
        }
        let _searching = self.digests.searching.lock().await;
        let (server, cancellation) = (Arc::clone(self), context.cancellation.clone());
        let searching = self.transfer.executor().blocking(move || {
            server.digests.find(&server.vfs, &shares, digest, &|| !cancellation.is_cancelled())
        });
        searching.await.ok_or_else(|| {
            Status::new(Code::NotFound, format!("there is no shared file with the SHA-256 {digest}"))
        })
    }

    /// Lists a shared directory, or all of them for the empty path. A file is listed alone.
    async fn list(
        self: Arc<Self>,
        context: Context,
        path: String,
    ) -> Result<impl Stream<Item = Result<Vec<SharedFile>, Status>> + Send + 'static, Status> {
        let slot = self.lists.acquire(context.peer.node_id).await?;
        let server = Arc::clone(&self);
        let listing = move || {
            if path.trim_matches('/').is_empty() {
                let shares = server.shares.permitted(&context.peer);
                if shares.is_empty() {
                    return Err(nothing_shared(&context.peer));
                }
                let shares = shares.into_iter().filter_map(|share| {
                    let dir = SharedDir::open(&server.vfs, &share.path).ok()?;
                    Some(shared_file(share.name, &dir.attributes(Path::new("")).ok()?))
                });
                return Ok(Listing::Complete(shares.collect()));
            }
            let (share, below) = server.shares.find(&context.peer, &path)?;
            let dir = SharedDir::open(&server.vfs, share.path).map_err(|e| source_status(&e, &path))?;
            let unreadable = |e: std::io::Error| io_status(&e, &path);
            let found = dir.attributes(&below).map_err(unreadable)?;
            if found.kind != EntryKind::Directory {
                let name = below.file_name().map(encode_name);
                return Ok(Listing::Complete(vec![shared_file(name.unwrap_or_default(), &found)]));
            }
            let names = dir.names(&below).map_err(unreadable)?.into_iter();
            Ok(Listing::Directory { dir, below, names })
        };
        let executor = self.transfer.executor().clone();
        let listing = executor.blocking(listing).await?;
        Ok(unfold((listing, slot), move |(mut listing, slot)| {
            let executor = executor.clone();
            async move {
                let (page, rest) = executor
                    .blocking(move || {
                        let page = listing.next_page();
                        (page, listing)
                    })
                    .await;
                (!page.is_empty()).then_some((Ok(page), (rest, slot)))
            }
        }))
    }
}

/// Rest of a list.
enum Listing {
    Complete(Vec<SharedFile>),
    Directory { dir: SharedDir, below: PathBuf, names: std::vec::IntoIter<std::ffi::OsString> },
}

impl Listing {
    /// Returns the next entries, or none at the end. Omits those that have vanished. Blocks.
    fn next_page(&mut self) -> Vec<SharedFile> {
        match self {
            Self::Complete(files) => std::mem::take(files),
            Self::Directory { dir, below, names } => {
                let read = |name: std::ffi::OsString| {
                    let found = dir.attributes(&below.join(&name)).ok()?;
                    Some(shared_file(encode_name(name), &found))
                };
                names.filter_map(read).take(PAGE).collect()
            }
        }
    }
}

fn shared_file(name: String, found: &Attributes) -> SharedFile {
    let kind = match found.kind {
        EntryKind::File => SharedKind::File,
        EntryKind::Directory => SharedKind::Directory,
        EntryKind::Link => SharedKind::Link,
        EntryKind::Special => SharedKind::Special,
    };
    SharedFile { name, kind, size: found.len, modified: found.modified.seconds }
}

/// Converts an error without the paths of this node.
fn source_status(error: &SourceError, path: &str) -> Status {
    match error {
        SourceError::NotFound(_) | SourceError::NotADirectory(_) => missing(path),
        SourceError::Unreadable { error, .. } => io_status(error, path),
        SourceError::NotAFile(_) => {
            let message = format!("{path:?} is a link or a special file: fetch its directory or its target");
            Status::new(Code::FailedPrecondition, message)
        }
        _ => Status::new(
            Code::Aborted,
            format!("{path:?} was replaced while it was being sent: fetch it again"),
        ),
    }
}

fn io_status(error: &std::io::Error, path: &str) -> Status {
    match error.kind() {
        std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => missing(path),
        std::io::ErrorKind::PermissionDenied => {
            let message =
                format!("the sharing node is not permitted to read {path:?}: change its mode there");
            Status::new(Code::PermissionDenied, message)
        }
        kind => Status::new(Code::Internal, format!("the sharing node cannot read {path:?}: {kind}")),
    }
}
