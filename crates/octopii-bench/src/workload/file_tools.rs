//! The `octopii` command, compared with rsync, scp and syq.
//!
//! Each measurement covers a whole client process, and a sync at the receiver. The server is
//! already running.

pub(crate) mod between_hosts;
pub(crate) mod firewall;
pub(crate) mod many_hosts;
pub(crate) mod network;
mod servers;
mod ssh;

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii_bench::Outcome;
use octopii_bench::report::{Subject, in_turn, median, ratios};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::hosts::Link;
use crate::workload::file_tools::servers::{Cost, Servers, Tool};

const MIB: usize = 1 << 20;

/// Prints a row for one file between two hosts, over UDP and with UDP dropped.
pub(crate) fn without_udp(dir: &Path, rounds: usize, mib: usize) -> Outcome<()> {
    let (servers, file) = (&Servers::start(dir, Link::two_hosts(None)?)?, &dir.join("large.bin"));
    write_random(file, mib * MIB)?;
    let subject = |is_dropped: bool| -> Subject<'_, f64> {
        Box::new(move || {
            if is_dropped {
                servers.block_udp()
            } else {
                servers.host().run("nft flush ruleset").map(drop)
            }?;
            Ok(servers.copy(Tool::Octopii, file, None)?.seconds)
        })
    };
    let mut taken = in_turn(rounds, &mut [false, true].map(subject))?;
    let ratio = median(&mut ratios(&taken[0], &taken[1]));
    println!(
        "| {mib} MiB, seconds | {:.2} | {:.2} | {ratio:.2} |",
        median(&mut taken[0]),
        median(&mut taken[1])
    );
    Ok(())
}

/// Measures files that replace an older version: pairs of an older and a newer file, or else random
/// content.
pub(crate) fn changed(dir: &Path, mib: usize, versions: &[PathBuf]) -> Outcome<()> {
    println!(
        "\n### Changed files\n\n| change | tool | seconds | CPU seconds | MiB on the network | of the file |\n\
         |---|---|---|---|---|---|"
    );
    let servers = Servers::start(dir, Link::loopback()?)?;
    let row = |change: &str, tool, older: Option<&Path>, newer: &Path| -> Outcome<()> {
        let Cost { seconds, cpu_seconds, sent_bytes } = servers.copy(tool, newer, older)?;
        let (mib, percent) = (
            sent_bytes as f64 / MIB as f64,
            100.0 * sent_bytes as f64 / newer.metadata()?.len() as f64,
        );
        println!(
            "| {change} | {tool:?} | {seconds:.2} | {cpu_seconds:.1} | {mib:.1} | {percent:.2} % |"
        );
        Ok(())
    };
    let compare = |change: &str, older: &Path, newer: &Path| {
        let tools = [Tool::Octopii, Tool::RsyncSsh, Tool::RsyncDaemon];
        tools.into_iter().try_for_each(|tool| row(change, tool, Some(older), newer))
    };
    for [older, newer] in versions.as_chunks().0 {
        compare(&newer.display().to_string(), older, &newer.canonicalize()?)?;
    }
    if versions.is_empty() {
        let (older, newer, len) = (dir.join("older.bin"), dir.join("newer.bin"), mib * MIB);
        // rsync skips a file with the same size and time.
        write_random(&older, len)?.set_modified(SystemTime::UNIX_EPOCH)?;
        let with_prefix = |prefix| -> Outcome<File> {
            let mut file = write_random(&newer, prefix)?;
            std::io::copy(&mut File::open(&older)?.take(len as u64), &mut file)?;
            Ok(file)
        };
        let (file, mut random, mut part) =
            (with_prefix(0)?, SmallRng::seed_from_u64(1), vec![0; len / 100_000]);
        for _ in 0..1000 {
            random.fill_bytes(&mut part);
            file.write_all_at(&part, random.random_range(0..len - part.len()) as u64)?;
        }
        compare("1 % in 1,000 places", &older, &newer)?;
        with_prefix(MIB)?;
        compare("1 MiB inserted at the start", &older, &newer)?;
        write_random(&newer, len)?;
        row("everything", Tool::Octopii, Some(&older), &newer)?;
        row("no older version", Tool::Octopii, None, &newer)?;
    }
    println!("\nPeak memory of `octopii recv`: {} MiB", servers.receiver_peak_mib()?);
    Ok(())
}

/// Measures one file and 1,000 small ones over emulated links.
pub(crate) fn distant(dir: &Path, mib: usize, mbit: u32) -> Outcome<()> {
    println!(
        "\n### {mib} MiB, and 1,000 files of 4 KiB, over {mbit} Mbit/s, in seconds\n\n\
         | round trip | loss | file: Octopii | rsync over ssh | scp | small files: Octopii | rsync over ssh |\n\
         |---|---|---|---|---|---|---|"
    );
    let (file, small) = (dir.join("distant.bin"), dir.join("small"));
    write_random(&file, mib * MIB)?;
    std::fs::create_dir(&small)?;
    (0..1000).try_for_each(|n| write_random(&small.join(n.to_string()), 4096).map(drop))?;
    // scp needs several round trips for each file, which would take many minutes.
    let copies = [
        (Tool::Octopii, &file),
        (Tool::RsyncSsh, &file),
        (Tool::Scp, &file),
        (Tool::Octopii, &small),
        (Tool::RsyncSsh, &small),
    ];
    for round_trip in [10, 50, 200] {
        for loss in [0.0, 0.1, 1.0] {
            let sockets = tempfile::tempdir()?;
            let link =
                Link::distant(sockets.path(), mbit, Duration::from_millis(round_trip), loss)?;
            let servers = Servers::start(dir, link)?;
            print!("| {round_trip} ms | {loss} % |");
            for (tool, source) in copies {
                print!(" {:.2} |", servers.copy(tool, source, None)?.seconds);
            }
            println!();
        }
    }
    Ok(())
}

pub(super) fn write_random(path: &Path, len: usize) -> Outcome<File> {
    let (mut file, mut random, mut block) =
        (File::create(path)?, rand::make_rng::<SmallRng>(), vec![0; len.min(MIB)]);
    for at in (0..len).step_by(MIB) {
        random.fill_bytes(&mut block);
        file.write_all(&block[..MIB.min(len - at)])?;
    }
    Ok(file)
}
