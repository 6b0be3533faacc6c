//! Detects a source and a destination that overlap on one machine. Such a transfer would remove or overwrite its own
//! source, or copy its own copy.
//!
//! Paths prove nothing, because links, mounts and containers give a directory many of them. The sender therefore
//! states *marks* of its directory and of those above it, and the receiver compares them with its own.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use octopii_vfs::{Attributes, RealVfs, Vfs, read_file};

use super::protocol::{MAX_MARKS, SourcePlace};
use crate::{Digest, FailureCode, TransferError, display_path};

/// Mark of a directory that cannot be opened. It matches no other one.
const UNKNOWN: u64 = 0;

/// What the receiver knows about the place of the source. The default is for a sender that does not state it.
#[derive(Debug, Default)]
pub(crate) struct Overlap {
    source: Option<u64>,
    /// Path of the destination below the source, if it is there.
    inside: Option<PathBuf>,
}

impl Overlap {
    /// Fails if the source lies in the destination at `path`, or is certain to contain it. Blocks.
    pub(crate) fn check(vfs: &dyn Vfs, path: &Path, place: &SourcePlace) -> Result<Self, TransferError> {
        let (own, source) = (marks(vfs, path), place.marks.first().copied().filter(|it| *it != UNKNOWN));
        if own.first().is_some_and(|own| *own != UNKNOWN && place.marks.contains(own)) {
            return Err(refusal(
                "the source is the destination, or lies inside it: choose another destination",
            ));
        }
        let above = path.ancestors().zip(own).find(|(_, mark)| Some(*mark) == source);
        match above.and_then(|(above, _)| path.strip_prefix(above).ok()) {
            Some(inside) if !place.is_filtered => Err(lies_inside(inside)),
            inside => Ok(Self { source, inside: inside.map(Path::to_owned) }),
        }
    }

    /// Fails if the directory at `path` in the source is the destination.
    pub(crate) fn check_listed(&self, path: &Path) -> Result<(), TransferError> {
        if self.inside.as_deref() == Some(path) { Err(lies_inside(path)) } else { Ok(()) }
    }

    /// Returns whether this directory is the source. After a bind mount, the directories above the source do not
    /// show that it lies in the destination.
    pub(crate) fn is_source(&self, dir: &Attributes) -> bool {
        self.source.is_some_and(|source| source == mark(dir))
    }
}

/// Returns the marks of the directory at `path` and of those above it. `path` has no symbolic links. Blocks.
pub(crate) fn marks(vfs: &dyn Vfs, path: &Path) -> Vec<u64> {
    let found = |dir| vfs.open_dir(dir).and_then(|dir| dir.attributes(Path::new("")));
    // Simulated machines share one kernel, and have the same inode numbers.
    let most = if vfs.is_simulated() { 0 } else { MAX_MARKS };
    path.ancestors().take(most).map(|dir| found(dir).map_or(UNKNOWN, |found| mark(&found))).collect()
}

/// Device and inode repeat on other machines, above all on cloned ones. Linux has a random id for each boot, which
/// its containers share. Elsewhere, the time of the directory tells machines apart.
fn mark(dir: &Attributes) -> u64 {
    static BOOT: LazyLock<Option<Vec<u8>>> =
        LazyLock::new(|| read_file(&RealVfs, Path::new("/proc/sys/kernel/random/boot_id"), 1024).ok());
    let time = [dir.modified.seconds, dir.modified.nanoseconds.into()].map(i64::to_le_bytes);
    let machine = BOOT.as_deref().unwrap_or(time.as_flattened());
    let digest = Digest::of(&[machine, &dir.id.0.to_le_bytes(), &dir.id.1.to_le_bytes()].concat());
    u64::from_le_bytes(std::array::from_fn(|at| digest.0[at]))
}

fn lies_inside(path: &Path) -> TransferError {
    let path = display_path(path);
    refusal(&format!(
        "the destination is {path} inside the source: exclude it, or choose another destination"
    ))
}

fn refusal(why: &str) -> TransferError {
    TransferError::unacceptable(FailureCode::Rejected, format!("both sides are on one machine, and {why}"))
}
