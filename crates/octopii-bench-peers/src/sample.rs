//! Measurements in separate processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use octopii_bench::Outcome;
use octopii_bench::load::Load;

use crate::peer::Peer;
use crate::workload::{ENTRIES, Workload};

/// Arguments of a measurement in this process.
#[derive(Debug, Clone, Args)]
pub(crate) struct Sample {
    #[arg(value_enum)]
    peer: Peer,
    #[arg(value_enum)]
    action: Action,
    #[arg(long, default_value_t = 100)]
    size: usize,
    #[arg(long, default_value_t = 1)]
    writers: usize,
    #[arg(long)]
    unsynced: bool,
    #[arg(long, default_value_t = 1000)]
    millis: u64,
    #[arg(long)]
    dir: PathBuf,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Append,
    Fill,
    Read,
}

impl Sample {
    /// Runs the measurement and prints its results.
    pub(crate) fn take(&self) -> Outcome<()> {
        let workload = Workload {
            size: self.size,
            writers: self.writers,
            durable: !self.unsynced,
            time: Duration::from_millis(self.millis),
        };
        match self.action {
            Action::Append => {
                let load = self.peer.append(&self.dir, &workload)?;
                println!("{} {} {}", load.rate, load.p50.as_nanos(), load.p99.as_nanos());
            }
            Action::Fill => self.peer.fill(&self.dir)?,
            Action::Read => {
                let begun = Instant::now();
                let count = self.peer.read(&self.dir)?;
                if count != ENTRIES {
                    return Err(format!("{count} entries were read, not {ENTRIES}").into());
                }
                println!("{}", begun.elapsed().as_secs_f64());
            }
        }
        Ok(())
    }
}

/// Measures appends in a new process, with a new directory that is removed afterwards. With
/// `strace` set, the process runs under `strace`, which writes its counts to that file.
pub(crate) fn append(
    dir: &Path,
    peer: Peer,
    workload: &Workload,
    strace: Option<&Path>,
) -> Outcome<Load> {
    let home = tempfile::tempdir_in(dir)?;
    let mut command =
        Command::new(if strace.is_some() { "strace".into() } else { std::env::current_exe()? });
    if let Some(output) = strace {
        command
            .args(["-f", "-c", "-e", "trace=fsync,fdatasync,sync_file_range,msync", "-o"])
            .arg(output);
        command.arg(std::env::current_exe()?);
    }
    command.arg("sample").arg(peer.name()).arg("append").arg("--dir").arg(home.path());
    command.arg("--size").arg(workload.size.to_string());
    command.arg("--writers").arg(workload.writers.to_string());
    command.arg("--millis").arg(workload.time.as_millis().to_string());
    if !workload.durable {
        command.arg("--unsynced");
    }
    let output = run(command, home.path())?;
    let [rate, p50, p99] = numbers(&output)?[..] else {
        return Err(format!("unexpected: {output}").into());
    };
    Ok(Load { rate, p50: Duration::from_nanos(p50 as u64), p99: Duration::from_nanos(p99 as u64) })
}

/// Creates a log in one process, and opens and reads it in another. Returns the seconds that the
/// second process needs for this.
pub(crate) fn read(dir: &Path, peer: Peer) -> Outcome<f64> {
    let home = tempfile::tempdir_in(dir)?;
    let command = |what| -> Outcome<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("sample").arg(peer.name()).arg(what).arg("--dir").arg(home.path());
        Ok(command)
    };
    run(command("fill")?, home.path())?;
    let output = run(command("read")?, home.path())?;
    numbers(&output)?.first().copied().ok_or_else(|| "the process printed no number".into())
}

fn run(mut command: Command, home: &Path) -> Outcome<String> {
    // Without `WALRUS_QUIET`, walrus-rust prints every step to the standard output, among the
    // results.
    command.env("WALRUS_DATA_DIR", home).env("WALRUS_QUIET", "1");
    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

fn numbers(output: &str) -> Outcome<Vec<f64>> {
    Ok(output.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
}
