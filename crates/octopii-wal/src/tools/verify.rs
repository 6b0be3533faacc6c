//! Verification of all checksums of a log.

use std::path::Path;
use std::sync::Arc;

use octopii_vfs::Vfs;

use crate::commit::footers::read_slots;
use crate::error::{Damage, OpenError};
use crate::format::run::Slots;
use crate::format::segment::SegmentHeader;
use crate::recovery::replay::{ReplayedSegment, damaged, replay};
use crate::recovery::scan::SegmentFile;
use crate::recovery::{Tail, footer, in_parallel, threads};
use crate::tools::inspect::{inspect, open_all, settled};

/// Result of [`verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    /// Number of verified segments.
    pub segments: u64,
    /// Number of frames with valid checksums.
    pub frames: u64,
    /// Number of their entries, without entries that were removed in the same segment.
    pub entries: u64,
    /// Size of the frames in bytes.
    pub bytes: u64,
    /// Number of sealed segments with a missing or incomplete footer. This is not damage: opening
    /// the log writes the footer again.
    pub without_footer: u64,
    /// Content after the last complete frame.
    pub tail: Tail,
    /// All damage: the first damaged position of each segment, and damage to the log as a whole.
    pub damage: Vec<Damage>,
}

/// Reads the complete log in `dir` and verifies all checksums, several segments in parallel.
///
/// Opening a log does not read its sealed segments. This function finds damage there before a
/// reader does. It changes nothing and takes no lock, so the log may be open.
///
/// # Errors
/// Fails if files cannot be read, or if a later version wrote them. Damage is not an error; the
/// result contains it.
pub fn verify(dir: impl AsRef<Path>, vfs: &Arc<dyn Vfs>) -> Result<Verification, OpenError> {
    verify_log(dir.as_ref(), vfs)
}

fn verify_log(dir: &Path, vfs: &Arc<dyn Vfs>) -> Result<Verification, OpenError> {
    let (tail, of_the_whole) = match inspect(dir, vfs) {
        Ok(inspection) => (inspection.tail, None),
        Err(OpenError::Damaged(damage)) => (Tail::Clean, Some(damage)),
        Err(other) => return Err(other),
    };
    let files = open_all(dir, vfs)?;
    let pairs: Vec<_> = files.iter().zip(files.iter().skip(1).map(Some).chain([None])).collect();
    let checked = in_parallel(&pairs, threads(), |(file, next)| check(&**vfs, file, *next))?;
    let mut found = Verification {
        segments: 0,
        frames: 0,
        entries: 0,
        bytes: 0,
        without_footer: 0,
        tail,
        damage: Vec::new(),
    };
    for checked in checked {
        match checked {
            SegmentCheck::Removed => {}
            SegmentCheck::Damaged(damage) => found.damage.push(damage),
            SegmentCheck::Good { frames, entries, bytes, has_footer } => {
                found.segments += 1;
                found.frames += frames;
                found.entries += entries;
                found.bytes += bytes;
                found.without_footer += u64::from(!has_footer);
            }
        }
    }
    let is_known =
        |damage: &Damage| found.damage.iter().any(|known| known.segment == damage.segment);
    if let Some(damage) = of_the_whole.filter(|damage| !is_known(damage)) {
        found.damage.push(damage);
    }
    Ok(found)
}

enum SegmentCheck {
    Good {
        frames: u64,
        entries: u64,
        bytes: u64,
        has_footer: bool,
    },
    /// The segment was purged meanwhile, or never used.
    Removed,
    Damaged(Damage),
}

fn check(
    vfs: &dyn Vfs,
    file: &SegmentFile,
    next: Option<&SegmentFile>,
) -> Result<SegmentCheck, OpenError> {
    let Some(header) = file.header else {
        // `inspect` has already checked whether this is damage.
        return Ok(SegmentCheck::Removed);
    };
    // An open log may fill, remove or reuse this segment during the scan. Only real damage is found
    // twice at the same place.
    let next = next.and_then(|next| next.header);
    let once = || match scan(&file.refresh()?, &header, next.as_ref()) {
        Err(_) | Ok(SegmentCheck::Good { has_footer: false, .. })
            if !is_still_there(vfs, file)? =>
        {
            Ok(Some(SegmentCheck::Removed))
        }
        scanned => scanned.map(Some),
    };
    match settled("verify", &file.path, once) {
        Err(OpenError::Damaged(damage)) => Ok(SegmentCheck::Damaged(damage)),
        other => other,
    }
}

fn is_still_there(vfs: &dyn Vfs, file: &SegmentFile) -> Result<bool, OpenError> {
    let now = SegmentFile::open_read_only(vfs, file.path.clone(), file.sequence)?;
    Ok(now.is_some_and(|now| now.header == file.header))
}

fn scan(
    file: &SegmentFile,
    header: &SegmentHeader,
    next: Option<&SegmentHeader>,
) -> Result<SegmentCheck, OpenError> {
    let replayed = replay(file, header, next.map(|next| next.predecessor_end))?;
    let has_footer = match next {
        Some(next) => check_footer(file, header, next, &replayed)?,
        None => true,
    };
    let runs = replayed.topics.values().flat_map(|topic| topic.written.entries.runs());
    let entries = runs.map(|run| run.end - run.first).sum();
    Ok(SegmentCheck::Good { frames: replayed.frames, entries, bytes: replayed.end, has_footer })
}

/// Returns whether the segment has a complete footer. Fails if the footer contradicts the frames.
fn check_footer(
    file: &SegmentFile,
    header: &SegmentHeader,
    next: &SegmentHeader,
    replayed: &ReplayedSegment,
) -> Result<bool, OpenError> {
    let Some(summary) = footer(file, header, next)? else { return Ok(false) };
    for (id, run) in &summary.runs {
        let Slots::Footer(range) = &run.slots else { continue };
        let slots = read_slots(&file.file, range, header.salt)
            .map_err(OpenError::io("read", &file.path))?;
        let Some(slots) = slots else { return Ok(false) };
        let expected = replayed.topics.get(id).and_then(|topic| {
            topic.written.entries.find(run.first, run.end - run.first).map(|found| found.slots)
        });
        if expected != Some(Slots::Memory(slots)) {
            let name = replayed
                .topics
                .get(id)
                .map_or_else(|| id.to_string(), |topic| topic.name.to_string());
            let lost = vec![(name, run.first..run.end)];
            return Err(damaged(
                file,
                next.predecessor_end,
                "the footer contradicts the frames",
                lost,
            ));
        }
    }
    Ok(true)
}
