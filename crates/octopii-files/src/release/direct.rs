//! The same versions and the same switch without a cluster, for `octopii send --release`. Not a
//! part of the API.
//!
//! The sender asks each host what it has, uploads to all, and lets them switch only when all have
//! the version.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use octopii_macros::compile_once;
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::Content;
use octopii_transport::NodeId;
use octopii_transport::internal::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use super::hook::{Installed, ReleaseHook, hook};
use crate::node::FileNode;
use crate::release::exchange::call::{
    TransferCall, TransferCallResponses, done, is_transient, respond,
};
use crate::release::exchange::transfers::{ReleaseTransfers, label};
use crate::release::exchange::upload::VersionUpload;
use crate::release::local::manifest::{VerifyDepth, summarize};
use crate::release::local::removal::whole_size;
use crate::release::local::repository::installed;
use crate::release::local::site::{DeploySite, VersionRetention};
use crate::release::local::source::ReleaseSource;

/// [`Content`] → [`Found`].
const LOOK: &str = "release.look";
/// A version, its content, and whether to switch to it instead of receiving it → steps.
const WORK: &str = "release.work";
/// Nothing → [`History`].
const WAYS_BACK: &str = "release.ways_back";

/// The name of every release without a cluster. No release of a cluster can have it.
const NAME: &str = "send --release";

const LOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// Time beyond the timeout in which the hosts can store an upload that has arrived.
const SYNC_TIME: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

#[derive(Debug, Serialize, Deserialize)]
struct Found {
    highest: u64,
    /// An intact version with the content.
    equal: Option<u64>,
}

/// The versions that a host has run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The version of its link, whether or not its command has succeeded.
    pub linked: Option<u64>,
    /// Its last good version and the one before it, as far as it has them.
    pub ways_back: Vec<RollbackTarget>,
}

/// A version of a host for which its command has succeeded.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RollbackTarget {
    /// Its number on that host.
    pub version: u64,
    content: Content,
}

struct DirectReleaseHost {
    node: Arc<OnceLock<FileNode>>,
    sender: NodeId,
    dir: PathBuf,
    /// Opened by the first call, because the side of an earlier login can still hold the lock.
    site: OnceCell<DeploySite>,
    exec: ReleaseHook,
}

/// Returns the methods of a host for the node `sender`. The cell must get the node before the first
/// call.
pub fn serve<F>(
    node: Arc<OnceLock<FileNode>>,
    sender: NodeId,
    dir: PathBuf,
    exec: impl Fn(Installed) -> F + Send + Sync + 'static,
) -> Router
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    router(Arc::new(DirectReleaseHost {
        node,
        sender,
        dir,
        site: OnceCell::new(),
        exec: hook(exec),
    }))
}

fn router(host: Arc<DirectReleaseHost>) -> Router {
    let mut router = Router::new();
    let other = Arc::clone(&host);
    router
        .register(LOOK, move |context, content| Arc::clone(&other).look(context, content).boxed());
    let other = Arc::clone(&host);
    router
        .register(WAYS_BACK, move |context, (): ()| Arc::clone(&other).ways_back(context).boxed());
    router.register_server_stream(WORK, move |context, work| {
        Arc::clone(&host).work(context, work).boxed()
    });
    router
}

/// Waits until the host with this node has completed a switch that it has begun, with its command.
#[compile_once]
pub async fn finish_switch(node: &FileNode) {
    drop(node.release_transfers().switching.lock().await);
}

impl DirectReleaseHost {
    async fn open(&self, context: &Context) -> Result<(&ReleaseTransfers, &DeploySite), Status> {
        let transfers = match self.node.get() {
            Some(node) if context.peer.node_id == self.sender => node.release_transfers(),
            _ => {
                return Err(Status::new(
                    Code::PermissionDenied,
                    "only the `octopii send` command that started this process can make this request",
                ));
            }
        };
        let dir = self.dir.clone();
        Ok((
            transfers,
            self.site
                .get_or_try_init(|| {
                    transfers.blocking(&transfers.vfs, move |vfs| {
                        DeploySite::open(vfs, &dir, NAME, false)
                    })
                })
                .await?,
        ))
    }

    async fn look(self: Arc<Self>, context: Context, content: Content) -> Result<Found, Status> {
        let (transfers, site) = self.open(&context).await?;
        let look = move |site: &DeploySite| {
            let repository = &site.repository;
            let versions = site.repository.versions()?;
            let is_equal = |version: &u64| {
                let listed = repository
                    .manifest(&installed(*version))
                    .and_then(|manifest| summarize(&manifest));
                listed.is_ok_and(|it| it == content)
                    && repository.verify(&installed(*version), &content, VerifyDepth::Quick).is_ok()
            };
            let equal =
                site.current().into_iter().chain(versions.iter().rev().copied()).find(is_equal);
            Ok(Found { highest: versions.last().copied().unwrap_or(0), equal })
        };
        transfers.blocking(site, look).await
    }

    async fn work(
        self: Arc<Self>,
        context: Context,
        work: (u64, Content, bool),
    ) -> Result<TransferCallResponses, Status> {
        let (version, content, switches) = work;
        let (transfers, site) = self.open(&context).await?;
        if !switches {
            let own = transfers.clone();
            let make_room = move |site: &DeploySite| {
                own.make_room(&site.repository, &[content], whole_size(&content))
            };
            if let Err(error) = transfers.blocking(site, make_room).await {
                tracing::warn!("cannot make room for the version: {}", error.message);
            }
            let received = transfers
                .receive_upload(
                    site.repository.clone(),
                    label(NAME, 0, true),
                    self.sender,
                    version,
                    content,
                    u64::MAX,
                )
                .await?;
            return Ok(respond(received, Arc::default()));
        }
        if site.state().announced == Some(version)
            && transfers.blocking(site, DeploySite::current).await == Some(version)
        {
            return Ok(done());
        }
        // The command must not be cut in half when the sender or its connection ends.
        let alone = Arc::clone(&transfers.switching).lock_owned();
        let executor = transfers.service.executor();
        let switching = Arc::clone(&self).switch(transfers.clone(), site.clone(), version, content);
        let switching = executor.spawn(alone.then(|alone| switching.inspect(|_| drop(alone))));
        let stopped = |_| Err(Status::new(Code::Unavailable, "the host is shutting down"));
        Ok(respond(
            switching.map(move |ended| ended.unwrap_or_else(stopped)).boxed(),
            Arc::default(),
        ))
    }

    async fn switch(
        self: Arc<Self>,
        transfers: ReleaseTransfers,
        site: DeploySite,
        version: u64,
        content: Content,
    ) -> Result<(), Status> {
        let switch = move |site: &DeploySite| {
            site.repository
                .adopt(version, &content, VerifyDepth::Quick)
                .and_then(|()| site.switch(version, 0))
        };
        transfers.blocking(&site, switch).await?;
        (self.exec)(Installed::new(&site.repository, version)).await.map_err(|why| {
            Status::new(
                Code::FailedPrecondition,
                format!("has switched, but the command after the switch has failed: {why}"),
            )
        })?;
        transfers
            .blocking(&site, move |site| site.update(|state| state.announced = Some(version)))
            .await?;
        if let Err(error) =
            transfers.blocking(&site, |site| site.prune(&VersionRetention::default())).await
        {
            tracing::warn!("cannot remove an old version: {}", error.message);
        }
        Ok(())
    }

    async fn ways_back(self: Arc<Self>, context: Context) -> Result<History, Status> {
        let (transfers, site) = self.open(&context).await?;
        let find = |site: &DeploySite| {
            let describe = |version| {
                let manifest = site.repository.manifest(&installed(version)).ok()?;
                Some(RollbackTarget { version, content: summarize(&manifest).ok()? })
            };
            let latest = site.last_good().or_else(|| site.current());
            let ways_back =
                latest.into_iter().chain(site.good_before()).map_while(describe).collect();
            History { linked: site.current(), ways_back }
        };
        Ok(transfers.blocking(site, find).await)
    }
}

impl RollbackTarget {
    /// Returns whether both have the same files. Their hosts can have different numbers for them.
    pub fn has_content_of(&self, other: &Self) -> bool {
        self.content == other.content
    }
}

/// A source on its way to hosts.
pub struct Sender {
    node: FileNode,
    upload: VersionUpload,
    warnings: Vec<String>,
}

impl Sender {
    /// Reads the source. Of `plan`, the patterns, copied links, compression, rate limit,
    /// retries, timeout and progress count. The timeout is for the upload, and not for a switch.
    #[compile_once]
    pub async fn new(node: &FileNode, source: &Path, plan: TransferPlan) -> Result<Self, Status> {
        let transfers = node.release_transfers();
        let source = source.to_owned();
        let exclude = plan.exclude().clone();
        let links = plan.copy_links();
        let (selection, content, source_scan) = transfers
            .blocking(&transfers.vfs, move |vfs| ReleaseSource::read(vfs, &source, exclude, links))
            .await?;
        Ok(Self {
            node: node.clone(),
            upload: VersionUpload { selection, content, plan },
            warnings: source_scan.warnings(),
        })
    }

    /// Returns what the user should know about the source.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the number of files and links, and their size.
    pub fn size(&self) -> (u64, u64) {
        (self.upload.content.files, self.upload.content.bytes)
    }

    /// Gives every host the version. Returns its number there, and the bytes that were sent.
    #[compile_once]
    pub async fn upload(&self, hosts: &[SocketAddr]) -> Vec<Result<(u64, u64), Status>> {
        let deadline = self.deadline();
        // The wait for the lock of a lost login can use up all retries. So the attempts that fail
        // before an upload count apart, and afresh after each upload.
        let mut failed_uploads = 0;
        let mut failed_looks = 0;
        loop {
            let found = join_all(hosts.iter().map(|host| within(deadline, self.look(*host)))).await;
            let failures = if found.iter().all(Result::is_ok) {
                failed_looks = 0;
                &mut failed_uploads
            } else {
                &mut failed_looks
            };
            *failures += 1;
            let failures = *failures;

            let results = Box::pin(self.attempt(hosts, found, deadline)).await;
            let pause = RETRY.pause(failures);
            let has_time = deadline.is_none_or(|deadline| Instant::now() + pause < deadline);
            if !are_worth_a_retry(&results) || failures > self.upload.plan.retries() || !has_time {
                return results;
            }
            self.node.executor().sleep(pause).await;
        }
    }

    /// Returns the end of the user's timeout, from now on.
    fn deadline(&self) -> Option<Instant> {
        Instant::now().checked_add(self.upload.plan.timeout()?)
    }

    async fn attempt(
        &self,
        hosts: &[SocketAddr],
        found: Vec<Result<Found, Status>>,
        deadline: Option<Instant>,
    ) -> Vec<Result<(u64, u64), Status>> {
        let content = self.upload.content;
        let version =
            found.iter().flatten().map(|it| it.highest).max().unwrap_or(0).saturating_add(1);
        let mut results: Vec<_> =
            found.into_iter().map(|it| it.map(|it| (it.equal.unwrap_or(version), 0))).collect();
        // No host can switch after the error of one, so an upload would be useless.
        let is_useful = results.iter().all(Result::is_ok);
        let mut calls = Vec::new();
        let mut waiting = Vec::new();
        let mut opening = Vec::new();
        for (&host, result) in hosts.iter().zip(&mut results) {
            if is_useful && *result == Ok((version, 0)) {
                let calling = within(deadline, self.call(host, (version, content, false)));
                opening.push(calling.map(move |call| (host, call, result)));
            }
        }
        for (host, call, result) in join_all(opening).await {
            match call {
                Ok(None) => {}
                Ok(Some(call)) => {
                    calls.push((host, call));
                    waiting.push(result);
                }
                Err(error) => *result = Err(error),
            }
        }

        let transfers = self.node.release_transfers();
        let sending = self.upload.send(transfers, label(NAME, 0, true), calls).map(Ok);
        // The transfer has the same timeout, and knows which hosts are late. It begins after the
        // calls, and does not cover the syncs of the hosts.
        let sent = within(self.deadline().map(|end| end + SYNC_TIME), sending).await;
        let sent = sent.unwrap_or_else(|late| vec![Err(late); waiting.len()]);
        waiting
            .into_iter()
            .zip(sent)
            .for_each(|(result, sent)| *result = sent.map(|bytes| (version, bytes)));
        results
    }

    async fn look(&self, host: SocketAddr) -> Result<Found, Status> {
        self.restore_login(host).await?;
        self.node.rpc().call(host, LOOK, &self.upload.content, LOOK_TIMEOUT).await
    }

    async fn restore_login(&self, host: SocketAddr) -> Result<(), Status> {
        let restored = self.node.transfer_service().restore_carrier(host).await;
        restored.map_err(|_| Status::new(Code::Unavailable, "has lost its ssh connection"))
    }

    /// Lets a host switch and run its command. Returns false if it has done both before.
    #[compile_once]
    pub async fn switch(&self, host: SocketAddr, version: u64) -> Result<bool, Status> {
        self.switch_to(host, version, self.upload.content).await
    }

    /// Returns where a host is, and where it can return to.
    #[compile_once]
    pub async fn ways_back(&self, host: SocketAddr) -> Result<History, Status> {
        let deadline = self.deadline();
        within(deadline, self.ask_for_history(host)).await
    }

    async fn ask_for_history(&self, host: SocketAddr) -> Result<History, Status> {
        let mut failures = 0;
        loop {
            // The host can have lost its login while the others were still receiving.
            let asking = async {
                self.restore_login(host).await?;
                self.node.rpc().call(host, WAYS_BACK, &(), LOOK_TIMEOUT).await
            };
            match asking.await {
                Err(error) if is_transient(&error) && failures < self.upload.plan.retries() => {
                    failures += 1;
                    self.node.executor().sleep(RETRY.pause(failures)).await;
                }
                result => return result,
            }
        }
    }

    /// Lets a host return to an earlier version, and run its command. Returns false if it has done
    /// both before.
    #[compile_once]
    pub async fn go_back(&self, host: SocketAddr, way: RollbackTarget) -> Result<bool, Status> {
        self.switch_to(host, way.version, way.content).await
    }

    async fn switch_to(
        &self,
        host: SocketAddr,
        version: u64,
        content: Content,
    ) -> Result<bool, Status> {
        let Some(call) = self.call(host, (version, content, true)).await? else { return Ok(false) };
        call.finish(None).await.map(|()| true)
    }

    async fn call(
        &self,
        host: SocketAddr,
        work: (u64, Content, bool),
    ) -> Result<Option<TransferCall>, Status> {
        TransferCall::open(self.node.executor(), self.node.rpc(), host, WORK, &work).await
    }
}

async fn within<T>(
    deadline: Option<Instant>,
    step: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return step.await };
    let late = |_| Status::new(Code::DeadlineExceeded, "is not ready within the --timeout");
    timeout_at(deadline, step).await.map_err(late)?
}

/// Returns whether some hosts have failed, and all of them for a transient reason.
fn are_worth_a_retry<T>(results: &[Result<T, Status>]) -> bool {
    let mut errors = results.iter().filter_map(|result| result.as_ref().err()).peekable();
    errors.peek().is_some() && errors.all(is_transient)
}
