//! Tells a log from a copy of it, such as one from a backup of files.
//!
//! The log stores the inode and the creation time of its directory, which no copy can keep. It does
//! not store the device, whose number can change at every boot. A snapshot of a whole volume keeps
//! both, so only `consensus/history.rs` can notice one.

use std::io;
use std::path::Path;

use octopii_vfs::Vfs;
use octopii_wal::{Ticket, WriteAheadLog};
use serde::{Deserialize, Serialize};

use crate::log::store::{TOPIC, metadata};
use crate::protocol::wire;

const LOCATION: &str = "location";
/// Whether the node was started from a copy, and has not caught up since.
const IS_COPY: &str = "is-copy";

/// The directory of a log. A part is `None` if the file system does not keep it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct LogLocation {
    inode: Option<u64>,
    /// Seconds and nanoseconds.
    created: Option<(i64, u32)>,
}

impl LogLocation {
    fn of(vfs: &dyn Vfs, dir: &Path) -> io::Result<Self> {
        let opened = vfs.open_dir(dir)?;
        let (_device, inode) = opened.attributes(Path::new(""))?.id;
        let created = opened.created(Path::new(""))?;
        Ok(Self {
            inode: (vfs.is_simulated() || has_stable_inodes(dir)?).then_some(inode),
            created: created.map(|time| (time.seconds, time.nanoseconds)),
        })
    }

    fn differs_from(self, other: Self) -> bool {
        self.inode.zip(other.inode).is_some_and(|(own, other)| own != other)
            || self.created.zip(other.created).is_some_and(|(own, other)| own != other)
    }
}

/// Records the directory of the log, and returns whether the log is a copy that has yet to catch
/// up. A log without a record counts as the original. Blocks.
pub(crate) fn check_for_copy(wal: &WriteAheadLog, vfs: &dyn Vfs) -> io::Result<bool> {
    let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
    let here = LogLocation::of(vfs, wal.dir())?;
    let recorded: Option<LogLocation> = metadata(&topic, LOCATION)?;
    let has_moved = recorded.is_some_and(|recorded| recorded.differs_from(here));
    let is_copy = has_moved || metadata(&topic, IS_COPY)? == Some(true);

    if recorded != Some(here) {
        let mut batch = wal.batch();
        batch.set_metadata(&topic, LOCATION, wire::encode(&here));
        batch.set_metadata(&topic, IS_COPY, wire::encode(&is_copy));
        wal.commit(batch).and_then(Ticket::wait).map_err(io::Error::other)?;
    }
    Ok(is_copy)
}

/// Records that the node has caught up. Durable on return, together with all earlier entries.
pub(crate) async fn mark_original(wal: &WriteAheadLog) -> io::Result<()> {
    let mut batch = wal.batch();
    batch.set_metadata(&wal.topic(TOPIC).map_err(io::Error::other)?, IS_COPY, wire::encode(&false));
    let ticket = wal.commit_async(batch).await.map_err(io::Error::other)?;
    ticket.durable().await.map_err(io::Error::other)
}

#[cfg(target_os = "linux")]
fn has_stable_inodes(dir: &Path) -> io::Result<bool> {
    // FUSE, overlayfs, FAT, exFAT, 9p and two kinds of SMB can number their files anew at a mount.
    const UNSTABLE: [u32; 7] =
        [0x6573_5546, 0x794c_7630, 0x4d44, 0x2011_bab0, 0x0102_1997, 0xff53_4d42, 0xfe53_4d42];
    Ok(!UNSTABLE.contains(&(rustix::fs::statfs(dir)?.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
fn has_stable_inodes(_: &Path) -> io::Result<bool> {
    Ok(true)
}
