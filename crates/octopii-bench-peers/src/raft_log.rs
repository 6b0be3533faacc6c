//! raft-log: a log for one Raft group, used by one thread at a time. A worker thread writes and
//! syncs.
//!
//! In the durable benchmark all writers share one log behind a lock. They hold the lock while they
//! append an entry, but not while the worker syncs it. In the benchmark without durability each
//! writer has its own log, and flushes it every 1024 entries.

use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_bench::Outcome;
use octopii_bench::load::{Load, drive};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::{Config, RaftLog, Types};

use crate::workload::{ENTRIES, ENTRY, Workload};

const FLUSH_INTERVAL: u64 = 1024;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Kinds;

impl Types for Kinds {
    type LogId = (u64, u64);
    type LogPayload = Vec<u8>;
    type Vote = (u64, u64);
    type UserData = String;
    type Callback = SyncSender<std::io::Result<()>>;

    fn log_index(id: &(u64, u64)) -> u64 {
        id.1
    }

    fn payload_size(payload: &Vec<u8>) -> u64 {
        payload.len() as u64
    }
}

/// Returns how long raft-log waits for more entries before it syncs.
///
/// The default of 1 ms limits a single writer to less than 1000 appends per second. Without any
/// wait, raft-log syncs separately for each writer.
fn batch_wait(writers: usize) -> Duration {
    Duration::from_micros(if writers == 1 { 0 } else { 100 })
}

fn open(dir: &Path, wait: Duration) -> Outcome<RaftLog<Kinds>> {
    std::fs::create_dir_all(dir)?;
    let mut config = Config::new(dir.to_string_lossy());
    config.wal.flush_batch_wait = Some(wait);
    // Memory for cached entries. The default is 1 GiB.
    config.log_cache_capacity = Some(64 << 20);
    Ok(RaftLog::open(Arc::new(config))?)
}

pub(crate) fn append(dir: &Path, workload: &Workload) -> Outcome<Load> {
    if workload.durable { durable(dir, workload) } else { not_durable(dir, workload) }
}

fn durable(dir: &Path, workload: &Workload) -> Outcome<Load> {
    let shared = Mutex::new((open(dir, batch_wait(workload.writers))?, 0));
    drive(workload.writers, workload.time, workload.sampling_interval(), |_| {
        let shared = &shared;
        Ok(move || {
            let (done, wait) = sync_channel(1);
            let payload = vec![7; workload.size];
            let mut log = shared.lock().map_err(|_| "another writer panicked")?;
            log.1 += 1;
            let id = (1, log.1);
            log.0.append([(id, payload)])?;
            log.0.flush(true, Some(done))?;
            drop(log);
            Ok(wait.recv()??)
        })
    })
}

fn not_durable(dir: &Path, workload: &Workload) -> Outcome<Load> {
    drive(workload.writers, workload.time, workload.sampling_interval(), |n| {
        let (mut log, mut index) = (open(&dir.join(n.to_string()), batch_wait(1))?, 0);
        Ok(move || {
            index += 1;
            log.append([((1, index), vec![7; workload.size])])?;
            if index % FLUSH_INTERVAL == 0 {
                log.flush(false, None)?;
            }
            Ok(())
        })
    })
}

pub(crate) fn fill(dir: &Path) -> Outcome<()> {
    let mut log = open(dir, batch_wait(1))?;
    for index in 1..=ENTRIES {
        log.append([((1, index), vec![7; ENTRY])])?;
        if index % FLUSH_INTERVAL == 0 {
            log.flush(false, None)?;
        }
    }
    let (done, wait) = sync_channel(1);
    log.flush(true, Some(done))?;
    Ok(wait.recv()??)
}

pub(crate) fn read(dir: &Path) -> Outcome<u64> {
    let log = open(dir, batch_wait(1))?;
    let mut count = 0;
    for entry in log.read(0, ENTRIES + 1) {
        std::hint::black_box(entry?);
        count += 1;
    }
    Ok(count)
}
