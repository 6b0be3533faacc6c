//! Wakeups of idle nodes, and the pause of writes when the leader changes.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use octopii::raft::MembershipChange;
use octopii::{Kv, OctopiiRuntime};
use octopii_bench::Outcome;
use octopii_bench::report::quantile;
use tokio::time::sleep;

use super::GROWTH;
use super::load::Load;
use super::nodes::Nodes;
use crate::hosts::Daemon;
use crate::memory;

/// Writers beside the one that measures the pause.
const LOAD: Load = Load { clients: 16, value: Some(100), ..GROWTH };

/// Name, signal, whether there is load, and the position of the client's first node, counted from
/// the leader.
const CASES: [(&str, &str, bool, usize); 6] = [
    ("killed, idle, client of a follower", "-KILL", false, 1),
    ("killed, idle, client of the leader", "-KILL", false, 0),
    ("killed under load, client of a follower", "-KILL", true, 1),
    ("killed under load, client of the leader", "-KILL", true, 0),
    ("SIGTERM under load, client of a follower", "-TERM", true, 1),
    ("SIGTERM under load, client of the leader", "-TERM", true, 0),
];

pub(crate) fn measure(dir: &Path, rounds: usize, time: Duration) -> Outcome<()> {
    println!("\n### Idle nodes and changes of the leader\n");
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(async {
        let (alone, mut nodes) = (Nodes::start(&runtime, dir, 1)?, Nodes::start(&runtime, dir, 3)?);
        alone.serving(0).await?;
        let mut leader = nodes.serving(0).await?;
        // Unused blocking threads end after 10 s.
        sleep(Duration::from_secs(11)).await;
        let idle =
            [&alone.processes[0], &nodes.processes[leader], &nodes.processes[(leader + 1) % 3]];
        let before = idle.map(wakeups);
        sleep(time).await;
        for ((role, process), before) in
            ["alone", "leader", "follower"].into_iter().zip(idle).zip(before)
        {
            println!(
                "- {role}: {:.1} wakeups per second",
                (wakeups(process)? as f64 - before? as f64) / time.as_secs_f64()
            );
        }
        for _ in 0..rounds {
            let (client, next) = (nodes.client(leader)?, (leader + 1) % 3);
            let (kv, change) = (client.kv(), MembershipChange::TransferLeader { to: next as u64 });
            let transferring = async {
                sleep(Duration::from_millis(100)).await;
                Ok(client.change_membership(&change).await?)
            };
            tokio::try_join!(GROWTH.run_for(&kv, Duration::from_millis(400)), transferring)?;
            leader = nodes.serving(next).await?;
        }
        println!("- {rounds} transfers of the leadership under load, without a failed call");
        println!("\n| leader | longest write, p50 | p95 |\n|---|---|---|");
        for (name, signal, is_loaded, first) in CASES {
            let mut pauses = Vec::new();
            for _ in 0..rounds {
                let kv = nodes.client_of(&[0, 1, 2].map(|n| (leader + first + n) % 3))?.kv();
                pauses.push(longest_write(&kv, &nodes.processes[leader], signal, is_loaded).await?);
                nodes.processes.remove(leader);
                nodes.start_node(leader)?;
                leader = nodes.serving(leader).await?;
                // The leader has paused its calls to the restarted node, for up to a second.
                sleep(Duration::from_secs(1)).await;
            }
            let [half, most] = [0.5, 0.95].map(|share| quantile(&mut pauses, share));
            println!("| {name} | {half:.0?} | {most:.0?} |");
        }
        println!("\nNo write has failed.");
        Ok(())
    })
}

/// Sends a signal to the leader, and returns the time of the longest write until a second later.
/// Fails if a write does.
async fn longest_write(
    kv: &Kv,
    leader: &Daemon,
    signal: &str,
    is_loaded: bool,
) -> Outcome<Duration> {
    kv.put("key", "before").await?;
    let is_over = Arc::new(AtomicBool::new(false));
    let is_load_over = Arc::clone(&is_over);
    let loading = async {
        match is_loaded {
            true => {
                LOAD.run_while(kv, move |_| !is_load_over.load(Ordering::Relaxed)).await.map(drop)
            }
            false => Ok(()),
        }
    };
    let measuring = async {
        sleep(Duration::from_millis(rand::random_range(300..450))).await;
        if !Command::new("sh")
            .args(["-c", &format!("kill {signal} {}", leader.id())])
            .status()?
            .success()
        {
            return Err("cannot send a signal to the leader".into());
        }
        let (signalled, mut longest) = (Instant::now(), Duration::ZERO);
        while signalled.elapsed() < Duration::from_secs(1) {
            let begun = Instant::now();
            kv.put("key", "after").await?;
            longest = longest.max(begun.elapsed());
        }
        is_over.store(true, Ordering::Relaxed);
        Ok(longest)
    };
    Ok(tokio::try_join!(loading, measuring)?.1)
}

/// Returns how often the threads of a process have gone to sleep.
fn wakeups(process: &Daemon) -> Outcome<u64> {
    let (id, name) = (process.id(), "voluntary_ctxt_switches:");
    let threads = std::fs::read_dir(format!("/proc/{id}/task"))?;
    threads
        .map(|thread| {
            memory::field(&id, &format!("task/{}/status", thread?.file_name().display()), name)
        })
        .sum()
}
