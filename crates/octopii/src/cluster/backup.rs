//! Backups, and new clusters from a backup or from a surviving member.

use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use octopii_macros::compile_once;
use octopii_raft::internal::{
    BackupMark, HttpToken, cancel_repair, staged_backup_mark, staged_http_tokens,
    surviving_releases,
};
use octopii_raft::{BackupVerifier, SnapshotError, Survivor, stage_backup};
use octopii_rpc::{Code, Status};
use octopii_transport::NodeId;
use octopii_vfs::{LockGuard, RealVfs, Vfs, create_dir_all_durable};
use octopii_wal::{OpenError, Options, WriteAheadLog};

use crate::certificates::now;
use crate::data_dir::{NodeRecord, lock_dir};
use crate::error::io_error;
use crate::release::local::repository::installed;
use crate::service::nested_query_status;
use crate::service::streams::{BACKUP, BACKUP_DIVERGED, LongRead, convert, keep_alive};
use crate::{Client, DataDirError, OctopiiNode};

/// The replicated state at one revision, in parts. Write them to a file for [`restore`].
pub struct Backup {
    revision: u64,
    is_diverged: bool,
    parts: BoxStream<'static, Result<Bytes, Status>>,
    verifier: BackupVerifier,
}

impl Backup {
    /// Returns the revision. The backup contains every command that was acknowledged before it
    /// began.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the state is that of a node which has diverged from the majority. It can
    /// lack acknowledged commands.
    pub fn is_diverged(&self) -> bool {
        self.is_diverged
    }

    /// Returns the next part. `None` means that the backup is complete, and that its checksum
    /// matches. Cancel-safe.
    #[compile_once]
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let part = self.parts.next().await.transpose()?;
        match &part {
            Some(part) => self.verifier.update(part),
            None if self.verifier.is_complete() => {}
            None => {
                return Err(Status::new(
                    Code::DataLoss,
                    "the backup is damaged: take a new backup from another node",
                ));
            }
        }
        Ok(part)
    }

    fn new((revision, parts): LongRead) -> Self {
        Self { revision, is_diverged: false, parts, verifier: BackupVerifier::default() }
    }

    fn of_diverged_node(read: LongRead) -> Self {
        tracing::warn!(
            "this backup has the state of a node that has diverged from the majority: for the \
             state of the cluster, ask another node"
        );
        Self { is_diverged: true, ..Self::new(read) }
    }
}

impl OctopiiNode {
    /// Starts a backup of the replicated state. The cluster continues to work meanwhile. A node
    /// that has diverged from the majority returns [its own state](Backup::is_diverged), and logs
    /// a warning. Cancel-safe.
    #[compile_once]
    pub async fn backup(&self) -> Result<Backup, Status> {
        let consensus = self.consensus().map_err(nested_query_status)?;
        let read = convert(consensus.backup().await)?;
        let read = keep_alive(Box::new(self.parts.runtime.clone()), read);
        Ok(if consensus.is_diverged() { Backup::of_diverged_node(read) } else { Backup::new(read) })
    }
}

impl Client {
    /// Starts a backup of the replicated state. Requires the role `operator` or `member`.
    /// Cancel-safe.
    ///
    /// The backup comes from a node that has diverged from the majority only if this client has no
    /// other node. It then logs a warning, and sets [`Backup::is_diverged`].
    #[compile_once]
    pub async fn backup(&self) -> Result<Backup, Status> {
        let refusal = match self.long_read(BACKUP, &()).await {
            Err(status) if status.code == Code::Unavailable && self.reaches_only_node() => status,
            read => return read.map(Backup::new),
        };

        let read = match self.open_long_read(BACKUP_DIVERGED, &()).await {
            // The node has refused for another reason, or is of an earlier release.
            Err(Status { code: Code::FailedPrecondition | Code::Unimplemented, .. }) => {
                Err(refusal)
            }
            read => read,
        }?;
        Ok(Backup::of_diverged_node(read))
    }
}

/// Error of [`restore`] and of a [`Recovery`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// A node has used the directory.
    #[error("{} contains the data of a node: restore into a new directory", .0.display())]
    NotEmpty(PathBuf),
    /// The directory does not belong to a member of a cluster.
    #[error(
        "{} is not the data directory of a member of a cluster: specify the data directory of the \
         surviving member",
        .0.display()
    )]
    NotAMember(PathBuf),
    /// The backup is damaged or incomplete. Contains a description of the problem.
    #[error("the backup is damaged or incomplete ({0}): use another one")]
    Damaged(&'static str),
    /// The input is another kind of file. Contains its description.
    #[error(
        "this is not a backup, and seems to be {0}: restore needs the output of `octopii cluster \
         backup`. If you compressed or encrypted that output, unpack or decrypt it first"
    )]
    NotABackup(&'static str),
    /// The directory is in use or inaccessible.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The state of consensus cannot be read or written.
    #[error(transparent)]
    State(#[from] octopii_raft::StartError),
}

/// Prepares a new data directory from a [`Backup`], and returns its revision. Blocks the thread.
///
/// Then start a node in the directory as the only [member](crate::Config::members), and let the
/// others join. The revisions of the new cluster start at the current Unix time in microseconds.
/// With a correct clock, its fencing tokens are therefore higher than those of every earlier
/// cluster.
///
/// HTTP tokens that were revoked after the backup work again: see [`restored_http_tokens`].
pub fn restore(data_dir: &Path, backup: &mut dyn Read) -> Result<u64, RestoreError> {
    create_dir_all_durable(&RealVfs, data_dir).map_err(|source| io_error(data_dir, source))?;
    let _lock = lock_dir(&RealVfs, data_dir)?;
    if NodeRecord::read(&RealVfs, data_dir)?.is_some() {
        return Err(RestoreError::NotEmpty(data_dir.to_owned()));
    }
    stage_backup(&RealVfs, &data_dir.join("state"), backup).map_err(|error| match error {
        SnapshotError::Damaged { what, .. } => RestoreError::Damaged(what),
        SnapshotError::NotABackup(found) => RestoreError::NotABackup(found),
        other => RestoreError::State(other.into()),
    })
}

/// Returns the HTTP tokens that work in a cluster from [`restore`], even if they were revoked after
/// the backup. Call it before the first start of the node. Blocks the thread.
pub fn restored_http_tokens(data_dir: &Path) -> Result<Vec<HttpToken>, RestoreError> {
    let tokens = staged_http_tokens(&RealVfs, &data_dir.join("state"))
        .map_err(|e| RestoreError::State(e.into()))?;
    Ok(tokens.into_iter().filter(|token| token.expires > now()).collect())
}

/// Returns the mark of the backup that [`restore`] has put into `data_dir`. `None` if the backup
/// cannot have one. Blocks the thread.
pub fn restored_mark(data_dir: &Path) -> Result<Option<BackupMark>, RestoreError> {
    staged_backup_mark(&RealVfs, &data_dir.join("state")).map_err(|e| RestoreError::State(e.into()))
}

/// Turns a stopped member into a cluster of its own, after the majority is lost for good. All
/// methods block.
///
/// Acknowledged commands that have not reached this member are lost. Commands in its log take
/// effect, even if they were never acknowledged. If the member [has
/// diverged](Survivor::is_diverged), its state becomes that of the cluster.
pub struct Recovery {
    dir: PathBuf,
    record: NodeRecord,
    survivor: Survivor,
    wal: WriteAheadLog,
    _lock: Box<dyn LockGuard>,
}

impl Recovery {
    /// Locks and reads the data directory of the survivor.
    pub fn open(data_dir: &Path) -> Result<Self, RestoreError> {
        let no_member = || RestoreError::NotAMember(data_dir.to_owned());
        RealVfs.metadata(&data_dir.join("wal")).map_err(|_| no_member())?;
        let _lock = lock_dir(&RealVfs, data_dir)?;
        let record = NodeRecord::read(&RealVfs, data_dir)?.ok_or_else(no_member)?;
        let wal = WriteAheadLog::open(data_dir.join("wal"), Options::default())?;
        let survivor = Survivor::read(&wal, &RealVfs, &data_dir.join("state"))?;
        if !survivor.members.contains_key(&record.node_id) {
            return Err(no_member());
        }
        Ok(Self { dir: data_dir.to_owned(), record, survivor, wal, _lock })
    }

    /// Returns the id of the survivor.
    pub fn node_id(&self) -> NodeId {
        self.record.node_id
    }

    /// Returns the end of its log, and the members of its cluster.
    pub fn survivor(&self) -> &Survivor {
        &self.survivor
    }

    /// Returns the published versions of releases that the survivor lacks, each with the name of
    /// its release.
    ///
    /// `releases_dir` is the setting `releases.dir` of the node, if it has one. This reads no
    /// content, so the node can still find damaged copies after its start.
    pub fn missing_versions(
        &self,
        releases_dir: Option<&Path>,
    ) -> Result<Vec<(String, u64)>, RestoreError> {
        let root = releases_dir.map_or_else(|| self.dir.join("releases"), Path::to_owned);
        let mut missing = Vec::new();
        for record in surviving_releases(&self.wal, &self.dir.join("state"))? {
            for (number, version) in record.versions {
                let is_held =
                    RealVfs.metadata(&root.join(&record.name).join(installed(number))).is_ok();
                if version.is_committed && !is_held {
                    missing.push((record.name.clone(), number));
                }
            }
        }
        Ok(missing)
    }

    /// Makes the node the only member at its next start, and withdraws a request for a repair. This
    /// cannot be undone.
    pub fn commit(mut self) -> Result<(), RestoreError> {
        cancel_repair(&RealVfs, &self.dir.join("state"))?;
        // The next start then adopts the incarnation in the log: the new one, or after a crash here
        // the old one.
        self.record.in_log = false;
        self.record.write(&RealVfs, &self.dir)?;
        Ok(Survivor::form_new_cluster(&self.wal, &self.survivor.members[&self.record.node_id])?)
    }
}
