//! Notices that peers have got different content for one file. Each transfer reads the file anew.

use std::io;
use std::path::Path;

use octopii_sha256::internal::Sha256;
use octopii_transfer::Digest;
use octopii_vfs::{OpenMode, Vfs};

/// The contents that the peers have received for one file, each with its size.
#[derive(Clone, Default)]
pub(super) struct SentVersions(Vec<(u64, Digest)>);

impl SentVersions {
    pub(super) fn add(&mut self, size: u64, digest: Digest) {
        let version = (size, digest);
        if !self.0.contains(&version) {
            self.0.push(version);
        }
    }

    pub(super) fn differ(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns whether the file at `path` has only grown, like a log: it begins with every version.
    /// Blocks.
    pub(super) fn are_prefixes_of(mut self, vfs: &dyn Vfs, path: &Path) -> io::Result<bool> {
        self.0.sort_by_key(|(size, _)| *size);
        let file = vfs.open(path, OpenMode::Read)?;
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; 1 << 20];
        let mut offset = 0;
        for (size, digest) in self.0 {
            while offset < size {
                let len = (size - offset).min(buffer.len() as u64);
                let block = &mut buffer[..len as usize];
                file.read_exact_at(block, offset)?;
                hasher.update(block);
                offset += len;
            }
            if Digest(hasher.digest()) != digest {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
