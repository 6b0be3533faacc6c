//! Everyday jobs between two hosts with an MTU of 1,500 bytes.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use octopii_bench::Outcome;
use octopii_bench::report::{Subject, in_turn, median, ratios};

pub(crate) use super::servers::Tool;
use super::servers::{Cost, Servers};
use super::{MIB, write_random};
use crate::hosts::{Link, output};

/// Rate of the slow link, in Mbit/s.
const SLOW: u32 = 200;

/// Header of the table whose rows [`compare`] prints.
pub(super) const HEADER: &str = "\
    | job | tool | seconds | CPU seconds | MiB on the network | ratio | lowest to highest |\n\
    |---|---|---|---|---|---|---|";

/// Copies the first 18,000 regular files of the directory `$0` to `tree`.
pub(crate) const COPY_TREE: &str = r#"(cd "$0" && find . -type f -print0) | sort -z | head -zn 18000 | rsync -t0 --files-from=- "$0" tree"#;

pub(crate) const CREATE_ROWS: &str = "create table rows(id integer primary key, value blob);
    insert into rows select value, randomblob(200) from generate_series(1, 1000000)";
pub(crate) const CHANGE_ROWS: &str = "update rows set value = randomblob(200) where id in
    (select id from rows order by random() limit 1000)";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Job {
    /// A file of random bytes
    File,
    /// The same file to tmpfs, which stands for a fast disk
    Tmpfs,
    /// The same file to tmpfs, while a firewall drops UDP and admits only ssh
    BlockedUdp,
    /// A file of 4 KiB, for which only the login counts
    SmallFile,
    /// Real files
    Tree,
    /// The same files over a slow link
    SlowTree,
    /// A database with 1,000 changed rows
    Database,
}

/// Measures `jobs`. The real files come from the directory `tree`. Without `chosen` tools, each job
/// has its usual ones.
pub(crate) fn measure(
    dir: &Path,
    rounds: usize,
    (mib, tree): (usize, &Path),
    jobs: &[Job],
    chosen: &[Tool],
) -> Outcome<()> {
    println!("\n### Between two hosts\n\n{HEADER}");
    let run =
        |program: &str, args: &[&str]| output(Command::new(program).args(args).current_dir(dir));
    for &job in jobs {
        let there =
            if matches!(job, Job::Tmpfs | Job::BlockedUdp) { Path::new("/dev/shm") } else { dir };
        let servers =
            Servers::start(there, Link::two_hosts((job == Job::SlowTree).then_some(SLOW))?)?;
        let mut tools = vec![Tool::OctopiiSsh, Tool::Syq, Tool::RsyncSsh];
        let (name, source, older) = match job {
            Job::File | Job::Tmpfs => {
                write_random(&dir.join("file"), mib * MIB)?;
                tools.extend([Tool::Scp, Tool::SyqSha256, Tool::Octopii]);
                let place = if job == Job::Tmpfs { " to tmpfs" } else { "" };
                (format!("file of {mib} MiB{place}"), "file", None)
            }
            Job::BlockedUdp => {
                write_random(&dir.join("file"), mib * MIB)?;
                servers.block_udp()?;
                servers.host().admit_only_ssh()?;
                tools.push(Tool::Scp);
                (format!("file of {mib} MiB to tmpfs, UDP blocked"), "file", None)
            }
            Job::SmallFile => {
                write_random(&dir.join("file"), 4096)?;
                tools.push(Tool::Scp);
                ("file of 4 KiB".to_owned(), "file", None)
            }
            Job::Tree | Job::SlowTree => {
                tools.push(Tool::OctopiiRsync);
                run("sh", &["-ec", COPY_TREE, &tree.canonicalize()?.to_string_lossy()])?;
                let sizes = run("find", &["tree", "-type", "f", "-printf", "%s\n"])?;
                let mib = sizes.lines().map(str::parse::<usize>).sum::<Result<usize, _>>()? / MIB;
                let rate =
                    if job == Job::Tree { String::new() } else { format!(", {SLOW} Mbit/s") };
                (format!("{} files, {mib} MiB{rate}", sizes.lines().count()), "tree", None)
            }
            Job::Database => {
                tools.push(Tool::OctopiiRsync);
                let older = dir.join("older.db");
                run("sqlite3", &["older.db", CREATE_ROWS])?;
                std::fs::copy(&older, dir.join("rows.db"))?;
                run("sqlite3", &["rows.db", CHANGE_ROWS])?;
                // rsync skips a file with the same size and time.
                File::open(&older)?.set_modified(SystemTime::UNIX_EPOCH)?;
                ("SQLite, 1,000 of 1 M rows changed".to_owned(), "rows.db", Some(older))
            }
        };
        let tools = if chosen.is_empty() { &tools } else { chosen };
        let source = &dir.join(source);
        compare(&name, &servers, rounds, tools, source, older.as_deref())?;
        if job == Job::Tmpfs && tools.contains(&Tool::Octopii) {
            println!(
                "| {name} | Octopii, busiest thread | | {:.2} | | | |",
                servers.busiest_thread(source)?
            );
        }
    }
    Ok(())
}

/// Lets the `tools` copy `source` in turns, and prints a row for each. The copy replaces `older`.
pub(super) fn compare(
    job: &str,
    servers: &Servers,
    rounds: usize,
    tools: &[Tool],
    source: &Path,
    older: Option<&Path>,
) -> Outcome<()> {
    let subject =
        |&tool| -> Subject<'_, Cost> { Box::new(move || servers.copy(tool, source, older)) };
    let costs = in_turn(rounds, &mut tools.iter().map(subject).collect::<Vec<_>>())?;
    for (tool, own) in tools.iter().zip(&costs) {
        print_row(job, *tool, own, &costs[0]);
    }
    Ok(())
}

/// Prints the medians of a tool, and how many times as fast `octopii` was.
fn print_row(job: &str, tool: Tool, costs: &[Cost], octopii: &[Cost]) {
    let all = |costs: &[Cost], of: fn(&Cost) -> f64| costs.iter().map(of).collect::<Vec<_>>();
    let mut seconds = all(costs, |cost| cost.seconds);
    let mut ratios = ratios(&seconds, &all(octopii, |cost| cost.seconds));
    println!(
        "| {job} | {tool:?} | {:.3} | {:.1} | {:.1} | {:.2} | {:.2} to {:.2} |",
        median(&mut seconds),
        median(&mut all(costs, |cost| cost.cpu_seconds)),
        median(&mut all(costs, |cost| cost.sent_bytes as f64 / MIB as f64)),
        median(&mut ratios),
        ratios[0],
        ratios[ratios.len() - 1]
    );
}
