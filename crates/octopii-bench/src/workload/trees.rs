//! Transfer of a directory with many small files, compared with rsync.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use octopii_bench::Outcome;
use octopii_bench::report::{compare, head};
use octopii_transfer::{TransferOptions, TransferPlan, TreeInbox};
use tokio::runtime::Builder;

use crate::peers::Peers;

/// Number of files, and their size in bytes. Each directory holds 100 files.
const FILES: usize = 10_000;
const SIZE: usize = 4096;

pub(crate) fn measure(dir: &Path, rounds: usize) -> Outcome<()> {
    head(
        "Trees: 10,000 files of 4 KiB on one disk, from process to process on loopback with mutual TLS, beside local rsync",
        "files/s",
    );
    let source = dir.join("many");
    for n in 0..FILES {
        let dir = source.join(format!("{:03}", n / 100));
        if n % 100 == 0 {
            std::fs::create_dir_all(&dir)?;
        }
        // Every file has different content, so that none can be deduplicated.
        let content: Vec<u8> =
            (0..SIZE / 8).flat_map(|at| (n * 977 + at * 31).to_le_bytes()).collect();
        std::fs::write(dir.join(format!("{n:05}")), content)?;
    }
    sync(dir)?;
    // No round removes files: ext4 is slow to reuse space that was freed in the last seconds.
    let mut fresh = 0;
    let mut place = |kind: &str| -> Outcome<PathBuf> {
        fresh += 1;
        let place = dir.join(format!("{kind}{fresh}"));
        std::fs::create_dir(&place)?;
        Ok(place)
    };
    if Command::new("rsync").arg("--version").stdout(Stdio::null()).status().is_err() {
        println!("| skipped: rsync is not installed | | | | |");
        return Ok(());
    }
    let places: Vec<_> = (0..(rounds + 1) * 2).map(|_| place("rsync")).collect::<Outcome<_>>()?;
    let inboxes: Vec<_> = (0..(rounds + 1) * 2).map(|_| place("inbox")).collect::<Outcome<_>>()?;
    sync(dir)?;
    let (mut left, mut free) = (places.iter(), inboxes.iter());
    let mut next = || left.next().ok_or("no place left");
    let mut next_inbox = || free.next().ok_or("no place left");
    compare(
        "new, durable; rsync -a, then sync",
        rounds,
        || rsync(&source, next()?, &[]),
        || send_octopii(&source, next_inbox()?, FILES as u64),
    )?;
    let (mut left, mut free) = (places[rounds + 1..].iter(), inboxes[rounds + 1..].iter());
    let mut next = || left.next().ok_or("no place left");
    let mut next_inbox = || free.next().ok_or("no place left");
    compare(
        "new, durable; rsync -a --fsync",
        rounds,
        || rsync(&source, next()?, &["--fsync"]),
        || send_octopii(&source, next_inbox()?, FILES as u64),
    )?;
    compare(
        "again, nothing has changed; rsync -a",
        rounds,
        || rsync(&source, &places[0], &[]),
        || send_octopii(&source, &inboxes[0], 0),
    )
}

fn rate(begun: Instant) -> f64 {
    FILES as f64 / begun.elapsed().as_secs_f64()
}

/// Runs rsync as a user would, followed by a sync of the file system. Returns files per second.
fn rsync(source: &Path, to: &Path, arguments: &[&str]) -> Outcome<f64> {
    let begun = Instant::now();
    let status = Command::new("rsync").arg("-a").args(arguments).arg(source).arg(to).status()?;
    if !status.success() {
        return Err("rsync failed".into());
    }
    sync(to)?;
    Ok(rate(begun))
}

fn sync(dir: &Path) -> Outcome<()> {
    if Command::new("sync").arg("-f").arg(dir).status()?.success() {
        Ok(())
    } else {
        Err("sync failed".into())
    }
}

/// Sends the directory with Octopii, including the connection. Returns files per second.
fn send_octopii(source: &Path, inbox: &Path, stored: u64) -> Outcome<f64> {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let peers = Peers::start(&TransferOptions::default())?;
        peers.receiver.receive_trees("bench", TreeInbox::new(inbox));
        let begun = Instant::now();
        let receipt = peers.send(source.into(), TransferPlan::push()).await?;
        let rate = rate(begun);
        let report = receipt.tree.ok_or("the source is no directory")?;
        if !report.is_complete() || report.stored != stored {
            return Err(format!("unexpected report: {report:?}").into());
        }
        Ok(rate)
    })
}
