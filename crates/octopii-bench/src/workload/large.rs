//! Transfer of a very large file between two processes: time until the first byte, and memory.

use std::path::Path;

use octopii_bench::{Outcome, raw_file};

use crate::process::ProcessPair;

pub(crate) fn measure(dir: &Path, gib: u64) -> Outcome<()> {
    println!("\n### {gib} GiB from process to process, disk to disk, durable\n");
    println!(
        "| MiB/s | first payload byte | peak resident memory: sender | receiver |\n|---|---|---|---|"
    );
    let file = dir.join("large.bin");
    raw_file::write_file(&file, (gib << 30) as usize)?;
    let pair = ProcessPair::start(dir)?;
    let sent = pair.send(&file)?;
    println!(
        "| {:.0} | {:.1} ms | {:.1} MiB | {:.1} MiB |",
        (gib << 10) as f64 / sent.seconds,
        sent.first_byte * 1e3,
        sent.peak_kib as f64 / 1024.0,
        pair.receiver_peak_kib()? as f64 / 1024.0
    );
    Ok(())
}
