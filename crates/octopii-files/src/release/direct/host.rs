//! The side of an ssh host.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use octopii_macros::compile_once;
use octopii_rpc::{Code, Context, Router, Status};
use octopii_transfer::internal::Content;
use octopii_transport::NodeId;
use tokio::sync::OnceCell;

use super::protocol::{
    FIND, Found, HostState, HostVersion, LOOK, NAME, RECEIVE, STATE, SWITCH, SwitchKind,
    SwitchOrder,
};
use super::record::{DeploymentRecord, Step};
use crate::node::FileNode;
use crate::release::exchange::call::{TransferCallResponses, done, respond};
use crate::release::exchange::transfers::{ReleaseTransfers, label};
use crate::release::hook::{Installed, ReleaseHook, hook};
use crate::release::local::error::ReleaseDiskError;
use crate::release::local::manifest::{VerifyDepth, summarize};
use crate::release::local::removal::whole_size;
use crate::release::local::repository::installed;
use crate::release::local::site::{DeploySite, VersionRetention};

const NO_HOOK: &str = "unlike the previous deployment, this one has no --exec-after: if a service must \
    be restarted, repeat the command with it";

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

/// Waits until the host with this node has completed a switch that it has begun, with its command.
#[compile_once]
pub async fn finish_switch(node: &FileNode) {
    drop(node.release_transfers().switching.lock().await);
}

fn router(host: Arc<DirectReleaseHost>) -> Router {
    let mut router = Router::new();
    let own = Arc::clone(&host);
    router.register(LOOK, move |context, content| Arc::clone(&own).look(context, content).boxed());
    let own = Arc::clone(&host);
    router.register(FIND, move |context, content| Arc::clone(&own).find(context, content).boxed());
    let own = Arc::clone(&host);
    router.register(STATE, move |context, locks| Arc::clone(&own).state(context, locks).boxed());
    let own = Arc::clone(&host);
    router.register_server_stream(RECEIVE, move |context, upload| {
        Arc::clone(&own).receive(context, upload).boxed()
    });
    router.register_server_stream(SWITCH, move |context, order| {
        Arc::clone(&host).begin_switch(context, order).boxed()
    });
    router
}

impl DirectReleaseHost {
    fn admit(&self, context: &Context) -> Result<&ReleaseTransfers, Status> {
        match self.node.get() {
            Some(node) if context.peer.node_id == self.sender => Ok(node.release_transfers()),
            _ => Err(Status::new(
                Code::PermissionDenied,
                "only the `octopii` command that started this process can make this request",
            )),
        }
    }

    /// Locks the site, and creates it if it is missing.
    async fn create(&self, transfers: &ReleaseTransfers) -> Result<&DeploySite, Status> {
        let dir = self.dir.clone();
        let open = || {
            transfers.blocking(&transfers.vfs, move |vfs| DeploySite::open(vfs, &dir, NAME, false))
        };
        Ok(self.site.get_or_try_init(open).await?)
    }

    /// Locks the site, which must exist.
    async fn open(&self, transfers: &ReleaseTransfers) -> Result<&DeploySite, Status> {
        if !self.site.initialized() {
            self.inspect(transfers).await?;
        }
        self.create(transfers).await
    }

    async fn inspect(&self, transfers: &ReleaseTransfers) -> Result<DeploySite, Status> {
        let dir = self.dir.clone();
        Ok(transfers
            .blocking(&transfers.vfs, move |vfs| DeploySite::inspect(vfs, &dir, NAME))
            .await?)
    }

    async fn look(self: Arc<Self>, context: Context, content: Content) -> Result<Found, Status> {
        let transfers = self.admit(&context)?;
        let site = self.create(transfers).await?;
        let look = move |site: &DeploySite| {
            let versions = site.repository.versions()?;
            let equal = find_intact(site, &versions, &content).and_then(Result::ok);
            let offered = equal.map(|to| Step { from: site.current(), to });
            DeploymentRecord::update(site, |record| record.offered = offered);
            Ok(Found { highest: versions.last().copied().unwrap_or(0), equal })
        };
        transfers.blocking(site, look).await
    }

    async fn find(
        self: Arc<Self>,
        context: Context,
        content: Content,
    ) -> Result<Result<Option<u64>, String>, Status> {
        let transfers = self.admit(&context)?;
        let site = self.open(transfers).await?;
        let find = move |site: &DeploySite| {
            let found = find_intact(site, &site.repository.versions()?, &content);
            Ok(found.transpose().map_err(|error| error.message))
        };
        transfers.blocking(site, find).await
    }

    async fn state(self: Arc<Self>, context: Context, locks: bool) -> Result<HostState, Status> {
        let transfers = self.admit(&context)?;
        let site = match locks {
            true => self.open(transfers).await?.clone(),
            false => self.inspect(transfers).await?,
        };
        Ok(transfers.blocking(&site, describe).await?)
    }

    async fn receive(
        self: Arc<Self>,
        context: Context,
        upload: HostVersion,
    ) -> Result<TransferCallResponses, Status> {
        let HostVersion { version, content } = upload;
        let transfers = self.admit(&context)?;
        let site = self.create(transfers).await?;
        let own = transfers.clone();
        let make_room = move |site: &DeploySite| {
            own.make_room(&site.repository, &[content], whole_size(&content))
        };
        if let Err(error) = transfers.blocking(site, make_room).await {
            tracing::warn!("cannot make room for the version: {}", error.message);
        }

        let repository = site.repository.clone();
        let received = transfers
            .receive_upload(
                repository,
                label(NAME, 0, true),
                self.sender,
                version,
                content,
                u64::MAX,
            )
            .await?;
        Ok(respond(received, Arc::default()))
    }

    async fn begin_switch(
        self: Arc<Self>,
        context: Context,
        order: SwitchOrder,
    ) -> Result<TransferCallResponses, Status> {
        let transfers = self.admit(&context)?;
        let site = self.open(transfers).await?;
        // While another switch runs, the site does not tell yet what this order must do.
        if let Ok(_alone) = transfers.switching.try_lock()
            && !transfers.blocking(site, move |site| is_due(site, &order)).await?
        {
            return Ok(done());
        }

        // The command must not be cut in half when the sender or its connection ends.
        let alone = Arc::clone(&transfers.switching).lock_owned();
        let executor = transfers.service.executor();
        let switching = Arc::clone(&self).switch(transfers.clone(), site.clone(), order);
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
        order: SwitchOrder,
    ) -> Result<(), Status> {
        if !transfers.blocking(&site, move |site| is_due(site, &order)).await? {
            return Ok(());
        }

        let HostVersion { version, content } = order.target;
        let linked = transfers.blocking(&site, DeploySite::current).await;
        let switch = move |site: &DeploySite| {
            site.repository.adopt(version, &content, VerifyDepth::Quick)?;
            DeploymentRecord::update(site, |record| {
                if record.has_used_hook && !record.has_skipped_hook && !order.has_hook {
                    tracing::warn!(target: "octopii::advice", "{NO_HOOK}");
                }
                record.good = record.good_versions(site);
                record.begin(&order, linked);
            });
            site.switch(version, 0)?;
            DeploymentRecord::update(site, |record| record.arrive(version));
            Ok::<_, ReleaseDiskError>(())
        };
        transfers.blocking(&site, switch).await?;

        if let Err(why) = (self.exec)(Installed::new(&site.repository, version)).await {
            let state = if linked == Some(version) { "keeps its version" } else { "has switched" };
            let message = format!("{state}, but the command after the switch has failed: {why}");
            return Err(Status::new(Code::FailedPrecondition, message));
        }

        let confirm = move |site: &DeploySite| {
            site.update(|state| state.announced = Some(version))?;
            DeploymentRecord::update(site, |record| {
                // A repair replaces its damaged copy, which would leave a gap once it is pruned.
                let is_copy = |kept: HostVersion| kept.content == content;
                record.good.retain(|good| !read_version(site, *good).is_some_and(is_copy));
                record.confirm(version);
            });
            Ok::<_, ReleaseDiskError>(())
        };
        transfers.blocking(&site, confirm).await?;

        let prune = |site: &DeploySite| {
            let previous =
                last_good(site, &DeploymentRecord::load(site)).get(1).map(|it| it.version);
            site.prune(&VersionRetention { previous, ..Default::default() })
        };
        if let Err(error) = transfers.blocking(&site, prune).await {
            tracing::warn!("cannot remove an old version: {}", error.message);
        }
        Ok(())
    }
}

/// Returns whether an `order` has anything to do. Fails for the repetition of a forced command that
/// has failed.
fn is_due(site: &DeploySite, order: &SwitchOrder) -> Result<bool, Status> {
    let record = DeploymentRecord::load(site);
    let version = order.target.version;
    let is_linked = site.current() == Some(version);
    let is_done = is_linked && is_ready(site, &record, version);
    match order.kind {
        SwitchKind::Force { run } if record.forced_run != Some(run) => Ok(true),
        SwitchKind::Force { .. } if is_linked && !is_done => Err(Status::new(
            Code::FailedPrecondition,
            "has started the command after the switch, but that command has not succeeded",
        )),
        _ => Ok(!is_done || (order.has_hook && record.has_skipped_hook)),
    }
}

fn is_ready(site: &DeploySite, record: &DeploymentRecord, version: u64) -> bool {
    site.state().announced == Some(version) && record.unconfirmed != Some(version)
}

/// Returns an intact one of the `versions` with this content, preferably the current one. If all of
/// them are damaged, returns the damage of one.
fn find_intact(
    site: &DeploySite,
    versions: &[u64],
    content: &Content,
) -> Option<Result<u64, ReleaseDiskError>> {
    let mut damage = None;
    for version in site.current().into_iter().chain(versions.iter().rev().copied()) {
        if read_version(site, version).is_some_and(|kept| kept.content == *content) {
            match site.repository.verify(&installed(version), content, VerifyDepth::Quick) {
                Ok(_) => return Some(Ok(version)),
                Err(error) => damage = Some(Err(error)),
            }
        }
    }
    damage
}

fn read_version(site: &DeploySite, version: u64) -> Option<HostVersion> {
    let manifest = site.repository.manifest(&installed(version)).ok()?;
    Some(HostVersion { version, content: summarize(&manifest).ok()? })
}

/// Returns the last good version, and the one with other content before it.
fn last_good(site: &DeploySite, record: &DeploymentRecord) -> Vec<HostVersion> {
    let linked = site.current();
    let mut numbers = record.good_versions(site);
    if numbers.is_empty() {
        numbers.extend(linked);
    }

    let mut good: Vec<HostVersion> = Vec::new();
    for version in numbers {
        match read_version(site, version) {
            // The later one is a repair.
            Some(kept) if good.last().is_some_and(|later| later.content == kept.content) => {}
            Some(kept) => good.push(kept),
            // The last good version can be the very one that somebody has damaged.
            None if Some(version) == linked => {}
            None => break,
        }
        if good.len() == 2 {
            break;
        }
    }
    good
}

fn describe(site: &DeploySite) -> Result<HostState, ReleaseDiskError> {
    let record = DeploymentRecord::load(site);
    let numbers = site.repository.versions()?;
    let linked = site.current();

    let is_unused = |version: &u64| Some(*version) > linked && !site.has_served(*version);
    let offered = record.offered.and_then(|offered| offered.target(linked));
    let latest = offered.or(numbers.last().copied().filter(is_unused));
    Ok(HostState {
        versions: numbers.iter().filter_map(|version| read_version(site, *version)).collect(),
        linked,
        is_ready: linked.is_some_and(|version| is_ready(site, &record, version)),
        last_good: last_good(site, &record),
        waiting: latest.filter(|version| Some(*version) != linked),
        rollback_target: record.rollback_target(linked),
        withdrawn: record.withdrawn,
        has_used_hook: record.has_used_hook,
    })
}
