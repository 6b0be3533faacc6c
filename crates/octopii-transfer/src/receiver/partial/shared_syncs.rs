//! Lets the small files that one sender stores in one directory at the same time share their syncs.
//!
//! Each file still takes its own steps: sync, rename, sync, acknowledge. One sync of the file
//! system serves all files that wait at such a step. A lone file neither waits nor syncs the file
//! system, which also has the writes of others.
//!
//! Names, policies and retries stay those of a lone file. Files overlap only with the consent of
//! the receiver, because a policy can depend on their order or number.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use octopii_vfs::{DirHandle, Vfs};
use parking_lot::{Condvar, Mutex};

/// Maximum size of a file that shares its syncs, in bytes.
pub(crate) const MAX_SIZE: u64 = 1 << 20;
/// Minimum number of files for a sync of the file system.
const MIN_FILES: usize = 3;
/// The first file of a round waits for the others in at most this many pauses.
const PAUSES: usize = 25;
const PAUSE: Duration = Duration::from_millis(1);

/// Device and inode.
type DirId = (u64, u64);

/// The groups of a receiver, by sender and directory.
#[derive(Debug, Default)]
pub(crate) struct SyncGroups {
    groups: Mutex<BTreeMap<(SocketAddr, DirId), Weak<SyncGroup>>>,
    offers: Mutex<BTreeMap<SocketAddr, Weak<SocketAddr>>>,
}

/// Files in progress. Each one holds a reference.
#[derive(Debug)]
pub(crate) struct SyncGroup {
    /// Older than the writes of all files, so its sync reports their errors.
    dir: DirHandle,
    sender: SocketAddr,
    all: Arc<SyncGroups>,
    /// The error of a sync fails all files of the group, because Linux reports it only once.
    failure: OnceLock<io::ErrorKind>,
    /// Held during a sync.
    turn: Mutex<()>,
    next: Mutex<SyncRound>,
    joined: Condvar,
}

/// The files that wait for one sync.
#[derive(Debug, Default)]
struct SyncRound {
    files: usize,
    /// Whether they were enough to share it.
    is_shared: Arc<OnceLock<bool>>,
}

impl SyncGroups {
    /// Counts an offer until the result is dropped. The groups of its sender wait for it.
    pub(crate) fn announce(&self, sender: SocketAddr) -> Arc<SocketAddr> {
        let mut offers = self.offers.lock();
        offers.retain(|_, offer| offer.strong_count() > 0);
        let offer = offers.get(&sender).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(sender));
        offers.insert(sender, Arc::downgrade(&offer));
        offer
    }

    /// Returns the group for a file before its first write, if the file system has a reliable sync.
    /// Blocks.
    pub(crate) fn join(
        self: &Arc<Self>,
        vfs: &dyn Vfs,
        sender: SocketAddr,
        dir: &Path,
    ) -> Option<Arc<SyncGroup>> {
        // A simulation runs one blocking call at a time.
        let handle = (!vfs.is_simulated()).then(|| vfs.open_dir(dir))?.ok();
        let handle = handle.filter(|dir| dir.is_file_system_sync_reliable())?;
        // A path can lead to another file system by now.
        let id = handle.attributes(Path::new("")).ok()?.id;
        let mut groups = self.groups.lock();
        groups.retain(|_, group| group.strong_count() > 0);
        let known = groups.entry((sender, id)).or_default();
        Some(known.upgrade().filter(|group| group.failure.get().is_none()).unwrap_or_else(|| {
            let group = Arc::new(SyncGroup {
                dir: handle,
                sender,
                all: Arc::clone(self),
                failure: OnceLock::new(),
                turn: Mutex::default(),
                next: Mutex::default(),
                joined: Condvar::default(),
            });
            *known = Arc::downgrade(&group);
            group
        }))
    }
}

impl SyncGroup {
    /// Makes the earlier writes of a file durable, with other files or else with its `own` sync.
    /// Blocks.
    pub(crate) fn sync(self: &Arc<Self>, own: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let (is_first, is_shared) = {
            let mut next = self.next.lock();
            next.files += 1;
            (next.files == 1, Arc::clone(&next.is_shared))
        };
        self.joined.notify_one();
        if is_first {
            let _turn = self.turn.lock();
            let mut next = self.next.lock();
            let offers = || self.all.offers.lock().get(&self.sender).map_or(0, Weak::strong_count);
            let expected =
                || Some(offers() + Arc::strong_count(self)).filter(|files| *files >= MIN_FILES);
            let mut pauses = 0;
            while pauses < PAUSES && Some(next.files) < expected() {
                pauses += usize::from(self.joined.wait_for(&mut next, PAUSE).timed_out());
            }
            let is_enough = std::mem::take(&mut *next).files >= MIN_FILES;
            drop(next);
            if is_enough && let Err(e) = self.dir.sync_file_system() {
                self.failure.get_or_init(|| e.kind());
            }
            is_shared.get_or_init(|| is_enough);
        }
        match (*is_shared.wait(), self.failure.get()) {
            (_, Some(kind)) => Err((*kind).into()),
            (true, None) => Ok(()),
            (false, None) => own(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use octopii_vfs::{DirLayer, RealVfs, VfsDir, VfsLayer};

    use super::*;

    /// Counts the syncs of the file system. The second one fails.
    #[derive(Debug, Clone)]
    struct Counting(DirHandle, Arc<AtomicUsize>);

    impl DirLayer for Counting {
        fn inner(&self) -> &dyn VfsDir {
            &*self.0
        }

        fn is_file_system_sync_reliable(&self) -> bool {
            true
        }

        fn sync_file_system(&self) -> io::Result<()> {
            if self.1.fetch_add(1, Ordering::Relaxed) == 1 {
                Err(io::ErrorKind::Other.into())
            } else {
                Ok(())
            }
        }
    }

    impl VfsLayer for Counting {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }

        fn open_dir(&self, _: &Path) -> io::Result<DirHandle> {
            Ok(Arc::new(self.clone()))
        }
    }

    #[test]
    fn files_share_a_sync_and_its_failure_but_a_lone_one_does_not() {
        let (groups, dir) = (Arc::<SyncGroups>::default(), Path::new("/"));
        let vfs = Counting(Vfs::open_dir(&RealVfs, dir).unwrap(), Arc::default());
        let join = || groups.join(&vfs, ([127, 0, 0, 1], 1).into(), dir).unwrap();
        let (group, own) = (join(), AtomicUsize::new(0));
        let round = |files: usize| {
            let sync_own = || {
                own.fetch_add(1, Ordering::Relaxed);
                Ok(())
            };
            let good = std::thread::scope(|scope| {
                let turn = group.turn.lock();
                let threads: Vec<_> =
                    (0..files).map(|_| scope.spawn(|| group.sync(sync_own))).collect();
                while group.next.lock().files < files {
                    std::thread::yield_now();
                }
                drop(turn);
                threads.into_iter().filter_map(|thread| thread.join().unwrap().ok()).count()
            });
            (good, own.swap(0, Ordering::Relaxed), vfs.1.load(Ordering::Relaxed))
        };
        assert_eq!(
            [1, 4, 4, 4, 1].map(round),
            [(1, 1, 0), (4, 0, 1), (0, 0, 2), (0, 0, 3), (0, 0, 3)]
        );
        assert!(!Arc::ptr_eq(&join(), &group));
    }
}
