//! Content of one file: the current bytes, the durable bytes and the unsynced changes between them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::stamp::Stamp;
use super::unit::CrashUnit;

/// Sector size in bytes. The disk writes a sector completely or not at all.
pub(super) const SECTOR: u64 = 512;

/// Maximum number of unsynced changes to one file. Beyond it the oldest change becomes durable, as
/// with the write-back of a kernel.
const UNSYNCED_LIMIT: usize = 64 * 1024;

/// Content of a sector. `None` is all zeroes, which fill most of a preallocated file.
type Sector = Option<Arc<[u8; SECTOR as usize]>>;

/// A version of the file. Missing sectors read as zeroes.
#[derive(Debug, Clone, Default)]
struct Image {
    len: u64,
    sectors: Arc<BTreeMap<u64, Sector>>,
}

/// One unsynced change. Changes of data and of the file size are separate: a crash can keep one and
/// lose the other.
#[derive(Debug, Clone)]
enum ContentChange {
    Sector {
        index: u64,
        data: Sector,
    },
    /// Removes the sectors from `first` to `end`, exclusive.
    Hole {
        first: u64,
        end: u64,
    },
    Grow(u64),
    Cut(u64),
}

/// Clones share all unchanged data.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    live: Image,
    durable: Image,
    unsynced: Arc<VecDeque<ContentChange>>,
    /// Number of changes at the start of `unsynced` that a failed sync has covered. No later sync
    /// writes them.
    failed: usize,
    allocated: u64,
    pub(super) stamp: Stamp,
}

impl Content {
    /// Replaces the bytes durably, and keeps the mode and the times.
    pub(super) fn replace(&mut self, bytes: &[u8]) {
        let mut content = Self::default();
        content.write(bytes, 0);
        *self = Self {
            durable: content.live.clone(),
            live: content.live,
            stamp: self.stamp,
            ..Self::default()
        };
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len() as usize];
        self.read(&mut bytes, 0);
        bytes
    }

    pub(super) fn len(&self) -> u64 {
        self.live.len
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let available = self.live.len.saturating_sub(offset);
        let want = available.min(buf.len() as u64) as usize;
        buf[..want].fill(0);
        let end = offset + want as u64;
        for (index, sector) in self.live.sectors.range(offset / SECTOR..end.div_ceil(SECTOR)) {
            let Some(data) = sector else { continue };
            let start = index * SECTOR;
            let (from, to) = (start.max(offset), (start + SECTOR).min(end));
            buf[(from - offset) as usize..(to - offset) as usize]
                .copy_from_slice(&data[(from - start) as usize..(to - start) as usize]);
        }
        want
    }

    pub(super) fn write(&mut self, data: &[u8], offset: u64) {
        if data.is_empty() {
            return;
        }
        for (at, index, within, count) in split_by_sector(offset, data.len()) {
            let old = self.live.sectors.get(&index);
            let mut sector =
                old.and_then(Option::as_deref).copied().unwrap_or([0; SECTOR as usize]);
            let (part, new) = (&mut sector[within..within + count], &data[at..at + count]);
            if part != new || self.failed > 0 {
                part.copy_from_slice(new);
                let data = (sector != [0; SECTOR as usize]).then(|| Arc::new(sector));
                self.change(ContentChange::Sector { index, data });
            } else if old.is_none() {
                // Zeroes in a hole take space, but no crash can tell them from the hole.
                for image in [&mut self.live, &mut self.durable] {
                    Arc::make_mut(&mut image.sectors).entry(index).or_default();
                }
            }
        }
        let end = offset + data.len() as u64;
        if end > self.live.len {
            self.change(ContentChange::Grow(end));
        }
    }

    pub(super) fn set_len(&mut self, len: u64) {
        match len.cmp(&self.live.len) {
            std::cmp::Ordering::Less => self.change(ContentChange::Cut(len)),
            std::cmp::Ordering::Greater => self.change(ContentChange::Grow(len)),
            std::cmp::Ordering::Equal => {}
        }
    }

    pub(super) fn allocate(&mut self, len: u64) {
        self.allocated = self.allocated.max(len);
    }

    /// Returns the first run of consecutive stored sectors at or after `offset`, in bytes.
    pub(super) fn next_data_range(&self, offset: u64) -> Option<Range<u64>> {
        let mut there = self.live.sectors.range(offset / SECTOR..).map(|(index, _)| *index);
        let first = there.next().filter(|first| (first * SECTOR).max(offset) < self.live.len)?;
        let last = there.zip(first + 1..).take_while(|(index, next)| index == next).last();
        let end = last.map_or(first, |(last, _)| last) + 1;
        Some((first * SECTOR).max(offset)..(end * SECTOR).min(self.live.len))
    }

    /// Removes the whole sectors in the range, and writes zeroes to the rest of it.
    pub(super) fn punch_hole(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len).min(self.live.len);
        let (first, last) = (offset.next_multiple_of(SECTOR), end / SECTOR * SECTOR);
        if first >= last {
            // The range covers no whole sector.
            return self.write_zeroes(offset, end);
        }
        self.write_zeroes(offset, first);
        self.change(ContentChange::Hole { first: first / SECTOR, end: last / SECTOR });
        self.write_zeroes(last, end);
    }

    fn write_zeroes(&mut self, from: u64, to: u64) {
        // `punch_hole` passes less than two sectors.
        let zeroes = vec![0; to.saturating_sub(from) as usize];
        self.write(&zeroes, from);
    }

    /// Returns the number of bytes in use on the disk.
    pub(super) fn used(&self) -> u64 {
        (self.live.sectors.len() as u64 * SECTOR).max(self.allocated.next_multiple_of(SECTOR))
    }

    /// Returns the number of bytes in use after a write of `len` bytes at `offset`.
    pub(super) fn used_after_write(&self, len: usize, offset: u64) -> u64 {
        let fresh = split_by_sector(offset, len)
            .filter(|(_, index, ..)| !self.live.sectors.contains_key(index))
            .count() as u64;
        ((self.live.sectors.len() as u64 + fresh) * SECTOR)
            .max(self.allocated.next_multiple_of(SECTOR))
    }

    /// Returns the number of bytes in use after reserving `len` bytes.
    pub(super) fn used_after_allocate(&self, len: u64) -> u64 {
        self.used().max(len.next_multiple_of(SECTOR))
    }

    pub(super) fn sync(&mut self) {
        let mut failed = Arc::unwrap_or_clone(std::mem::take(&mut self.unsynced));
        for change in failed.split_off(self.failed) {
            self.durable.apply(&change);
            failed.retain(|older| !older.overlaps(&change));
        }
        self.durable.clear_past_end();
        (self.failed, self.unsynced) = (failed.len(), Arc::new(failed));
    }

    /// Fails a sync as Linux does: the pages count as clean afterwards, and may or may not be on
    /// the disk.
    pub(super) fn sync_failed(&mut self) {
        self.failed = self.unsynced.len();
    }

    /// Returns the unit of each unsynced change.
    pub(super) fn units(&self) -> impl Iterator<Item = CrashUnit> {
        self.unsynced.iter().enumerate().map(|(position, change)| change.unit(position))
    }

    /// Simulates a power cut. It also ends a reservation past the end of the file.
    pub(super) fn crash(&mut self, mut survives: impl FnMut(CrashUnit) -> bool) {
        for (position, change) in std::mem::take(&mut self.unsynced).iter().enumerate() {
            if survives(change.unit(position)) {
                self.durable.apply(change);
            }
        }
        self.durable.clear_past_end();
        self.live = self.durable.clone();
        (self.failed, self.allocated) = (0, self.allocated.min(self.live.len));
    }

    fn change(&mut self, change: ContentChange) {
        self.live.apply(&change);
        let unsynced = Arc::make_mut(&mut self.unsynced);
        unsynced.push_back(change);
        if unsynced.len() > UNSYNCED_LIMIT
            && let Some(oldest) = unsynced.pop_front()
        {
            self.durable.apply(&oldest);
            self.failed = self.failed.saturating_sub(1);
        }
    }
}

impl Image {
    fn apply(&mut self, change: &ContentChange) {
        match change {
            ContentChange::Sector { index, data } => {
                Arc::make_mut(&mut self.sectors).insert(*index, data.clone());
            }
            ContentChange::Hole { first, end } => {
                let sectors = Arc::make_mut(&mut self.sectors);
                let mut behind = sectors.split_off(first);
                sectors.append(&mut behind.split_off(end));
            }
            ContentChange::Grow(len) => self.len = *len,
            ContentChange::Cut(len) => {
                self.len = *len;
                self.clear_past_end();
            }
        }
    }

    /// Clears everything past the end, so that it reads as zeroes if the file grows again.
    fn clear_past_end(&mut self) {
        let end = self.len.div_ceil(SECTOR);
        if self.sectors.last_key_value().is_some_and(|(last, _)| *last >= end) {
            Arc::make_mut(&mut self.sectors).split_off(&end);
        }
        let (last, within) = (self.len / SECTOR, (self.len % SECTOR) as usize);
        if let Some(Some(data)) = self.sectors.get(&last) {
            let mut cut = **data;
            cut[within..].fill(0);
            Arc::make_mut(&mut self.sectors).insert(last, Some(Arc::new(cut)));
        }
    }
}

impl ContentChange {
    fn unit(&self, position: usize) -> CrashUnit {
        match self {
            Self::Sector { index, .. } => CrashUnit::Sector(*index),
            Self::Hole { .. } => CrashUnit::Change(position),
            Self::Grow(_) | Self::Cut(_) => CrashUnit::Length,
        }
    }

    /// Returns whether both changes affect the length, or the same sector.
    fn overlaps(&self, other: &Self) -> bool {
        let sectors = |change: &Self| match *change {
            Self::Sector { index, .. } => index..index + 1,
            Self::Hole { first, end } => first..end,
            Self::Grow(_) => 0..0,
            Self::Cut(len) => len / SECTOR..u64::MAX,
        };
        let (a, b) = (sectors(self), sectors(other));
        a.start.max(b.start) < a.end.min(b.end)
            || [self.unit(0), other.unit(0)] == [CrashUnit::Length; 2]
    }
}

/// Splits `len` bytes at `offset` into sectors. Returns position in the buffer, sector number,
/// offset in the sector and count.
fn split_by_sector(offset: u64, len: usize) -> impl Iterator<Item = (usize, u64, usize, usize)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let position = offset + done as u64;
        let within = (position % SECTOR) as usize;
        let count = (SECTOR as usize - within).min(len - done);
        let piece = (done, position / SECTOR, within, count);
        done += count;
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::sim::{Rng, Units};

    fn crash(content: &mut Content, seed: u64) {
        let units = Units::of_changes(content.units().map(|unit| (0, unit)));
        let picks = units.random_per_file(&mut Rng::new(seed));
        let mut survives = units.filter(&picks);
        content.crash(|unit| survives(0, unit));
    }

    #[test]
    fn synced_bytes_survive_every_crash() {
        for seed in 0..200 {
            let mut content = Content::default();
            content.write(&[1; 3000], 0);
            content.sync();
            content.write(&[2; 3000], 3000);
            crash(&mut content, seed);
            let after = content.to_vec();
            assert!(
                after.len() >= 3000 && after[..3000] == [1; 3000],
                "seed {seed}: {}",
                after.len()
            );
        }
    }

    #[test]
    fn crashes_lose_nothing_all_and_parts() {
        let mut seen = BTreeSet::new();
        for seed in 0..2000 {
            let mut content = Content::default();
            content.write(&[1; 2048], 0);
            crash(&mut content, seed);
            let sectors: Vec<bool> =
                content.to_vec().chunks(512).map(|sector| sector[0] == 1).collect();
            seen.insert((content.len(), sectors));
        }
        assert!(seen.contains(&(0, vec![])));
        assert!(seen.contains(&(2048, vec![true; 4])));
        assert!(seen.contains(&(2048, vec![false; 4])), "only the size survived");
        assert!(seen.contains(&(2048, vec![true, true, false, false])), "a prefix");
        assert!(seen.contains(&(2048, vec![false, true, false, true])), "a hole before later data");
    }

    #[test]
    fn a_sector_is_never_torn() {
        for seed in 0..100 {
            let mut content = Content::default();
            content.write(&[1; 512], 0);
            content.sync();
            content.write(&[2; 512], 0);
            content.write(&[3; 512], 0);
            crash(&mut content, seed);
            let after = content.to_vec();
            assert!(after.iter().all(|byte| *byte == after[0]), "seed {seed}");
        }
    }

    #[test]
    fn truncation_zeroes_the_rest() {
        let mut content = Content::default();
        content.write(&[7; 1500], 0);
        content.set_len(700);
        content.set_len(1500);
        let after = content.to_vec();
        assert_eq!(&after[..700], [7; 700]);
        assert_eq!(&after[700..], [0; 800]);
        content.sync();
        crash(&mut content, 0);
        assert_eq!(content.to_vec(), after);
    }

    #[test]
    fn a_hole_reads_as_zeroes_takes_nothing_and_may_be_lost() {
        let mut seen = BTreeSet::new();
        for seed in 0..100 {
            let mut content = Content::default();
            content.write(&[7; 5000], 0);
            content.sync();
            content.punch_hole(500, 3000);
            content.punch_hole(4000, u64::MAX);
            let mut expected = [7; 5000];
            expected[500..3500].fill(0);
            expected[4000..].fill(0);
            assert_eq!(content.to_vec(), expected);
            assert_eq!(content.used(), 4 * SECTOR, "the first file, and three with remaining data");
            assert_eq!(content.next_data_range(0), Some(0..512));
            assert_eq!(content.next_data_range(600), Some(3072..4096));
            assert_eq!(content.next_data_range(4096), Some(4608..5000));
            if seed == 0 {
                content.sync();
                crash(&mut content, seed);
                assert_eq!(content.to_vec(), expected);
                continue;
            }
            crash(&mut content, seed);
            seen.insert(content.to_vec()[1024] == 0);
        }
        assert_eq!(seen.len(), 2, "unsynced data may survive a crash or not");
    }

    #[test]
    fn a_failed_sync_is_not_healed_by_a_later_one() {
        let mut lost = 0;
        for seed in 0..50 {
            let mut content = Content::default();
            content.write(&[1; 1024], 0);
            content.sync_failed();
            assert_eq!(content.to_vec(), [1; 1024], "still in the page cache");
            content.sync();
            crash(&mut content, seed);
            lost += usize::from(content.to_vec() != [1; 1024]);
        }
        assert!(lost > 10, "{lost}");
    }

    #[test]
    fn data_of_a_failed_sync_never_replaces_synced_data() {
        for seed in 0..200 {
            let mut content = Content::default();
            content.replace(&[1; 2048]);
            content.write(&[2; 1024], 0);
            content.punch_hole(1024, 512);
            content.set_len(1600);
            content.sync_failed();
            content.write(&[3; 2048], 0);
            content.sync();
            crash(&mut content, seed);
            assert_eq!(content.to_vec(), [3; 2048], "seed {seed}");
        }
    }
}
