//! Finds the ranges that contain a key.
//!
//! The index is an interval tree: a search tree by the start of the ranges, in which each node also
//! has the farthest end below it. Random priorities balance the tree (a treap). They do not affect
//! any result.
//!
//! The interval tree is our own, because it must hold equal ranges and open ends.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::kv::message::KeyRange;

/// Ranges with a value each. An operation takes logarithmic time, and a search at most that for
/// each result.
pub(super) struct RangeIndex<T>(RangeTree<T>);

type RangeTree<T> = Option<Box<RangeNode<T>>>;

struct RangeNode<T> {
    keys: Arc<KeyRange>,
    value: T,
    /// The range with the farthest end, of this node and those below it.
    farthest: Arc<KeyRange>,
    /// No node below has a higher one.
    priority: u32,
    left: RangeTree<T>,
    right: RangeTree<T>,
}

impl<T> Default for RangeIndex<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Ord + Copy> RangeIndex<T> {
    /// Adds a range. No other range may have the same value.
    pub(super) fn insert(&mut self, keys: Arc<KeyRange>, value: T) {
        let (before, after) = split(self.0.take(), (&keys.start, value));
        let farthest = Arc::clone(&keys);
        let priority = rand::random();
        let node = RangeNode { keys, value, farthest, priority, left: None, right: None };
        self.0 = join(join(before, Some(Box::new(node))), after);
    }

    pub(super) fn remove(&mut self, keys: &KeyRange, value: T) {
        remove(&mut self.0, (&keys.start, value));
    }

    /// Passes the value of each range that contains `key` to `found`.
    pub(super) fn find(&self, key: &[u8], mut found: impl FnMut(T)) {
        find(&self.0, key, &mut found);
    }
}

impl<T: Copy> RangeNode<T> {
    fn position(&self) -> (&[u8], T) {
        (&self.keys.start, self.value)
    }

    fn update_farthest(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|child| &child.farthest);
        let farthest = below.fold(&self.keys, |a, b| match &a.end {
            Some(end) if ends_after(b, end) => b,
            _ => a,
        });
        if !Arc::ptr_eq(farthest, &self.farthest) {
            self.farthest = Arc::clone(farthest);
        }
    }
}

fn ends_after(keys: &KeyRange, key: &[u8]) -> bool {
    keys.end.as_deref().is_none_or(|end| end > key)
}

fn find<T: Copy>(mut tree: &RangeTree<T>, key: &[u8], found: &mut impl FnMut(T)) {
    while let Some(node) = tree
        && ends_after(&node.farthest, key)
    {
        if *node.keys.start > *key {
            tree = &node.left;
            continue;
        }
        find(&node.left, key, found);
        if ends_after(&node.keys, key) {
            found(node.value);
        }
        tree = &node.right;
    }
}

/// Returns the nodes before `position`, and the others.
fn split<T: Ord + Copy>(tree: RangeTree<T>, position: (&[u8], T)) -> (RangeTree<T>, RangeTree<T>) {
    let Some(mut node) = tree else { return (None, None) };
    let other;
    if node.position() < position {
        (node.right, other) = split(node.right.take(), position);
        node.update_farthest();
        (Some(node), other)
    } else {
        (other, node.left) = split(node.left.take(), position);
        node.update_farthest();
        (other, Some(node))
    }
}

fn join<T: Copy>(before: RangeTree<T>, after: RangeTree<T>) -> RangeTree<T> {
    let mut top = match (before, after) {
        (None, only) | (only, None) => return only,
        (Some(mut before), Some(after)) if before.priority > after.priority => {
            before.right = join(before.right.take(), Some(after));
            before
        }
        (before, Some(mut after)) => {
            after.left = join(before, after.left.take());
            after
        }
    };
    top.update_farthest();
    Some(top)
}

fn remove<T: Ord + Copy>(tree: &mut RangeTree<T>, position: (&[u8], T)) {
    let Some(node) = tree else { return };
    match position.cmp(&node.position()) {
        Ordering::Less => remove(&mut node.left, position),
        Ordering::Greater => remove(&mut node.right, position),
        Ordering::Equal => return *tree = join(node.left.take(), node.right.take()),
    }
    node.update_farthest();
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn index_finds_the_same_ranges_as_a_scan() {
        let rng = &mut StdRng::seed_from_u64(1);
        let key = |rng: &mut StdRng| -> Vec<u8> {
            (0..rng.random_range(0..4)).map(|_| [0, 1, 2, 255][rng.random_range(0..4)]).collect()
        };
        let (mut index, mut all) = (RangeIndex::default(), Vec::new());
        for value in 0..3000 {
            let keys = Arc::new(match rng.random_range(0..8) {
                0 => KeyRange { start: key(rng), end: None },
                1 | 2 => KeyRange { start: key(rng), end: Some(key(rng)) },
                3 | 4 => KeyRange::prefix(key(rng)),
                _ => KeyRange::key(key(rng)),
            });
            index.insert(Arc::clone(&keys), value);
            all.push((keys, value));
            while all.len() > rng.random_range(0..1000) {
                let (keys, value) = all.remove(rng.random_range(0..all.len()));
                index.remove(&keys, value);
            }
            let (key, mut found) = (key(rng), Vec::new());
            index.find(&key, |value| found.push(value));
            found.sort_unstable();
            let expected =
                all.iter().filter(|(keys, _)| keys.contains(&key)).map(|(_, value)| *value);
            assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
