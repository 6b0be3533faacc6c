//! Starts a new cluster from a backup, or from the survivor of a lost majority. All functions block
//! the thread, and consensus must not run on their directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use octopii_transport::{Address, NodeId};
use octopii_vfs::internal::{create_dir_all_durable, describe_content};
use octopii_vfs::{OpenMode, Vfs};
use octopii_wal::WriteAheadLog;

use crate::error::{SnapshotError, StartError};
use crate::log::new_cluster;
use crate::snapshot::checkpoint::{BackupMark, record_path};
use crate::snapshot::file;
use crate::snapshot::header::{SnapshotHeader, has_magic};
use crate::snapshot::store::{path_of, position, read_meta};
use crate::snapshot::stream::read_entry;

/// Returns the file that exists until a restore has succeeded. A new node refuses to start with it.
fn unfinished(state_dir: &Path) -> PathBuf {
    state_dir.join("backup.tmp")
}

pub(crate) fn staged(state_dir: &Path) -> PathBuf {
    state_dir.join("backup")
}

/// Returns the file that exists while the state of a node has diverged.
pub(crate) fn divergence_marker(state_dir: &Path) -> PathBuf {
    state_dir.join("diverged")
}

/// Returns the path of the marker that exists while this node is in a dispute.
pub(crate) fn dispute_marker(state_dir: &Path) -> PathBuf {
    state_dir.join("disputed")
}

/// Returns the file with which the operator requests a repair. The repair removes it.
pub(crate) fn repair_request(state_dir: &Path) -> PathBuf {
    state_dir.join("repair")
}

/// Withdraws the request for a repair. After a recovery, no member is left to serve one.
pub fn cancel_repair(vfs: &dyn Vfs, state_dir: &Path) -> Result<(), StartError> {
    Ok(remove_durably(vfs, state_dir, &repair_request(state_dir))?)
}

pub(crate) fn has_marker(vfs: &dyn Vfs, marker: &Path) -> io::Result<bool> {
    match vfs.metadata(marker) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Removes a file of `state_dir`, if it exists.
pub(crate) fn remove_durably(vfs: &dyn Vfs, state_dir: &Path, path: &Path) -> io::Result<()> {
    match vfs.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| vfs.sync_dir(state_dir)),
    }
}

/// Copies a [backup](crate::Consensus::backup) into the empty `state_dir` of a new node, verifies
/// it, and returns its revision. Refuses any other file after its first bytes. Call
/// [`adopt_backup`] before consensus starts.
pub fn stage_backup(
    vfs: &dyn Vfs,
    state_dir: &Path,
    backup: &mut dyn Read,
) -> Result<u64, SnapshotError> {
    let temporary = unfinished(state_dir);
    let io = |source| SnapshotError::Io { path: temporary.clone(), source };
    let mut read = |len| {
        let mut part = Vec::new();
        backup.take(len).read_to_end(&mut part).map(|_| part).map_err(SnapshotError::Input)
    };
    create_dir_all_durable(vfs, state_dir).map_err(io)?;
    // If the file of an earlier attempt cannot be removed, creating it fails.
    let _ = vfs.remove_file(&temporary);
    let file = vfs.open(&temporary, OpenMode::CreateNew).map_err(io)?;
    let mut copy = || {
        let mut part = read(4096)?;
        let mut at = 0;
        check_head(&part)?;
        while !part.is_empty() {
            file.write_all_at(&part, at).map_err(io)?;
            at += part.len() as u64;
            part = read(1 << 20)?;
        }
        file.sync_data().map_err(io)
    };
    let verified = copy().and_then(|()| file::open(vfs, &temporary));
    // The first error is the cause.
    let revision = verified.inspect_err(|_| drop(file.set_len(0)))?.header.revision;
    vfs.rename(&temporary, &staged(state_dir))
        .and_then(|()| vfs.sync_dir(state_dir))
        .map_err(io)?;
    Ok(revision)
}

/// Turns a successful [`stage_backup`] into an unfinished one.
pub fn unstage_backup(vfs: &dyn Vfs, state_dir: &Path) -> Result<(), StartError> {
    vfs.rename(&staged(state_dir), &unfinished(state_dir))?;
    Ok(vfs.sync_dir(state_dir)?)
}

/// Returns whether the next start adopts a backup.
pub fn has_staged_backup(vfs: &dyn Vfs, state_dir: &Path) -> bool {
    vfs.metadata(&staged(state_dir)).is_ok()
}

/// Returns the mark of the backup that [`stage_backup`] has put into `state_dir`. Returns `None`
/// for a state machine in memory, because its backup format has no mark.
pub fn staged_backup_mark(
    vfs: &dyn Vfs,
    state_dir: &Path,
) -> Result<Option<BackupMark>, SnapshotError> {
    let mut backup = file::open(vfs, &staged(state_dir))?;
    if !backup.header.is_store {
        return Ok(None);
    }
    let mut last_key = None;
    while let Some((key, _)) = read_entry(&mut backup.payload).map_err(SnapshotError::Input)? {
        last_key = Some(key);
    }
    let mut marks = [BackupMark::Disputed, BackupMark::Diverged].into_iter();
    Ok(Some(marks.find(|mark| mark.key() == last_key).unwrap_or(BackupMark::Unmarked)))
}

/// Checks the first bytes of a backup.
fn check_head(head: &[u8]) -> Result<(), SnapshotError> {
    let path = Path::new("in the backup");
    if !has_magic(head) {
        let unknown = SnapshotError::Damaged {
            path: path.to_owned(),
            what: "it does not begin like a backup, so the file may be encrypted, or may not be a \
                   backup at all",
        };
        return Err(describe_content(head).map_or(unknown, SnapshotError::NotABackup));
    }
    match SnapshotHeader::read(path, &mut &head[..]) {
        Err(error @ SnapshotError::Version { .. }) => Err(error),
        // The header can be longer than `head`. The checksum of the whole file covers it.
        _ => Ok(()),
    }
}

/// Makes a staged backup the state of a new cluster. Does nothing if there is none.
///
/// `addr` is the address of this node, if it is the only initial member. A backup requires that.
pub fn adopt_backup(
    wal: &WriteAheadLog,
    vfs: &dyn Vfs,
    state_dir: &Path,
    addr: Option<&Address>,
) -> Result<(), StartError> {
    let path = staged(state_dir);
    let meta = match read_meta(vfs, &path) {
        Err(SnapshotError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            return Ok(());
        }
        meta => meta?,
    };
    let message = "a restored node must start as the only member (--member ID=ADDRESS); the other \
                   nodes join later";
    new_cluster::request(wal, addr.ok_or_else(|| StartError::Config(message.to_owned()))?, None)?;
    let moved =
        vfs.rename(&path, &path_of(state_dir, &meta)).and_then(|()| vfs.sync_dir(state_dir));
    Ok(moved.map_err(|source| SnapshotError::Io { path, source })?)
}

/// State of a member after the loss of its cluster's majority.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survivor {
    /// Last entry of its log. The cluster may have acknowledged later ones.
    pub last_log: Option<u64>,
    /// Members of the cluster, with this one.
    pub members: BTreeMap<NodeId, Address>,
    /// Those of them that vote.
    pub voters: BTreeSet<NodeId>,
    /// A member of an earlier cluster that has called this node; see [`StartError::SecondCluster`].
    pub earlier_member: Option<NodeId>,
    /// Whether its state has diverged from that of the majority. A recovery makes that state the
    /// cluster's.
    pub is_diverged: bool,
    /// Whether its state differs from that of another member, and no majority has decided between
    /// them.
    pub is_disputed: bool,
}

impl Survivor {
    /// Reads the state from the disk.
    pub fn read(wal: &WriteAheadLog, vfs: &dyn Vfs, state_dir: &Path) -> Result<Self, StartError> {
        let (last_log, mut membership) = new_cluster::read_end(wal)?;
        if membership.is_none() && last_log.is_some() {
            let paths =
                vfs.read_dir(state_dir)?.into_iter().map(|entry| state_dir.join(entry.name));
            let newest = paths
                .filter(|path| position(path).is_some())
                .max()
                .unwrap_or_else(|| record_path(state_dir));
            membership = Some(read_meta(vfs, &newest)?.last_membership.membership().clone());
        }
        let members = membership.iter().flat_map(|membership| membership.nodes());
        let members = members.map(|(id, member)| (*id, member.addr.clone())).collect();
        let voters = membership.iter().flat_map(|membership| membership.voter_ids()).collect();
        let earlier_member = new_cluster::earlier_member(wal)?;
        let is_diverged = has_marker(vfs, &divergence_marker(state_dir))?;
        let is_disputed = has_marker(vfs, &dispute_marker(state_dir))?;
        Ok(Self { last_log, members, voters, earlier_member, is_diverged, is_disputed })
    }

    /// Makes the node the only member of a new cluster at its next start, with the address `addr`.
    ///
    /// The log gets a new incarnation. If old members return, they and this node therefore refuse
    /// each other.
    pub fn form_new_cluster(wal: &WriteAheadLog, addr: &Address) -> Result<(), StartError> {
        Ok(new_cluster::request(wal, addr, Some(rand::random()))?)
    }
}
