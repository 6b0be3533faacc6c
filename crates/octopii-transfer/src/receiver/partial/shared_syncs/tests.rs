use std::sync::atomic::{AtomicUsize, Ordering};

use octopii_vfs::{RealVfs, VfsLayer};

use super::*;

const SENDER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);
const KEY: GroupKey = (SENDER, SyncStage::FillingTree);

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

struct Receiver {
    all: Arc<SyncGroups>,
    vfs: Counting,
}

/// What a number of simultaneous syncs has come to.
#[derive(Debug, PartialEq)]
struct Counts {
    succeeded: usize,
    own: usize,
    shared: usize,
}

impl Receiver {
    fn new() -> Self {
        let vfs = Counting(Vfs::open_dir(&RealVfs, Path::new("/")).unwrap(), Arc::default());
        Self { all: Arc::default(), vfs }
    }

    fn transfers(&self, count: usize) -> Vec<SharedSync> {
        let join = |_| self.all.announce(SENDER, KEY.1).join(&self.vfs, Path::new("/")).unwrap();
        (0..count).map(join).collect()
    }

    /// Lets the next round wait for ever, unless the rules end it.
    fn be_patient(&self) {
        self.all.groups.lock().get_mut(&KEY).unwrap().patience = Duration::from_secs(3600);
    }

    fn sync(&self, transfers: &[SharedSync]) -> Counts {
        let before = self.vfs.1.load(Ordering::Relaxed);
        let own = AtomicUsize::new(0);
        let sync_own = || {
            own.fetch_add(1, Ordering::Relaxed);
            Ok(())
        };
        let succeeded = std::thread::scope(|scope| {
            let threads: Vec<_> =
                transfers.iter().map(|it| scope.spawn(|| it.sync(sync_own))).collect();
            threads.into_iter().filter_map(|thread| thread.join().unwrap().ok()).count()
        });
        let shared = self.vfs.1.load(Ordering::Relaxed) - before;
        Counts { succeeded, own: own.into_inner(), shared }
    }
}

#[test]
fn transfers_share_a_sync_and_its_failure() {
    let receiver = Receiver::new();
    let transfers = receiver.transfers(4);
    receiver.be_patient();
    assert_eq!(receiver.sync(&transfers), Counts { succeeded: 4, own: 0, shared: 1 });
    receiver.be_patient();
    assert_eq!(receiver.sync(&transfers), Counts { succeeded: 0, own: 0, shared: 1 });
    // No later sync could report the error again.
    assert_eq!(receiver.sync(&transfers[..1]), Counts { succeeded: 0, own: 0, shared: 0 });

    transfers.iter().for_each(|failed| failed.member.leave());
    let later = receiver.transfers(3);
    receiver.be_patient();
    assert_eq!(receiver.sync(&later), Counts { succeeded: 3, own: 0, shared: 1 });
}

#[test]
fn nobody_waits_for_a_transfer_that_has_left_or_is_at_another_stage() {
    let receiver = Receiver::new();
    let transfers = receiver.transfers(5);
    for transfer in &transfers[1..3] {
        transfer.member.leave();
        transfer.member.advance(KEY.1);
    }
    for transfer in &transfers[3..] {
        transfer.member.advance(SyncStage::OpeningTree);
    }
    receiver.be_patient();
    assert_eq!(receiver.sync(&transfers[..1]), Counts { succeeded: 1, own: 1, shared: 0 });
    drop(transfers);
    assert!(receiver.all.groups.lock().is_empty());
}

#[test]
fn requested_offer_is_expected_until_it_arrives_or_its_fetch_ends() {
    let all = Arc::<SyncGroups>::default();
    let opening = || all.groups.lock()[&(SENDER, SyncStage::OpeningTree)].members;
    let mut requests: Vec<_> = (0..4).map(|_| all.expect_offer(SENDER)).collect();
    assert_eq!(opening(), 4);
    let _directory = all.announce(SENDER, SyncStage::OpeningTree);
    assert_eq!(opening(), 4);
    let _file = all.announce(SENDER, SyncStage::File);
    assert_eq!(opening(), 3);
    requests.clear();
    assert_eq!(opening(), 1);
}

#[test]
fn stalled_transfers_are_given_ever_less_time() {
    let receiver = Receiver::new();
    let transfers = receiver.transfers(3);
    for _ in 0..4 {
        assert_eq!(receiver.sync(&transfers[..1]), Counts { succeeded: 1, own: 1, shared: 0 });
    }
    assert_eq!(receiver.all.groups.lock()[&KEY].patience, MIN_PATIENCE);
}

/// The expected transfers may get no thread before the waiting ones have gone on.
#[test]
fn round_ends_before_it_has_all_threads() {
    let receiver = Receiver::new();
    let transfers = receiver.transfers(100);
    receiver.be_patient();
    assert_eq!(receiver.sync(&transfers[..MAX_WAITING]).succeeded, MAX_WAITING);
}
