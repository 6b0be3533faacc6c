//! The mounts of this machine, as far as they show that a disk is missing.
//!
//! A missing disk leaves an empty directory, which looks as if its files had been deleted. Only
//! Linux has the table of mounts that this module reads. Elsewhere, no disk counts as missing.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::Vfs;
use crate::internal::read_file;

const MOUNT_TABLE: &str = "/proc/self/mountinfo";
const FSTAB: &str = "/etc/fstab";

/// Maximum size of both files, in bytes.
const MAX_TABLE: u64 = 64 << 20;
/// Maximum number of mounts in a history. The kernel allows as many at once by default.
const MAX_SEEN: usize = 100_000;

/// A line of the table of mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    disk: MountedDisk,
    /// Also differs for a bind mount of another directory of the same disk.
    line: Vec<u8>,
}

/// What stays equal when a disk is mounted again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MountedDisk {
    point: PathBuf,
    /// Such as `/dev/sdb1` or `server:/export`.
    source: Vec<u8>,
}

/// The mounts that were seen in and above some directories. All paths are absolute and have no
/// symbolic links. All methods block.
#[derive(Debug, Default)]
pub struct MountHistory(Mutex<BTreeSet<MountedDisk>>);

impl Mount {
    /// Returns the mount point.
    pub fn point(&self) -> &Path {
        &self.disk.point
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = unescape(fields.nth(4)?);
        // A dash ends the optional fields. The type and the source follow.
        let source = fields.skip_while(|field| *field != b"-").nth(2)?.to_vec();
        Some(Self { disk: MountedDisk { point, source }, line: line.to_vec() })
    }
}

impl MountHistory {
    /// Returns the current mounts in and above `dir`, and remembers them.
    pub fn observe(&self, vfs: &dyn Vfs, dir: &Path) -> io::Result<Vec<Mount>> {
        let mut mounts = read_mounts(vfs)?;
        mounts.retain(|mount| concerns(mount.point(), dir));

        let mut seen = self.0.lock();
        for Mount { disk, .. } in &mounts {
            if seen.len() >= MAX_SEEN && !seen.contains(disk) {
                return Err(io::Error::other(
                    "too many different file systems were mounted in it: start the watch again",
                ));
            }
            seen.insert(disk.clone());
        }
        Ok(mounts)
    }

    /// Returns the mount points in and above `dir` that no longer have a disk which they once had.
    pub fn missing(&self, vfs: &dyn Vfs, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let now = BTreeSet::from_iter(self.observe(vfs, dir)?.into_iter().map(|mount| mount.disk));
        let seen = self.0.lock();
        let missing = seen.difference(&now).filter(|disk| concerns(&disk.point, dir));
        Ok(missing.map(|disk| disk.point.clone()).collect())
    }
}

/// Returns the mount points in and above `dir` that `/etc/fstab` lists, and on which nothing is
/// mounted. Blocks.
pub fn unmounted_in_fstab(vfs: &dyn Vfs, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let fstab = read_table(vfs, FSTAB)?;
    let mut points = Vec::from_iter(fstab.split(|byte| *byte == b'\n').filter_map(point_in_fstab));
    points.retain(|point| concerns(point, dir) && point.parent().is_some());
    if points.is_empty() {
        return Ok(points);
    }

    let mounts = read_mounts(vfs)?;
    // Without a table, every disk would seem to be missing.
    if mounts.is_empty() {
        return Ok(Vec::new());
    }
    points.retain(|point| !mounts.iter().any(|mount| mount.point() == point));
    Ok(points)
}

/// Returns whether a mount at `point` can hold files of `dir`.
fn concerns(point: &Path, dir: &Path) -> bool {
    point.starts_with(dir) || dir.starts_with(point)
}

fn read_mounts(vfs: &dyn Vfs) -> io::Result<Vec<Mount>> {
    let table = read_table(vfs, MOUNT_TABLE)?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
}

/// Returns nothing if the machine lacks the file, or a sandbox hides it.
fn read_table(vfs: &dyn Vfs, path: &str) -> io::Result<Vec<u8>> {
    use io::ErrorKind::{NotFound, PermissionDenied};
    match read_file(vfs, Path::new(path), MAX_TABLE) {
        Err(e) if matches!(e.kind(), NotFound | PermissionDenied) => Ok(Vec::new()),
        table => table.map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}"))),
    }
}

fn point_in_fstab(line: &[u8]) -> Option<PathBuf> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    if fields.next()?.starts_with(b"#") {
        return None;
    }
    fields.next().map(unescape)
}

/// Decodes a path in which `\040` stands for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let octal = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok();
    let mut path = Vec::new();
    while let Some((first, rest)) = field.split_first() {
        if *first == b'\\'
            && let Some(byte) = rest.get(..3).and_then(octal)
        {
            path.push(byte);
            field = &rest[3..];
        } else {
            path.push(*first);
            field = rest;
        }
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_tables_name_their_mount_points() {
        let line =
            br"36 35 98:0 / /mnt/My\040Disk rw,noatime shared:1 master:2 - ext4 /dev/sdb1 rw";
        let mount = Mount::parse(line).unwrap();
        assert_eq!(mount.point(), Path::new("/mnt/My Disk"));
        assert_eq!(mount.disk.source, b"/dev/sdb1");
        assert_eq!(Mount::parse(b""), None);

        let point = |line: &str| point_in_fstab(line.as_bytes());
        assert_eq!(point("  UUID=1\t /mnt/a\\040b\\x  ext4"), Some(r"/mnt/a b\x".into()));
        assert_eq!([point("# /dev/sdb1 /mnt"), point(" "), point("alone")], [None, None, None]);
    }
}
