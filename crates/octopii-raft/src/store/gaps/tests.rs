use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::store::state::{StateView, StateWriter};
use crate::store::{StoreChanges, StoreView};

/// A store that never compacts. It counts the entries that searches pass, and every `stride`th one
/// is slow.
#[derive(Clone)]
struct UncompactedStore {
    content: StoreChanges,
    passed: Arc<AtomicUsize>,
    stride: usize,
}

impl StoreView for UncompactedStore {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        StoreView::get(&self.content, key)
    }

    fn range(&self, mut start: StoreKey, end: StoreKey) -> Entries<'static> {
        let Self { content, passed, stride } = self.clone();
        let all = std::iter::from_fn(move || {
            let (key, value) = content.get_next(&start).filter(|(key, _)| **key < end)?;
            start = key_after(key);
            let (begun, is_slow) =
                (Instant::now(), passed.fetch_add(1, Ordering::Relaxed) % stride == 0);
            while is_slow && begun.elapsed() < SLOW {}
            Some((Bytes::copy_from_slice(key), value.clone()))
        });
        Box::new(all.filter_map(|(key, value)| match value? {
            value if value == "damaged" => Some(Err(io::Error::other("damaged"))),
            value => Some(Ok((key, value))),
        }))
    }
}

struct TestNode {
    state: StateView,
    tables: UncompactedStore,
    writing: Option<StoreChanges>,
}

impl TestNode {
    fn new(stride: usize) -> Self {
        let tables =
            UncompactedStore { content: StoreChanges::new(), passed: Arc::default(), stride };
        Self { state: StateView::new(Arc::new(tables.clone()), 1), tables, writing: None }
    }

    fn command(&mut self, run: impl FnOnce(StateWriter<'_>)) {
        run(StateWriter::new(&mut self.state, 1, 0, &mut Vec::new()));
    }

    fn set(&mut self, numbers: impl IntoIterator<Item = u32>, value: Option<&'static str>) {
        self.command(|mut state| {
            for key in numbers.into_iter().map(u32::to_be_bytes) {
                match value {
                    Some(value) => state.put(&key, value).unwrap(),
                    None => state.delete(&key),
                }
            }
        });
    }

    /// Begins a checkpoint, or ends the one that has begun.
    fn step(&mut self) {
        match self.writing.take() {
            None => self.writing = Some(self.state.begin_checkpoint()),
            Some(changes) => {
                self.tables.content.extend(changes);
                self.state.end_checkpoint(Arc::new(self.tables.clone()));
            }
        }
    }

    fn checkpoint(&mut self) {
        self.step();
        self.step();
    }

    fn first(&mut self, count: usize) -> Vec<u32> {
        numbers(self.state.for_reader().range(&[], None).take(count))
    }

    fn passed(&self) -> usize {
        self.tables.passed.load(Ordering::Relaxed)
    }
}

fn numbers(entries: impl Iterator<Item = io::Result<(Bytes, Bytes)>>) -> Vec<u32> {
    entries.map(|entry| u32::from_be_bytes(entry.unwrap().0[..].try_into().unwrap())).collect()
}

/// Without gaps, the searches would pass 4.5 million entries.
#[test]
fn queue_with_a_backlog_is_not_quadratic() {
    for stuck in [0, 1] {
        let mut node = TestNode::new(20);
        node.set(0..3000, Some("job"));
        node.checkpoint();
        for job in stuck..3000 {
            assert_eq!(node.first(1 + stuck as usize).last(), Some(&job));
            node.set([job], None);
            if job % 700 == 699 {
                node.step();
            }
        }
        assert!(node.passed() < 3000 * 30, "{} entries", node.passed());
    }
}

#[test]
fn queue_with_random_keys_passes_its_removed_keys_once() {
    let (mut node, mut random) = (TestNode::new(20), rand::rngs::StdRng::seed_from_u64(1));
    node.set((0..3000).map(|_| random.random()), None);
    node.checkpoint();
    node.set((0..5).map(|_| random.random()), Some("job"));
    for _ in 0..500 {
        node.set([random.random()], Some("job"));
        let first = node.first(1);
        node.set(first, None);
    }
    assert!(node.passed() < 2 * 3000, "{} entries", node.passed());
}

#[test]
fn searches_return_what_a_map_returns() {
    let (mut node, mut random) = (TestNode::new(5), rand::rngs::StdRng::seed_from_u64(2));
    let (mut model, mut readers) = (BTreeMap::new(), Vec::new());
    // Some keys directly follow each other.
    let key = |n: u8| [&[n / 2][..], &[0][..usize::from(n % 2)]].concat();
    for round in 0..4000_u32 {
        let (a, b) = (random.random_range(0..40), random.random_range(0..42));
        let (start, end, value) = (key(a), key(b), Bytes::from(round.to_string()));
        match random.random_range(0..12) {
            0..2 => {
                node.command(|mut state| state.put(&start, value.clone()).unwrap());
                model.insert(start, value);
            }
            2..5 => {
                node.command(|mut state| state.delete(&start));
                model.remove(&start);
            }
            5 => node.command(|mut state| {
                (a..b).for_each(|n| state.delete(&key(n)));
                assert_eq!(state.keys(&start, Some(&end)).count(), 0);
                state.report_gap(&start, &end);
                state.roll_back();
            }),
            6 => node.step(),
            7..9 => {
                let inside = model.iter().filter(|(key, _)| (&start..&end).contains(key));
                let expected: Vec<_> =
                    inside.map(|(k, v)| (Bytes::from(k.clone()), v.clone())).collect();
                readers.push((
                    node.state.for_reader().range(&start, Some(&end)),
                    expected.into_iter(),
                ));
            }
            // A reader outlives commands and checkpoints.
            _ => readers.retain_mut(|(entries, expected)| {
                let next = expected.next();
                assert_eq!(entries.next().transpose().unwrap(), next, "round {round}");
                next.is_some()
            }),
        }
        if round % 5 == 0 {
            let keys = node.state.for_reader().keys(&[], None).map(Result::unwrap);
            assert!(keys.eq(model.keys().cloned()), "round {round}");
        }
    }
}

#[test]
fn late_report_hides_no_new_key() {
    for (count, has_checkpoint) in [(1, false), (3000, false), (1, true)] {
        let mut node = TestNode::new(1);
        node.set([5000], None);
        node.checkpoint();
        let reader = node.state.for_reader().range(&[], None);
        node.set(0..count, Some("new"));
        if has_checkpoint {
            node.checkpoint();
        }
        assert_eq!(reader.count(), 0);
        assert_eq!(node.first(usize::MAX), Vec::from_iter(0..count));
    }
}

#[test]
fn damaged_entry_is_not_skipped() {
    let mut node = TestNode::new(1);
    node.set([1], Some("damaged"));
    node.checkpoint();
    for _ in 0..2 {
        assert_eq!(node.state.for_reader().range(&[], None).filter(Result::is_err).count(), 1);
    }
}

/// A view keeps the store open, and its obsolete files on disk.
#[test]
fn reader_does_not_keep_its_view() {
    let mut node = TestNode::new(1);
    node.set([2, 4], None);
    node.set([1, 3, 5], Some("job"));
    node.checkpoint();
    let view = Arc::new(node.tables.clone());
    node.state.end_checkpoint(view.clone());
    node.first(usize::MAX);
    let reader = node.state.for_reader().range(&[], None);
    node.checkpoint();
    assert_eq!((Arc::strong_count(&view), drop(view), numbers(reader)), (1, (), vec![1, 3, 5]));
}

#[test]
fn backlog_keeps_the_gap_before_it() {
    let (mut gaps, job) = (KeyGaps::default(), |n: u32| {
        StoreKey::from([&n.to_be_bytes()[..], &[7; 10_000]].concat())
    });
    gaps.add([0].into(), [255].into());
    (1..500).for_each(|n| gaps.split(&job(n)));
    assert_eq!(gaps.outside([0].into(), [255].into()).next().unwrap().0, job(1));
}

#[test]
fn memory_is_bounded() {
    let mut gaps = KeyGaps::default();
    for n in 1..500_u32 {
        gaps.add(n.to_be_bytes().into(), [&n.to_be_bytes()[..], &[7; 10_000]].concat().into());
        assert!(
            gaps.starts.iter().map(|(end, start)| start.len() + end.len()).sum::<usize>()
                < MAX_BYTES + 30_000
        );
    }
}
