//! Why the sender cannot send an entry of its directory.

use std::io;

use crate::{EntryError, FailureReason};

/// Outcome of a listed file that no longer exists.
pub(crate) fn vanished() -> EntryError {
    EntryError::new(FailureReason::Vanished, "was removed before it was sent")
}

/// Failure of an entry that the sender cannot read. After an error of its disk, the receiver
/// removes nothing.
pub(crate) fn unreadable(error: &io::Error) -> EntryError {
    const EIO: i32 = 5;
    let reason = if error.raw_os_error() == Some(EIO) {
        FailureReason::Io
    } else {
        FailureReason::Unreadable
    };
    let mut unreadable = EntryError::new(reason, format!("cannot be read: {error}"));
    unreadable.cause.os_error = error.raw_os_error();
    unreadable
}

/// Failure of a mount point without its disk.
pub(crate) fn missing_disk() -> EntryError {
    EntryError::new(
        FailureReason::Unreadable,
        "its disk is not mounted, so the copy keeps the disk's files: mount the disk, delete \
         them from the copy yourself, or correct /etc/fstab",
    )
}

/// Failure of a file that differs from the manifest.
pub(crate) fn changed() -> EntryError {
    changed_again(false)
}

/// Returns the failure of a file that the sender gives up, because it keeps changing.
pub(crate) fn changed_again(allows_changing: bool) -> EntryError {
    let mut message = "changed while the directory was being sent".to_owned();
    if !allows_changing {
        message += ": `--allow-changing` sends a file even if it changes";
    }
    EntryError::new(FailureReason::Changed, message)
}
