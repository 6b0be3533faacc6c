//! The part of a member in releases. It holds every version that has a record, and removes the
//! others.

mod archive;
mod service;
mod space;
mod spread;
mod uploads;
mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_files::internal::releases::{
    FileLists, ReleaseTransfers, VerifyDepth, VersionRepository, installed, is_transient,
};
use octopii_raft::Consensus;
use octopii_raft::internal::releases::{
    Change, Content, MAX_TEXT, ReleaseRecord, VersionRecord, check_name,
};
use octopii_rpc::{Code, Status};
use octopii_transport::Endpoint;
use octopii_transport::internal::Backoff;
use octopii_vfs::Vfs;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, RwLock, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use self::space::lacking;
use self::spread::WaitingDownloaders;
use self::wakeups::FollowerWakeups;
use crate::config::ReleaseSettings;
use crate::release::requests::WantedVersion;
use crate::service::builtins::BuiltinRouter;
use crate::service::{change_status, query_status};
use crate::{Client, Config};

/// Interval in which a member compares its directories with records that have not changed.
const INSPECTION: Duration = Duration::from_secs(60);

const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// Number of attempts after which a member records an error that can pass by itself.
const PATIENCE: u32 = 3;

/// Number of releases that a member receives at the same time.
const AT_ONCE: usize = 8;

/// Time limit for a connection to a holder.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// File of a repository with its [`InheritedVersions`].
const INHERITED: &str = "inherited";

pub(crate) struct ReleaseReplicator {
    pub(crate) consensus: Consensus,
    endpoint: Endpoint,
    pub(crate) transfers: ReleaseTransfers,
    /// Has one repository for each release.
    pub(crate) root: PathBuf,
    data_dir: PathBuf,
    places: Semaphore,
    callers: WaitingDownloaders,
    wakeups: FollowerWakeups,
    /// The room that each running transfer can take.
    claims: Mutex<Vec<Weak<u64>>>,
    /// Says that the leftovers of any release can have changed.
    has_tidied: Notify,
    /// An upload shares this lock until its repository has an entry, because an empty repository is
    /// removed.
    repositories: RwLock<()>,
    is_closed: watch::Sender<bool>,
    uploads: uploads::RunningUploads,
    /// Held during a check that a reader has caused.
    inspection: Arc<tokio::sync::Mutex<()>>,
    pub(crate) file_lists: FileLists,
}

/// The versions that a repository had before the current log. After a restore, they can be newer
/// than the backup.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct InheritedVersions {
    incarnation: u64,
    versions: BTreeSet<u64>,
}

/// Shortens a text to the limit of a record.
pub(crate) fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT)].to_owned()
}

impl ReleaseReplicator {
    /// Registers the methods for releases, and spawns the task that follows the records.
    pub(crate) fn start(
        router: &mut BuiltinRouter,
        consensus: Consensus,
        endpoint: &Endpoint,
        transfers: &ReleaseTransfers,
        data_dir: &Path,
        settings: &ReleaseSettings,
    ) -> (Arc<Self>, AbortHandle) {
        let replicator = Arc::new(Self {
            consensus,
            endpoint: endpoint.clone(),
            transfers: transfers.clone(),
            root: settings.dir.clone().unwrap_or_else(|| data_dir.join("releases")),
            data_dir: data_dir.to_owned(),
            places: Semaphore::new(AT_ONCE),
            callers: WaitingDownloaders::default(),
            wakeups: FollowerWakeups::default(),
            claims: Mutex::default(),
            has_tidied: Notify::new(),
            repositories: RwLock::default(),
            is_closed: watch::Sender::default(),
            uploads: uploads::RunningUploads::default(),
            inspection: Arc::default(),
            file_lists: FileLists::default(),
        });
        replicator.register(router);
        let task = endpoint.executor().spawn(Arc::clone(&replicator).run());
        (replicator, task.abort_handle())
    }

    /// Ends the `task` of [`run`](Self::run), and the calls that only wait.
    pub(crate) fn close(&self, task: &AbortHandle) {
        task.abort();
        self.is_closed.send_replace(true);
    }

    /// Follows the records. Without releases, it never wakes.
    async fn run(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.wakeups.run(&self.consensus) => {}
            () = Arc::clone(&self).replicate() => {}
        }
    }

    /// Runs one job for each release that has changed.
    async fn replicate(self: Arc<Self>) {
        let mut changes = self.consensus.release_changes();
        let mut jobs = FuturesUnordered::new();
        // For each release: the state that its latest job has begun with, and the number of failed
        // jobs in a row.
        let mut seen = BTreeMap::new();
        let mut failures = BTreeMap::<String, u32>::new();
        let mut running = BTreeSet::new();
        let mut inspection = Instant::now() + INSPECTION;
        while self.consensus.has_releases() {
            changes.mark_unchanged();
            let records = match self.consensus.stored_releases(None).await {
                Ok((_, records)) => records,
                Err(error) => {
                    tracing::debug!("cannot read the releases: {error}");
                    sleep(RETRY.pause(u32::MAX)).await;
                    continue;
                }
            };
            let mut all: BTreeMap<_, _> =
                self.repository_names().await.into_iter().map(|name| (name, 0)).collect();
            all.extend(records.into_iter().map(|record| (record.name, record.changed)));
            seen.retain(|name, changed| all.get(name) == Some(changed));
            failures.retain(|name, _| all.contains_key(name));
            for (name, changed) in &all {
                if !seen.contains_key(name) && running.insert(name.clone()) {
                    seen.insert(name.clone(), *changed);
                    let job = Arc::clone(&self)
                        .job(name.clone(), failures.get(name).copied().unwrap_or(0));
                    jobs.push(self.endpoint.executor().run(job));
                }
            }
            tokio::select! {
                biased;
                Some(Some((name, is_settled))) = jobs.next() => {
                    running.remove(&name);
                    if is_settled {
                        failures.remove(&name);
                    } else {
                        seen.remove(&name);
                        *failures.entry(name).or_default() += 1;
                    }
                }
                Ok(()) = changes.changed() => {}
                () = self.has_tidied.notified(), if !all.is_empty() => seen.clear(),
                () = sleep_until(inspection), if !all.is_empty() => {
                    (seen, inspection) = (BTreeMap::new(), Instant::now() + INSPECTION);
                }
                else => return,
            }
        }
    }

    /// Returns whether the release needs no further attempt.
    async fn job(self: Arc<Self>, name: String, failures: u32) -> (String, bool) {
        let place = self.places.acquire().await;
        let settled = Box::pin(self.settle(&name, failures)).await;
        drop(place);
        if let Err(error) = &settled {
            match failures == PATIENCE {
                true => tracing::warn!(
                    "cannot bring this member's copy of the release {name} up to date: {}",
                    error.message
                ),
                false => {
                    tracing::debug!(
                        "cannot bring this member's copy of the release {name} up to date: {error}"
                    );
                }
            }
            sleep(RETRY.jittered(failures + 1)).await;
        }
        (name, settled.is_ok())
    }

    /// Removes the versions without a record, and gets the newest one that this member lacks. Its
    /// own record as a holder starts the next job.
    async fn settle(&self, name: &str, failures: u32) -> Result<(), Status> {
        let (revision, record) = self.read(name).await?;
        let node = self.consensus.node_id();
        let versions = &record.versions;
        let no_member = || Status::new(Code::Unavailable, "this node is not a member");
        let incarnation = *self.consensus.incarnations().get(&node).ok_or_else(no_member)?;
        let recorded = record.clone();
        let opened = async {
            let open = move |repository: &VersionRepository| {
                Ok::<_, Status>((
                    repository.clone(),
                    collect(repository, incarnation, revision, &recorded)?,
                ))
            };
            self.transfers.blocking(&self.repository(name).await?, open).await
        };
        let (repository, present) = match opened.await {
            Ok(opened) => opened,
            Err(error) => {
                // A disk that only refuses writes can still send its copies.
                let readable = async {
                    self.transfers
                        .blocking(
                            &self.existing_repository(name).await?,
                            VersionRepository::versions,
                        )
                        .await
                        .map_err(Status::from)
                };
                let readable = readable.await.unwrap_or_default();
                let is_lost = |(version, it): &(&u64, &VersionRecord)| {
                    it.is_held_by(node) && !readable.contains(version)
                };
                if let Some((&version, _)) = versions.iter().rfind(is_lost) {
                    return self.withdraw(name, version, &error.message).await;
                }
                let is_silent =
                    |it: &VersionRecord| !it.troubles.contains_key(&node) && !it.is_held_by(node);
                if let Some((&version, _)) = versions.iter().rfind(|(_, it)| is_silent(it)) {
                    self.lack(name, version, &error.message).await?;
                }
                return Err(error);
            }
        };
        if let Err(error) = self.account_leftovers(&repository, &record).await {
            tracing::debug!("cannot track the leftover files of the release {name}: {error}");
        }
        if versions.is_empty()
            && let Ok(_alone) = self.repositories.try_write()
        {
            self.transfers
                .blocking(&repository, |repository| repository.remove_if_empty(Some(INHERITED)))
                .await?;
        }
        let mut outcome = Ok(());
        for (&version, known) in versions.iter().rev() {
            let is_holder = known.is_held_by(node);
            let is_present = present.contains(&version);
            if is_holder && !is_present {
                return self.withdraw(name, version, "its copy is missing").await;
            }
            // Without this record, a lost version would look like one that a recovered member has
            // yet to check.
            if known.holders.is_empty()
                && known.is_committed
                && !is_present
                && !known.troubles.contains_key(&node)
            {
                tracing::warn!(
                    "no member is known to have a copy of version {version} of the release {name}"
                );
                return self.lack(name, version, "it has no copy").await;
            }
            if is_holder || (known.holders.is_empty() && !(is_present && known.is_committed)) {
                continue;
            }
            let (copying, has_ended) = watch::channel(());
            let holding = self.hold(&repository, name, version, known).inspect(|_| drop(copying));
            let (held, ()) = tokio::join!(biased; holding, self.hold_unfinished(&repository, name, known.content, has_ended));
            let error = match held {
                Ok(recorded) => return recorded,
                Err(error) => error,
            };
            if (failures >= PATIENCE || !is_transient(&error))
                && !known.troubles.contains_key(&node)
            {
                self.lack(name, version, &error.message).await?;
            }
            // Without a holder, only an operator can help. The next inspection finds the result.
            outcome = if known.holders.is_empty() { outcome } else { outcome.and(Err(error)) };
        }
        outcome
    }

    /// Gets the versions that publishers wait for, as long as a copy runs. A small fix would
    /// otherwise fail behind a large version. No copy is dropped, because its transfer would go on
    /// and lock its place. The next job records the errors.
    async fn hold_unfinished(
        &self,
        repository: &VersionRepository,
        name: &str,
        beside: Content,
        mut has_ended: watch::Receiver<()>,
    ) {
        let mut changes = self.consensus.release_changes();
        let node = self.consensus.node_id();
        // Equal content has one place in the repository.
        let mut copies = FuturesUnordered::new();
        let mut busy = BTreeSet::from([beside.digest]);
        while has_ended.has_changed().is_ok() || !copies.is_empty() {
            changes.mark_unchanged();
            let stored = self.consensus.stored_releases(Some(name)).await;
            let log = |error: &_| {
                tracing::debug!("cannot read the release {name}, and will try again: {error}");
            };
            let (_, mut records) = stored.inspect_err(log).unwrap_or_default();
            for (version, known) in records.pop().unwrap_or_default().versions {
                if !known.is_committed
                    && known.is_available_to(node)
                    && busy.insert(known.content.digest)
                {
                    copies.push(async move {
                        if let Err(error) =
                            self.hold(repository, name, version, &known).await.flatten()
                        {
                            tracing::debug!(
                                "cannot get version {version} of the release {name}: {error}"
                            );
                            sleep(RETRY.pause(PATIENCE)).await;
                        }
                        known.content.digest
                    });
                }
            }
            let is_idle = copies.is_empty();
            tokio::select! {
                biased;
                Some(digest) = copies.next() => {
                    busy.remove(&digest);
                }
                _ = has_ended.changed(), if is_idle => {}
                Ok(()) = changes.changed() => {}
                () = sleep(RETRY.pause(u32::MAX)) => {}
            }
        }
    }

    /// Gets a copy, and records it. The inner error is that of the record.
    async fn hold(
        &self,
        repository: &VersionRepository,
        name: &str,
        version: u64,
        known: &VersionRecord,
    ) -> Result<Result<(), Status>, Status> {
        Box::pin(self.copy(repository, name, version, known)).await?;
        Ok(self.change(name, Change::Hold { version, node: self.consensus.node_id() }).await)
    }

    async fn copy(
        &self,
        repository: &VersionRepository,
        name: &str,
        version: u64,
        known: &VersionRecord,
    ) -> Result<(), Status> {
        let content = known.content;
        let depth = VerifyDepth::Full;
        let restore =
            move |repository: &VersionRepository| repository.restore_modes(version, &content);
        self.transfers.blocking(repository, restore).await;
        if known.holders.is_empty() {
            let adopt =
                move |repository: &VersionRepository| repository.adopt(version, &content, depth);
            return Ok(self.transfers.blocking(repository, adopt).await?);
        }
        let members = self.consensus.status().members;
        let address = |node| {
            members.iter().find(|member| member.id == node).map(|member| member.addr.clone())
        };
        let holders = known.holders.iter().filter_map(|(node, _)| address(*node)).collect();
        let client =
            Client::on_endpoint(self.endpoint.clone(), holders, DIAL_TIMEOUT, &Config::default());
        let (room, _claim) = self.claim_room(&content).await;
        client
            .obtain(
                &self.transfers,
                WantedVersion {
                    repository,
                    name,
                    version,
                    content,
                    depth,
                    room,
                    on_progress: None,
                },
            )
            .await
            .map(drop)
    }

    /// Checks the copy of this holder. A damaged one is withdrawn, and the next job repairs it.
    ///
    /// A member does not verify file contents in the background. It checks a copy only after a
    /// download has found damage, or for `release verify`.
    async fn inspect(&self, name: &str, version: u64, content: Content) -> Result<(), Status> {
        let verify = move |repository: &VersionRepository| {
            repository.restore_modes(version, &content);
            repository.verify(&installed(version), &content, VerifyDepth::Full)
        };
        let verifying = async {
            Ok::<_, Status>(
                self.transfers.blocking(&self.existing_repository(name).await?, verify).await?,
            )
        };
        let Err(damage) = verifying.await else {
            return Ok(());
        };
        self.withdraw(name, version, &damage.message).await.and(Err(damage))
    }

    async fn withdraw(&self, name: &str, version: u64, why: &str) -> Result<(), Status> {
        tracing::warn!(
            "this member no longer has a usable copy of version {version} of the release {name}: \
             {why}"
        );
        self.lack(name, version, why).await
    }

    /// Records why this member has no copy.
    async fn lack(&self, name: &str, version: u64, why: &str) -> Result<(), Status> {
        self.change(
            name,
            Change::Lack { version, node: self.consensus.node_id(), trouble: shortened(why) },
        )
        .await
    }

    async fn change(&self, name: &str, change: Change) -> Result<(), Status> {
        self.consensus.change_release(name, change).await.map(drop).map_err(change_status)
    }

    /// Returns a revision with the record at it, linearizably. A missing record has no versions.
    pub(crate) async fn read(&self, name: &str) -> Result<(u64, ReleaseRecord), Status> {
        check_name(name).map_err(|why| Status::new(Code::InvalidArgument, why))?;
        self.consensus.current_revision().await.map_err(query_status)?;
        let (revision, mut records) =
            self.consensus.stored_releases(Some(name)).await.map_err(query_status)?;
        Ok((revision, records.pop().unwrap_or_default()))
    }

    /// Opens the repository for a valid name, without a write.
    pub(crate) async fn existing_repository(
        &self,
        name: &str,
    ) -> Result<VersionRepository, Status> {
        let path = self.root.join(name);
        Ok(self
            .transfers
            .blocking(&self.transfers.vfs, move |vfs| VersionRepository::open(vfs, &path))
            .await?)
    }

    /// Opens or creates the repository for a valid name.
    pub(crate) async fn repository(&self, name: &str) -> Result<VersionRepository, Status> {
        let vfs = Arc::clone(&self.transfers.vfs);
        let root = self.root.clone();
        let path = self.root.join(name);
        let open = move || {
            // Only the user of the node can read the releases.
            octopii_vfs::internal::create_dir_all_durable(&*vfs, &root)
                .map_err(octopii_files::internal::releases::failed(&root))?;
            VersionRepository::create(&vfs, &path)
        };
        Ok(self.transfers.executor().blocking(open).await?)
    }

    /// Returns the names of the repositories on the disk.
    async fn repository_names(&self) -> BTreeSet<String> {
        let root = self.root.clone();
        let list = move |vfs: &Arc<dyn Vfs>| {
            let names = vfs
                .read_dir(&root)
                .into_iter()
                .flatten()
                .filter_map(|it| it.name.into_string().ok());
            // Other directories of that disk are not the business of this member.
            let is_repository = |name: &String| {
                check_name(name).is_ok() && vfs.metadata(&root.join(name).join(INHERITED)).is_ok()
            };
            names.filter(is_repository).collect()
        };
        self.transfers.blocking(&self.transfers.vfs, list).await
    }

    /// Waits until this member holds every version that it can get, at most until `end`.
    pub(crate) async fn catch_up(&self, end: Instant) {
        let mut changes = self.consensus.release_changes();
        let node = self.consensus.node_id();
        let is_awaited = |it: &VersionRecord| it.is_available_to(node);
        let waiting = async {
            while let Ok((_, records)) = self.consensus.stored_releases(None).await
                && records.iter().any(|record| record.versions.values().any(is_awaited))
                && changes.changed().await.is_ok()
            {}
        };
        self.endpoint
            .executor()
            .timeout(end.saturating_duration_since(self.endpoint.executor().now()), waiting)
            .await;
    }
}

/// Removes the versions that had no record at `revision`, and returns the others. Blocks.
fn collect(
    repository: &VersionRepository,
    incarnation: u64,
    revision: u64,
    record: &ReleaseRecord,
) -> Result<Vec<u64>, Status> {
    let recorded = &record.versions;
    let mut present = repository.versions()?;
    let stored = repository.load::<InheritedVersions>(INHERITED)?;

    // Without a list for the current log, every present version is older than that log.
    let own = stored.as_ref().filter(|stored| stored.incarnation == incarnation);
    let mut versions = BTreeSet::new();
    for version in &present {
        let is_inherited = own.is_none_or(|own| own.versions.contains(version));
        if is_inherited && !recorded.contains_key(version) {
            versions.insert(*version);
        }
    }
    let inherited = InheritedVersions { incarnation, versions };
    if stored.as_ref() != Some(&inherited) {
        repository.store(INHERITED, &inherited)?;
        for version in &inherited.versions {
            let path = repository.path.join(installed(*version));
            tracing::warn!(
                "{} contains a release version that this cluster has no record of, so the \
                 directory stays until you remove it",
                path.display()
            );
        }
    }

    // A higher number belongs to an upload that has begun after the read.
    let is_garbage = |it: &mut u64| {
        *it <= revision && !recorded.contains_key(it) && !inherited.versions.contains(it)
    };
    let wanted = lacking(repository, record);
    let garbage = present.extract_if(.., is_garbage);
    if let Err(error) = repository.clear(garbage, &wanted) {
        tracing::warn!("cannot remove an old version: {}", error.message);
    }
    Ok(present)
}
