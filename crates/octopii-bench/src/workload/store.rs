//! The key-value store in three processes, beside etcd. All clients share one connection to the
//! leader.

mod etcd;
pub(crate) mod failover;
pub(crate) mod gateway;
pub(crate) mod leases;
mod load;
mod nodes;
pub(crate) mod watches;
pub(crate) mod without_udp;
pub(crate) mod writer;

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use octopii::OctopiiRuntime;
use octopii::kv::KeyRange;
use octopii::raft::MembershipChange;
use octopii_bench::Outcome;
use octopii_bench::report::median;
use tokio::time::{sleep, timeout};

use crate::hosts::Daemon;
use crate::memory;
use crate::workload::store::load::{Load, Speed};
use crate::workload::store::nodes::Nodes;

const GROWTH: Load =
    Load { clients: 128, value: Some(500), limit: None, keys: u64::MAX, in_turn: false };

const COLUMNS: &str = "| store | puts/s | p99 | written per put by all nodes | peak memory of a node |\n|---|---|---|---|---|";

pub(crate) fn compare(dir: &Path, rounds: usize, time: Duration) -> Outcome<()> {
    println!(
        "\n### Keys of 16 B and values of 100 B\n\n| requests | clients | Octopii, per second (p99) | etcd | ratio |\n|---|---|---|---|---|"
    );
    let (runtime, dir) = (OctopiiRuntime::new(1), tempfile::tempdir_in(dir)?);
    runtime.block_on(async {
        let (nodes, (etcd, _processes)) =
            (Nodes::start(&runtime, dir.path(), 3)?, etcd::start(dir.path()).await?);
        let kv = nodes.client(nodes.serving(0).await?)?.kv();
        for (clients, value) in
            [(1, Some(100)), (64, Some(100)), (256, Some(100)), (1, None), (64, None)]
        {
            let (load, mut ours, mut theirs) =
                (Load { clients, value, ..GROWTH }, Vec::new(), Vec::new());
            for _ in 0..rounds {
                ours.push(load.run_for(&kv, time).await?);
                theirs.push(load.run_for(&etcd, time).await?);
            }
            let mut ratios: Vec<f64> =
                ours.iter().zip(&theirs).map(|(a, b)| a.per_second / b.per_second).collect();
            let [ours, theirs] = [ours, theirs].map(|mut speeds| {
                speeds.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
                format!("{:.0} ({:.1?})", speeds[rounds / 2].per_second, speeds[rounds / 2].p99)
            });
            let kind = if value.is_some() { "puts" } else { "linearizable reads" };
            println!("| {kind} | {clients} | {ours} | {theirs} | {:.2} |", median(&mut ratios));
        }
        Ok(())
    })
}

pub(crate) fn grow(dir: &Path, millions: u64) -> Outcome<()> {
    println!("\n### Values of 500 B from 128 clients\n\n{COLUMNS}");
    let (runtime, dir) = (OctopiiRuntime::new(1), tempfile::tempdir_in(dir)?);
    runtime.block_on(async {
        let mut nodes = Nodes::start(&runtime, dir.path(), 3)?;
        for million in 1..=millions {
            row(&format!("Octopii, million {million}"), &nodes.processes, put(&nodes, GROWTH, 1_000_000))
                .await?;
        }
        let follower = (nodes.serving(0).await? + 1) % 3;
        nodes.processes.remove(follower);
        let begun = Instant::now();
        nodes.start_node(follower)?;
        nodes.serving(follower).await?;
        let restart = begun.elapsed();
        let ratio = compare_in_turns(&nodes, &Nodes::start(&runtime, dir.path(), 3)?).await?;
        let listed = list_all(&nodes).await?;
        drop(nodes);
        let (etcd, processes) = etcd::start(dir.path()).await?;
        let keys =
            row("etcd", &processes, GROWTH.run_for(&etcd, Duration::from_secs(6 * millions))).await?.requests;
        println!("\netcd has reached {keys} keys. A killed node serves {restart:.2?} after its start.");
        println!(
            "In turns with the first million of a new cluster, the next million has {ratio:.2} of its rate."
        );
        println!("A list of all keys returns {listed:.0} per second.");
        Ok(())
    })
}

/// Puts a million keys into each cluster, in turns, because the speed of a shared machine drifts.
/// Returns the ratio of their rates.
async fn compare_in_turns(large: &Nodes, new: &Nodes) -> Outcome<f64> {
    let mut times = [Duration::ZERO; 2];
    for _ in 0..5 {
        for (nodes, time) in [large, new].into_iter().zip(&mut times) {
            let (kv, begun) = (nodes.client(nodes.serving(0).await?)?.kv(), Instant::now());
            GROWTH.run_while(&kv, |number| number < 200_000).await?;
            *time += begun.elapsed();
            // The compactions of one cluster must not slow down the other.
            sleep(Duration::from_secs(3)).await;
        }
    }
    Ok(times[1].div_duration_f64(times[0]))
}

/// Lists the keys with their values for up to 20 s. Returns the keys per second.
async fn list_all(nodes: &Nodes) -> Outcome<f64> {
    let (kv, begun, mut keys) = (nodes.client(nodes.serving(0).await?)?.kv(), Instant::now(), 0.0);
    let mut list = kv.list(KeyRange::prefix("")).await?;
    while begun.elapsed() < Duration::from_secs(20) && list.next().await.transpose()?.is_some() {
        keys += 1.0;
    }
    Ok(keys / begun.elapsed().as_secs_f64())
}

/// Puts `keys` new keys. Each round then overwrites as many, at random.
pub(crate) fn overwrite(dir: &Path, rounds: usize, keys: u64) -> Outcome<()> {
    println!("\n### Values of 500 B for the same {keys} keys\n\n{COLUMNS}");
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(async {
        let (nodes, mut rates, mut sizes) =
            (Nodes::start(&runtime, dir, 3)?, Vec::new(), Vec::new());
        for round in 0..=rounds {
            let name = if round == 0 {
                "new keys".to_owned()
            } else {
                format!("overwrites, round {round}")
            };
            let putting = put(&nodes, Load { keys, in_turn: round == 0, ..GROWTH }, keys);
            rates.push(row(&name, &nodes.processes, putting).await?.per_second);
            sizes.push(nodes.store_bytes(0)? >> 20);
        }
        let ratios: Vec<_> = rates[1..].iter().map(|rate| rate / rates[0]).collect();
        println!("\nRate of each round, relative to new keys: {ratios:.2?}");
        println!("MiB in the store of one node after each row: {sizes:?}");
        Ok(())
    })
}

async fn put(nodes: &Nodes, load: Load, count: u64) -> Outcome<Speed> {
    let kv = nodes.client(nodes.serving(0).await?)?.kv();
    load.run_while(&kv, move |number| number < count).await
}

async fn row(
    name: &str,
    processes: &[Daemon],
    filling: impl Future<Output = Outcome<Speed>>,
) -> Outcome<Speed> {
    let written = || {
        processes
            .iter()
            .map(|process| memory::field(&process.id(), "io", "write_bytes:"))
            .sum::<Outcome<u64>>()
    };
    let (before, speed) = (written()?, filling.await?);
    let kilobytes = (written()? - before) as f64 / speed.requests as f64 / 1000.0;
    let peak = processes.iter().try_fold(0, |peak, process| {
        memory::peak_kib(&process.id()).map(|kib| peak.max(kib >> 10))
    })?;
    println!(
        "| {name} | {:.0} | {:.1?} | {kilobytes:.1} KB | {peak} MiB |",
        speed.per_second, speed.p99
    );
    Ok(speed)
}

/// Lets the same process join three times, so it receives one snapshot after the other.
pub(crate) fn join(dir: &Path, millions: u64) -> Outcome<()> {
    println!(
        "\n### A new member at half the rate of puts\n\n\
         | keys | transfer | then, until it votes | peak memory | puts/s (p99) before | meanwhile |\n\
         |---|---|---|---|---|---|"
    );
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(async {
        let mut nodes = Nodes::start(&runtime, dir, 3)?;
        nodes.start_node(3)?;
        let (kv, mut keys) = (nodes.client(nodes.serving(0).await?)?.kv(), 0);
        for _ in 0..3 {
            // The rate needs some puts in any case.
            let missing = (1_000_000 * millions).saturating_sub(keys).max(200_000);
            let speed = GROWTH.run_while(&kv, move |number| number < missing).await?;
            keys = join_once(&nodes, keys + missing, speed.per_second / 2.0).await?;
        }
        Ok(())
    })
}

/// Adds a voter while clients write at `rate`, and removes it again. Prints a row and returns the
/// new number of keys.
async fn join_once(nodes: &Nodes, keys: u64, rate: f64) -> Outcome<u64> {
    let (client, load, addr) = (
        nodes.client(nodes.serving(0).await?)?,
        Load { limit: Some(rate), ..GROWTH },
        nodes.addresses[3],
    );
    let (kv, is_joining) = (client.kv(), Arc::new(AtomicBool::new(true)));
    let (before, begun, flag) = (
        load.run_for(&kv, Duration::from_secs(30)).await?,
        Instant::now(),
        Arc::clone(&is_joining),
    );
    let joining = async {
        client.change_membership(&MembershipChange::Add { id: 3, addr: addr.into() }).await?;
        let (mut serving, mut transferred) = (pin!(nodes.serving(3)), None);
        while timeout(Duration::from_millis(50), &mut serving).await.ok().transpose()?.is_none() {
            if nodes.is_receiving(3)? {
                transferred = Some(begun.elapsed());
            }
        }
        let transferred = transferred.ok_or("the new member has received no snapshot")?;
        client.change_membership(&MembershipChange::Promote { id: 3 }).await?;
        is_joining.store(false, Ordering::Relaxed);
        Ok((transferred, begun.elapsed() - transferred))
    };
    let ((transferred, later), during) =
        tokio::try_join!(joining, load.run_while(&kv, move |_| flag.load(Ordering::Relaxed)))?;
    client.change_membership(&MembershipChange::Remove { id: 3 }).await?;
    let keys = keys + before.requests as u64;
    println!(
        "| {:.1} M | {transferred:.1?} | {later:.1?} | {} MiB | {:.0} ({:.1?}) | {:.0} ({:.1?}) |",
        keys as f64 / 1e6,
        memory::peak_kib(&nodes.processes[3].id())? >> 10,
        before.per_second,
        before.p99,
        during.per_second,
        during.p99
    );
    Ok(keys + during.requests as u64)
}
