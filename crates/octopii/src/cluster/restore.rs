//! Prepares a new data directory from a backup. All functions block the thread.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use octopii_files::internal::releases::{VersionPart, VersionWriter, copy_versions, installed};
use octopii_raft::internal::releases::ReleaseRecord;
use octopii_raft::internal::{
    BackupMark, HttpToken, staged_backup_mark, staged_http_tokens, staged_releases, unstage_backup,
};
use octopii_raft::{SnapshotError, stage_backup};
use octopii_rpc::{Bincode, Codec};
use octopii_transport::NodeId;
use octopii_vfs::internal::create_dir_all_durable;
use octopii_vfs::{RealVfs, Vfs};
use octopii_wal::OpenError;

use super::backup_file::{FrameError, FrameKind, FrameReader, MAGIC};
use crate::DataDirError;
use crate::certificates::now;
use crate::data_dir::{NodeRecord, lock_dir};
use crate::error::io_error;
use crate::restored;

/// Error of [`restore`] and of a [`Recovery`](crate::raft::Recovery).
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
    /// A later version has written the backup.
    #[error("a newer version of Octopii has written this backup: restore it with that version")]
    NewerFormat,
    /// The state is that of a node which has diverged from the majority, or differs from another
    /// member.
    #[error(
        "this state is that of a node which has differed from other members, so it can lack \
         acknowledged writes: use the state of another node, or add --force"
    )]
    Doubtful,
    /// The members that a recovery would remove still work. Contains those that have answered.
    #[error(
        "the other members have a quorum (nodes {0:?} answer), so a recovery would split the \
         cluster in two: start this node again, or replace it. If you want to give up their state, \
         stop them first"
    )]
    MembersRun(Vec<NodeId>),
    /// Another member runs, and has a longer log than the survivor. Contains its id.
    #[error(
        "node {0} runs, and has a longer log than this node, so it can have further writes: start \
         this node again. If the cluster still has no quorum after a minute, stop both, and \
         recover node {0}, unless `octopii cluster status` has shown a higher APPLIED for this node"
    )]
    Behind(NodeId),
    /// A recovery cannot ask the other members whether they still work. Contains the reason.
    #[error(
        "cannot ask the other members whether they still work: {0}. Pass the node's identity with \
         --identity, or add --force if you are sure that they are gone"
    )]
    CannotAsk(String),
    /// The files of a release cannot be restored. Contains the reason.
    #[error("cannot restore the releases: {0}")]
    Releases(String),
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

/// Options of [`restore_with`]. Start with the default.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct RestoreOptions {
    releases: Option<PathBuf>,
    is_forced: bool,
}

impl RestoreOptions {
    /// Also restores the versions in this directory, which `octopii cluster backup --releases` has
    /// written.
    pub fn releases_from(self, dir: impl Into<PathBuf>) -> Self {
        Self { releases: Some(dir.into()), ..self }
    }

    /// Accepts the backup of [a doubtful state](crate::raft::Backup::is_diverged).
    pub fn force(self) -> Self {
        Self { is_forced: true, ..self }
    }
}

/// Prepares a new data directory from a [`Backup`](crate::raft::Backup), and returns its revision.
/// Blocks the thread.
///
/// Then start a node in the directory as the only [member](crate::Config::members), and let the
/// others join. The revisions of the new cluster start at the current Unix time in microseconds.
/// With a correct clock, its fencing tokens are therefore higher than those of every earlier
/// cluster.
///
/// HTTP tokens that were revoked after the backup work again: see [`restored_http_tokens`].
pub fn restore(data_dir: &Path, backup: &mut dyn Read) -> Result<u64, RestoreError> {
    restore_with(data_dir, backup, &RestoreOptions::default())
}

/// Like [`restore`], with options.
pub fn restore_with(
    data_dir: &Path,
    backup: &mut dyn Read,
    options: &RestoreOptions,
) -> Result<u64, RestoreError> {
    create_dir_all_durable(&RealVfs, data_dir).map_err(|source| io_error(data_dir, source))?;
    let _lock = lock_dir(&RealVfs, data_dir)?;
    if NodeRecord::read(&RealVfs, data_dir)?.is_some() {
        return Err(RestoreError::NotEmpty(data_dir.to_owned()));
    }

    let mut state = StateReader::new(backup, data_dir, options);
    let state_dir = data_dir.join("state");
    let staged = stage_backup(&RealVfs, &state_dir, &mut state);
    if let Some(failure) = state.failure {
        return Err(failure);
    }
    let revision = staged.map_err(|error| match error {
        SnapshotError::Damaged { what, .. } => RestoreError::Damaged(what),
        SnapshotError::NotABackup(found) => RestoreError::NotABackup(found),
        other => RestoreError::State(other.into()),
    })?;

    let is_doubtful = restored_mark(data_dir)?.is_some_and(|mark| mark != BackupMark::Unmarked);
    if is_doubtful && !options.is_forced {
        unstage_backup(&RealVfs, &state_dir)?;
        return Err(RestoreError::Doubtful);
    }
    Ok(revision)
}

/// Yields the state in a backup. It stores everything else before it ends, so the state gets its
/// name only in a complete directory.
struct StateReader<'a> {
    input: BackupInput<'a>,
    data_dir: &'a Path,
    options: &'a RestoreOptions,
    /// Bytes of the state that have not been yielded yet.
    pending: io::Cursor<Vec<u8>>,
    /// The cause of a failed read.
    failure: Option<RestoreError>,
}

enum BackupInput<'a> {
    Unread(&'a mut dyn Read),
    Frames(FrameReader<'a>),
    /// A backup of 0.1.6 or earlier, or the saved state of a diverged node.
    OnlyState(&'a mut dyn Read),
    Ended,
}

impl<'a> StateReader<'a> {
    fn new(backup: &'a mut dyn Read, data_dir: &'a Path, options: &'a RestoreOptions) -> Self {
        let input = BackupInput::Unread(backup);
        Self { input, data_dir, options, pending: io::Cursor::default(), failure: None }
    }

    /// Tells the kind of `backup` from its first bytes, and returns the first part of the state.
    fn first_part(&mut self, backup: &'a mut dyn Read) -> Result<Vec<u8>, RestoreError> {
        let mut head = Vec::new();
        backup.take(MAGIC.len() as u64).read_to_end(&mut head).map_err(FrameError::Input)?;
        if head == MAGIC {
            self.input = BackupInput::Frames(FrameReader::new(backup));
            self.next_part()
        } else if head.starts_with(&MAGIC[..MAGIC.len() - 1]) {
            Err(RestoreError::NewerFormat)
        } else {
            self.input = BackupInput::OnlyState(backup);
            Ok(head)
        }
    }

    /// Returns the next part of the state, which is empty after the end.
    fn next_part(&mut self) -> Result<Vec<u8>, RestoreError> {
        let releases = self.data_dir.join("releases");
        let mut revocations = Vec::new();
        match std::mem::replace(&mut self.input, BackupInput::Ended) {
            BackupInput::Unread(backup) => return self.first_part(backup),
            BackupInput::Ended => return Ok(Vec::new()),
            BackupInput::OnlyState(input) => {
                let mut part = Vec::new();
                input.take(64 << 10).read_to_end(&mut part).map_err(FrameError::Input)?;
                if !part.is_empty() {
                    self.input = BackupInput::OnlyState(input);
                    return Ok(part);
                }
            }
            BackupInput::Frames(mut frames) => {
                let mut versions = VersionWriter::new(&RealVfs::shared(), &releases);
                loop {
                    match frames.next()? {
                        (FrameKind::State, part) if part.is_empty() => {}
                        (FrameKind::State, part) => {
                            self.input = BackupInput::Frames(frames);
                            return Ok(part);
                        }
                        (FrameKind::Revocations, content) => revocations = content,
                        (FrameKind::Releases, batch) => unpack(&mut versions, &batch)?,
                        (FrameKind::End, _) => break,
                    }
                }
            }
        }

        if let Some(from) = &self.options.releases {
            let copied = copy_versions(&RealVfs::shared(), from, &releases);
            if copied.map_err(|error| RestoreError::Releases(error.message))? == 0 {
                return Err(RestoreError::Releases(format!("{} has no versions", from.display())));
            }
        }
        restored::write(&RealVfs, self.data_dir, &revocations)?;
        Ok(Vec::new())
    }
}

impl Read for StateReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.position() == self.pending.get_ref().len() as u64 {
            match self.next_part() {
                Ok(part) => self.pending = io::Cursor::new(part),
                Err(failure) => {
                    self.failure = Some(failure);
                    return Err(io::ErrorKind::Other.into());
                }
            }
        }
        self.pending.read(buffer)
    }
}

fn unpack(versions: &mut VersionWriter, batch: &[u8]) -> Result<(), RestoreError> {
    let parts: Vec<VersionPart> =
        Bincode::decode(batch).map_err(|_| RestoreError::Damaged("a release cannot be decoded"))?;
    let written = parts.into_iter().try_for_each(|part| versions.write(part));
    written.map_err(|error| RestoreError::Releases(error.message))
}

impl From<FrameError> for RestoreError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Input(error) => Self::State(SnapshotError::Input(error).into()),
            FrameError::Damaged(what) => Self::Damaged(what),
        }
    }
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

/// Returns the versions whose files [`restore`] has not put into `data_dir`, each with the name of
/// its release. Blocks the thread.
pub fn unrestored_versions(data_dir: &Path) -> Result<Vec<(String, u64)>, RestoreError> {
    let records =
        staged_releases(&data_dir.join("state")).map_err(|e| RestoreError::State(e.into()))?;
    Ok(missing_versions(records, &data_dir.join("releases")))
}

/// Returns the published versions of `records` that the repositories below `root` lack.
pub(super) fn missing_versions(records: Vec<ReleaseRecord>, root: &Path) -> Vec<(String, u64)> {
    let mut missing = Vec::new();
    for record in records {
        for (number, version) in record.versions {
            let is_held =
                RealVfs.metadata(&root.join(&record.name).join(installed(number))).is_ok();
            if version.is_committed && !is_held {
                missing.push((record.name.clone(), number));
            }
        }
    }
    missing
}
