//! Detects a source and a destination that overlap on one machine. Such a transfer would remove or
//! overwrite its own source, or copy its own copy.
//!
//! Paths prove nothing, because links, mounts and containers give a directory many of them. The
//! sender therefore states *marks* of its directory and of those above it, and the receiver
//! compares them with its own. It answers with the mark of the destination, which the sender looks
//! for among the directories that it lists. Unless the transfer removes entries, that directory is
//! only left out.
//!
//! The receiver does the check, so that one check serves every route.
//!
//! With exclude patterns, a destination inside the source may show only partway through the
//! listing. A `get` over several ssh connections checks the sources of each connection separately.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use octopii_vfs::internal::read_file;
use octopii_vfs::{Attributes, DirHandle, EntryKind, RealVfs, Vfs};

use super::protocol::{GreetingMessage, MAX_MARKS};
use crate::{Digest, Exclude, FailureCode, TransferError, TransferPlan, display_path};

/// Mark of a directory that cannot be opened. It matches no other one.
pub(crate) const UNKNOWN: u64 = 0;

const IN_DESTINATION: &str =
    "the source is the destination, or lies inside it: choose another destination";

/// What the receiver knows about the place of the source.
#[derive(Debug, Default)]
pub(crate) struct SourceOverlap {
    source: Option<u64>,
    /// Path of the destination below the source, if it is there.
    inside: Option<PathBuf>,
    /// Mark of a directory that the sender must not list.
    pub(crate) destination: u64,
}

impl SourceOverlap {
    /// Fails if a source lies in the destination at `path`, or is certain to contain it. Blocks.
    pub(crate) fn check(
        vfs: &dyn Vfs,
        path: &Path,
        place: &GreetingMessage,
    ) -> Result<Self, TransferError> {
        let own = marks(vfs, path);
        let source = place.marks.first().copied().filter(|it| *it != UNKNOWN);
        if own.first().is_some_and(|own| *own != UNKNOWN && place.marks.contains(own)) {
            return Err(refusal(IN_DESTINATION));
        }
        let below = |sources: &[u64]| {
            let above =
                path.ancestors().zip(&own).find(|(_, it)| **it != UNKNOWN && sources.contains(it));
            above.and_then(|(above, _)| path.strip_prefix(above).ok())
        };
        if let Some(inside) = below(&place.whole) {
            return Err(lies_inside(inside));
        }
        // In a dry run, the destination can be missing. Without patterns, the directory above it
        // shows the overlap too.
        let is_whole = source.is_some_and(|source| place.whole.contains(&source));
        let destination =
            own.iter().copied().find(|it| *it != UNKNOWN || !is_whole).unwrap_or(UNKNOWN);
        Ok(Self { source, inside: below(source.as_slice()).map(Path::to_owned), destination })
    }

    /// Like [`check`](Self::check), for a receiver that allows every overlap. It still never
    /// removes the source.
    pub(crate) fn allowed(vfs: &dyn Vfs, path: &Path, place: &GreetingMessage) -> Self {
        let own = marks(vfs, path);
        let source = place.marks.first().copied().filter(|it| *it != UNKNOWN);
        let above = path.ancestors().zip(&own).find(|(_, it)| Some(**it) == source);
        let inside = above.and_then(|(above, _)| path.strip_prefix(above).ok()).map(Path::to_owned);
        // Where the receiver cannot leave the destination out, the sender must stop at it.
        let destination = match own.first() {
            Some(mark) if inside.is_none() => *mark,
            _ => UNKNOWN,
        };
        Self { source, inside, destination }
    }

    /// Fails if the directory at `path` in the source is the destination.
    pub(crate) fn check_listed(&self, path: &Path) -> Result<(), TransferError> {
        if self.inside.as_deref() == Some(path) { Err(lies_inside(path)) } else { Ok(()) }
    }

    /// Returns whether `dir` is the source. After a bind mount, the directories above the source
    /// do not show that it lies in the destination.
    pub(crate) fn is_source(&self, dir: &Attributes) -> bool {
        self.source.is_some_and(|source| source == mark(dir))
    }
}

/// Returns the greeting of the sender of `source`, which proposes this `name` for its copy. Blocks.
pub(crate) fn greet(
    vfs: &dyn Vfs,
    source: &Path,
    name: &Path,
    plan: &TransferPlan,
) -> GreetingMessage {
    let reader = MarkReader::new(vfs);
    let own = reader.with_ancestors(source);
    let own_whole = if plan.exclude == Exclude::default() { own.first().copied() } else { None };
    let others = plan.all_sources.iter().filter(|(_, is_whole)| *is_whole);
    let whole = own_whole.into_iter().chain(others.filter_map(|(path, _)| reader.at(path)));
    let further = namesakes(source, name, plan).into_iter().filter_map(|dir| mark_at(vfs, dir));
    let marks: Vec<_> = own.into_iter().chain(further).take(MAX_MARKS).collect();
    let whole =
        if plan.delete { whole.take(MAX_MARKS - marks.len()).collect() } else { Vec::new() };
    let sends_digests = plan.exclude.protected().is_ok();
    let reports_corrections = plan.on_corrected.is_some();
    GreetingMessage { reports_corrections, sends_digests, can_describe_source: true, marks, whole }
}

/// Fails if the receiver has chosen another `name` than the greeting assumed, and its directory with
/// the mark `destination` contains another source of the command. Blocks.
pub(crate) fn check_renamed(
    vfs: &dyn Vfs,
    source: &Path,
    name: &Path,
    plan: &TransferPlan,
    destination: u64,
) -> Result<(), TransferError> {
    let is_destination = |dir| mark_at(vfs, dir) == Some(destination);
    if namesakes(source, name, plan).into_iter().any(is_destination) {
        return Err(refusal(IN_DESTINATION));
    }
    Ok(())
}

/// Returns the directories with this `name` that are or contain another source of the command.
fn namesakes<'a>(source: &Path, name: &Path, plan: &'a TransferPlan) -> BTreeSet<&'a Path> {
    // Comparing bytes is far faster than parsing each of thousands of paths.
    let has_name = |path: &&PathBuf| {
        let mut parts = path.as_os_str().as_bytes().split(|byte| *byte == b'/');
        parts.any(|part| part == name.as_os_str().as_bytes())
    };
    let others = plan.all_sources.iter().map(|(path, _)| path).filter(has_name);
    // The greeting has the directories above the source already. A mark that appears twice would
    // tell the caller of a fetch that it has guessed a name above the share.
    let above = others.flat_map(|path| path.ancestors()).filter(|dir| !source.starts_with(dir));
    above.filter(|dir| dir.file_name() == Some(name.as_os_str())).collect()
}

/// Returns the marks of the directory at `path` and of those above it. `path` has no symbolic
/// links.
pub(crate) fn marks(vfs: &dyn Vfs, path: &Path) -> Vec<u64> {
    MarkReader::new(vfs).with_ancestors(path)
}

/// Reads the marks of many directories through one handle, which costs less than opening each.
struct MarkReader<'a> {
    vfs: &'a dyn Vfs,
    /// The directory `/`.
    top: Option<DirHandle>,
}

impl<'a> MarkReader<'a> {
    fn new(vfs: &'a dyn Vfs) -> Self {
        let top = if vfs.is_simulated() { None } else { vfs.open_dir(Path::new("/")).ok() };
        Self { vfs, top }
    }

    fn with_ancestors(&self, path: &Path) -> Vec<u64> {
        let above = path.ancestors().skip(1).map(|dir| self.at(dir));
        let all = std::iter::once(mark_at(self.vfs, path)).chain(above);
        all.take(MAX_MARKS).map(|mark| mark.unwrap_or(UNKNOWN)).collect()
    }

    fn at(&self, dir: &Path) -> Option<u64> {
        let below_top = self.top.as_ref().zip(dir.strip_prefix("/").ok());
        match below_top.and_then(|(top, path)| top.attributes(path).ok()) {
            Some(found) if found.kind == EntryKind::Directory => Some(mark(&found)),
            Some(found) if found.kind == EntryKind::File => None,
            // The handle follows no link.
            _ => mark_at(self.vfs, dir),
        }
    }
}

fn mark_at(vfs: &dyn Vfs, dir: &Path) -> Option<u64> {
    // Simulated machines share one kernel, and have the same inode numbers.
    let dir = (!vfs.is_simulated()).then(|| vfs.open_dir(dir))?;
    dir.and_then(|dir| dir.attributes(Path::new(""))).ok().map(|found| mark(&found))
}

/// Device and inode repeat on other machines, above all on cloned ones. Linux has a random id for
/// each boot, which its containers share. Elsewhere, the time of the directory tells machines
/// apart.
pub(crate) fn mark(dir: &Attributes) -> u64 {
    static BOOT: LazyLock<Option<Vec<u8>>> = LazyLock::new(|| {
        read_file(&RealVfs, Path::new("/proc/sys/kernel/random/boot_id"), 1024).ok()
    });
    let time = [dir.modified.seconds, dir.modified.nanoseconds.into()].map(i64::to_le_bytes);
    let machine = BOOT.as_deref().unwrap_or(time.as_flattened());
    let digest = Digest::of(&[machine, &dir.id.0.to_le_bytes(), &dir.id.1.to_le_bytes()].concat());
    u64::from_le_bytes(std::array::from_fn(|at| digest.0[at]))
}

pub(crate) fn lies_inside(path: &Path) -> TransferError {
    let path = display_path(path);
    refusal(&format!(
        "the destination is inside the source, at {path}: exclude that directory, or choose \
         another destination"
    ))
}

pub(crate) fn leads_into_destination(link: &Path) -> TransferError {
    let link = display_path(link);
    refusal(&format!(
        "the symlink {link} leads into the destination: exclude the symlink, or choose another \
         destination"
    ))
}

fn refusal(why: &str) -> TransferError {
    TransferError::unacceptable(
        FailureCode::Rejected,
        format!("both sides are on one machine, and {why}"),
    )
}
