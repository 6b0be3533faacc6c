//! Releases for followers behind limited links, compared with Garage, rclone and a pointer in etcd.
//! Needs root.

mod systems;

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use octopii_bench::Outcome;

use self::systems::{MEMBERS, Machines, PUBLISHER, System, WRITER};
use super::distribute::LimitedNetwork;
use super::file_tools::network::{CHANGE_ROWS, COPY_TREE, CREATE_ROWS};
use crate::hosts::{Daemon, output};
use crate::memory;

const MIB: f64 = (1 << 20) as f64;

/// Longest wait for the followers after the end of a command.
const LIMIT: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Job {
    /// `--rounds` new files of `--mib`, beside puts of keys
    File,
    /// Real files with new times, 20 of them changed
    Checkout,
    /// A database with 1,000 changed rows
    Database,
    /// Memory for a file of `--gib`; needs four times that space
    Large,
    /// Memory for 200,000 files
    Many,
}

pub(crate) struct Options<'a> {
    pub(crate) rounds: usize,
    pub(crate) mib: usize,
    pub(crate) gib: u64,
    pub(crate) followers: usize,
    pub(crate) mbit: u32,
    pub(crate) alone: bool,
    pub(crate) tree: &'a Path,
}

pub(crate) fn measure(dir: &Path, jobs: &[Job], options: &Options<'_>) -> Outcome<()> {
    jobs.iter().try_for_each(|&job| match job {
        Job::Large | Job::Many => {
            peak_memory(&Machines::new(tempfile::tempdir_in(dir)?, 1)?, job, options.gib)
        }
        _ => compare(&Machines::new(tempfile::tempdir_in(dir)?, options.followers)?, job, options),
    })
}

fn compare(machines: &Machines, job: Job, options: &Options<'_>) -> Outcome<()> {
    let write_version = |n: usize| {
        match (job, n) {
        (Job::Checkout, 1) => {
            let mut copy = std::process::Command::new("sh");
            copy.args(["-ec", COPY_TREE]).arg(options.tree.canonicalize()?).current_dir(&machines.dir);
            output(&mut copy).and_then(|_| machines.run("mv tree v1"))
        }
        (Job::Checkout, _) => machines.run(
            r#"cp -r v1 v2; find v2 -type f | sort | sed -n 450~900p | while read -r file; do date >>"$file"; done"#,
        ),
        (Job::Database, 1) => machines.run(&format!("mkdir v1; sqlite3 v1/rows.db '{CREATE_ROWS}'")),
        (Job::Database, _) => machines.run(&format!("cp -r v1 v2; sqlite3 v2/rows.db '{CHANGE_ROWS}'")),
        _ => machines.run(&format!("mkdir v{n}; head -c {}M /dev/urandom >v{n}/file", options.mib)),
    }
    };
    write_version(1)?;
    let size: f64 = machines.run("find v1 -type f -exec cat {} + | wc -c")?.trim().parse()?;
    let mut systems = vec![machines.start_octopii(machines.followers.clone())?];
    systems.extend((!options.alone).then(|| machines.start_peer()).transpose()?);
    systems.iter().try_for_each(|system| switch(machines, system, (system.put, 1)).map(drop))?;
    machines.network.limit(options.mbit)?;
    println!(
        "\n### Releases: {job:?} of {:.0} MiB, {} followers, {} Mbit/s\n\n\
         | system | step | seconds to the last switch | most MiB to a follower | of the whole | elections | p99 of puts |\n\
         |---|---|---|---|---|---|---|",
        size / MIB,
        options.followers,
        options.mbit
    );
    let row = |system: &System,
               step: &str,
               (line, n),
               expected: usize,
               has_writer: bool|
     -> Outcome<()> {
        let term = || -> Outcome<u64> { Ok(machines.run(system.term)?.trim().parse()?) };
        machines.run("sync -f .")?;
        let (before, mut writer) =
            (term()?, machines.network.nodes[WRITER].command(std::env::current_exe()?));
        writer.args(["--write-to", &system.store]).current_dir(&machines.dir);
        let writer = has_writer
            .then(|| writer.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn())
            .transpose()?;
        let (seconds, bytes) = switch(machines, system, (line, n))?;
        let puts =
            writer.map(std::process::Child::wait_with_output).transpose()?.map(|it| it.stdout);
        for i in machines.followers.clone() {
            machines.run(&format!("diff -rq v{expected} {}{i}/current/ >&2", system.name))?;
        }
        println!(
            "| {} | {step} | {seconds:.2} | {:.3} | {:.2} % | {} | {} |",
            system.name,
            bytes / MIB,
            100.0 * bytes / size,
            term()? - before,
            String::from_utf8(puts.unwrap_or_default())?
        );
        Ok(())
    };
    if job == Job::File {
        println!("| `octopii send` | one copy | {:.2} | | | | |", one_copy(machines)?);
    }
    let last = if job == Job::File { 1 + options.rounds } else { 2 };
    for n in 2..=last {
        write_version(n)?;
        systems
            .iter()
            .try_for_each(|system| row(system, "put", (system.put, n), n, job == Job::File))?;
    }
    systems.iter().try_for_each(|system| row(system, "undo", (system.undo, last), last - 1, false))
}

/// Runs a line for version `n`. Returns the seconds until every link has changed, and the most
/// bytes that a follower has received.
fn switch(machines: &Machines, system: &System, (line, n): (&str, usize)) -> Outcome<(f64, f64)> {
    let link = |i| machines.dir.path().join(format!("{}{i}/current", system.name)).read_link().ok();
    let received = |i: usize| -> Outcome<f64> {
        Ok(machines.network.nodes[i]
            .run("cat /sys/class/net/eth0/statistics/rx_bytes")?
            .trim()
            .parse()?)
    };
    let before = machines
        .followers
        .clone()
        .map(|i| Ok((i, link(i), received(i)?)))
        .collect::<Outcome<Vec<_>>>()?;
    let begun = Instant::now();
    output(machines.shell(PUBLISHER, line).env("n", n.to_string()))?;
    let end = Instant::now() + LIMIT;
    while let Some((i, ..)) = before.iter().find(|(i, old, _)| link(*i) == *old) {
        if Instant::now() > end {
            return Err(format!("follower {i} of {} has not switched", system.name).into());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let seconds = begun.elapsed().as_secs_f64();
    before.iter().try_fold((seconds, 0.0), |(_, most), (i, _, old)| {
        Ok((seconds, (received(*i)? - old).max(most)))
    })
}

/// Returns the seconds for `v1/file` over one link.
fn one_copy(machines: &Machines) -> Outcome<f64> {
    let to = format!("{}:4700", LimitedNetwork::ip(WRITER));
    machines.run(r#"mkdir inbox; "$0" cluster issue --id 98 --out inbox.pem"#)?;
    let line = format!(r#"exec "$0" recv inbox --identity inbox.pem --bind {to}"#);
    let _receiver = Daemon::start(machines.shell(WRITER, &line).stderr(Stdio::null()))?;
    std::thread::sleep(Duration::from_secs(1));
    let begun = Instant::now();
    machines.run(&format!(r#""$0" send v1/file {to}"#))?;
    Ok(begun.elapsed().as_secs_f64())
}

fn peak_memory(machines: &Machines, job: Job, gib: u64) -> Outcome<()> {
    println!(
        "\n### Releases: peak memory in MiB\n\n| version | publisher | highest member | follower |\n|---|---|---|---|"
    );
    let (system, source) = (machines.start_octopii(0..0)?, machines.dir.path().join("v"));
    let peak_of = |host, line: &str| -> Outcome<u64> {
        let (mut child, mut peak) = (machines.shell(host, line).stdout(Stdio::null()).spawn()?, 0);
        loop {
            // A process that is ending has no figures.
            peak = memory::peak_kib(&child.id().to_string()).unwrap_or(peak);
            match child.try_wait()? {
                Some(status) if status.success() => return Ok(peak >> 10),
                Some(status) => return Err(format!("{line}: {status}").into()),
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    };
    let row = |name: &str, write: &str| -> Outcome<()> {
        machines.run(&format!("mkdir v; cd v; {write}"))?;
        let publisher = peak_of(PUBLISHER, system.put)?;
        // The follower comes later, and needs the space of the source.
        std::fs::remove_dir_all(&source)?;
        let follower =
            peak_of(machines.followers.start, r#"exec "$0" release follow site site --once"#)?;
        let members =
            system.processes[..MEMBERS.len()].iter().map(|member| memory::peak_kib(&member.id()));
        let member = members.collect::<Outcome<Vec<_>>>()?.into_iter().max().unwrap_or(0) >> 10;
        println!("| {name} | {publisher} | {member} | {follower} |");
        Ok(())
    };
    row("one file of 1 KiB", "head -c 1K /dev/urandom >small")?;
    match job {
        Job::Large => {
            row(&format!("one file of {gib} GiB"), &format!("head -c {gib}G /dev/urandom >large"))
        }
        _ => row(
            "200,000 files of 1 KiB",
            "for n in $(seq 1000); do head -c 200K /dev/urandom | (mkdir $n; split -b 1K - $n/); done",
        ),
    }
}
