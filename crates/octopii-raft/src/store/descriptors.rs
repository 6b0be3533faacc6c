//! Waits for file descriptors.
//!
//! The application can use up the descriptors of the process at any time. Commands and checkpoints
//! cannot be skipped, so they wait. Queries fail instead, and their clients try again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use octopii_vfs::internal::lacks_descriptors;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::{Entries, StoreKey, StoreView, ValueHead, key_after};

/// The pause between two attempts doubles within these bounds.
const MIN_PAUSE: Duration = Duration::from_millis(4);
const MAX_PAUSE: Duration = Duration::from_millis(512);

/// Repeats calls that lack a descriptor while a node runs. Before and after that time, they fail.
/// Clones share this state.
#[derive(Debug, Clone, Default)]
pub(crate) struct DescriptorWait {
    is_running: Arc<AtomicBool>,
}

impl DescriptorWait {
    pub(crate) fn set_running(&self, is_running: bool) {
        self.is_running.store(is_running, Ordering::Relaxed);
    }

    /// Repeats `call` as long as it lacks a descriptor. Blocks.
    pub(crate) fn retry<T>(&self, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut pause = MIN_PAUSE;
        loop {
            let error = match call() {
                Err(error) if lacks_descriptors(&error) => error,
                result => return result,
            };
            if !self.is_running.load(Ordering::Relaxed) {
                return Err(error);
            }

            if pause == MAX_PAUSE / 2 {
                tracing::warn!(
                    "the store waits until this process closes some files: raise `ulimit -n` or \
                     `LimitNOFILE`: {error}"
                );
            }
            sleep(pause);
            pause = MAX_PAUSE.min(2 * pause);
        }
    }
}

/// Returns whether a task of `runtime` may wait for descriptors. The tasks that would close some
/// must continue on another thread.
pub(crate) fn can_wait_in_task(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::MultiThread
}

#[expect(clippy::disallowed_methods, reason = "no event tells that a descriptor is free")]
fn sleep(pause: Duration) {
    let sleeping = || std::thread::sleep(pause);
    if Handle::try_current().is_ok_and(|runtime| can_wait_in_task(&runtime)) {
        tokio::task::block_in_place(sleeping);
    } else {
        sleeping();
    }
}

/// A view whose reads wait for descriptors. Its ranges keep the view open, so it does not suit long
/// reads.
#[derive(Clone)]
pub(super) struct WaitingView {
    pub(super) view: Arc<dyn StoreView>,
    pub(super) wait: DescriptorWait,
}

impl WaitingView {
    /// Returns the entries of `scan`. After a wait, a new scan continues behind the latest entry.
    fn resuming(
        &self,
        scan: fn(&dyn StoreView, StoreKey, StoreKey) -> Entries<'static>,
        start: StoreKey,
        end: StoreKey,
    ) -> Entries<'static> {
        let Self { view, wait } = self.clone();
        let mut running = None;
        let mut latest: Option<Bytes> = None;
        let mut next = move || {
            let entries = running.get_or_insert_with(|| {
                let from = latest.as_deref().map_or_else(|| start.clone(), key_after);
                if from < end {
                    scan(&*view, from, end.clone())
                } else {
                    Box::new(std::iter::empty())
                }
            });
            let entry = entries.next().transpose();
            match &entry {
                Ok(Some((key, _))) => latest = Some(key.clone()),
                Err(error) if lacks_descriptors(error) => running = None,
                _ => {}
            }
            entry
        };
        Box::new(std::iter::from_fn(move || wait.retry(&mut next).transpose()))
    }
}

impl StoreView for WaitingView {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.wait.retry(|| self.view.get(key))
    }

    fn get_once(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.wait.retry(|| self.view.get_once(key))
    }

    fn head(&self, key: &[u8]) -> io::Result<Option<ValueHead>> {
        self.wait.retry(|| self.view.head(key))
    }

    fn range(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        self.resuming(|view, start, end| view.range(start, end), start, end)
    }

    fn range_once(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        self.resuming(|view, start, end| view.range_once(start, end), start, end)
    }

    fn keys(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        self.resuming(|view, start, end| view.keys(start, end), start, end)
    }

    fn without_waiting(&self) -> Option<Arc<dyn StoreView>> {
        Some(Arc::clone(&self.view))
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::store::StoreChanges;

    /// Each scan can open the file of only one entry.
    struct ShortScans(StoreChanges);

    impl StoreView for ShortScans {
        fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
            StoreView::get(&self.0, key)
        }

        fn range(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
            assert!(start < end);
            let entries = StoreView::range(&self.0, start, end);
            Box::new(entries.take(1).chain([Err(Errno::MFILE.into())]))
        }
    }

    #[test]
    fn scan_continues_behind_its_latest_entry() {
        let keys = [&b"a"[..], b"b", b"c"];
        let content = keys.iter().map(|key| (StoreKey::new(key), Some(Bytes::new()))).collect();
        let wait = DescriptorWait::default();
        let view = WaitingView { view: Arc::new(ShortScans(content)), wait: wait.clone() };
        let scan = || view.range("a".into(), key_after(b"c")).collect::<io::Result<Vec<_>>>();

        wait.set_running(true);
        assert!(scan().unwrap().iter().map(|(key, _)| key).eq(keys.iter()));
        wait.set_running(false);
        assert!(lacks_descriptors(&scan().unwrap_err()));
    }
}
