//! Share of the metrics in the processor time of calls and puts.
//!
//! A node always counts, and the noise between two runs exceeds the difference. The benchmark
//! therefore repeats the steps of the metrics alone, and compares them with the processor time of
//! whole requests.

use std::hint::black_box;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::Bytes;
use octopii::internal::ECHO;
use octopii::{OctopiiNode, OctopiiRuntime, testing};
use octopii_bench::Outcome;
use octopii_bench::report::median;
use octopii_transport::Histogram;
use octopii_transport::internal::Sampler;

use crate::cpu;

const CLIENTS: usize = 64;
const REPETITIONS: u32 = 1_000_000;

pub(crate) fn measure(rounds: usize, time: Duration) -> Outcome<()> {
    println!(
        "\n### Metrics: three nodes in one process, {CLIENTS} clients, processor time of all of them\n"
    );
    println!("| request | whole request | metrics | share |\n|---|---|---|---|");
    let runtime = OctopiiRuntime::try_new(2)?;
    let cluster = runtime.block_on(testing::cluster(3, &runtime))?;
    let (node, to) = (&cluster[0], cluster[1].local_addr());
    // Returns the number of syncs of all nodes. Each one follows a batch of puts.
    let syncs = || -> u64 {
        let figures = cluster.iter().filter_map(|node| runtime.block_on(node.metrics()).consensus);
        figures.map(|consensus| consensus.stats.syncs.count()).sum()
    };
    let (mut calls, mut puts, mut batches) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (count, seconds) = drive(&runtime, node, time, move |node, _| async move {
            node.rpc()
                .call_raw(to, ECHO, Bytes::from_static(&[7; 64]), Duration::from_secs(10))
                .await
                .map(drop)
        })?;
        calls.push(seconds / count);
        let before = syncs();
        let (count, seconds) = drive(&runtime, node, time, |node, client| async move {
            node.kv().put(client.to_string(), vec![7; 100]).await.map(drop)
        })?;
        puts.push(seconds / count);
        batches.push((syncs() - before) as f64 / count);
    }

    let (mut sampler, mut histogram, mut total) = (Sampler::default(), Histogram::default(), 0u64);
    let call = repeat(REPETITIONS, |_| {
        *black_box(&mut total) += 1;
        if let Some(sample) = black_box(&mut sampler).begin() {
            sample.end(&mut histogram);
        }
    });
    let begun = Instant::now();
    let put = repeat(REPETITIONS, |n| {
        let end = black_box(begun + Duration::from_micros(u64::from(n % 5000)));
        black_box(&mut histogram).record(end - begun, 1);
    });
    let locked = Mutex::new(histogram);
    let batch = repeat(REPETITIONS, |_| {
        let begun = tokio::time::Instant::now();
        locked.lock().expect("nothing panics").record(begun.elapsed(), 1);
    });
    // Three syncs and the proposer measure each batch.
    let put = put + batch * median(&mut batches) * 4.0 / 3.0;
    for (name, whole, own) in
        [("call of 64 B", median(&mut calls), call), ("put of 100 B", median(&mut puts), put)]
    {
        println!(
            "| {name} | {:.0} ns | {:.1} ns | {:.2} % |",
            whole * 1e9,
            own * 1e9,
            100.0 * own / whole
        );
    }
    let reading = repeat(1000, |_| drop(black_box(runtime.block_on(node.metrics()))));
    println!("\nReading all figures of a node takes {:.0} µs.", reading * 1e6);
    runtime.block_on(cluster.shutdown());
    Ok(())
}

/// Sends requests for `time`. Returns their number, and the processor time in seconds.
fn drive<F: Future<Output = Result<(), octopii::Status>> + Send>(
    runtime: &OctopiiRuntime,
    node: &OctopiiNode,
    time: Duration,
    request: impl Fn(OctopiiNode, usize) -> F + Copy + Send + 'static,
) -> Outcome<(f64, f64)> {
    let (begun, before) = (Instant::now(), cpu::seconds()?);
    let run = |client| {
        let node = node.clone();
        runtime.spawn(async move {
            let mut count = 0;
            while begun.elapsed() < time {
                request(node.clone(), client).await?;
                count += 1;
            }
            Ok::<u32, octopii::Status>(count)
        })
    };
    let mut count = 0.0;
    for task in Vec::from_iter((0..CLIENTS).map(run)) {
        count += f64::from(runtime.block_on(task)??);
    }
    Ok((count, cpu::seconds()? - before))
}

/// Returns the mean time of a step in seconds.
fn repeat(times: u32, step: impl FnMut(u32)) -> f64 {
    let begun = Instant::now();
    (0..times).for_each(step);
    begun.elapsed().as_secs_f64() / f64::from(times)
}
