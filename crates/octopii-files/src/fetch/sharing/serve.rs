//! Methods of a node that shares directories.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{iter, unfold};
use futures_util::{Stream, StreamExt};
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transfer::internal::{CopyLinks, MissingDisks, SharedDir};
use octopii_transfer::{Digest, Source, Transfer, TransferError, TransferPlan, encode_name};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Endpoint, Executor, PeerIdentity, Right};
use octopii_vfs::internal::MountHistory;
use octopii_vfs::{Attributes, EntryKind, OpenMode, Timestamp, Vfs};
use tokio::sync::watch;
use tokio::time::sleep;

use super::changes;
use super::digests::{FoundFile, SearchEffort, ShareDigestCache};
use super::download::Download;
use super::shares::{
    MAX_LEVEL, OpenedShare, Share, Shares, io_status, nothing_shared, source_status,
};
use crate::fetch::bundle::PULL_BUNDLE;
use crate::fetch::message::{
    FetchProgress, LIST, PURPOSE, Requested, SharedFile, SharedKind, refusal_status,
};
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

/// Maximum number of entries in one page of a list.
const PAGE: usize = 256;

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
    let [watching, listing] = [(); 2].map(|()| Arc::clone(&server));
    for (method, purpose) in [
        (PULL, "Sends shared content, with options."),
        (PULL_CHANGING, "Sends shared content, even files that are changing."),
    ] {
        let pulling = Arc::clone(&server);
        router
            .require(method, Right::FetchFiles)
            .register_server_stream(method, move |context: Context, request: PullRequest| {
                ready(Ok(Arc::clone(&pulling).pull(method, context, request)))
            })
            .describe(method, "(PullRequest) -> stream PullEvent", purpose, false)
            .describe_response::<PullEvent>(method)
            .allow_any_deadline(method);
    }
    let bundling = Arc::clone(&server);
    router
        .require(PULL_BUNDLE, Right::FetchFiles)
        .register_server_stream(PULL_BUNDLE, move |context: Context, (pull, paths)| {
            let (progress, reports) = watch::channel(FetchProgress::default());
            let sending = Arc::clone(&bundling).send_bundle(context, pull, paths, progress);
            ready(Ok(reports_until(Box::pin(sending), reports)))
        })
        .describe(
            PULL_BUNDLE,
            "(PullRequest, paths: Vec<String>) -> stream PullEvent",
            "Sends many small shared files in one transfer.",
            false,
        )
        .describe_response::<PullEvent>(PULL_BUNDLE)
        .allow_any_deadline(PULL_BUNDLE);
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

/// Returns the latest report in regular intervals, until `sending` ends. Dropping the stream
/// cancels it.
fn reports_until(
    sending: BoxFuture<'static, Result<PullEvent, Status>>,
    reports: watch::Receiver<FetchProgress>,
) -> impl Stream<Item = Result<PullEvent, Status>> + Send + 'static {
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
}

impl ShareServer {
    /// Returns the executor for the blocking work of a request.
    fn executor_for(&self, slot: &RequestSlot) -> Executor {
        self.transfer.executor().for_class(WorkClass::Serving).holding(slot)
    }

    fn pull(
        self: Arc<Self>,
        method: &'static str,
        context: Context,
        request: PullRequest,
    ) -> impl Stream<Item = Result<PullEvent, Status>> + Send + 'static {
        let (progress, reports) = watch::channel(FetchProgress::default());
        reports_until(Box::pin(self.send(method, context, request, progress)), reports)
    }

    /// Sends the requested content to the caller, over the connection that the caller has opened.
    async fn send(
        self: Arc<Self>,
        method: &'static str,
        context: Context,
        pull: PullRequest,
        progress: watch::Sender<FetchProgress>,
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
        plan.set_node_id(Some(context.peer.node_id))
            .set_retries(RETRIES)
            .set_allow_changing(method == PULL_CHANGING)
            .set_all_sources(all_sources);
        let is_for_watch = plan.changed().is_some();
        if is_for_watch {
            plan.set_missing_disks(MissingDisks::Seen(Arc::clone(&self.mounts)));
        }
        plan.set_compress(request.compress.map(|level| level.min(max_level)));
        // The caller chooses the name. This one also stands for `/`, and hides the target of a
        // link.
        plan.set_name(is_whole_share.then(|| NAME.to_owned()));
        plan.on_progress(Arc::new(move |now| progress.send_modify(|latest| *latest = now.into())));
        let caller = context.remote_addr;
        let sent = match by_digest {
            Some((digest, path)) => {
                self.execute_by_digest(opened, caller, plan, digest, path).await
            }
            None => self.execute(opened.into(), caller, plan).await,
        };
        sent.map(PullEvent::Sent).map_err(|error| transfer_status(error, &request.content))
    }

    /// Sends those of the files at `paths` that the caller can fetch.
    async fn send_bundle(
        self: Arc<Self>,
        context: Context,
        pull: PullRequest,
        paths: Vec<String>,
        progress: watch::Sender<FetchProgress>,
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
        plan.set_node_id(Some(peer.node_id)).set_retries(RETRIES);
        plan.on_progress(Arc::new(move |now| progress.send_modify(|latest| *latest = now.into())));

        let source = Source::view(bundle.view(), PathBuf::new());
        let sent = self.execute(source, context.remote_addr, plan).await;
        sent.map(PullEvent::Sent)
            .map_err(|error| transfer_status(error, &Requested::Path(NAME.into())))
    }

    /// Sends the file at `full_path`, and stops offering it for `digest` if it is damaged.
    async fn execute_by_digest(
        self: &Arc<Self>,
        opened: OpenedShare,
        caller: SocketAddr,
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

        let sent = self.execute(opened.into(), caller, plan).await;
        if matches!(sent, Err(TransferError::Source(_))) {
            self.digests.doubt(&full_path);
        }
        sent
    }

    async fn execute(
        &self,
        source: Source,
        caller: SocketAddr,
        mut plan: TransferPlan,
    ) -> Result<Summary, TransferError> {
        self.await_connection(caller).await;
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

    /// Returns the entry for a share itself. Blocks.
    fn describe(&self, share: &Share) -> Result<SharedFile, Status> {
        let name = share.name.clone();
        let described = match share
            .open(&self.vfs, PathBuf::new())
            .map_err(|e| source_status(&e, &name))?
        {
            OpenedShare::Directory(dir, below) => {
                dir.attributes(&below).map(|found| shared_file(name, &found))
            }
            OpenedShare::File(path) => {
                self.vfs.open(&path, OpenMode::Read).and_then(|file| file.version()).map(|found| {
                    let modified = Timestamp::from_nanos(found.modified_ns).seconds;
                    SharedFile { name, kind: SharedKind::File, size: found.len, modified }
                })
            }
        };
        described.map_err(|e| io_status(&e, &share.name))
    }

    /// Lists a shared directory, or all of them for the empty path. A file is listed alone.
    pub async fn list(
        self: Arc<Self>,
        peer: PeerIdentity,
        path: String,
    ) -> Result<impl Stream<Item = Result<Vec<SharedFile>, Status>> + Send + 'static, Status> {
        let slot = self.lists.acquire(peer.node_id).await?;
        let server = Arc::clone(&self);
        let listing = move || {
            if path.trim_matches('/').is_empty() && !server.shares.is_login() {
                let shares = server.shares.permitted(&peer);
                if shares.is_empty() {
                    return Err(nothing_shared(&peer));
                }
                let shares = shares.iter().filter_map(|share| server.describe(share).ok());
                return Ok(ShareListing::Complete(shares.collect()));
            }
            let (share, below) = server.shares.find(&peer, &path)?;
            let (dir, below) =
                match share.open(&server.vfs, below).map_err(|e| source_status(&e, &path))? {
                    OpenedShare::Directory(dir, below) => (dir, below),
                    OpenedShare::File(_) => {
                        return Ok(ShareListing::Complete(vec![server.describe(&share)?]));
                    }
                };
            let unreadable = |e: std::io::Error| io_status(&e, &path);
            let found = dir.attributes(&below).map_err(unreadable)?;
            if found.kind != EntryKind::Directory {
                let name = below.file_name().map(encode_name);
                return Ok(ShareListing::Complete(vec![shared_file(
                    name.unwrap_or_default(),
                    &found,
                )]));
            }
            let names = dir.names(&below).map_err(unreadable)?.into_iter();
            Ok(ShareListing::Directory { dir, below, names, path })
        };
        let executor = self.executor_for(&slot);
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
                (!page.as_ref().is_ok_and(Vec::is_empty)).then_some((page, (rest, slot)))
            }
        }))
    }
}

/// Rest of a list.
enum ShareListing {
    Complete(Vec<SharedFile>),
    Directory {
        dir: SharedDir,
        below: PathBuf,
        names: std::vec::IntoIter<std::ffi::OsString>,
        path: String,
    },
}

impl ShareListing {
    /// Returns the next entries, or none at the end. Omits those that have vanished. Blocks.
    fn next_page(&mut self) -> Result<Vec<SharedFile>, Status> {
        match self {
            Self::Complete(files) => Ok(std::mem::take(files)),
            Self::Directory { dir, below, names, path } => {
                let read = |name: std::ffi::OsString| match dir.attributes(&below.join(&name)) {
                    Ok(found) => Some(Ok(shared_file(encode_name(name), &found))),
                    Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
                    Err(e) => Some(Err(io_status(&e, path))),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_omits_only_entries_that_have_vanished() {
        let home = tempfile::tempdir().unwrap();
        octopii_vfs::internal::write_file_durable(
            &octopii_vfs::RealVfs,
            &home.path().join("file"),
            b"",
        )
        .unwrap();
        let page = |below: &str| {
            let dir = SharedDir::open(&octopii_vfs::RealVfs::shared(), home.path()).unwrap();
            let names = vec!["missing".into()].into_iter();
            ShareListing::Directory { dir, below: below.into(), names, path: "logs".into() }
                .next_page()
        };
        assert!(page("").unwrap().is_empty());
        // Root can search every directory, but no file.
        assert!(page("file").is_err());
    }
}
