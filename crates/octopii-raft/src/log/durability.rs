//! Tests that the log acknowledges votes and entries only after their sync. The tests delay the
//! syncs of the disk.

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use octopii_testkit::{DEADLINE, eventually};
use octopii_transport::Executor;
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};
use octopii_wal::{Options, WriteAheadLog};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::log::store::LogStore;
use crate::protocol::proposal::{Command, EntryContent, ProposalId};
use crate::protocol::types::TypeConfig;
use crate::protocol::types::{Entry, LeaderId, LogId, Vote};

/// Blocks file syncs while it is closed.
#[derive(Debug, Clone, Default)]
struct SyncGate(Arc<(Mutex<bool>, Condvar)>);

impl SyncGate {
    fn set_closed(&self, closed: bool) {
        *self.0.0.lock().unwrap() = closed;
        self.0.1.notify_all();
    }

    fn pass(&self) {
        drop(self.0.1.wait_while(self.0.0.lock().unwrap(), |closed| *closed).unwrap());
    }
}

/// Opens the gate at the end of a test, even after a panic. Otherwise dropping the log would wait
/// forever for its sync.
struct OpenGateOnDrop(SyncGate);

impl Drop for OpenGateOnDrop {
    fn drop(&mut self) {
        self.0.set_closed(false);
    }
}

#[derive(Debug)]
struct GatedVfs(SyncGate);

#[derive(Debug)]
struct GatedFile(FileHandle, SyncGate);

impl VfsLayer for GatedVfs {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(GatedFile(RealVfs.open(path, mode)?, self.0.clone())))
    }
}

impl FileLayer for GatedFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.pass();
        self.0.sync_data()
    }
}

fn entry(index: u64, payload: &[u8]) -> Entry {
    let id = ProposalId { client: 1, sequence: index, settled: 0, seen: None };
    let command = Command::new(id, Bytes::copy_from_slice(payload));
    let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
    Entry { log_id, payload: openraft::EntryPayload::Normal(EntryContent::Batch([command].into())) }
}

/// Time for a wrong answer to arrive. A busy machine can hide such an answer, but cannot cause one.
const DELAY: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn votes_and_entries_are_acknowledged_after_their_sync() {
    let dir = tempfile::tempdir().unwrap();
    let gate = SyncGate::default();
    let options = Options { vfs: Arc::new(GatedVfs(gate.clone())), ..Options::default() };
    let wal = WriteAheadLog::open(dir.path(), options).unwrap();
    let executor = Executor::new(tokio::runtime::Handle::current());
    let mut log = LogStore::open(executor.clone(), wal).unwrap();
    let _open_at_end = OpenGateOnDrop(gate.clone());
    let vote = |term| Vote { leader_id: LeaderId { term, node_id: 1 }, committed: false };
    log.save_vote(&vote(1)).await.unwrap();

    gate.set_closed(true);
    let mut voting = log.clone();
    let saving = executor.spawn(async move { voting.save_vote(&vote(2)).await });
    tokio::time::sleep(DELAY).await;
    assert!(!saving.is_finished(), "the vote was acknowledged before its sync");
    gate.set_closed(false);
    saving.await.unwrap().unwrap();

    gate.set_closed(true);
    let (flushed, mut wait) = TypeConfig::oneshot();
    let mut appending = log.clone();
    let append = executor
        .spawn(async move { appending.append([entry(0, b"x")], IOFlushed::signal(flushed)).await });
    eventually("the entry is readable before its sync", async || {
        log.try_get_log_entries(0..1).await.unwrap().len() == 1
    })
    .await;
    tokio::time::sleep(DELAY).await;
    assert!(wait.try_recv().is_err(), "the entry was acknowledged before its sync");
    gate.set_closed(false);
    append.await.unwrap().unwrap();
    wait.await.unwrap().unwrap();
}

/// The log makes writers wait while too many bytes are queued for the disk. In a single-threaded
/// runtime, a writer that blocks its thread stops all other tasks.
#[tokio::test(flavor = "current_thread")]
async fn slow_disk_delays_only_appends() {
    let dir = tempfile::tempdir().unwrap();
    let gate = SyncGate::default();
    let vfs = Arc::new(GatedVfs(gate.clone()));
    let options = Options { vfs, max_pending_bytes: 1 << 20, ..Options::default() };
    let wal = WriteAheadLog::open(dir.path(), options).unwrap();
    let executor = Executor::new(tokio::runtime::Handle::current());
    let mut log = LogStore::open(executor.clone(), wal).unwrap();
    let _open_at_end = OpenGateOnDrop(gate.clone());
    let vote = Vote { leader_id: LeaderId { term: 1, node_id: 1 }, committed: true };
    log.save_vote(&vote).await.unwrap();

    gate.set_closed(true);
    // If the writer blocks this thread, only another thread can end the test.
    let (tasks_ran, wait) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn({
        let gate = gate.clone();
        move || {
            let ran = wait.recv_timeout(DEADLINE).is_ok();
            gate.set_closed(false);
            ran
        }
    });
    let mut appending = log.clone();
    let append = executor.spawn(async move {
        for index in 0..32 {
            appending
                .append([entry(index, &[index as u8; 100 << 10])], IOFlushed::noop())
                .await
                .unwrap();
        }
    });
    eventually("the first entry", async || {
        !log.try_get_log_entries(0..1).await.unwrap().is_empty()
    })
    .await;
    tokio::time::sleep(DELAY).await;
    let is_waiting = !append.is_finished();
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    let _ = tasks_ran.send(());
    assert!(watchdog.join().unwrap(), "the writer blocked its thread");
    assert!(is_waiting, "3 MiB are pending, but the limit is 1 MiB");
    append.await.unwrap();
    let entries = log.try_get_log_entries(0..32).await.unwrap();
    assert!(
        entries.iter().map(|entry| entry.log_id.index).eq(0..32),
        "the entries are not in order"
    );
}
