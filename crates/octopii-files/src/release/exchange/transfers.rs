//! Accepts the transfers of versions that this process has asked for, and no others.
//!
//! A relay chain has one offer for all its receivers, so the offer names only the release and the
//! version.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_rpc::{Code, Status};
use octopii_transfer::internal::rules::{RootKind, RuleSet};
use octopii_transfer::internal::{Content, RELEASE};
use octopii_transfer::{
    Digest, Existing, FailureCode, FailureReason, ReceivedTree, Refusal, Transfer, TransferError,
    TransferId, TransferPlan, TreeDestination, TreeLimits, TreeOffer, TreePolicy, TreeReport,
    TreeTerms,
};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Executor, NodeId, PeerRole, Rights};
use octopii_vfs::{Attributes, Vfs};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::expected_transfers::{ExpectedTransferGuard, ExpectedTransfers};
use crate::release::local::error::{DiskErrorCause, ReleaseDiskError};
use crate::release::local::manifest::VerifiedDigests;
use crate::release::local::removal::AbandonedCopies;
use crate::release::local::repository::VersionRepository;

/// Pause and number of the attempts to lock a directory. An interrupted transfer first makes its
/// files durable.
pub const LOCK_PAUSE: Duration = Duration::from_millis(20);
const LOCK_ATTEMPTS: u32 = 1500;

/// Bytes of a [`label`] before the name of its release.
const LABEL_PREFIX: usize = 9;

/// The transfer service of an endpoint, with the versions that it expects.
#[derive(Debug, Clone)]
pub struct ReleaseTransfers {
    /// Sends and receives the directories.
    pub service: Transfer,
    /// The file system of the service.
    pub vfs: Arc<dyn Vfs>,
    /// The bytes that the service leaves free on a disk.
    min_free_space: u64,
    /// Locked while this process, as a host of `send --release`, switches and runs its command.
    pub(crate) switching: Arc<tokio::sync::Mutex<()>>,
    /// The locks of [`sealing`](Self::sealing) that are in use.
    sealing: Arc<Mutex<BTreeMap<PathBuf, SealLock>>>,
    policy: VersionReceivePolicy,
}

type SealLock = Arc<Mutex<()>>;

#[derive(Debug, Clone, Default)]
struct VersionReceivePolicy(ExpectedTransfers<Bytes, ExpectedVersion>);

/// Where a transfer can write.
#[derive(Debug)]
pub struct VersionReceivePermit {
    /// The sender. `None` stands for any member.
    pub from: Option<NodeId>,
    /// The directory that receives the files.
    pub root: PathBuf,
    /// Earlier versions, whose unchanged files the new one can share.
    pub link_dest: Vec<PathBuf>,
    /// See `VersionRepository::known_digests`.
    pub known_digests: Arc<BTreeMap<(u64, u64), Digest>>,
    /// Maximum size of the new files.
    pub room: u64,
}

#[derive(Debug)]
struct ExpectedVersion {
    permit: VersionReceivePermit,
    /// The latest accepted transfer. An earlier one can still be ending.
    accepted: Mutex<Option<TransferId>>,
    hashed: Mutex<VerifiedDigests>,
    outcome: watch::Sender<Option<Result<(), Status>>>,
}

/// Dropping it ends the permit.
pub struct ExpectedVersionGuard {
    expected: ExpectedTransferGuard<Bytes, ExpectedVersion>,
}

/// Returns the name of a transfer in its offer.
pub fn label(name: &str, version: u64, is_upload: bool) -> Bytes {
    [&[u8::from(is_upload)][..], &version.to_le_bytes(), name.as_bytes()].concat().into()
}

/// Returns `plan` with the options that make the copy equal to a version.
pub fn plan_for(label: Bytes, mut plan: TransferPlan) -> TransferPlan {
    // Only people read the name, as on the status page.
    let release = String::from_utf8_lossy(&label[LABEL_PREFIX..]).into_owned();
    plan.set_purpose(RELEASE.to_owned()).set_meta(label).set_name(Some(release));
    plan.set_links(true)
        .set_delete(true)
        .set_force(true)
        .set_only_directory(true)
        .set_source_id(Some(RELEASE.to_owned()));
    plan
}

/// Converts the end of a transfer. `DataLoss` means that entries have failed for another reason
/// than a full disk.
pub fn outcome(ended: Result<Option<&TreeReport>, &TransferError>) -> Result<(), Status> {
    let full = |why: &dyn std::fmt::Display| {
        Status::new(
            Code::ResourceExhausted,
            format!("this version of the release does not fit on the disk: {why}"),
        )
    };
    let ended = match ended {
        Err(TransferError::Incomplete(report)) => Ok(Some(&**report)),
        other => other,
    };
    match ended.map(|report| report.and_then(|report| report.failures.first())) {
        Ok(None) => Ok(()),
        Ok(Some(entry))
            if matches!(entry.error.reason, FailureReason::StorageFull | FailureReason::Limit) =>
        {
            Err(full(entry))
        }
        Ok(Some(entry)) => Err(Status::new(Code::DataLoss, entry.to_string())),
        Err(error @ TransferError::Source(_)) => {
            Err(Status::new(Code::DataLoss, error.to_string()))
        }
        Err(TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. })
            if refusal.code == FailureCode::StorageFull =>
        {
            Err(full(refusal))
        }
        Err(error) => Err(Status::new(Code::Unavailable, error.to_string())),
    }
}

impl ReleaseTransfers {
    /// Sets the policy that accepts only expected versions.
    pub fn install(transfer: &Transfer, vfs: &Arc<dyn Vfs>, min_free_space: u64) -> Self {
        let policy = VersionReceivePolicy::default();
        transfer.receive_trees(RELEASE, policy.clone());
        Self {
            service: transfer.clone(),
            vfs: Arc::clone(vfs),
            min_free_space,
            switching: Arc::default(),
            sealing: Arc::default(),
            policy,
        }
    }

    /// Returns the bytes that transfers can still write to `dir`, or nearly `u64::MAX` if that is
    /// unknown. Blocks.
    pub fn room(&self, dir: &Path) -> u64 {
        self.vfs.free_space(dir).unwrap_or(u64::MAX).saturating_sub(self.min_free_space)
    }

    /// Gives up the leftovers of a repository, unless its disk has room for `needed` bytes. Blocks.
    pub fn make_room(
        &self,
        repository: &VersionRepository,
        wanted: &[Content],
        needed: u64,
    ) -> Result<(), ReleaseDiskError> {
        if self.room(&repository.path) < needed {
            repository.tidy(wanted, AbandonedCopies::All)
        } else {
            Ok(())
        }
    }

    /// Returns the lock under which an upload to `repository` gets its times, so that a rival
    /// upload sees them.
    pub(super) fn sealing(&self, repository: &VersionRepository) -> SealLock {
        let mut locks = self.sealing.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(repository.path.clone()).or_default())
    }

    /// Admits the transfer with this label, until the result is dropped.
    pub fn expect(
        &self,
        label: Bytes,
        permit: VersionReceivePermit,
    ) -> Result<ExpectedVersionGuard, Status> {
        let expected = ExpectedVersion {
            permit,
            accepted: Mutex::default(),
            hashed: Mutex::default(),
            outcome: watch::Sender::default(),
        };
        let Some(expected) = self.policy.0.register(label, expected) else {
            return Err(Status::new(
                Code::Unavailable,
                "this process is already receiving this version of the release: try again",
            ));
        };
        Ok(ExpectedVersionGuard { expected })
    }

    /// Returns the executor with the threads for releases.
    pub fn executor(&self) -> Executor {
        self.service.executor().for_class(WorkClass::Release)
    }

    /// Runs `work` on a blocking thread, with a clone of `subject`, such as a repository or a site.
    pub async fn blocking<S: Clone + Send + 'static, T: Send + 'static>(
        &self,
        subject: &S,
        work: impl FnOnce(&S) -> T + Send + 'static,
    ) -> T {
        let subject = subject.clone();
        self.executor().blocking(move || work(&subject)).await
    }

    /// Like [`blocking`](Self::blocking), when no transfer can write to `root` any more. End the
    /// expectation first.
    pub async fn blocking_locked(
        &self,
        repository: &VersionRepository,
        root: &Path,
        work: impl FnOnce(&VersionRepository) -> Result<(), ReleaseDiskError> + Send + 'static,
    ) -> Result<(), Status> {
        let mut attempts = 0..LOCK_ATTEMPTS;
        loop {
            let root = root.to_owned();
            // A directory that a rival has taken away does not come back.
            let try_lock = move |repository: &VersionRepository| {
                (repository.lock(&root), repository.dir.attributes(&root).is_ok())
            };
            let (lock, exists) = self.blocking(repository, try_lock).await;
            let is_busy =
                exists && lock.as_ref().is_err_and(|error| error.cause == DiskErrorCause::Busy);
            if !is_busy || attempts.next().is_none() {
                let locked_work =
                    move |repository: &VersionRepository| lock.and_then(|_held| work(repository));
                return Ok(self.blocking(repository, locked_work).await?);
            }
            self.service.executor().sleep(LOCK_PAUSE).await;
        }
    }
}

impl ExpectedVersionGuard {
    /// Waits for the end of the transfer. Cancel-safe.
    pub async fn ended(&self) -> Result<(), Status> {
        let mut outcome = self.expected.outcome.subscribe();
        let ended =
            outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        ended.expect("the expectation owns the sender")
    }

    /// Ends the permit, and returns what the transfer has hashed.
    pub fn close(self) -> VerifiedDigests {
        std::mem::take(&mut self.expected.hashed.lock())
    }
}

impl VersionReceivePolicy {
    fn find(&self, offer: &TreeOffer) -> Option<Arc<ExpectedVersion>> {
        let is_sender = |from: Option<NodeId>| {
            from.map_or(offer.peer.role == PeerRole::Member, |node| node == offer.peer.node_id)
        };
        self.0.get(&offer.meta).filter(|it| is_sender(it.permit.from) && !offer.dry_run)
    }

    fn end(&self, offer: &TreeOffer, outcome: Result<(), Status>) {
        if let Some(expected) = self.find(offer).filter(|it| *it.accepted.lock() == Some(offer.id))
        {
            expected.outcome.send_replace(Some(outcome));
        }
    }
}

impl TreePolicy for VersionReceivePolicy {
    fn admits_limited(&self, offer: &TreeOffer, _: &Rights) -> bool {
        self.find(offer).is_some()
    }

    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let expected =
            self.find(offer).ok_or_else(|| Refusal::rejected("this version was not requested"))?;
        *expected.accepted.lock() = Some(offer.id);
        let VersionReceivePermit { root, room, .. } = &expected.permit;
        let to =
            TreeDestination::new(root.with_file_name(""), root.file_name().unwrap_or_default());
        let limits = TreeLimits { bytes: *room, ..TreeLimits::default() };
        Ok(TreeDestination { existing: Existing::Replace, links: true, delete: true, limits, ..to })
    }

    fn terms(&self, offer: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        let expected = self.find(offer);
        terms.root = RootKind::Unrecorded;
        terms.rules = RuleSet::Release;
        terms.refuses_archive = true;
        if let Some(expected) = expected {
            terms.link_dest.clone_from(&expected.permit.link_dest);
            terms.known_digests = Arc::clone(&expected.permit.known_digests);
        }
        terms
    }

    fn hashed(&self, offer: &TreeOffer, file: Attributes, digest: Digest) {
        self.find(offer).inspect(|expected| expected.hashed.lock().add(file, digest.0));
    }

    fn received(&self, received: ReceivedTree) {
        self.end(&received.offer, outcome(Ok(Some(&received.report))));
    }

    fn failed(&self, offer: &TreeOffer, error: &TransferError) {
        self.end(offer, outcome(Err(error)));
    }
}
