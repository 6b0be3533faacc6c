//! Power cuts while a node receives a file with holes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use octopii_testkit::seeds::sweep;
use octopii_testkit::{Operation, Rng, SimDisk, loopback, simulated, world};
use octopii_transfer::{
    ChunkSource, InboxPolicy, Receipt, Transfer, TransferOptions, TransferPlan,
};
use octopii_transport::{ClusterAuthority, EndpointOptions};
use octopii_vfs::internal::read_file;
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};

const INBOX: &str = "/inbox";
const MIB: usize = 1 << 20;
const LEN: usize = 6 * MIB + 5000;
/// Ranges of the file that hold data: offset and length.
const CONTENT: [(usize, usize); 3] = [(MIB, MIB), (2 * MIB + 77, 9000), (4 * MIB, MIB / 2)];

/// A file to send, and the authority of the cluster.
struct Source {
    dir: tempfile::TempDir,
    path: PathBuf,
    whole: Vec<u8>,
    authority: ClusterAuthority,
}

impl Source {
    fn new(len: usize, content: &[(usize, usize)]) -> Self {
        // The state of the sender is in real files, which expire.
        world::use_real_calendar();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file = RealVfs.open(&path, OpenMode::CreateNew).unwrap();
        file.set_len(len as u64).unwrap();
        let mut whole = vec![0; len];
        for &(at, len) in content {
            Rng::new(at as u64).fill(&mut whole[at..at + len]);
            file.write_all_at(&whole[at..at + len], at as u64).unwrap();
        }
        file.sync_data().unwrap();
        Self { dir, path, whole, authority: ClusterAuthority::generate().unwrap() }
    }

    /// Creates a file with the data of [`CONTENT`]. It ends with a hole, so the receiver must set
    /// the length without a write at the end.
    fn small() -> Self {
        Self::new(LEN, &CONTENT)
    }

    /// Sends the file to a receiver on `disk`. Returns the receipt if the receiver acknowledged the
    /// transfer. Every call starts new endpoints.
    async fn send(&self, disk: &SimDisk) -> Option<Receipt> {
        let bind = |id| {
            let identity = self.authority.issue(id).unwrap();
            loopback::endpoint(&identity, EndpointOptions::default())
        };
        let (a, b) = (bind(1), bind(2));
        let options = TransferOptions { min_free_space: 0, ..TransferOptions::default() };
        let state_dir = Some(self.dir.path().join("state"));
        let sender = Transfer::start(
            &a,
            RealVfs::shared(),
            TransferOptions { state_dir, ..options.clone() },
        )
        .unwrap();
        let receiver = Transfer::start(&b, Arc::new(Timed(disk.vfs())), options).unwrap();
        receiver.receive("file", InboxPolicy::new(INBOX));
        let source = ChunkSource::File(self.path.clone());
        let mut plan = TransferPlan::push();
        plan.set_purpose("file".to_owned());
        sender.execute(source.into(), vec![b.local_addr()], plan).await.remove(0).ok()
    }
}

/// Adds modification times to the simulated disk, which has none: the receiver discards partial
/// files without one. All files appear to be new.
#[derive(Debug)]
struct Timed(Arc<dyn Vfs>);

#[derive(Debug)]
struct TimedFile(FileHandle);

impl VfsLayer for Timed {
    fn inner(&self) -> &dyn Vfs {
        &*self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(TimedFile(self.0.open(path, mode)?)))
    }
}

impl FileLayer for TimedFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn modified(&self) -> io::Result<Option<SystemTime>> {
        Ok(Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 36)))
    }
}

fn used(disk: &SimDisk, before: u64) -> u64 {
    before - disk.vfs().free_space(Path::new("/")).unwrap()
}

/// Sends the file, cuts the power after `calls` changing calls, and checks the remaining file.
/// Returns whether the transfer was acknowledged, and whether the file is complete.
async fn send_with_power_cut(
    source: &Source,
    seed: u64,
    calls: u64,
    ignore_syncs: bool,
) -> (bool, bool) {
    let whole = &source.whole;
    let disk = SimDisk::new(seed);
    if ignore_syncs {
        disk.ignore_syncs();
    }
    let room = disk.vfs().free_space(Path::new("/")).unwrap();
    disk.crash_after(calls);
    let acknowledged = source.send(&disk).await.is_some();
    disk.cancel_scheduled_end();
    disk.crash();
    let found = read_file(&*disk.vfs(), &Path::new(INBOX).join("f"), 1 << 30);
    let is_there = found.as_ref().is_ok_and(|found| found == whole);
    if !ignore_syncs {
        assert!(found.is_err() || is_there, "seed {seed}: the final file is incomplete");
        if is_there {
            assert!(
                used(&disk, room) < LEN as u64 / 2,
                "seed {seed}: {} in use",
                used(&disk, room)
            );
        } else {
            assert!(source.send(&disk).await.is_some(), "seed {seed}: a second transfer failed");
            let found = read_file(&*disk.vfs(), &Path::new(INBOX).join("f"), 1 << 30).unwrap();
            assert!(found == *whole, "seed {seed}");
        }
    }
    (acknowledged, is_there)
}

async fn runs(seeds: u64, ignore_syncs: bool) -> Vec<(bool, bool)> {
    let source = Source::small();
    let all: u64 = {
        let disk = SimDisk::new(0);
        assert!(source.send(&disk).await.is_some());
        assert_eq!(disk.calls_of(Operation::Allocate), 0, "holes are not reserved");
        disk.calls()
    };
    let mut outcomes = Vec::new();
    for seed in 0..seeds {
        // Spread the power cuts from the first call to a little after the last one.
        let calls = if ignore_syncs { all * 2 } else { (all + all / 4) * seed / seeds };
        outcomes.push(send_with_power_cut(&source, seed, calls, ignore_syncs).await);
    }
    outcomes
}

#[simulated]
async fn a_power_cut_loses_no_acknowledged_file_with_holes() {
    let seen = runs(12, false).await;
    assert!(seen.iter().all(|(acknowledged, is_there)| *is_there || !acknowledged), "{seen:?}");
    assert!(seen.iter().any(|(acknowledged, _)| *acknowledged), "{seen:?}");
    assert!(seen.iter().any(|(acknowledged, _)| !acknowledged), "{seen:?}");
}

/// Checks that the test above detects missing syncs: a disk that ignores them must lose files.
#[simulated]
async fn ignored_syncs_lose_files_with_holes() {
    assert!(runs(6, true).await.contains(&(true, false)));
}

/// After a power cut, a transfer resumes from the synced content. This includes the holes and the
/// end of the file.
#[simulated]
async fn transfer_with_holes_resumes_after_a_power_cut() {
    // 35 blocks with data in the first 40 MiB, followed by a hole. The receiver syncs twice on the
    // way.
    let content: Vec<_> = (0..40).filter(|n| n % 8 != 2).map(|n| (n * MIB, MIB - 5000)).collect();
    let source = Source::new(56 * MIB + 99, &content);
    let all: u64 = {
        let disk = SimDisk::new(0);
        assert!(source.send(&disk).await.is_some());
        disk.calls()
    };
    let mut resumed = 0;
    let rounds = sweep(1, 5);
    for seed in rounds.clone().map(|round| 4 - round) {
        let disk = SimDisk::new(seed);
        let room = disk.vfs().free_space(Path::new("/")).unwrap();
        disk.kill_after(all * (5 + seed) / 10);
        assert!(
            source.send(&disk).await.is_none(),
            "seed {seed}: the transfer ended without power"
        );
        // The receiver does not sync the names of its partial files. Without them, it starts again.
        disk.vfs().sync_dir(Path::new(INBOX)).unwrap();
        disk.crash();
        let receipt = source.send(&disk).await.unwrap();
        resumed += usize::from(receipt.resumed > 0);
        let found = read_file(&*disk.vfs(), &Path::new(INBOX).join("f"), 1 << 30).unwrap();
        assert!(found == source.whole, "seed {seed}, {} resumed", receipt.resumed);
        let used = used(&disk, room);
        assert!(used < 36 * MIB as u64, "seed {seed}: {used} in use");
    }
    assert!(resumed >= rounds.count().min(4), "only {resumed} have resumed");
}
