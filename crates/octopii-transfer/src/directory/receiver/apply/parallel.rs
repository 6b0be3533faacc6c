//! Spreads the files of a pack over a few threads. Creating a file mostly waits for the kernel, on
//! one core.
//!
//! The threads end with the call. No write can therefore outlast the lock of the directory.

use parking_lot::Mutex;

/// Threads that write the files of one transfer.
pub(crate) const THREADS: usize = 4;

/// Number of items that justify the start of a thread.
const PER_THREAD: usize = 4;

/// Returns the results of `work` for all `items`, in their order. Blocks.
pub(super) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let threads = threads.min(items.len() / PER_THREAD).max(1);
    let mut results: Vec<_> = items.iter().map(|_| None).collect();
    // Neighbours stay together, because they share the lock of their directory.
    let step = items.len().div_ceil(2 * threads).max(1);
    let parts = Mutex::new(items.chunks(step).zip(results.chunks_mut(step)));
    let next = || parts.lock().next();
    let run = || {
        while let Some((items, results)) = next() {
            results.iter_mut().zip(items).for_each(|(result, item)| *result = Some(work(item)));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads {
            if let Err(e) = std::thread::Builder::new().spawn_scoped(scope, run) {
                tracing::debug!("writing with fewer threads: {e}");
            }
        }
        run();
    });
    results.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_has_its_own_result() {
        for (len, threads) in (0..70).flat_map(|len| [(len, 1), (len, THREADS)]) {
            let items = Vec::from_iter(0..len);
            assert_eq!(in_parallel(&items, threads, |item| *item), items);
        }
    }
}
