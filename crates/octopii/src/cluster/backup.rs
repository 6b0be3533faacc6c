//! Takes backups: the replicated state, the revocations and the releases in one stream.

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use octopii_macros::compile_once;
use octopii_raft::internal::BackupVerifier;
use octopii_rpc::{Code, Status};
use serde_bytes::ByteBuf;

use super::backup_file::{FrameKind, FrameWriter};
use crate::certificates::revocation;
use crate::client::failover::RetryRule;
use crate::release::backup::{SavedReleases, VersionPin};
use crate::restored;
use crate::service::nested_query_status;
use crate::service::streams::{BACKUP, BACKUP_DOUBTFUL, LongRead, convert, keep_alive};
use crate::{Client, OctopiiNode};

/// The replicated state at one revision, with the revocations and the files of the releases. Write
/// its parts to a file for [`restore`](crate::raft::restore).
pub struct Backup {
    revision: u64,
    is_diverged: bool,
    releases: Option<SavedReleases>,
    /// `None` after the end, and after an error.
    frames: Option<BoxStream<'static, Result<(FrameKind, Bytes), Status>>>,
    has_failed: bool,
    writer: FrameWriter,
    verifier: BackupVerifier,
}

/// What a backup contains. Start with the default, which is everything.
#[derive(Debug, Clone, Copy, Default)]
#[must_use]
pub struct BackupOptions {
    omits_releases: bool,
    is_forced: bool,
}

impl BackupOptions {
    /// Leaves out the files of the releases.
    pub fn without_releases(self) -> Self {
        Self { omits_releases: true, ..self }
    }

    /// Accepts [a doubtful state](Backup::is_diverged) if the node has no other. Such a backup has
    /// no files of releases. Also accepts that [versions are missing](SavedReleases::lost).
    pub fn force(self) -> Self {
        Self { is_forced: true, ..self }
    }
}

impl Backup {
    /// Returns the revision. The backup contains every command that was acknowledged before it
    /// began.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the state is that of a node which has diverged from the majority, or differs
    /// from another member. It can lack acknowledged commands. Only a
    /// [forced](BackupOptions::force) backup has such a state.
    pub fn is_diverged(&self) -> bool {
        self.is_diverged
    }

    /// Returns what the backup has of the releases, or `None` if it leaves them out.
    pub fn releases(&self) -> Option<&SavedReleases> {
        self.releases.as_ref()
    }

    /// Returns the next part. `None` means that the backup is complete, and that its checksum
    /// matches. Cancel-safe.
    #[compile_once]
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let damaged = || {
            Status::new(
                Code::DataLoss,
                "the backup is damaged: take a new backup from another node",
            )
        };
        let Some(frames) = &mut self.frames else {
            return if self.has_failed { Err(damaged()) } else { Ok(None) };
        };
        let part = match frames.next().await {
            Some(Ok((kind, content))) => {
                if kind == FrameKind::State {
                    self.verifier.update(&content);
                }
                return Ok(Some(self.writer.frame(kind, &content)));
            }
            Some(Err(error)) => Err(error),
            None if self.verifier.is_complete() => Ok(Some(self.writer.end())),
            None => Err(damaged()),
        };
        self.frames = None;
        self.has_failed = part.is_err();
        part
    }

    fn checked(self, options: BackupOptions) -> Result<Self, Status> {
        if let Some(releases) = self.releases.as_ref().filter(|_| !options.is_forced) {
            SavedReleases::check_complete(&releases.lost)?;
        }
        Ok(self)
    }

    /// `revocations` is the content of the file `restored`.
    async fn new(
        (revision, state): LongRead,
        revocations: Vec<u8>,
        pin: Option<VersionPin>,
    ) -> Result<Self, Status> {
        let (releases, batches) = match pin {
            Some(pin) => pin.read().await.map(|(saved, batches)| (Some(saved), batches))?,
            None => (None, stream::empty().boxed()),
        };
        let frames = state
            .map_ok(|part| (FrameKind::State, part))
            .chain(stream::iter([Ok((FrameKind::Revocations, revocations.into()))]))
            .chain(batches.map_ok(|batch| (FrameKind::Releases, batch.into_vec().into())));
        Ok(Self {
            revision,
            is_diverged: false,
            releases,
            frames: Some(frames.boxed()),
            has_failed: false,
            writer: FrameWriter::default(),
            verifier: BackupVerifier::default(),
        })
    }
}

impl OctopiiNode {
    /// Starts a backup. The cluster continues to work meanwhile. Fails on a node that has diverged
    /// from the majority, or differs from another member. Cancel-safe.
    pub async fn backup(&self) -> Result<Backup, Status> {
        self.backup_with(BackupOptions::default()).await
    }

    /// Like [`backup`](Self::backup), with options.
    #[compile_once]
    pub async fn backup_with(&self, options: BackupOptions) -> Result<Backup, Status> {
        let consensus = self.consensus().map_err(nested_query_status)?;
        let is_diverged = options.is_forced && consensus.check_trusted().is_err();
        let mut pin = None;
        if !is_diverged && !options.omits_releases && consensus.has_releases() {
            consensus.current_revision().await.map_err(nested_query_status)?;
            let (_, records) =
                consensus.stored_releases(None).await.map_err(nested_query_status)?;
            if !records.is_empty() {
                pin = self.releases().pin_versions().await?;
            }
        }

        let read =
            if is_diverged { consensus.force_backup().await } else { consensus.backup().await };
        let read = keep_alive(Box::new(self.parts.runtime.clone()), convert(read)?);
        let endpoint = &self.parts.endpoint;
        let revocations = restored::encode(endpoint, &revocation::encode(endpoint));
        Backup { is_diverged, ..Backup::new(read, revocations, pin).await? }.checked(options)
    }
}

impl Client {
    /// Starts a backup. Requires the role `operator`, or the identity of a member. Fails if the
    /// client has only nodes that have diverged from the majority, or differ from another member.
    /// Cancel-safe.
    pub async fn backup(&self) -> Result<Backup, Status> {
        self.backup_with(BackupOptions::default()).await
    }

    /// Like [`backup`](Self::backup), with options. A forced backup takes a doubtful state only if
    /// this client has a single node.
    #[compile_once]
    pub async fn backup_with(&self, options: BackupOptions) -> Result<Backup, Status> {
        let refusal = match self.trusted_backup(options).await {
            Err(status) if status.code == Code::Unavailable && self.reaches_only_node() => status,
            backup => return backup,
        };
        if !options.is_forced {
            return Err(refusal);
        }

        let read = match self.open_long_read(BACKUP_DOUBTFUL, &()).await {
            // The node has refused for another reason.
            Err(Status { code: Code::FailedPrecondition, .. }) => Err(refusal),
            read => read,
        }?;
        Ok(Backup {
            is_diverged: true,
            ..Backup::new(read, self.revocations().await?, None).await?
        })
    }

    async fn trusted_backup(&self, options: BackupOptions) -> Result<Backup, Status> {
        let pin =
            if options.omits_releases { None } else { self.releases().pin_versions().await? };
        let read = self.long_read(BACKUP, &()).await?;
        Backup::new(read, self.revocations().await?, pin).await?.checked(options)
    }

    /// Returns the content of the file `restored`.
    async fn revocations(&self) -> Result<Vec<u8>, Status> {
        let list = match self.ask_typed(revocation::SIGNED, &(), RetryRule::ReadOnly).await {
            // A member of 0.1.6 has sent its list when this client connected.
            Err(Status { code: Code::Unimplemented, .. }) => revocation::encode(&self.endpoint),
            list => ByteBuf::into_vec(list?),
        };
        Ok(restored::encode(&self.endpoint, &list))
    }
}
