//! Power cuts while a node receives a directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use octopii_testkit::{SimDisk, loopback, simulated};
use octopii_transfer::{
    EntryOutcome, Transfer, TransferError, TransferOptions, TransferPlan, TreeInbox, TreeReport,
};
use octopii_transport::{ClusterAuthority, EndpointOptions};
use octopii_vfs::internal::read_file;
use octopii_vfs::{EntryKind, OpenMode, RealVfs, Vfs, VfsDir};

const INBOX: &str = "/inbox";

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn create_source(root: &Path) -> Files {
    let mut files = Files::new();
    for n in 0..24usize {
        let path = PathBuf::from(format!("d{}/{}/{n}", n % 2, n % 3));
        files.insert(path, vec![n as u8 + 1; n * 137]);
    }
    files.insert("d1/large".into(), vec![99; (1 << 20) + 777]);
    for (path, content) in &files {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        RealVfs.open(&path, OpenMode::CreateNew).unwrap().write_all_at(content, 0).unwrap();
    }
    files
}

/// Returns every file that the receiver has stored under its final name, and the hidden ones if
/// asked.
fn arrived(dir: &dyn VfsDir, vfs: &dyn Vfs, with_hidden: bool) -> Files {
    let mut files = Files::new();
    let mut todo = vec![PathBuf::from("tree")];
    while let Some(path) = todo.pop() {
        match dir.attributes(&path) {
            _ if path.to_string_lossy().contains(".octopii-") && !with_hidden => {}
            Ok(seen) if seen.kind == EntryKind::Directory => {
                assert!(!path.to_string_lossy().contains(".octopii-"), "{path:?} is left");
                todo.extend(dir.names(&path).unwrap().iter().map(|name| path.join(name)));
            }
            Ok(_) => {
                let content = read_file(vfs, &Path::new(INBOX).join(&path), 1 << 30).unwrap();
                files.insert(path.strip_prefix("tree").unwrap().to_owned(), content);
            }
            Err(_) => {}
        }
    }
    files
}

async fn send(
    disk: &SimDisk,
    source: &Path,
    acknowledged: &Arc<Mutex<Vec<PathBuf>>>,
) -> Result<TreeReport, TransferError> {
    let authority = ClusterAuthority::generate().unwrap();
    let bind = |id| loopback::endpoint(&authority.issue(id).unwrap(), EndpointOptions::default());
    let (a, b) = (bind(1), bind(2));
    let options = TransferOptions { min_free_space: 0, ..TransferOptions::default() };
    let sender = Transfer::start(&a, RealVfs::shared(), options.clone()).unwrap();
    let options = TransferOptions { state_dir: Some("/state".into()), ..options };
    let receiver = Transfer::start(&b, disk.vfs(), options).unwrap();
    receiver.receive_trees("tree", TreeInbox::new(INBOX));
    let told = Arc::clone(acknowledged);
    let mut plan = TransferPlan::push();
    plan.set_purpose("tree".to_owned()).on_entry(Arc::new(move |_, path, outcome| {
        if matches!(outcome, EntryOutcome::Stored { .. }) {
            told.lock().unwrap().push(path.to_owned());
        }
    }));
    let sent = sender.execute(source.into(), vec![b.local_addr()], plan).await.remove(0);
    Ok(*sent.or_else(TransferError::into_receipt)?.tree.unwrap())
}

/// Sends a directory and cuts the power after `calls` changing calls. Returns the number of
/// acknowledged files that are lost, and whether the power cut interrupted the transfer.
async fn send_with_power_cut(
    source: &Path,
    files: &Files,
    seed: u64,
    calls: u64,
    ignore_syncs: bool,
) -> (usize, bool) {
    let disk = SimDisk::new(seed);
    if ignore_syncs {
        disk.ignore_syncs();
    }
    disk.crash_after(calls);
    let acknowledged = Arc::default();
    let sent = send(&disk, source, &acknowledged).await;
    disk.cancel_scheduled_end();
    disk.crash();
    let vfs = disk.vfs();
    let acknowledged = acknowledged.lock().unwrap().clone();
    let there = match vfs.open_dir(Path::new(INBOX)) {
        Ok(dir) => arrived(&*dir, &*vfs, false),
        Err(_) => Files::new(),
    };
    let lost = acknowledged.iter().filter(|path| there.get(*path) != files.get(*path)).count();
    if !ignore_syncs {
        for (path, content) in &there {
            assert!(files.get(path) == Some(content), "seed {seed}: {path:?} is not complete");
        }
        // A second transfer continues in the same directory.
        let again = send(&disk, source, &Arc::default()).await.unwrap();
        assert!(again.is_complete() && again.name == Path::new("tree"), "seed {seed}: {again:?}");
        let dir = vfs.open_dir(Path::new(INBOX)).unwrap();
        assert!(arrived(&*dir, &*vfs, true) == *files, "seed {seed}");
        assert_eq!(dir.names(Path::new("")).unwrap(), ["tree"], "seed {seed}");
    }
    (lost, sent.is_err())
}

async fn calls_of_a_whole_run(source: &Path) -> u64 {
    let disk = SimDisk::new(0);
    assert!(send(&disk, source, &Arc::default()).await.unwrap().is_complete());
    disk.calls()
}

async fn runs(seeds: u64, ignore_syncs: bool) -> (usize, usize) {
    let source = tempfile::tempdir().unwrap();
    let source = source.path().join("tree");
    let files = create_source(&source);
    let all = calls_of_a_whole_run(&source).await;
    let (mut lost, mut interrupted) = (0, 0);
    for seed in 0..seeds {
        // Spread the power cuts from the first call to a little after the last one.
        let calls = if ignore_syncs { all * 2 } else { (all + all / 8) * seed / seeds };
        let (more, early) = send_with_power_cut(&source, &files, seed, calls, ignore_syncs).await;
        lost += more;
        interrupted += usize::from(early);
    }
    (lost, interrupted)
}

#[simulated]
async fn power_cut_loses_no_acknowledged_file() {
    let (lost, interrupted) = runs(14, false).await;
    assert_eq!(lost, 0);
    assert!((5..14).contains(&interrupted), "{interrupted}: cuts in the middle and after the end");
}

/// Checks that the test above detects missing syncs: a disk that ignores them must lose files.
#[simulated]
async fn ignored_syncs_lose_directories() {
    assert!(runs(6, true).await.0 > 0);
}
