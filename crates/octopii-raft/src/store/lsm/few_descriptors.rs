//! Writes and compactions that run out of file descriptors at each of their steps.

use std::fs::File;
use std::process::Command;

use super::*;

const OPEN_FILES: usize = 128;

fn open(dir: &Path) -> LsmStore {
    LsmStore::open(dir, 0).unwrap()
}

/// Returns the changes of one round. They overwrite a key, so that compactions must merge.
fn changes(round: u8) -> StoreChanges {
    let value = Some(Bytes::from(vec![round; 300]));
    [[1, 0], [1, round]].into_iter().map(|key| (StoreKey::new(&key), value.clone())).collect()
}

fn values(store: &LsmStore) -> Vec<u8> {
    store.view().range([1].into(), [2].into()).map(|entry| entry.unwrap().1[0]).collect()
}

/// Takes all descriptors of the process except `free`.
#[expect(clippy::disallowed_methods, reason = "the limit is that of the real process")]
fn take_descriptors(free: usize) -> Vec<File> {
    let mut taken: Vec<_> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    taken.truncate(taken.len() - free);
    taken
}

#[test]
fn interrupted_writes_can_be_repeated_and_leave_no_files() {
    // The limit applies to a whole process, so the test gets its own.
    if DescriptorPermit::open_file_limit() != OPEN_FILES {
        let script = format!(r#"ulimit -n {OPEN_FILES} && exec "$0" --exact "$1""#);
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(std::env::current_exe().unwrap());
        let output = shell.arg(std::thread::current().name().unwrap()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let mut failures = 0;
    for round in 1..=50 {
        // Each attempt gets one step further. Compactions need more, so they fail until they lag.
        for free in 0.. {
            let _taken = take_descriptors(free);
            let written = store.apply(&changes(round));
            store.compactor.pause().unwrap();
            match written {
                Ok(()) => break,
                Err(error) => assert!(lacks_descriptors(&error), "{error}"),
            }
            failures += 1;
        }
        assert!(store.keyspace.tree.l0_run_count() <= 40);
    }
    assert!(failures > 100, "{failures}");

    store.recover().unwrap();
    let expected: Vec<u8> = [50].into_iter().chain(1..=50).collect();
    assert_eq!(values(&store), expected);
    assert!(!store.view().has_failed());
    let tables = close_files(&store.keyspace, TABLES_FOLDER).unwrap();
    assert!(tables.len() <= 100, "{} tables after {failures} failures", tables.len());
    drop(store);
    assert_eq!(values(&open(dir.path())), expected);
}

/// The process dies while fjall overwrites the manifest of an interrupted write.
#[test]
fn start_returns_to_the_previous_manifest_only_after_an_interruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.apply(&changes(1)).unwrap();
    store.compactor.join().unwrap();
    let tree = &store.keyspace.tree;
    let entries = changes(2).into_iter().map(|(key, value)| Ok((key, value.map(Vec::from))));
    let view = store.view();
    ingest(&store.database, &store.keyspace, entries).unwrap();
    let manifest = store.keyspace.path().join(format!("v{}", tree.current_version().id()));
    drop((view, store));
    File::options().write(true).truncate(true).open(manifest).unwrap();

    let error = LsmStore::open(dir.path(), 0).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    let marker = manifests::interruption_marker(dir.path());
    RealVfs.create_dir_all(&marker).unwrap();
    assert_eq!(values(&open(dir.path())), [1, 1]);
    assert!(!marker.exists());
}
