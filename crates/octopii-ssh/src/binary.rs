//! The file of this program, which the command uploads and the host verifies. All functions block.

use std::fs::File;
use std::io::{self, Read};

use octopii::transfer::Digest;
use sha2::{Digest as _, Sha256};

/// The SHA-256 and the size of a file.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    /// The SHA-256 of the content.
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
}

/// Reads a file to its end.
pub fn measure(mut file: File) -> io::Result<Measured> {
    let mut hasher = Sha256::new();
    let mut size = 0;
    let mut piece = vec![0; 256 << 10];
    while let len @ 1.. = file.read(&mut piece)? {
        hasher.update(&piece[..len]);
        size += len as u64;
    }
    Ok(Measured { digest: Digest(hasher.finalize().into()), size })
}

/// Opens this program. On Linux, that works even if its file has been replaced. Elsewhere, the host
/// detects a replacement by the digest.
pub(super) fn open_own_binary() -> io::Result<File> {
    if cfg!(target_os = "linux") {
        File::open("/proc/self/exe")
    } else {
        File::open(std::env::current_exe()?)
    }
}

/// Returns the system of this machine, as `uname -sm` prints it.
pub(super) fn own_system() -> String {
    let system = rustix::system::uname();
    format!("{} {}", system.sysname().to_string_lossy(), system.machine().to_string_lossy())
}
