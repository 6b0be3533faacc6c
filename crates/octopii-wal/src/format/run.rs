//! Runs: consecutive entries of a topic in one segment. Footers store them, and the index holds
//! them in memory.

use std::ops::Range;

use super::record::HEADER_LEN;

/// Location of an entry in its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    /// Offset of the record header in bytes.
    pub(crate) offset: u32,
    /// Length of the entry in bytes.
    pub(crate) len: u32,
}

impl Slot {
    fn bytes(self) -> u64 {
        HEADER_LEN as u64 + u64::from(self.len)
    }
}

/// Storage of the slots of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Slots {
    Memory(Vec<Slot>),
    /// In the footer of the segment.
    Footer(FooterSlots),
}

impl Slots {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Memory(slots) => slots.len() as u64,
            Self::Footer(footer) => footer.count,
        }
    }
}

/// A range of slots in a footer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FooterSlots {
    /// Offset of the footer's slots in the segment, in bytes.
    pub(crate) pages: u64,
    /// Position of the first slot of the range in the footer.
    pub(crate) number: u64,
    pub(crate) count: u64,
    /// Size of the records of these slots in bytes.
    pub(crate) bytes: u64,
    /// Checksum of the summary of the footer.
    pub(crate) summary: u32,
}

/// Entries `first..end` of a topic in one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EntryRun {
    pub(crate) segment: u64,
    /// Whether the entries were moved here from an older segment.
    pub(crate) relocated: bool,
    /// Index of the entry of the first slot. Slots before `first` are obsolete.
    pub(crate) base: u64,
    pub(crate) first: u64,
    pub(crate) end: u64,
    pub(crate) slots: Slots,
}

impl EntryRun {
    /// Creates a run of one entry.
    pub(crate) fn new(segment: u64, index: u64, slot: Slot, relocated: bool) -> Self {
        let slots = Slots::Memory(vec![slot]);
        Self { segment, relocated, base: index, first: index, end: index + 1, slots }
    }

    /// Returns the size of the records in bytes. An estimate if the run was cut after it was
    /// sealed.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes_of(&(self.first..self.end))
    }

    /// Returns the size of the records of `entries` in bytes.
    pub(crate) fn bytes_of(&self, entries: &Range<u64>) -> u64 {
        let count = entries.end.saturating_sub(entries.start);
        match &self.slots {
            Slots::Memory(slots) if count > 0 => {
                let slots = &slots[(entries.start - self.base) as usize..][..count as usize];
                slots.iter().map(|slot| slot.bytes()).sum()
            }
            Slots::Memory(_) => 0,
            Slots::Footer(f) => {
                (u128::from(f.bytes) * u128::from(count) / u128::from(f.count)) as u64
            }
        }
    }

    pub(crate) fn trim_front(&mut self, to: u64) {
        self.first = to;
        if let Slots::Memory(slots) = &mut self.slots {
            let obsolete = (self.first - self.base) as usize;
            // Removing slots on each call would make it quadratic to purge entries one by one.
            if obsolete > slots.len() / 2 {
                slots.drain(..obsolete);
                self.base = self.first;
            }
        }
    }

    pub(crate) fn trim_end(&mut self, from: u64) {
        self.end = from;
        if let Slots::Memory(slots) = &mut self.slots {
            slots.truncate((self.end - self.base) as usize);
        }
    }

    pub(crate) fn split_off(&mut self, at: u64) -> Self {
        let mut tail = self.clone();
        tail.trim_front(at);
        self.trim_end(at);
        tail
    }

    pub(crate) fn accepts(&self, index: u64, segment: u64, relocated: bool) -> bool {
        self.segment == segment
            && self.relocated == relocated
            && self.end == index
            && matches!(self.slots, Slots::Memory(_))
    }

    pub(crate) fn push(&mut self, slot: Slot) {
        if let Slots::Memory(slots) = &mut self.slots {
            slots.push(slot);
            self.end += 1;
        }
    }
}
