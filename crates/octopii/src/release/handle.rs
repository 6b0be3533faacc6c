//! The handle to the releases of a cluster, and the operations that need no content.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use octopii_files::internal::releases::{OnProgress, ReleaseTransfers, is_transient};
use octopii_macros::compile_once;
use octopii_raft::internal::releases::{Change, Content, ReleaseLedger, ReleaseRecord, check_name};
use octopii_rpc::Advice;
use octopii_rpc::{Code, Status};
use octopii_transfer::{TransferOptions, TreeProgress};
use octopii_transport::NodeId;
use octopii_vfs::{RealVfs, Vfs};

use super::status::Release;
use crate::release::protocol::{Read, View};
use crate::{Client, Config, OctopiiNode};

/// Interval of the renewals of a pin or a follower. Their leases last 30 s.
pub(super) const RENEWAL: Duration = Duration::from_secs(8);

/// Handle to the releases of a cluster, from [`OctopiiNode::releases`] or [`Client::releases`].
/// Cloning is cheap.
///
/// Members and operators can change every release. A client needs the
/// [permission to publish](crate::identity::Rights::with_publish).
///
/// | [`Status::code`] | meaning |
/// |---|---|
/// | `NotFound` | The release or the version does not exist. |
/// | `Aborted` | The current version is not the expected one. |
/// | `InvalidArgument`, `FailedPrecondition` | The message says what is wrong with the name, the source or the directory. |
/// | `ResourceExhausted` | A disk is full. |
/// | `Unavailable` | Nothing has changed. Try again. |
/// | [unknown outcome](Code::is_outcome_unknown) | The change may have been made. Repeat it, except for [`undo`](Self::undo). |
///
/// # Cancel safety
///
/// Every future can be dropped. A change is then made completely, or not at all. A later transfer
/// of the same content resumes an interrupted transfer.
#[derive(Clone)]
pub struct Releases {
    pub(super) client: Client,
    pub(super) transfers: ReleaseTransfers,
    pub(super) on_progress: Option<OnProgress>,
    /// Keeps the node running.
    node: Option<OctopiiNode>,
}

/// The state of a release at one revision. A missing release has no versions.
#[derive(Debug, Clone, Default)]
pub(super) struct ReleaseSnapshot {
    pub(super) record: ReleaseRecord,
    pub(super) ledger: ReleaseLedger,
    pub(super) voters: BTreeSet<NodeId>,
}

impl ReleaseSnapshot {
    /// Returns a committed version with this content that a majority holds, the current one first.
    pub(super) fn equal_version(&self, content: &Content) -> Option<u64> {
        let equal =
            self.record.versions.iter().filter(|(_, it)| it.is_committed && it.content == *content);
        let held =
            equal.filter(|(_, it)| it.has_majority(&self.voters)).map(|(version, _)| *version);
        held.max_by_key(|version| self.record.head == Some(*version))
    }
}

impl fmt::Debug for Releases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Releases").field("nodes", &self.client.nodes()).finish_non_exhaustive()
    }
}

impl OctopiiNode {
    /// Returns a handle to the releases of this member's cluster. Its state machine must be the
    /// key-value store.
    pub fn releases(&self) -> Releases {
        let parts = &self.parts;
        let mut own = self.local_addr();
        if own.ip().is_unspecified() {
            own = SocketAddr::new(
                if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() },
                own.port(),
            );
        }
        // The node is its own client, so both have one way to move a version.
        let timeout = parts.config.raft.request_timeout.saturating_mul(2);
        let mut client = Client::on_endpoint(
            parts.endpoint.clone(),
            vec![own.into()],
            timeout,
            &Config::default(),
        );
        client.is_own_node = true;
        Releases {
            client,
            transfers: parts.files.releases.clone(),
            on_progress: None,
            node: Some(self.clone()),
        }
    }
}

impl Client {
    /// Returns a handle to the releases of the cluster.
    pub fn releases(&self) -> Releases {
        self.releases_on(RealVfs::shared(), TransferOptions::default())
    }

    /// Like [`releases`](Self::releases). Only the arguments of the first call count.
    #[doc(hidden)]
    pub fn releases_on(&self, vfs: Arc<dyn Vfs>, options: TransferOptions) -> Releases {
        Releases {
            client: self.clone(),
            transfers: self.transfers(vfs, options),
            on_progress: None,
            node: None,
        }
    }
}

impl Releases {
    /// Returns a handle that reports the progress of its transfers. `settled_bytes` includes the
    /// verified parts of large files. The callback must return quickly.
    #[must_use]
    pub fn on_progress(self, callback: impl Fn(TreeProgress) + Send + Sync + 'static) -> Self {
        Self { on_progress: Some(Arc::new(callback)), ..self }
    }

    /// Returns the releases that the caller can read, without their followers. Only the current
    /// version and the version of a rollout include their publisher and note.
    #[compile_once]
    pub async fn list(&self) -> Result<Vec<Release>, Status> {
        let mut stored = self.client.read_releases(&Read::default()).await?.stored;
        let records = std::mem::take(&mut stored.records);
        let describe = |record: ReleaseRecord| {
            let ledger = stored.ledgers.remove(&record.name).unwrap_or_default();
            Release::new(record, ledger, &stored)
        };
        Ok(records.into_iter().map(describe).collect())
    }

    /// Returns a release with its followers, linearizably. It can have followers before its first
    /// version.
    #[compile_once]
    pub async fn status(&self, name: &str) -> Result<Release, Status> {
        let (ReleaseSnapshot { record, ledger, .. }, view) = self.read(name, None, true).await?;
        if record.versions.is_empty() && view.stored.followers.is_empty() {
            return Err(no_release(name));
        }
        Ok(Release::new(record, ledger, &view.stored))
    }

    /// Removes a version. It must not be the current one.
    #[compile_once]
    pub async fn remove_version(&self, name: &str, version: u64) -> Result<(), Status> {
        find(&self.record(name).await?, Some(version))?;
        self.client.change_release(name, Change::Remove(Some(version))).await.map(drop)
    }

    /// Removes a release with all its versions. Its followers keep their current version.
    #[compile_once]
    pub async fn remove(&self, name: &str) -> Result<(), Status> {
        if self.record(name).await?.versions.is_empty() {
            return Err(no_release(name));
        }
        self.client.change_release(name, Change::Remove(None)).await.map(drop)
    }

    /// Lets the member `node` leave or be replaced, even if that loses versions. Returns those that
    /// have no other holder.
    #[doc(hidden)]
    #[compile_once]
    pub async fn give_up(&self, node: NodeId) -> Result<Vec<(String, u64)>, Status> {
        let all = match self.list().await {
            // A node without consensus, or another state machine.
            Err(Status { code: Code::Unimplemented | Code::FailedPrecondition, .. }) => Vec::new(),
            all => all?,
        };
        let mut lost = Vec::new();
        for Release { name, versions, .. } in &all {
            lost.extend(
                versions
                    .iter()
                    .filter(|it| it.holders == [node])
                    .map(|it| (name.clone(), it.version)),
            );
        }
        if !all.is_empty() {
            self.client.change_release("", Change::Waive(node)).await?;
        }
        Ok(lost)
    }

    /// Waits until no request of this handle can succeed any more, and returns the reason.
    pub(super) async fn ended(&self) -> Status {
        let Some(node) = &self.node else {
            self.client.closed().await;
            return Status::new(Code::Unavailable, "the client is closed")
                .with_advice(Advice::Never)
                .nested();
        };
        let cause = match node.consensus() {
            Ok(consensus) => consensus.ended().await,
            Err(error) => error,
        };
        Status::new(Code::FailedPrecondition, cause.to_string())
    }

    /// Returns a release, and the rest of the view.
    pub(super) async fn read(
        &self,
        name: &str,
        known: Option<u64>,
        has_followers: bool,
    ) -> Result<(ReleaseSnapshot, View), Status> {
        check_name(name).map_err(|why| Status::new(Code::InvalidArgument, why))?;
        let mut view = self
            .client
            .read_releases(&Read { name: Some(name.to_owned()), known, has_followers })
            .await?;
        let missing = || ReleaseRecord { name: name.to_owned(), ..ReleaseRecord::default() };
        let record = view.stored.records.pop().unwrap_or_else(missing);
        let ledger = view.stored.ledgers.remove(name).unwrap_or_default();
        Ok((ReleaseSnapshot { record, ledger, voters: view.voters() }, view))
    }

    pub(super) async fn snapshot(&self, name: &str) -> Result<ReleaseSnapshot, Status> {
        Ok(self.read(name, None, false).await?.0)
    }

    pub(super) async fn record(&self, name: &str) -> Result<ReleaseRecord, Status> {
        Ok(self.snapshot(name).await?.record)
    }

    /// Renews the `lease` of a new version or of a pin during `work`.
    pub(super) async fn pinned<T>(
        &self,
        name: &str,
        lease: u64,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let renewing = async {
            loop {
                self.client.executor().sleep(RENEWAL).await;
                match self.client.change_release(name, Change::Renew(lease)).await {
                    Err(error) if !is_transient(&error) => return Err(error),
                    _ => {}
                }
            }
        };
        let ended = tokio::select! {
            biased;
            ended = work => ended,
            ended = renewing => ended,
        };
        // After an unknown outcome, the end of the lease must not overtake the commit.
        if !ended.as_ref().is_err_and(is_transient)
            && let Err(error) = self.client.change_release(name, Change::End(lease)).await
        {
            tracing::debug!(
                "cannot end the lease that protects release files from deletion, so it is left to \
                 expire: {error}"
            );
        }
        ended
    }
}

fn no_release(name: &str) -> Status {
    Status::new(
        Code::NotFound,
        format!("there is no release {name}: `octopii release list` shows the names"),
    )
}

/// Returns a committed version, by default the current one.
pub(super) fn find(
    record: &ReleaseRecord,
    version: Option<u64>,
) -> Result<(u64, &octopii_raft::internal::releases::VersionRecord), Status> {
    let name = &record.name;
    let number = version.or(record.head);
    let found = number.and_then(|number| {
        Some((number, record.versions.get(&number).filter(|it| it.is_committed)?))
    });
    found.ok_or_else(|| {
        let which =
            number.map_or("current version".to_owned(), |number| format!("version {number}"));
        let message =
            format!("{name} has no {which}: `octopii release status {name}` shows its versions");
        if record.versions.is_empty() {
            no_release(name)
        } else {
            Status::new(Code::NotFound, message)
        }
    })
}
