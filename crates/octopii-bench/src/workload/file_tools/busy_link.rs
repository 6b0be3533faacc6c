//! The share of a link that a transfer gets beside one TCP flow with CUBIC. Needs `nft`.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use octopii_bench::Outcome;

use super::servers::{Servers, Tool};
use super::write_random;
use crate::hosts::{Host, Link};

const ROUND_TRIP: Duration = Duration::from_millis(50);

/// Time before the second flow begins, time for both to settle, and time of the measurement.
const LEAD: Duration = Duration::from_secs(3);
const SETTLING: Duration = Duration::from_secs(12);
const MEASURED: Duration = Duration::from_secs(30);

const COUNTERS: &str = "add table ip share; add chain ip share in { type filter hook input priority 0; }; \
                        add rule ip share in ip protocol udp counter; add rule ip share in ip protocol tcp counter";

/// The flow that begins first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum First {
    Tcp,
    Transfer,
}

/// Measures each order of start with each queue, whose length is in round trips.
pub(crate) fn measure(dir: &Path, mbit: u32, queues: &[f64], orders: &[First]) -> Outcome<()> {
    println!(
        "\n### Shares of a link of {mbit} Mbit/s and {ROUND_TRIP:?}\n\n\
         | begins first | queue, in round trips | transfer | TCP |\n|---|---|---|---|"
    );
    let (file, rate) = (dir.join("busy.bin"), f64::from(mbit) * 1e6 / 8.0);
    // Neither flow can end during the measurement.
    write_random(&file, (rate * (LEAD + SETTLING + MEASURED).as_secs_f64()) as usize)?;
    for (&first, &queue) in
        orders.iter().flat_map(|first| queues.iter().map(move |queue| (first, queue)))
    {
        let sockets = tempfile::tempdir()?;
        let link = Link::busy(
            sockets.path(),
            mbit,
            ROUND_TRIP,
            (rate * ROUND_TRIP.as_secs_f64() * queue) as u64,
        )?;
        link.client().run(&format!("ip route add {} dev eth0 congctl cubic", link.server_ip))?;
        link.server().run(&format!("nft '{COUNTERS}'"))?;
        let servers = Servers::start(dir, link)?;
        let mut tools = [Tool::RsyncDaemon, Tool::Octopii];
        tools.rotate_left(usize::from(first == First::Transfer));
        let _first = servers.start_copy(tools[0], &file)?;
        sleep(LEAD);
        let _second = servers.start_copy(tools[1], &file)?;
        sleep(SETTLING);
        let (before, begun) = (received(servers.host())?, Instant::now());
        sleep(MEASURED);
        let (after, capacity) = (received(servers.host())?, rate * begun.elapsed().as_secs_f64());
        let [udp, tcp] = [0, 1].map(|n| 100.0 * (after[n] - before[n]) / capacity);
        println!("| {first:?} | {queue} | {udp:.0} % | {tcp:.0} % |");
    }
    Ok(())
}

/// Returns the bytes of the UDP packets and of the TCP packets that have arrived.
fn received(host: &Host) -> Outcome<[f64; 2]> {
    let rules = host.run("nft list table ip share")?;
    let mut counts = rules.lines().filter_map(|rule| rule.split_once(" bytes ")?.1.parse().ok());
    let (udp, tcp) = counts.next().zip(counts.next()).ok_or("nft has listed no counters")?;
    Ok([udp, tcp])
}
