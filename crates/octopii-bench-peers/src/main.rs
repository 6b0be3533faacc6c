//! Compares Octopii's log with other logs: the same appends with the same durability, on the same
//! disk, alternately in the same run.
//!
//! Every sample runs in a new process. Some of these logs keep threads, files and settings until
//! the process ends. For example, walrus-rust decides once per process whether it syncs.
#![expect(clippy::disallowed_methods, reason = "measures real time on real files")]

mod octopii;
mod okaywal;
mod peer;
mod raft_engine;
mod raft_log;
mod raw;
mod sample;
mod sqlite;
mod tables;
mod walrus;
mod workload;

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use octopii_bench::Outcome;

use crate::peer::Peer;
use crate::sample::Sample;

/// Compare Octopii's log with other logs.
#[derive(Debug, Parser)]
struct Args {
    #[command(subcommand)]
    task: Option<Task>,
    /// Number of rounds; the tables show the median
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds per sample
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Logs to measure, separated by commas; always includes the raw loop and octopii-wal
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Peer::ALL)]
    only: Vec<Peer>,
    /// Count the system calls that sync, with strace, instead of measuring times
    #[arg(long)]
    syncs: bool,
    /// Directory for all files
    #[arg(long, default_value = "target")]
    dir: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Take one sample in this process and print it
    #[command(hide = true)]
    Sample(Sample),
}

/// The same as in the `octopii` command.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Outcome<()> {
    let args = Args::parse();
    if let Some(Task::Sample(sample)) = args.task {
        return sample.take();
    }
    std::fs::create_dir_all(&args.dir)?;
    let scratch = tempfile::Builder::new().prefix("octopii-peers-").tempdir_in(&args.dir)?;
    // Some logs depend on the working directory, so the path must be absolute.
    let dir = scratch.path().canonicalize()?;
    let run = tables::Run {
        dir: &dir,
        rounds: args.rounds,
        seconds: args.seconds,
        peers: peer::select(&args.only),
    };
    if args.syncs { run.count_syncs() } else { run.measure() }
}
