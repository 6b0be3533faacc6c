//! Methods of a node that shares directories.

mod list;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{BoxStream, iter, unfold};
use futures_util::{FutureExt, StreamExt};
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transfer::internal::{CopyLinks, MissingDisks};
use octopii_transfer::{Digest, ProgressFn, Source, Transfer, TransferError, TransferPlan};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Endpoint, Executor, PeerIdentity, Right};
use octopii_vfs::internal::MountHistory;
use octopii_vfs::{EntryKind, OpenMode, Vfs};
use tokio::sync::watch;
use tokio::time::sleep;

use super::changes;
use super::digests::{FoundFile, SearchEffort, ShareDigestCache};
use super::download::Download;
use super::shares::{MAX_LEVEL, OpenedShare, Shares, io_status, nothing_shared, source_status};
use crate::fetch::bundle::PULL_BUNDLE;
use crate::fetch::message::{FetchProgress, LIST, PURPOSE, Requested, SharedFile, refusal_status};
use crate::fetch::pull::{
    Changes, PULL, PULL_CHANGING, PullEvent, PullRequest, WATCH, WatchRequest,
};
use crate::fetch::summary::Summary;
use crate::slots::{RequestSlot, RequestSlots};

/// Interval between two reports of the progress. They also show that this node is alive.
const REPORT_PERIOD: Duration = Duration::from_millis(200);

/// Number of checks whether the caller's connection can be used, and the pause after each.
const CONNECTION_CHECKS: u32 = 100;
const CONNECTION_PERIOD: Duration = Duration::from_millis(20);

/// Number of retries while the caller is busy.
const RETRIES: u32 = 3;

/// Name in the offer of a whole share.
const NAME: &str = "shared";

/// Serves the shared directories of a node.
pub struct ShareServer {
    endpoint: Endpoint,
    transfer: Transfer,
    vfs: Arc<dyn Vfs>,
    shares: Shares,
    digests: ShareDigestCache,
    /// The mounts that watches have seen. It outlives their calls, which each interruption ends.
    mounts: Arc<MountHistory>,
    /// Limits the fetches and downloads.
    pub fetches: RequestSlots,
    /// Each search of all files takes a thread, and the memory for the names in a directory.
    searches: RequestSlots,
    /// A glance hashes a chunk. It must not wait for the searches.
    glances: RequestSlots,
    /// A list holds all names of its directory in memory.
    lists: RequestSlots,
    watches: RequestSlots,
}

/// Registers the methods. Without shared directories, they say so.
pub(crate) fn register(
    router: &mut Router,
    endpoint: &Endpoint,
    transfer: &Transfer,
    vfs: &Arc<dyn Vfs>,
    shares: Shares,
    fetches_per_peer: usize,
) -> Arc<ShareServer> {
    let server = Arc::new(ShareServer {
        endpoint: endpoint.clone(),
        transfer: transfer.clone(),
        vfs: Arc::clone(vfs),
        shares,
        digests: ShareDigestCache::default(),
        mounts: Arc::default(),
        fetches: RequestSlots::with_share(fetches_per_peer, endpoint.monitor()),
        searches: RequestSlots::new(endpoint.monitor()),
        glances: RequestSlots::new(endpoint.monitor()),
        lists: RequestSlots::new(endpoint.monitor()),
        watches: RequestSlots::new(endpoint.monitor()),
    });
    for (method, purpose) in [
        (PULL, "Sends shared content, with options."),
        (PULL_CHANGING, "Sends shared content, even files that are changing."),
    ] {
        let pulling = Arc::clone(&server);
        router
            .require(method, Right::FetchFiles)
            .register_server_stream(method, move |context: Context, request: PullRequest| {
                let server = Arc::clone(&pulling);
                ready(Ok(reports_until(|progress| {
                    server.send(method, context, request, progress).boxed()
                })))
            })
            .describe(method, "(PullRequest) -> stream PullEvent", purpose, false)
            .describe_response::<PullEvent>(method)
            .allow_any_deadline(method);
    }
    let bundling = Arc::clone(&server);
    router
        .require(PULL_BUNDLE, Right::FetchFiles)
        .register_server_stream(PULL_BUNDLE, move |context: Context, (pull, paths)| {
            let server = Arc::clone(&bundling);
            ready(Ok(reports_until(|progress| {
                server.send_bundle(context, pull, paths, progress).boxed()
            })))
        })
        .describe(
            PULL_BUNDLE,
            "(PullRequest, paths: Vec<String>) -> stream PullEvent",
            "Sends many small shared files in one transfer.",
            false,
        )
        .describe_response::<PullEvent>(PULL_BUNDLE)
        .allow_any_deadline(PULL_BUNDLE);
    let watching = Arc::clone(&server);
    router.require(WATCH, Right::FetchFiles).register_server_stream(
        WATCH,
        move |context: Context, request: WatchRequest| {
            let server = Arc::clone(&watching);
            async move {
                let (share, below) = server.shares.find(&context.peer, &request.path)?;
                let slot = server.watches.acquire(context.peer.node_id).await?;
                let executor = server.executor_for(&slot);
                let vfs = Arc::clone(&server.vfs);
                let mounts = Arc::clone(&server.mounts);
                changes::watch(executor, vfs, mounts, share, below, request, slot).await
            }
        },
    );
    let listing = Arc::clone(&server);
    router
        .require(LIST, Right::FetchFiles)
        .register_server_stream(LIST, move |context: Context, path: String| {
            Arc::clone(&listing).list(context.peer, path)
        })
        .describe(
            WATCH,
            "(WatchRequest) -> stream Changes",
            "Reports changes in a shared directory.",
            true,
        )
        .describe_response::<Changes>(WATCH)
        .allow_any_deadline(WATCH)
        .describe(
            LIST,
            "(path: String) -> stream Vec<SharedFile>",
            "Lists a shared directory.",
            true,
        )
        .describe_response::<Vec<SharedFile>>(LIST);
    server
}

/// Returns the latest report in regular intervals, until the transfer of `send` ends. Dropping
/// the stream cancels it.
fn reports_until(
    send: impl FnOnce(ProgressFn) -> BoxFuture<'static, Result<PullEvent, Status>>,
) -> BoxStream<'static, Result<PullEvent, Status>> {
    let (progress, reports) = watch::channel(FetchProgress::default());
    let sending = send(Arc::new(move |now| progress.send_modify(|latest| *latest = now.into())));
    unfold(Some((sending, reports)), |state| async move {
        let (mut sending, reports) = state?;
        let ended = tokio::select! {
            biased;
            ended = &mut sending => Some(ended),
            () = sleep(REPORT_PERIOD) => None,
        };
        let latest = Ok(PullEvent::Progress(*reports.borrow()));
        Some(match ended {
            None => (vec![latest], Some((sending, reports))),
            Some(Ok(last)) => (vec![latest, Ok(last)], None),
            Some(Err(status)) => (vec![Err(status)], None),
        })
    })
    .flat_map(iter)
    .boxed()
}

impl ShareServer {
    /// Returns the executor for the blocking work of a request.
    fn executor_for(&self, slot: &RequestSlot) -> Executor {
        self.transfer.executor().for_class(WorkClass::Serving).holding(slot)
    }

    /// Sends the requested content to the caller, over the connection that the caller has opened.
    async fn send(
        self: Arc<Self>,
        method: &'static str,
        context: Context,
        pull: PullRequest,
        progress: ProgressFn,
    ) -> Result<PullEvent, Status> {
        let request = pull.fetch.clone();
        let options = &pull.options;
        let mut all_sources = Arc::default();
        let mut copy_links = CopyLinks::Forbidden;
        let mut max_level = MAX_LEVEL;
        let mut by_digest = None;
        let (opened, slot) = match &request.content {
            Requested::Path(path) => {
                let (share, below) = self.shares.find(&context.peer, path)?;
                if options.archive && !share.allows_archive {
                    let message = format!(
                        "{} is shared without owners and attributes: fetch it without \
                         `--archive`, or run `octopii share --archive` on the sharing machine",
                        share.name
                    );
                    return Err(Status::new(Code::PermissionDenied, message));
                }
                let vfs = Arc::clone(&self.vfs);
                all_sources = Arc::clone(&share.all_sources);
                copy_links = share.copy_links;
                max_level = share.max_level;
                let slot = self.fetches.acquire(context.peer.node_id).await?;
                let opened =
                    self.executor_for(&slot).blocking(move || share.open(&vfs, below)).await;
                (opened.map_err(|e| source_status(&e, path))?, slot)
            }
            Requested::Digest(_) if options.archive => {
                let message = "a fetch by digest cannot preserve the file's owner: fetch the file without \
                     `--archive`";
                return Err(Status::new(Code::InvalidArgument, message));
            }
            Requested::Digest(digest) => {
                let digest = Digest(*digest);
                let FoundFile { dir, path, full_path } = self.find(&context, digest).await?;
                by_digest = Some((digest, full_path));
                let slot = self.fetches.acquire(context.peer.node_id).await?;
                (OpenedShare::Directory(dir, path), slot)
            }
        };
        let executor = self.executor_for(&slot);
        if options.dry_run {
            let vfs = Arc::clone(&self.vfs);
            let opened = opened.clone();
            let call = context.cancellation.clone();
            let hashing = executor.blocking(move || opened.hash(&vfs, &|| !call.is_cancelled()));
            if let Some((size, digest)) =
                hashing.await.map_err(|e| io_status(&e, &request.content.to_string()))?
            {
                return Ok(PullEvent::WouldSend(size, digest.0));
            }
        }
        let is_whole_share =
            !matches!(&opened, OpenedShare::Directory(_, below) if below != Path::new(""));
        let listed = opened.clone();
        let requested = request.content.to_string();
        let checking = executor.blocking(move || {
            let mut plan = pull.to_plan()?;
            plan.set_copy_links(copy_links);
            listed.check_selected(&plan, &requested).map(|()| plan)
        });
        let mut plan = checking.await?;
        plan.set_allow_changing(method == PULL_CHANGING).set_all_sources(all_sources);
        let is_for_watch = plan.changed().is_some();
        if is_for_watch {
            plan.set_missing_disks(MissingDisks::Seen(Arc::clone(&self.mounts)));
        }
        plan.set_compress(request.compress.map(|level| level.min(max_level)));
        // The caller chooses the name. This one also stands for `/`, and hides the target of a
        // link.
        plan.set_name(is_whole_share.then(|| NAME.to_owned()));
        plan.on_progress(progress);
        let sent = match by_digest {
            Some((digest, path)) => {
                self.execute_by_digest(opened, &context, plan, digest, path).await
            }
            None => self.execute(opened.into(), &context, plan).await,
        };
        sent.map(PullEvent::Sent).map_err(|error| transfer_status(error, &request.content))
    }

    /// Sends those of the files at `paths` that the caller can fetch.
    async fn send_bundle(
        self: Arc<Self>,
        context: Context,
        pull: PullRequest,
        paths: Vec<String>,
        progress: ProgressFn,
    ) -> Result<PullEvent, Status> {
        let slot = self.fetches.acquire(context.peer.node_id).await?;
        let server = Arc::clone(&self);
        let peer = context.peer;
        let opening = move || {
            let mut requested = pull.to_plan()?;
            let (bundle, max_level) =
                server.shares.bundle(&server.vfs, &peer, &paths, requested.archive())?;
            requested.set_compress(requested.compress().map(|level| level.min(max_level)));
            let id = requested.id();
            let mut plan = bundle.plan(requested);
            plan.set_purpose(PURPOSE.to_owned()).set_id(id);
            Ok::<_, Status>((bundle, plan))
        };
        let (bundle, mut plan) = self.executor_for(&slot).blocking(opening).await?;
        plan.on_progress(progress);

        let source = Source::view(bundle.view(), PathBuf::new());
        let sent = self.execute(source, &context, plan).await;
        sent.map(PullEvent::Sent)
            .map_err(|error| transfer_status(error, &Requested::Path(NAME.into())))
    }

    /// Sends the file at `full_path`, and stops offering it for `digest` if it is damaged.
    async fn execute_by_digest(
        self: &Arc<Self>,
        opened: OpenedShare,
        context: &Context,
        mut plan: TransferPlan,
        digest: Digest,
        full_path: PathBuf,
    ) -> Result<Summary, TransferError> {
        let server = Arc::clone(self);
        let path = full_path.clone();
        // A caller that sees the damage cancels its call, so the result can come too late.
        plan.set_digest(Some(digest)).on_hashed(Arc::new(move |read| {
            if read != digest {
                tracing::warn!(
                    path = %path.display(),
                    "a shared file no longer has the SHA-256 {digest}: restore it from another copy"
                );
                server.digests.doubt(&path);
            }
        }));

        let sent = self.execute(opened.into(), context, plan).await;
        if matches!(sent, Err(TransferError::Source(_))) {
            self.digests.doubt(&full_path);
        }
        sent
    }

    async fn execute(
        &self,
        source: Source,
        context: &Context,
        mut plan: TransferPlan,
    ) -> Result<Summary, TransferError> {
        let caller = context.remote_addr;
        self.await_connection(caller).await;
        plan.set_node_id(Some(context.peer.node_id)).set_retries(RETRIES);
        let is_mixed = Arc::new(AtomicBool::new(false));
        let noted = Arc::clone(&is_mixed);
        plan.on_mixed(Arc::new(move || noted.store(true, Ordering::Relaxed)));
        let sent = self.transfer.execute(source, vec![caller], plan).await.pop();
        let receipt =
            sent.ok_or(TransferError::ShuttingDown)?.or_else(TransferError::into_receipt)?;
        Ok(Summary::encode(&receipt, is_mixed.load(Ordering::Relaxed)))
    }

    /// Waits until this node can open streams on the connection of the caller. That can take a
    /// moment longer than the call. A new connection could fail, because nobody may be able to
    /// connect to the caller.
    async fn await_connection(&self, caller: SocketAddr) {
        for _ in 0..CONNECTION_CHECKS {
            if self.endpoint.cached_connection(&caller.into()).is_some() {
                return;
            }
            sleep(CONNECTION_PERIOD).await;
        }
    }

    /// Returns a file with this digest, if the caller can read one.
    async fn find(
        self: &Arc<Self>,
        context: &Context,
        digest: Digest,
    ) -> Result<FoundFile, Status> {
        let shares = self.shares.permitted(&context.peer);
        if shares.is_empty() {
            return Err(nothing_shared(&context.peer));
        }

        let search = async |slots: &RequestSlots, effort| {
            let slot = slots.acquire(context.peer.node_id).await?;
            let server = Arc::clone(self);
            let shares = shares.clone();
            let call = context.cancellation.clone();
            let searching = move || {
                server.digests.find(&server.vfs, &shares, digest, effort, &|| !call.is_cancelled())
            };
            Ok::<_, Status>(self.executor_for(&slot).blocking(searching).await)
        };
        if let Some(found) = search(&self.glances, SearchEffort::Glance).await? {
            return Ok(found);
        }
        let now = self.endpoint.executor().now();
        if let Some(found) = search(&self.searches, SearchEffort::Everything(now)).await? {
            return Ok(found);
        }

        let message = format!("there is no shared file with the SHA-256 {digest}");
        Err(Status::new(Code::NotFound, message))
    }

    /// Opens a regular file for a reader in this process.
    pub async fn download(&self, peer: PeerIdentity, path: String) -> Result<Download, Status> {
        let (share, below) = self.shares.find(&peer, &path)?;
        let slot = self.fetches.acquire(peer.node_id).await?;
        let vfs = Arc::clone(&self.vfs);
        let executor = self.executor_for(&slot);
        let opener = executor.clone();
        let opening = opener.blocking(move || {
            let unreadable = |e: std::io::Error| io_status(&e, &path);
            let file = match share.open(&vfs, below).map_err(|e| source_status(&e, &path))? {
                OpenedShare::File(file) => vfs.open(&file, OpenMode::Read),
                OpenedShare::Directory(dir, below)
                    if dir.attributes(&below).map_err(unreadable)?.kind == EntryKind::File =>
                {
                    dir.open_file(&below)
                }
                OpenedShare::Directory(..) => {
                    let message = format!(
                        "{path:?} is not a regular file, so it cannot be downloaded: if it is a \
                         directory, download the files in it"
                    );
                    return Err(Status::new(Code::FailedPrecondition, message));
                }
            };
            let file = file.map_err(unreadable)?;
            Ok(Download {
                check: None,
                version: file.version().map_err(unreadable)?,
                file,
                path,
                executor,
                _slot: slot,
            })
        });
        opening.await
    }
}

/// Converts the error of a transfer for the caller that has `requested` it.
fn transfer_status(error: TransferError, requested: &Requested) -> Status {
    match (error, requested) {
        (TransferError::Source(error), Requested::Path(path)) => source_status(&error, path),
        (TransferError::SourceChanged(_), Requested::Path(path)) => Status::new(
            Code::Aborted,
            format!(
                "{path:?} changed while it was being sent: fetch it again, or add \
                 `--allow-changing` to accept a copy that may mix old and new content"
            ),
        ),
        (TransferError::Source(_) | TransferError::SourceChanged(_), _) => {
            Status::new(Code::Aborted, "the file changed while it was being sent: fetch it again")
        }
        (TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }, _) => {
            refusal_status(&refusal)
        }
        (TransferError::StorageFull(refusal), _) => refusal_status(&refusal),
        (error, _) => Status::new(Code::Aborted, error.to_string()),
    }
}
