//! The possible states of the disk after a power cut. Each unsynced sector, length, name and mode
//! survives or is lost independently.

use std::collections::BTreeMap;

use super::names::Ino;
use super::rng::Rng;
use super::unit::CrashUnit;

/// Up to this number of unsynced units, all combinations are tried.
const EXHAUSTIVE_UNITS: usize = 6;
const EXHAUSTIVE_STATES: usize = 64;

/// Selects the unsynced changes that survive a power cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Survivors {
    /// Only synced data survives.
    Nothing,
    /// All changes survive.
    Everything,
    /// A random selection with this seed survives.
    Random(u64),
}

/// The unsynced sectors, lengths and names at one moment.
#[derive(Debug)]
pub struct Units {
    /// Each unit with the number of its versions since the last sync.
    units: Vec<((Ino, CrashUnit), usize)>,
}

/// The surviving version of each unit. 0 is the synced one.
pub type Picks = Vec<usize>;

impl Units {
    /// Collects the units of `changes`. A unit has one version for each of its changes.
    pub(super) fn of_changes(changes: impl Iterator<Item = (Ino, CrashUnit)>) -> Self {
        let mut versions = BTreeMap::new();
        changes.for_each(|unit| *versions.entry(unit).or_default() += 1);
        Self { units: versions.into_iter().collect() }
    }

    /// Returns a function that tells for each change, in their order, whether it survives.
    pub(super) fn filter(&self, picks: &[usize]) -> impl FnMut(Ino, CrashUnit) -> bool {
        let mut left = picks.to_vec();
        move |ino, unit| {
            let at = self.units.binary_search_by_key(&(ino, unit), |(unit, _)| *unit);
            let left = &mut left[at.expect("the units belong to this moment")];
            left.checked_sub(1).map(|rest| *left = rest).is_some()
        }
    }

    /// Draws a separate [`random`](Self::random) selection for each directory, and for the data,
    /// the length and the attributes of each file. A file system writes them separately, so even a
    /// large file often loses all its data.
    pub(super) fn random_per_file(&self, rng: &mut Rng) -> Picks {
        let group = |((ino, unit), _): &((Ino, CrashUnit), usize)| {
            (*ino, *unit == CrashUnit::Length, *unit == CrashUnit::Attributes)
        };
        let groups = self.units.chunk_by(|a, b| group(a) == group(b));
        groups.flat_map(|units| Self { units: units.to_vec() }.random(rng)).collect()
    }

    pub(super) fn select(&self, survivors: Survivors) -> Picks {
        match survivors {
            Survivors::Nothing => self.nothing(),
            Survivors::Everything => self.everything(),
            Survivors::Random(seed) => self.random(&mut Rng::new(seed)),
        }
    }

    /// Selects the synced version of each unit.
    pub fn nothing(&self) -> Picks {
        vec![0; self.units.len()]
    }

    /// Selects the latest version of each unit.
    pub fn everything(&self) -> Picks {
        self.units.iter().map(|(_, versions)| *versions).collect()
    }

    fn of(&self, keep: impl Fn(usize) -> bool) -> Picks {
        self.units
            .iter()
            .enumerate()
            .map(|(i, (_, versions))| if keep(i) { *versions } else { 0 })
            .collect()
    }

    /// Returns a random selection from one of several distributions: fair coins, biased coins, all
    /// but one, only one, or a prefix.
    pub fn random(&self, rng: &mut Rng) -> Picks {
        let n = self.units.len().max(1) as u64;
        let one = rng.below(n) as usize;
        match rng.below(10) {
            0 => self.nothing(),
            1 => self.everything(),
            2 => self.of(|i| i == one),
            3 => self.of(|i| i != one),
            4 => self.of(|i| i <= one),
            5 => self.units.iter().map(|(_, v)| if rng.one_in(8) { *v } else { 0 }).collect(),
            6 => self.units.iter().map(|(_, v)| if rng.one_in(8) { 0 } else { *v }).collect(),
            _ => self.units.iter().map(|(_, v)| rng.below(*v as u64 + 1) as usize).collect(),
        }
    }

    /// Returns the states to test. If there are few, it returns all of them. Otherwise it returns
    /// the two extremes, enough states to cover all four combinations of any two units, and
    /// `random` further ones.
    pub fn states(&self, random: usize, rng: &mut Rng) -> Vec<Picks> {
        let total =
            self.units.iter().fold(1usize, |n, (_, versions)| n.saturating_mul(versions + 1));
        if self.units.len() <= EXHAUSTIVE_UNITS && total <= EXHAUSTIVE_STATES {
            return (0..total).map(|n| self.nth(n)).collect();
        }
        let mut out = vec![self.nothing(), self.everything()];
        out.extend(pairwise(self.units.len()).into_iter().map(|row| self.of(|i| row[i])));
        out.extend((0..random).map(|_| self.random(rng)));
        out
    }

    fn nth(&self, mut n: usize) -> Picks {
        let digit = |(_, versions): &(_, usize)| {
            let digit = n % (versions + 1);
            n /= versions + 1;
            digit
        };
        self.units.iter().map(digit).collect()
    }
}

/// Returns rows of `units` booleans, such that any two columns contain all four combinations.
///
/// Each column is a word with one bit per row. Distinct words suffice if they begin with 0 and have
/// the same number of ones, at least half (Kleitman and Spencer, 1973).
fn pairwise(units: usize) -> Vec<Vec<bool>> {
    let mut rows = 4;
    while binomial(rows - 1, rows.div_ceil(2)) < units {
        rows += 1;
    }
    let words =
        (0u32..1 << (rows - 1)).filter(|w| w.count_ones() as usize == rows.div_ceil(2)).take(units);
    let words: Vec<_> = words.collect();
    (0..rows).map(|row| words.iter().map(|word| word >> row & 1 == 1).collect()).collect()
}

fn binomial(n: usize, k: usize) -> usize {
    (0..k).fold(1, |out, i| out * (n - i) / (i + 1))
}

#[test]
fn two_unsynced_changes_are_tried_in_all_combinations() {
    for units in [7, 8, 11, 36, 130, 500] {
        let rows = pairwise(units);
        assert!(rows.len() <= 13, "{}", rows.len());
        for a in 0..units {
            for b in 0..a {
                let seen: std::collections::BTreeSet<_> =
                    rows.iter().map(|row| (row[a], row[b])).collect();
                assert_eq!(seen.len(), 4, "{a} and {b} of {units}");
            }
        }
    }
}
