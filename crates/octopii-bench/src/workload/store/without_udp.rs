//! The store and a transfer while nftables drops UDP, beside the same work over UDP.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use octopii::identity::{ClusterAuthority, Identity};
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::{ChunkSource, Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_bench::Outcome;
use octopii_bench::report::median;

use super::GROWTH;
use super::load::Load;
use super::nodes::Nodes;
use crate::hosts::{Daemon, Host, Link, output};
use crate::process::octopii_command;
use crate::workload::file_tools;

/// A part that needs a network namespace, and so a process of its own.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Part {
    Puts,
    Leader,
}

/// The members beside a lossy link. The first one is alone on its side.
const MEMBERS: [&str; 3] = ["10.77.0.1:4701", "10.77.0.2:4702", "10.77.0.2:4703"];

pub(crate) fn measure(dir: &Path, rounds: usize, time: Duration, mib: usize) -> Outcome<()> {
    println!("\n### Without UDP\n\n| job | over UDP | over TCP | ratio |\n|---|---|---|---|");
    let run = |host: &Host, part: &str| -> Outcome<()> {
        let words = format!("--part={part} --rounds={rounds} --seconds={}", time.as_secs());
        let mut command = host.command(std::env::current_exe()?);
        command.args(words.split(' ')).arg("--dir").arg(dir).env("OCTOPII_ENDPOINT_TCP", "true");
        output(&mut command).map(|rows| print!("{rows}"))
    };
    let host = Host::new("store")?;
    host.run("ip link set lo mtu 1500")?;
    run(&host, "puts")?;
    file_tools::without_udp(dir, rounds, mib)?;

    let (link, authority) =
        (Link::distant(dir, 100, Duration::from_millis(50), 1.0)?, ClusterAuthority::generate()?);
    let members: Vec<_> =
        MEMBERS.iter().zip(1..).map(|(addr, id)| format!("--member={id}={addr}")).collect();
    let mut followers = Vec::new();
    for (addr, id) in MEMBERS.into_iter().zip(1..) {
        create_file_durable(
            &RealVfs,
            &dir.join(format!("{id}.pem")),
            authority.issue(id)?.to_pem().as_bytes(),
        )?;
        let words = format!("node --tcp --data-dir={id} --identity={id}.pem --bind={addr}");
        let mut command = link.server().command(octopii_command()?);
        command.args(words.split(' ')).args(&members).current_dir(dir);
        followers.extend((id > 1).then(|| Daemon::start(&mut command)).transpose()?);
    }
    link.client().drop_udp("meta l4proto udp")?;
    // The default of most systems, which is slow with loss, so that the queue of a transfer lasts
    // long.
    link.client().run("ip route replace 10.77.0.0/16 dev eth0 congctl cubic")?;
    run(link.client(), "leader")
}

impl Part {
    pub(crate) fn run(self, dir: &Path, rounds: usize, time: Duration) -> Outcome<()> {
        let runtime = OctopiiRuntime::new(1);
        match self {
            Self::Puts => runtime.block_on(puts(&runtime, dir, rounds, time)),
            Self::Leader => runtime.block_on(Box::pin(lead(&runtime, dir))),
        }
    }
}

async fn puts(runtime: &OctopiiRuntime, dir: &Path, rounds: usize, time: Duration) -> Outcome<()> {
    let clusters = [Nodes::start(runtime, dir, 3)?, Nodes::start(runtime, dir, 3)?];
    let ports: Vec<_> = clusters[1].addresses.iter().map(|addr| addr.port().to_string()).collect();
    output(
        Command::new("nft").arg(Host::dropping(&format!("udp dport {{ {} }}", ports.join(",")))),
    )?;
    let mut stores = Vec::new();
    for nodes in &clusters {
        stores.push(nodes.client(nodes.serving(0).await?)?.kv());
    }
    for clients in [1, 64, 256] {
        let mut rates = [Vec::new(), Vec::new()];
        for side in (0..rounds).flat_map(|_| 0..2) {
            rates[side].push(
                Load { clients, value: Some(100), ..GROWTH }
                    .run_for(&stores[side], time)
                    .await?
                    .per_second,
            );
        }
        let mut ratios: Vec<_> =
            rates[0].iter().zip(&rates[1]).map(|(udp, tcp)| tcp / udp).collect();
        let [udp, tcp] = rates.map(|mut rates| median(&mut rates));
        println!(
            "| puts per second, {clients} clients | {udp:.0} | {tcp:.0} | {:.2} |",
            median(&mut ratios)
        );
    }
    let mut times = [Vec::new(), Vec::new()];
    for side in (0..rounds).flat_map(|_| 0..2) {
        let (begun, client) = (Instant::now(), clusters[side].client_of(&[0, 1, 2])?);
        client.kv().get("key").await?;
        times[side].push(begun.elapsed().as_secs_f64());
    }
    let [udp, tcp] = times.map(|mut times| median(&mut times));
    println!("| first request of a client, seconds | {udp:.3} | {tcp:.3} | |");
    Ok(())
}

/// Leads the cluster, and sends a file to both followers.
async fn lead(runtime: &OctopiiRuntime, dir: &Path) -> Outcome<()> {
    const MIB: usize = 8;
    let addresses =
        MEMBERS.iter().map(|addr| addr.parse()).collect::<Result<Vec<SocketAddr>, _>>()?;
    let identity =
        IdentitySource::Identity(Identity::from_pem(&std::fs::read_to_string(dir.join("1.pem"))?)?);
    let members = (1..).zip(addresses.iter().map(|addr| (*addr).into())).collect();
    let config = Config { bind: addresses[0], identity, members, ..Config::new(dir.join("1")) };
    let node =
        OctopiiNode::start(Config { endpoint: Config::load(None)?.endpoint, ..config }, runtime)
            .await?;
    tokio::time::timeout(Duration::from_secs(60), node.joined()).await??;
    node.kv().put("key", "").await?;
    node.transfer_leader(1).await?;
    let (term, file) = (
        || node.consensus_status().map(|status| status.term).ok_or("no consensus"),
        dir.join("file"),
    );
    file_tools::write_random(&file, MIB << 20)?;
    let (before, begun, source) = (term()?, Instant::now(), ChunkSource::File(file));
    let peers = [node.peer(addresses[1]), node.peer(addresses[2])];
    tokio::try_join!(peers[0].send_chunk_verified(&source), peers[1].send_chunk_verified(&source))?;
    let (seconds, elections) = (begun.elapsed().as_secs_f64(), term()? - before);
    println!(
        "\nWith 50 ms and 1 % of loss, the leader sends {MIB} MiB to both followers in {seconds:.0} s, with {elections} elections."
    );
    Ok(())
}
