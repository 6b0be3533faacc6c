//! Writes, events and idle nodes with many watches, beside etcd.

use std::path::Path;
use std::time::{Duration, Instant};

use octopii::kv::{KeyRange, WatchError, WatchSettings};
use octopii::{Kv, OctopiiRuntime};
use octopii_bench::Outcome;
use octopii_bench::report::{median, quantile};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::load::{Load, Watched};
use super::nodes::Nodes;
use super::{GROWTH, etcd};
use crate::hosts::Daemon;
use crate::{cpu, memory};

const CLIENTS: usize = 20;
const WRITERS: Load = Load { clients: 64, value: Some(100), ..GROWTH };
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn compare(dir: &Path, count: usize, rounds: usize, time: Duration) -> Outcome<()> {
    let (runtime, dir) = (OctopiiRuntime::new(1), tempfile::tempdir_in(dir)?);
    runtime.block_on(async {
        let nodes = Nodes::start(&runtime, dir.path(), 3)?;
        let leader = nodes.serving(0).await?;
        let clients =
            (0..CLIENTS).map(|_| Ok(nodes.client(leader)?.kv())).collect::<Outcome<Vec<_>>>()?;
        let ours = measure(&clients, &nodes.processes, count, rounds, time).await?;
        // Small runs leave this out.
        let limit = WatchSettings::default().max;
        let refusal =
            if 25 * count >= limit { Some(refusal(&clients, limit).await?) } else { None };
        drop((clients, nodes));

        let (first, processes) = etcd::start(dir.path()).await?;
        let mut clients = vec![first];
        while clients.len() < CLIENTS {
            clients.push(clients[0].connect_again().await?);
        }
        let theirs = measure(&clients, &processes, count, rounds, time).await?;

        println!("\n### Watches of {CLIENTS} clients\n\n| load | Octopii | etcd |\n|---|---|---|");
        let loads = [
            format!(
                "puts/s of 64 writers beside 0 / {} / {count} watches of other keys",
                count / 10
            ),
            format!("put to event with {count} watches, p50"),
            format!("idle CPU with {count} watches: three nodes + clients"),
            format!("put to the last event of {count} watches of one key, p50"),
            format!("memory of the nodes for each of {} watches", 10 * count),
        ];
        for ((load, ours), theirs) in loads.iter().zip(ours).zip(theirs) {
            println!("| {load} | {ours} | {theirs} |");
        }
        if let Some((time, error)) = refusal {
            println!("\nBeyond {limit} watches, Octopii answers after {time:.1?}: {error}");
        }
        Ok(())
    })
}

/// Returns one column of the table.
async fn measure(
    clients: &[impl Watched],
    processes: &[Daemon],
    count: usize,
    rounds: usize,
    time: Duration,
) -> Outcome<[String; 5]> {
    // The memory comes first, because later watches would use freed memory.
    Watches::start(clients, CLIENTS, own_key).await?.end().await;
    let resident =
        || processes.iter().map(|process| memory::kib(&process.id())).sum::<Outcome<u64>>();
    let (before, watches) = (resident()?, Watches::start(clients, 10 * count, own_key).await?);
    let kib = (resident()? as f64 - before as f64) / (10 * count) as f64;
    watches.end().await;

    let mut watches = Watches::start(clients, count, own_key).await?;
    sleep(Duration::from_secs(1)).await;
    let (before, begun) = (cpu_seconds(processes)?, Instant::now());
    sleep(2 * time).await;
    let after = cpu_seconds(processes)?;
    let [nodes, own] = [0, 1].map(|at| (after[at] - before[at]) / begun.elapsed().as_secs_f64());
    let to_event = watches.delay(&clients[0], |n| own_key(n % count), 1, time).await?;
    watches.end().await;

    let mut watches = Watches::start(clients, count, |_| own_key(0)).await?;
    let to_all = watches.delay(&clients[0], |_| own_key(0), count, time).await?;
    watches.end().await;

    // In turns, because the store grows and the speed of a shared machine drifts.
    let mut rates = [const { Vec::new() }; 3];
    for round in 0..rounds {
        for at in (round..round + 3).map(|step| step % 3) {
            let watches = Watches::start(clients, [0, count / 10, count][at], own_key).await?;
            rates[at].push(WRITERS.run_for(&clients[0], time).await?.per_second);
            watches.end().await;
        }
    }
    let [none, few, many] = rates.map(|mut rates| median(&mut rates));
    Ok([
        format!("{none:.0} / {few:.0} / {many:.0}"),
        format!("{to_event:.1?}"),
        format!("{nodes:.3} + {own:.3} cores"),
        format!("{to_all:.1?}"),
        format!("{kib:.2} KiB"),
    ])
}

/// Fills the node, and returns its answer to one more watch.
async fn refusal(clients: &[Kv], limit: usize) -> Outcome<(Duration, WatchError)> {
    // Each client needs one more watch while it starts the others.
    let (_most, mut rest) = (Watches::start(clients, limit - CLIENTS, own_key).await?, Vec::new());
    let revision = clients[0].put("last", "").await?;
    for n in 0..=CLIENTS {
        let keys = KeyRange { start: "last".into(), end: Some(format!("last/{n}").into()) };
        let (begun, mut watch) = (Instant::now(), clients[0].watch(keys).from(revision).await?);
        match timeout(PATIENCE, watch.next()).await?.ok_or("a watch has ended")? {
            Ok(_) => rest.push(watch),
            Err(error) => return Ok((begun.elapsed(), error)),
        }
    }
    Err("the node has accepted a watch beyond its limit".into())
}

/// The random keys of the writers fall between these.
fn own_key(n: usize) -> String {
    format!("{}/watched/{n}", char::from((n * 37 % 128) as u8))
}

/// Returns the processor time of the nodes, and of the clients.
fn cpu_seconds(processes: &[Daemon]) -> Outcome<[f64; 2]> {
    Ok([
        processes.iter().map(|process| cpu::seconds_of(&process.id())).sum::<Outcome<f64>>()?,
        cpu::seconds()?,
    ])
}

/// Running watches, which all clients share equally.
struct Watches {
    _readers: Vec<JoinSet<Outcome<()>>>,
    events: UnboundedReceiver<()>,
}

impl Watches {
    async fn start(
        clients: &[impl Watched],
        count: usize,
        key: impl Fn(usize) -> String,
    ) -> Outcome<Self> {
        let ((sender, events), mut readers) = (mpsc::unbounded_channel(), Vec::new());
        for (first, client) in clients.iter().enumerate().take(count) {
            let keys = (first..count).step_by(clients.len()).map(&key).collect();
            readers.push(timeout(PATIENCE, client.watch(keys, sender.clone())).await??);
        }
        Ok(Self { _readers: readers, events })
    }

    /// Puts one key after the other for `time`. Returns the median time until each has caused all
    /// its `events`.
    async fn delay(
        &mut self,
        writer: &impl Watched,
        key: impl Fn(usize) -> String,
        events: usize,
        time: Duration,
    ) -> Outcome<Duration> {
        let (mut delays, begun) = (Vec::new(), Instant::now());
        while begun.elapsed() < time {
            let (key, asked) = (key(delays.len()), Instant::now());
            let receiving = async {
                for _ in 0..events {
                    self.events.recv().await.ok_or("all watches have ended")?;
                }
                Outcome::Ok(asked.elapsed())
            };
            let both =
                async { tokio::try_join!(writer.write(key.as_bytes(), vec![0; 100]), receiving) };
            delays.push(timeout(PATIENCE, both).await??.1);
        }
        Ok(quantile(&mut delays, 0.5))
    }

    /// Gives the nodes time to remove the watches.
    async fn end(self) {
        drop(self);
        sleep(Duration::from_millis(300)).await;
    }
}
