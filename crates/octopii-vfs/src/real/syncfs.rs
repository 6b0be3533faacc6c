//! Decides whether `syncfs` can replace the syncs of single files.
//!
//! The call succeeds on every file system, even where it does nothing. FUSE, for example, does not
//! pass it on.

use std::os::fd::BorrowedFd;
use std::sync::LazyLock;

/// Types of file systems that write everything to their device: ext4, XFS, btrfs and F2FS. tmpfs
/// has no device.
const RELIABLE: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994];

/// First version of Linux that reports all errors. Before 5.8 it hides failed writes of content,
/// and before 5.17 failed commits of the journal.
const FIRST_KERNEL: (u32, u32) = (5, 17);

static RELEASE: LazyLock<String> =
    LazyLock::new(|| rustix::system::uname().release().to_string_lossy().into_owned());

/// Returns false if the file system or the kernel is unknown.
pub(super) fn is_reliable(dir: BorrowedFd<'_>) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|stat| is_known(stat.f_type as u32, &RELEASE))
}

fn is_known(file_system: u32, release: &str) -> bool {
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    let version = numbers.next().flatten().zip(numbers.next().flatten());
    RELIABLE.contains(&file_system) && version.is_some_and(|version| version >= FIRST_KERNEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_file_systems_and_kernels_are_trusted() {
        let (ext4, fuse, nfs, overlay) = (0xef53, 0x6573_5546, 0x6969, 0x794c_7630);
        for release in ["5.17.0", "6.1.0-18-amd64", "10.0-rc1"] {
            assert!(is_known(ext4, release), "{release}");
            assert!(
                ![fuse, nfs, overlay].iter().any(|other| is_known(*other, release)),
                "{release}"
            );
        }
        for release in ["4.19.0", "5.4.0-150-generic", "5.16.20", "6", "", "unknown"] {
            assert!(!is_known(ext4, release), "{release}");
        }
    }
}
