//! Everyday jobs from a laptop behind NAT to a distant host whose firewall admits only ssh.

use std::path::Path;
use std::time::Duration;

use octopii_bench::Outcome;

use super::network::{HEADER, compare};
use super::servers::{Servers, Tool};
use super::{MIB, write_random};
use crate::hosts::Link;

const ROUND_TRIP: Duration = Duration::from_millis(50);
const MBIT: u32 = 1000;

/// The uplink for a first copy. At [`MBIT`], the upload of Octopii would hardly show.
const HOME_MBIT: u32 = 20;

/// Measures a small file, a large one, a directory without changes, many arguments, and the first
/// copy to a host.
pub(crate) fn measure(dir: &Path, rounds: usize) -> Outcome<()> {
    println!("\n### To a host behind a firewall\n\n{HEADER}");
    // In memory, the disk plays no part.
    let link = Link::behind_firewall(MBIT, ROUND_TRIP)?;
    let servers = Servers::start(Path::new("/dev/shm"), link)?.with_default_cipher();
    let for_trees = [Tool::OctopiiSsh, Tool::OctopiiRsync, Tool::RsyncSsh, Tool::Syq];
    let for_files = [&for_trees[..], &[Tool::Scp]].concat();

    let file = dir.join("file");
    for (name, len) in [("far file of 4 KiB", 4096), ("far file of 256 MiB", 256 * MIB)] {
        write_random(&file, len)?;
        compare(name, &servers, rounds, &for_files, &file, None)?;
    }

    let tree = dir.join("unchanged");
    for number in 0..2000 {
        let parent = tree.join((number / 100).to_string());
        std::fs::create_dir_all(&parent)?;
        std::fs::write(parent.join(number.to_string()), number.to_string())?;
    }
    compare("2000 unchanged far files", &servers, rounds, &for_trees, &tree, Some(&tree))?;

    let logs = dir.join("logs");
    std::fs::create_dir(&logs)?;
    for number in 0..2000 {
        write_random(&logs.join(format!("{number}.log")), 4096)?;
    }
    let tools = [Tool::OctopiiSsh, Tool::OctopiiRsync, Tool::RsyncSsh];
    compare("2000 far files as arguments", &servers.naming_entries(), rounds, &tools, &logs, None)?;

    let link = Link::behind_firewall(HOME_MBIT, ROUND_TRIP)?;
    let servers = Servers::start(Path::new("/dev/shm"), link)?.with_default_cipher();
    let tools = [Tool::OctopiiSsh, Tool::RsyncSsh, Tool::Scp];
    write_random(&file, 4096)?;
    compare("first far file of 4 KiB", &servers.without_octopii()?, rounds, &tools, &file, None)
}
