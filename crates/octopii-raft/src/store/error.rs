//! Tells damage from the other errors of fjall.

use std::io;
use std::path::Path;

use super::damaged;

pub(super) fn convert(error: impl Into<fjall::Error>) -> io::Error {
    use io::ErrorKind::{AlreadyExists, NotFound, UnexpectedEof};
    match error.into() {
        fjall::Error::Io(e) | fjall::Error::Storage(lsm_tree::Error::Io(e)) => match e.kind() {
            AlreadyExists | NotFound | UnexpectedEof => {
                damaged(format!("its files are incomplete ({e})"))
            }
            _ => e,
        },
        fjall::Error::Locked => {
            io::Error::new(io::ErrorKind::WouldBlock, "another node uses the store")
        }
        fjall::Error::Poisoned => {
            io::Error::other("a write to the store has failed: check the disk and its free space")
        }
        fjall::Error::Storage(lsm_tree::Error::ChecksumMismatch { .. }) => {
            damaged("a checksum does not match")
        }
        other => damaged(format!("its files cannot be decoded ({other})")),
    }
}

pub(super) fn mismatch(path: &Path) -> io::Error {
    damaged(format!("the checksum of {} does not match", path.display()))
}
