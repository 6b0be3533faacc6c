//! Publishes a version: pin, upload, wait for a majority, commit.
//!
//! The publisher uploads to one member. With several, a source that changes could give them
//! different trees.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_files::internal::releases::{
    ReleaseSource, SourceScan, VersionUpload, is_transient, label,
};
use octopii_raft::internal::releases::{Change, Content, MAX_KEEP, VersionOrigin};
use octopii_rpc::{Advice, Code, Status};
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::CopyLinks;
use octopii_transport::internal::Backoff;
use serde::Serialize;

use super::handle::{ReleaseSnapshot, Releases};
use super::status::readable;
use super::switch::{SwitchIntent, SwitchOptions};
use crate::certificates::now;
use crate::config::value::format_size;
use crate::release::protocol::{Demand, Shortage, Work};
use crate::release::replicator::shortened;

/// Pauses and number of the attempts to upload, and of consecutive reads that fail.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
const ATTEMPTS: u32 = 7;

/// The members get this time for their copies, and a further second for each of these bytes and
/// files.
const SPREAD: Duration = Duration::from_secs(60);
const SLOWEST: (u64, u64) = (256 << 10, 100);

/// A version to publish, from [`Releases::put`]. Set its options, then await it.
#[derive(Debug)]
#[must_use = "nothing is published until this is awaited"]
pub struct Put {
    releases: Releases,
    name: String,
    source: PathBuf,
    intent: SwitchIntent,
    origin: VersionOrigin,
    links: CopyLinks,
    plan: TransferPlan,
}

readable! {
    /// Result of [`Releases::put`]. A majority of the voters holds the version, verified and
    /// durable.
    Published {
        /// Returns the number of the version.
        version(): u64,
        /// Returns whether this call has created it. Otherwise, a version with equal content has
        /// existed.
        is_new(): bool,
        /// Returns whether it is staged. The current version never is.
        staged(): bool,
        /// Returns the number of its files and links.
        files(): u64,
        /// Returns the total size of its files.
        bytes(): u64,
        /// Returns the content bytes of the upload, as sent.
        sent_bytes(): u64,
        /// Returns what the publisher should know, such as links that lead nowhere on other
        /// machines.
        warnings(as_slice -> &[String]): Vec<String>,
    }
}

impl Releases {
    /// Publishes a directory or a file as the current version of the release `name`. Only the
    /// changes are uploaded, and identical content does not create a new version.
    ///
    /// A version keeps files, directories, symbolic links and modes. Its files lose their write
    /// bits, and it grants nobody more than the source does.
    ///
    /// The call fails, and changes nothing, if the source:
    ///
    /// - is empty, or changes meanwhile
    /// - has an unreadable entry, a device, a pipe or a socket
    /// - has a relative link to something that exists outside it. See [`Put::copy_unsafe_links`].
    /// - is a directory that not every user can read, because the top directory of a version is
    ///   open to all
    ///
    /// It fails with `ResourceExhausted` before the upload if no majority of the voters has room
    /// for the files that it lacks.
    pub fn put(&self, name: impl Into<String>, source: impl Into<PathBuf>) -> Put {
        let mut plan = TransferPlan::push();
        plan.set_compress(Some(TransferPlan::COMPRESS_AUTO));
        Put {
            releases: self.clone(),
            name: name.into(),
            source: source.into(),
            intent: SwitchIntent::default(),
            origin: VersionOrigin::default(),
            links: CopyLinks::Off,
            plan,
        }
    }
}

impl Put {
    /// Lets the followers fetch and check the version, without a switch. [`Releases::switch_to`]
    /// makes it the current one.
    pub fn stage(mut self) -> Self {
        self.intent.is_staged = true;
        self
    }

    /// Sets the retention: how many of the newest versions the cluster keeps, from 1 to 100. The
    /// setting also applies to later calls. The current, the previous and the staged version are
    /// always kept. Default: 5.
    pub fn keep(mut self, versions: u16) -> Self {
        self.intent.keep = Some(versions);
        self
    }

    /// Fails with `Aborted` unless this version is the current one. Pass 0 to require that there is
    /// no current version. This guards against a concurrent publisher.
    pub fn if_current(mut self, version: u64) -> Self {
        self.intent.if_current = Some(version);
        self
    }

    /// Sets how the followers switch to the version. For a rollout, the call returns when the
    /// rollout has started, and [`Releases::wait`] returns its result.
    pub fn switch_options(mut self, options: SwitchOptions) -> Self {
        self.intent.options = options;
        self
    }

    /// Sets a text for the status of a new version, such as its commit. It is truncated after 400
    /// bytes.
    pub fn note(mut self, note: impl AsRef<str>) -> Self {
        self.origin.note = Some(shortened(note.as_ref()));
        self
    }

    /// Sets the name of this publisher in the status of a new version, beside the node id of its
    /// certificate.
    pub fn publisher(mut self, name: impl AsRef<str>) -> Self {
        self.origin.publisher = Some(shortened(name.as_ref()));
        self
    }

    /// Publishes the content of the symbolic links that are absolute or point outside the source,
    /// instead of the links. The call fails if such a symlink is dangling.
    pub fn copy_unsafe_links(mut self) -> Self {
        self.links = CopyLinks::Unsafe;
        self
    }

    /// Takes `exclude`, `compress` and `rate_limit` for the upload from `plan`.
    pub fn plan(mut self, plan: &TransferPlan) -> Self {
        self.plan
            .set_exclude(plan.exclude().clone())
            .set_compress(plan.compress())
            .set_rate_limit(plan.rate_limit());
        self
    }

    async fn run(mut self) -> Result<Published, Status> {
        self.check()?;
        // A wrong name or address must not wait for the digest of a large source.
        let (_, view) = self.releases.read(&self.name, None, false).await?;
        // The only node of the client can die during a long upload.
        self.releases.client.add_members(&view);
        let Self { releases, name, source, intent, origin, links, mut plan } = self;
        let exclude = plan.exclude().clone();
        let (selection, content, source_scan) = releases
            .transfers
            .blocking(&releases.transfers.vfs, move |vfs| {
                ReleaseSource::read(vfs, &source, exclude, links)
            })
            .await?;
        let Content { files, bytes, .. } = content;
        let mut warnings = source_scan.warnings();
        let (snapshot, view) = releases.read(&name, None, false).await?;
        if let Some(version) = snapshot.equal_version(&content) {
            let staged = intent.is_staged && snapshot.record.head != Some(version);
            let stored = view.stored.origins.get(&name).and_then(|origins| origins.get(&version));
            if origin.note.is_some() && stored.is_none_or(|stored| stored.note != origin.note) {
                warnings.push(format!(
                    "version {version} of the release has this content already, so your note was \
                     ignored"
                ));
            }
            releases.order(snapshot, version, intent).await?;
            return Ok(Published {
                version,
                is_new: false,
                staged,
                files,
                bytes,
                sent_bytes: 0,
                warnings,
            });
        }
        intent.check_current(&snapshot, None)?;
        if let Some(report) = releases.on_progress.clone() {
            plan.on_progress(Arc::new(move |progress| {
                progress.shown_tree().into_iter().for_each(&*report);
            }));
        }
        let upload = VersionUpload { selection, content, plan };
        check_room(&releases, &name, &upload, source_scan).await?;
        let publish = || Change::Publish {
            content,
            created: now(),
            origin: origin.clone(),
            needs_ledger: true,
        };
        let begin = || releases.client.change_release(&name, publish());
        let version = match begin().await {
            // A version that the first attempt may have begun ends with its lease. The read finds a
            // member that works.
            Err(error) if is_transient(&error) => {
                releases.record(&name).await.map(|_| begin())?.await
            }
            begun => begun,
        }?;
        let publishing = async {
            let sent_bytes = send(&releases, &name, version, &upload).await?;
            let snapshot = spread(&releases, &name, version, content).await?;
            let head = snapshot.record.head;
            let ordered = releases.order(snapshot, version, intent).await?;
            Ok(Published {
                version: ordered,
                is_new: ordered == version,
                staged: intent.is_staged && head != Some(ordered),
                files,
                bytes,
                sent_bytes,
                warnings,
            })
        };
        releases.pinned(&name, version, Box::pin(publishing)).await
    }

    fn check(&self) -> Result<(), Status> {
        let invalid = |why: String| Err(Status::new(Code::InvalidArgument, why));
        if self.intent.keep.is_some_and(|keep| !(1..=MAX_KEEP).contains(&keep)) {
            return invalid(format!("the number of versions to keep must be from 1 to {MAX_KEEP}"));
        }
        self.intent.check()
    }
}

impl IntoFuture for Put {
    type Output = Result<Published, Status>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Fails if no majority of the voters has room for the files that it lacks.
async fn check_room(
    releases: &Releases,
    name: &str,
    upload: &VersionUpload,
    source_scan: SourceScan,
) -> Result<(), Status> {
    let mut demand = Demand {
        name: name.to_owned(),
        content: upload.content,
        largest: None,
        is_for_voters: true,
    };
    // The list of files is worth its bytes only if the whole version does not fit.
    if releases.client.shortages(&demand).await?.is_empty() {
        return Ok(());
    }
    let largest = releases
        .transfers
        .blocking(&upload.selection, move |source| source.largest_files(source_scan));
    demand.largest = Some(largest.await);
    let shortages = releases.client.shortages(&demand).await?;
    if shortages.is_empty() {
        return Ok(());
    }
    let describe = |Shortage { node, needed, room }: &Shortage| {
        format!(
            "node {node} needs {} and has room for {}",
            format_size(*needed),
            format_size(*room)
        )
    };
    let shortages: Vec<_> = shortages.iter().map(describe).collect();
    let message = format!(
        "this version of the release is {} in size, and does not fit on the disks of a majority of \
         the voters: {}; nothing was sent: exclude files, remove versions with `octopii release \
         rm`, or free some space on those nodes",
        format_size(upload.content.bytes),
        shortages.join(", ")
    );
    Err(Status::new(Code::ResourceExhausted, message))
}

/// Gives the version its first holder. Returns the bytes of the last attempt.
async fn send(
    releases: &Releases,
    name: &str,
    version: u64,
    upload: &VersionUpload,
) -> Result<u64, Status> {
    let Releases { client, transfers, .. } = releases;
    let is_passing = |error: &Status| is_transient(error) || error.code == Code::DataLoss;
    let is_local = |error: &Status| {
        is_transient(error)
            || matches!(
                error.code,
                Code::DataLoss | Code::ResourceExhausted | Code::FailedPrecondition
            )
    };
    let send = async |member| match client.begin_work(member, (name, version, Work::Upload)).await?
    {
        Some(call) => {
            upload.send(transfers, label(name, version, true), vec![(member, call)]).await.remove(0)
        }
        None => Ok(0),
    };
    let attempt = async |member| {
        send(member).await.map_err(|mut error| {
            if is_local(&error) && !is_passing(&error) {
                error.message = format!(
                    "the member at {member} cannot store this version of the release: {}",
                    error.message
                );
            }
            error
        })
    };
    let mut failures = 0;
    loop {
        failures += 1;
        match client.with_any_member(name, None, is_local, attempt).await {
            // A member takes this upload after that of a rival, however long that takes.
            Err(Status { advice: Advice::After(pause), .. })
                if has_rival(releases, name, version).await =>
            {
                failures = 0;
                client.executor().sleep(pause).await;
            }
            Err(error) if is_passing(&error) && failures < ATTEMPTS => {
                tracing::info!("retrying the upload: {}", error.message);
                client.executor().sleep(RETRY.jittered(failures)).await;
            }
            Err(error) if is_transient(&error) => {
                return Err(not_published(Code::Unavailable, &error.message));
            }
            ended => return ended,
        }
    }
}

/// Returns whether another publisher is at work on the content of `version`. The unfinished version
/// of a publisher that has died ends with its lease.
async fn has_rival(releases: &Releases, name: &str, version: u64) -> bool {
    let Ok(mut record) = releases.record(name).await else { return false };
    let Some(own) = record.versions.remove(&version) else { return false };
    record.versions.values().any(|other| !other.is_committed && other.content == own.content)
}

/// Waits until a majority of the voters holds the version, and returns its record.
async fn spread(
    releases: &Releases,
    name: &str,
    version: u64,
    content: Content,
) -> Result<ReleaseSnapshot, Status> {
    let limit = SPREAD + Duration::from_secs(content.bytes / SLOWEST.0 + content.files / SLOWEST.1);
    let executor = releases.client.executor();
    let mut changed = None;
    let mut failures = 0;
    let end = executor.deadline(limit);
    loop {
        let (now, _) = match releases.read(name, changed, false).await {
            Err(error) if is_transient(&error) && failures < ATTEMPTS => {
                failures += 1;
                executor.sleep(RETRY.jittered(failures)).await;
                continue;
            }
            read => read?,
        };
        let voters = now.voters.clone();
        let recorded = now.record.versions.get(&version);
        let recorded = recorded.ok_or_else(|| {
            not_published(
                Code::FailedPrecondition,
                "the cluster discarded the unfinished version of the release during the upload",
            )
        })?;
        if recorded.has_majority(&voters) {
            return Ok(now);
        }
        let hopeful = voters.iter().filter(|node| !recorded.troubles.contains_key(node)).count();
        if 2 * hopeful <= voters.len() || executor.now() >= end {
            let lacking = voters.iter().filter(|node| !recorded.is_held_by(**node));
            let reason = |node| {
                recorded.troubles.get(node).map_or("it did not answer in time", String::as_str)
            };
            let reasons: Vec<_> =
                lacking.map(|node| format!("node {node}: {}", reason(node))).collect();
            let why = format!(
                "cannot store this version of the release on a majority of the voters: {}",
                reasons.join("; ")
            );
            return Err(not_published(Code::FailedPrecondition, &why));
        }
        changed = Some(now.record.changed);
        failures = 0;
    }
}

fn not_published(code: Code, why: &str) -> Status {
    Status::new(
        code,
        format!("{why}; nothing was published: repeat the command to resume the upload"),
    )
    .nested()
}
