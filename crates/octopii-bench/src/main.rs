//! Compares each layer of Octopii with a reference that uses only the layer below it.
//!
//! Both are measured alternately in the same run. The speed of a machine changes within minutes,
//! while the ratio of both results is more stable.
#![expect(clippy::disallowed_methods, reason = "measures real time on real files")]

mod cpu;
mod hosts;
mod memory;
mod peers;
mod process;
mod raw_quic;
mod workload;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use octopii_bench::Outcome;

use crate::workload::file_tools::{between_hosts, firewall, many_hosts, network};
use crate::workload::{
    beside, chunks, distribute, file_tools, fleet, large, limited, propose, releases, rpc, store,
    transfer, trees, wal,
};

/// Compare Octopii's layers with raw references.
#[derive(Debug, Parser)]
struct Args {
    /// Layers to measure
    #[arg(value_enum, default_values_t = [Layer::Wal, Layer::Rpc, Layer::Transfer, Layer::Beside, Layer::Trees, Layer::Propose])]
    layers: Vec<Layer>,
    /// Number of rounds; the tables show the median
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Size of a transfer in MiB
    #[arg(long, default_value_t = 1024)]
    mib: usize,
    /// Size in GiB of the log to open, and of the large file; needs as much disk space
    #[arg(long, default_value_t = 1)]
    gib: u64,
    /// Millions of entries of 100 B for the memory of a log, and of puts for `growth` and `join`
    #[arg(long, default_value_t = 5)]
    millions: u64,
    /// Number of idle leases for `leases`
    #[arg(long, default_value_t = 5000)]
    leases: usize,
    /// Number of rivals for one lock, for `leases`
    #[arg(long, default_value_t = 200)]
    rivals: usize,
    /// Number of keys for `overwrite`, and of files for `chunks`
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of receivers of a distribution
    #[arg(long, default_value_t = 16)]
    receivers: usize,
    /// Number of watches for `watches`; the row of the memory has ten times as many
    #[arg(long, default_value = "10000")]
    watches: std::num::NonZeroUsize,
    /// Stream window in KiB for the calls beside a transfer; without it, the library's default
    #[arg(long)]
    window: Option<u32>,
    /// For `beside`: let the nodes listen on TCP, so that the transfer can use a bulk connection
    #[arg(long)]
    tcp: bool,
    /// Rate of emulated links, in Mbit/s
    #[arg(long, default_value_t = 100)]
    mbit: u32,
    /// Seconds per round of the benchmarks with a fixed time
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Two versions of a file for `changed`, on the file system of `--dir`; repeatable
    #[arg(long, num_args = 2, value_names = ["OLDER", "NEWER"])]
    versions: Vec<PathBuf>,
    /// Jobs of `file-tools`
    #[arg(long, value_enum, value_delimiter = ',', default_value = "file,tree,slow-tree,database")]
    jobs: Vec<network::Job>,
    /// Tools of `file-tools` in place of the usual ones; the ratios compare the first with each
    #[arg(long, value_enum, value_delimiter = ',')]
    tools: Vec<network::Tool>,
    /// Directory with real files for `file-tools` and `releases`; it uses the first 18,000
    #[arg(long, default_value = "/usr/share")]
    tree: PathBuf,
    /// Jobs of `releases`
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "file,checkout,database,large,many"
    )]
    release_jobs: Vec<releases::Job>,
    /// Leave out the peer of `releases`
    #[arg(long)]
    alone: bool,
    /// Put keys into this store until the standard input ends, for `releases`
    #[arg(long, hide = true)]
    write_to: Option<String>,
    /// Directory for all files
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Open this log, print its memory use and exit
    #[arg(long, hide = true)]
    memory_of: Option<PathBuf>,
    /// Run this part of `without-udp`, in the namespace that it has made
    #[arg(long, value_enum, hide = true)]
    part: Option<store::without_udp::Part>,
    #[command(flatten)]
    role: process::Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Layer {
    Wal,
    Rpc,
    Transfer,
    Trees,
    Propose,
    /// Calls and heartbeats during a transfer
    Beside,
    /// Share of the metrics in calls and puts; not measured by default
    Metrics,
    /// Fetches and misses by digest in a share with `--keys` chunks; not measured by default
    Chunks,
    /// SHA-256 on one core, compared with the command `openssl`; not measured by default
    Sha256,
    /// Durable chunks of 4 KiB and 1 MiB, compared with a plain call; not measured by default
    SmallChunks,
    /// Accuracy of a rate limit; not measured by default
    Limited,
    /// A file of `--gib` between two processes; not measured by default
    Large,
    /// The `--jobs` between two hosts, compared with syq, rsync and scp; needs root; not measured
    /// by default
    FileTools,
    /// A file of `--mib` over ssh to `--receivers` behind links of `--mbit`, compared with scp;
    /// needs root; not measured by default
    ManyHosts,
    /// Copies over ssh to a host that is 50 ms away and admits only port 22; needs root; not
    /// measured by default
    Firewall,
    /// `send --from` on a laptop with a slow link, compared with a send on the source host and with
    /// `scp -3`; needs root; not measured by default
    BetweenHosts,
    /// A changed file of `--mib`, or `--versions`, compared with rsync; needs root; not measured by
    /// default
    Changed,
    /// A file of `--mib` over long links of `--mbit`, compared with rsync and scp; needs root; not
    /// measured by default
    Distant,
    /// One file for many receivers; needs root; not measured by default
    Distribute,
    /// A file of `--mib` with 1 % changed for `--receivers`, compared with rsync; needs root; not
    /// measured by default
    Fleet,
    /// The `--release-jobs` for `--receivers`, compared with Garage, rclone and etcd; needs root;
    /// not measured by default
    Releases,
    /// Writes and reads of three processes, compared with etcd, which it installs; not measured by
    /// default
    Etcd,
    /// Puts through the JSON gateway, compared with etcd, and the memory for an upload of `--mib`;
    /// not measured by default
    Gateway,
    /// Idle leases and a contended lock for five times `--seconds`, compared with etcd; not
    /// measured by default
    Leases,
    /// Writes, events and idle nodes with `--watches`, compared with etcd; not measured by default
    Watches,
    /// A store that grows to `--millions` of keys and restarts; not measured by default
    Growth,
    /// A new member of a busy store with `--millions` of keys; not measured by default
    Join,
    /// New `--keys`, then `--rounds` of as many overwrites; not measured by default
    Overwrite,
    /// Wakeups of idle nodes, and changes of the leader; not measured by default
    Failover,
    /// Puts and a file of `--mib` over TCP, and elections on a lossy link; needs root; not measured
    /// by default
    WithoutUdp,
}

/// The same as in the `octopii` command.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Outcome<()> {
    let args = Args::parse();
    if let Some(dir) = args.memory_of {
        return wal::print_memory_use(&dir);
    }
    if let Some(target) = args.write_to {
        return store::writer::run(&target);
    }
    if args.role.run()? {
        return Ok(());
    }
    let time = std::time::Duration::from_secs(args.seconds);
    if let Some(part) = args.part {
        return part.run(&args.dir, args.rounds, time);
    }
    std::fs::create_dir_all(&args.dir)?;
    let scratch =
        tempfile::Builder::new().prefix("octopii-bench-").tempdir_in(args.dir.canonicalize()?)?;
    let (dir, rounds) = (scratch.path(), args.rounds);
    for layer in args.layers {
        match layer {
            Layer::Wal => {
                let sizes = wal::Sizes { gib: args.gib, millions: args.millions };
                wal::measure(dir, rounds, time, sizes)?;
            }
            Layer::Rpc => rpc::measure(rounds, time)?,
            Layer::Transfer => transfer::measure(dir, rounds, args.mib)?,
            Layer::Beside => beside::measure(dir, rounds, args.mib, time, args.window, args.tcp)?,
            Layer::Chunks => chunks::measure(dir, rounds, args.keys)?,
            Layer::Sha256 => workload::sha256::measure(rounds)?,
            Layer::SmallChunks => workload::small_chunks::measure(dir, rounds)?,
            Layer::Limited => limited::measure(dir, rounds, time)?,
            Layer::Metrics => workload::metrics::measure(rounds, time)?,
            Layer::Large => large::measure(dir, args.gib)?,
            Layer::Trees => trees::measure(dir, rounds)?,
            Layer::Etcd => store::compare(dir, rounds, time)?,
            Layer::Gateway => store::gateway::measure(dir, rounds, time, args.mib)?,
            Layer::Leases => store::leases::compare(dir, args.leases, args.rivals, 5 * time)?,
            Layer::Watches => store::watches::compare(dir, args.watches.get(), rounds, time)?,
            Layer::Growth => store::grow(dir, args.millions)?,
            Layer::Join => store::join(dir, args.millions)?,
            Layer::Overwrite => store::overwrite(dir, rounds, args.keys)?,
            Layer::Failover => store::failover::measure(dir, rounds, time)?,
            Layer::WithoutUdp => store::without_udp::measure(dir, rounds, time, args.mib)?,
            Layer::Propose => propose::measure(dir, rounds, time)?,
            Layer::FileTools => {
                network::measure(dir, rounds, (args.mib, &args.tree), &args.jobs, &args.tools)?;
            }
            Layer::Firewall => firewall::measure(dir, rounds)?,
            Layer::BetweenHosts => between_hosts::measure(dir, rounds)?,
            Layer::ManyHosts => {
                many_hosts::measure(dir, rounds, args.mib, args.receivers, args.mbit)?;
            }
            Layer::Changed => file_tools::changed(dir, args.mib, &args.versions)?,
            Layer::Distant => file_tools::distant(dir, args.mib, args.mbit)?,
            Layer::Fleet => fleet::measure(dir, args.mib, args.receivers, args.mbit)?,
            Layer::Releases => {
                let Args { mib, gib, receivers: followers, mbit, alone, .. } = args;
                let options = releases::Options {
                    rounds,
                    mib,
                    gib,
                    followers,
                    mbit,
                    alone,
                    tree: &args.tree,
                };
                releases::measure(dir, &args.release_jobs, &options)?;
            }
            Layer::Distribute => {
                distribute::measure(dir, rounds, args.mib, args.receivers, args.mbit)?;
            }
        }
    }
    Ok(())
}
