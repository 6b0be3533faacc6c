//! A changed file for many receivers that have its older version, each behind its own limited link.
//! Needs root, `ip`, `tc` and `rsync`.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use octopii_bench::Outcome;

use super::distribute::LimitedNetwork;
use super::file_tools::write_random;
use crate::hosts::{Daemon, output};
use crate::process::octopii_command;

/// Length of one change in bytes. There is one in each 100 times as many.
const CHANGE: usize = 100 << 10;

pub(crate) fn measure(parent: &Path, mib: usize, peers: usize, mbit: u32) -> Outcome<()> {
    let (scratch, program) = (tempfile::tempdir_in(parent)?, octopii_command()?);
    let dir = scratch.path();
    let changed = write_versions(dir, mib << 20)?;
    let network = LimitedNetwork::make(peers + 1, mbit)?;
    let shell = |host: usize, line: &str| {
        let mut command = network.nodes[host].command("sh");
        command.args(["-ec", line]).arg(&program).current_dir(dir);
        command.env("OCTOPII_STATE_DIR", dir.join(format!("state{host}")));
        command
    };
    output(&mut shell(0, r#""$0" cluster init"#))?;
    let (mut daemons, mut addresses, mut rsyncs) = (Vec::new(), String::new(), String::new());
    for i in 1..=peers {
        let (ip, inbox) = (LimitedNetwork::ip(i), dir.join(format!("in{i}")));
        fs::create_dir(&inbox)?;
        let module = format!("[there]\npath = {}\nread only = no\n", inbox.display());
        let config =
            format!("uid = root\ngid = root\nuse chroot = no\nreverse lookup = no\n{module}");
        fs::write(dir.join(format!("{i}.conf")), config)?;
        output(&mut shell(0, &format!(r#""$0" cluster issue --id {} --out {i}.pem"#, i + 1)))?;
        for line in [
            format!(
                r#"exec "$0" recv in{i} --existing replace --identity {i}.pem --bind {ip}:4700"#
            ),
            format!("exec rsync --daemon --no-detach --config={i}.conf"),
        ] {
            daemons.push(Daemon::start(shell(i, &line).stderr(Stdio::null()))?);
        }
        addresses += &format!(" {ip}:4700");
        rsyncs += &format!("rsync -a file rsync://{ip}/there/ & ");
    }
    std::thread::sleep(Duration::from_secs(2));
    println!(
        "\n### Fleet: {mib} MiB with {:.1} MiB changed, to {peers} receivers behind links of {mbit} Mbit/s\n\n\
         | tool | seconds | MiB uploaded | of the changed bytes |\n|---|---|---|---|",
        changed as f64 / f64::from(1 << 20)
    );
    let uploaded = || -> Outcome<f64> {
        Ok(network.nodes[0].run("cat /sys/class/net/eth0/statistics/tx_bytes")?.trim().parse()?)
    };
    let sync = || output(Command::new("sync").arg("-f").arg(dir));
    let copies = || (1..=peers).map(|i| dir.join(format!("in{i}/file")));
    for (tool, line) in [
        ("Octopii", format!(r#""$0" send --identity octopii-operator.pem file{addresses}"#)),
        ("one rsync for each receiver", rsyncs + "wait"),
    ] {
        // Both tools write a new file, so the links keep their content.
        copies().try_for_each(|copy| fs::hard_link(dir.join("older"), copy))?;
        sync()?;
        let (before, begun) = (uploaded()?, Instant::now());
        output(&mut shell(0, &line))?;
        sync()?;
        let (seconds, bytes) = (begun.elapsed().as_secs_f64(), uploaded()? - before);
        for copy in copies() {
            output(Command::new("cmp").arg(dir.join("file")).arg(&copy))?;
            fs::remove_file(copy)?;
        }
        println!(
            "| {tool} | {seconds:.1} | {:.1} | {:.2} |",
            bytes / f64::from(1 << 20),
            bytes / changed as f64
        );
    }
    Ok(())
}

/// Writes the files `older` and `file` with `len` random bytes. Returns the number of changed
/// bytes.
fn write_versions(dir: &Path, len: usize) -> Outcome<usize> {
    let changes = (len / CHANGE / 100).max(1);
    // rsync compares times in whole seconds.
    write_random(&dir.join("older"), len)?
        .set_modified(std::time::UNIX_EPOCH + Duration::from_secs(1))?;
    write_random(&dir.join("changes"), changes * CHANGE)?;
    fs::copy(dir.join("older"), dir.join("file"))?;
    let file = fs::File::options().write(true).open(dir.join("file"))?;
    for (n, change) in fs::read(dir.join("changes"))?.chunks(CHANGE).enumerate() {
        file.write_all_at(change, (n * (len / changes) + 12_345) as u64)?;
    }
    Ok(changes * CHANGE)
}
