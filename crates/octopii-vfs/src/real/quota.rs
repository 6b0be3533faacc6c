//! The quotas that `statfs` does not show: those of users, groups and btrfs subvolumes.
//!
//! `statfs` itself shows project quotas, and those of ZFS datasets. Only hard limits count, because
//! writes beyond a soft limit succeed during its grace period.
//!
//! This module cannot see the following limits, so a write can fail although it reports free space:
//!
//! - the quota of a user or group on NFS or ZFS, in a container, or under a `SystemCallFilter`,
//! - the limit of a parent qgroup on btrfs,
//! - a soft limit after its grace period has expired.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::quota::{Dqblk, QuotaType, quotactl_get};
use rustix::fs::{Mode, StatFs, major, minor};
use rustix::process::{getegid, geteuid};
use rustix::thread::{SecureComputingMode, secure_computing_mode};

use super::space::Room;
use crate::descriptors::lacks_descriptors;

pub(super) const BTRFS: u32 = 0x9123_683e;

/// Unit of the limits in a [`Dqblk`], in bytes.
const QUOTA_BLOCK: u64 = 1024;

/// Returns what the quotas leave for new files in `path`. `disk` describes its file system.
pub(super) fn room(path: &Path, disk: &StatFs) -> io::Result<Room> {
    let room =
        if disk.f_type as u32 == BTRFS { room_of_subvolume(path) } else { room_of_owner(path) };
    match room {
        Err(error) if lacks_descriptors(&error) => Err(error),
        // Most disks have no quota, and a container can hide the files that describe one.
        room => Ok(room.unwrap_or(Room::UNLIMITED)),
    }
}

fn room_of_owner(path: &Path) -> io::Result<Room> {
    // The usual filter of systemd kills a process that calls `quotactl`.
    if secure_computing_mode()? != SecureComputingMode::Disabled {
        return Ok(Room::UNLIMITED);
    }

    let dir = fs::metadata(path)?;
    let number = format!("{}:{}", major(dir.dev()), minor(dir.dev()));
    let in_sysfs = fs::read_link(Path::new("/sys/dev/block").join(number))?;
    let device = Path::new("/dev").join(in_sysfs.file_name().unwrap_or_default());
    let inherits_group = dir.mode() & Mode::SGID.bits() != 0;
    let group = if inherits_group { dir.gid() } else { getegid().as_raw() };

    // The call fails for a kind of quota that is turned off.
    let ask = |kind, id: u32| {
        quotactl_get(kind, &device, id.cast_signed()).map_or(Room::UNLIMITED, room_within)
    };
    Ok(ask(QuotaType::USRQUOTA, geteuid().as_raw()).min(ask(QuotaType::GRPQUOTA, group)))
}

fn room_within(quota: Dqblk) -> Room {
    let max_bytes = quota.blocks_hard_limit().unwrap_or(0).saturating_mul(QUOTA_BLOCK);
    let max_inodes = quota.inodes_hard_limit().unwrap_or(0);
    Room {
        bytes: left(max_bytes, quota.occupied_space().unwrap_or(0)),
        inodes: left(max_inodes, quota.allocated_inodes().unwrap_or(0)),
    }
}

fn room_of_subvolume(path: &Path) -> io::Result<Room> {
    let qgroup = find_qgroup(Path::new("/sys/fs/btrfs"), rustix::fs::statvfs(path)?.f_fsid)?;
    Ok(Room { bytes: free_bytes_of(&qgroup)?, ..Room::UNLIMITED })
}

/// Returns the directory in `sysfs` with the quota group of a subvolume.
///
/// btrfs makes the `fsid` of a subvolume from the two halves of its UUID and from the id of the
/// subvolume, with XOR. Unlike an `ioctl`, that needs no `unsafe` code.
fn find_qgroup(sysfs: &Path, fsid: u64) -> io::Result<PathBuf> {
    for entry in fs::read_dir(sysfs)? {
        let entry = entry?;
        let digits = entry.file_name().to_string_lossy().replace('-', "");
        let Ok(uuid) = u128::from_str_radix(&digits, 16) else { continue };
        let subvolume = (uuid >> 64) as u64 ^ uuid as u64 ^ fsid.rotate_left(32);
        // The UUID of another file system leaves a random number.
        if u32::try_from(subvolume).is_ok() {
            return Ok(entry.path().join(format!("qgroups/0_{subvolume}")));
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

fn free_bytes_of(qgroup: &Path) -> io::Result<u64> {
    let read = |name: &str| {
        fs::read_to_string(qgroup.join(name))?.trim().parse::<u64>().map_err(io::Error::other)
    };
    let max_referenced = read("max_referenced")?;
    let max_exclusive = read("max_exclusive")?;
    if max_referenced == 0 && max_exclusive == 0 {
        return Ok(u64::MAX);
    }

    // Writes since the latest commit of the file system count as reservations.
    let reserved = read("rsv_data")? + read("rsv_meta_prealloc")? + read("rsv_meta_pertrans")?;
    let referenced = left(max_referenced, read("referenced")?.saturating_add(reserved));
    let exclusive = left(max_exclusive, read("exclusive")?.saturating_add(reserved));
    Ok(referenced.min(exclusive))
}

/// Returns what is left of `limit`, where 0 stands for no limit.
fn left(limit: u64, used: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit.saturating_sub(used) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_of_a_subvolume_counts_reservations() {
        let sysfs = tempfile::tempdir().unwrap();
        let qgroup = sysfs.path().join("11111111-2222-2222-4444-444488888888/qgroups/0_256");
        fs::create_dir_all(&qgroup).unwrap();
        for other in ["features", "01234567-0000-0000-0000-000000000000"] {
            fs::create_dir(sysfs.path().join(other)).unwrap();
        }
        assert_eq!(find_qgroup(sysfs.path(), 0xaaaa_abaa_5555_5555).unwrap(), qgroup);

        let set = |name, bytes: u64| fs::write(qgroup.join(name), format!("{bytes}\n")).unwrap();
        set("max_referenced", 0);
        set("max_exclusive", 0);
        set("referenced", 500);
        set("exclusive", 300);
        set("rsv_data", 40);
        set("rsv_meta_prealloc", 2);
        set("rsv_meta_pertrans", 8);
        assert_eq!(free_bytes_of(&qgroup).unwrap(), u64::MAX);
        set("max_referenced", 1000);
        assert_eq!(free_bytes_of(&qgroup).unwrap(), 450);
        set("max_exclusive", 320);
        assert_eq!(free_bytes_of(&qgroup).unwrap(), 0);
    }
}
