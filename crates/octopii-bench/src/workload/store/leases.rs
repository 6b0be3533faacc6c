//! Idle leases and a contended lock, beside etcd.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use octopii::kv::Lease;
use octopii::{Kv, OctopiiRuntime};
use octopii_bench::Outcome;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use super::etcd::{self, Etcd};
use super::nodes::Nodes;
use crate::hosts::Daemon;
use crate::{cpu, memory};

const CLIENTS: usize = 20;
const TTL: Duration = Duration::from_secs(10);

/// Measures each row for `time`.
pub(crate) fn compare(dir: &Path, leases: usize, rivals: usize, time: Duration) -> Outcome<()> {
    let (runtime, dir) = (OctopiiRuntime::new(1), tempfile::tempdir_in(dir)?);
    runtime.block_on(async {
        let nodes = Nodes::start(&runtime, dir.path(), 3)?;
        let leader = nodes.serving(0).await?;
        let clients = (0..CLIENTS).map(|_| nodes.client(leader)).collect::<Outcome<Vec<_>>>()?;
        let stores: Vec<Kv> = clients.iter().map(octopii::Client::kv).collect();
        let held = grant(&stores, leases).await?;
        let our_cost = idle_cost(&nodes.processes, time).await?;
        if held.iter().any(|lease| lease.remaining().is_zero()) {
            return Err("a lease has ended".into());
        }
        try_join_all(held.into_iter().map(Lease::revoke)).await?;
        let last_entry = async || Outcome::Ok(clients[0].status_of(nodes.addresses[leader]).await?.last_log);
        let before = last_entry().await?.unwrap_or(0);
        let ours = compete(&stores, rivals, time).await?;
        let entries = (last_entry().await?.unwrap_or(0) - before) as f64 / ours.iter().sum::<u64>() as f64;
        drop(nodes);

        let (etcd, processes) = etcd::start(dir.path()).await?;
        let clients = try_join_all((0..CLIENTS).map(|_| etcd.connect_again())).await?;
        // The leases of the rivals have the lowest ids.
        let ids: Vec<_> = (rivals as u64 + 1..).take(leases).collect();
        let shares = clients.iter().zip(ids.chunks(leases.div_ceil(CLIENTS).max(1)));
        try_join_all(ids.iter().map(|id| etcd.grant(*id, TTL))).await?;
        let their_cost = tokio::select! {
            cost = idle_cost(&processes, time) => cost?,
            Err(error) = try_join_all(shares.map(|(client, ids)| client.keep_alive(ids, TTL / 3))) => return Err(error),
        };
        // This fails for a lease that has ended.
        try_join_all(ids.iter().map(|id| etcd.revoke(*id))).await?;
        try_join_all((1..=rivals as u64).map(|id| etcd.grant(id, TTL + 2 * time))).await?;
        let theirs = compete(&clients, rivals, time).await?;

        println!("\n### Leases and locks\n\n| load | Octopii | etcd |\n|---|---|---|");
        println!(
            "| {leases} leases of {TTL:?}: disk writes and CPU of three nodes | {our_cost} | {their_cost} |"
        );
        let [ours, theirs] = [ours, theirs].map(|turns| {
            let never = turns.iter().filter(|turns| **turns == 0).count();
            format!("{:.0}, {never}", turns.iter().sum::<u64>() as f64 / time.as_secs_f64())
        });
        println!(
            "| {rivals} rivals for one lock, {time:?}: handovers/s, rivals never served | {ours} | {theirs} |"
        );
        println!(
            "\nOctopii has written {entries:.2} log entries per handover, with the next request of the rival."
        );
        Ok(())
    })
}

/// Grants the leases at different times, like independent services.
async fn grant(stores: &[Kv], count: usize) -> Outcome<Vec<Lease>> {
    let grant = async |(n, kv): (usize, &Kv)| {
        sleep((TTL / 3).mul_f64(n as f64 / count as f64)).await;
        kv.lease(TTL).await
    };
    Ok(try_join_all(stores.iter().cycle().take(count).enumerate().map(grant)).await?)
}

async fn idle_cost(processes: &[Daemon], time: Duration) -> Outcome<String> {
    let used = || {
        processes.iter().try_fold((0, 0.0), |(bytes, seconds), process| {
            let id = process.id();
            Outcome::Ok((
                bytes + memory::field(&id, "io", "write_bytes:")?,
                seconds + cpu::seconds_of(&id)?,
            ))
        })
    };
    // The grants must be on disk first.
    sleep(Duration::from_secs(1)).await;
    let before = used()?;
    sleep(time).await;
    let (after, time) = (used()?, time.as_secs_f64());
    Ok(format!(
        "{:.2} MB/s, {:.3} cores",
        (after.0 - before.0) as f64 / 1e6 / time,
        (after.1 - before.1) / time
    ))
}

trait Locks: Clone + Send + Sync + 'static {
    /// Waits for the lock, and frees it. The rivals have the numbers from 1 on.
    fn take_turn(&self, rival: u64) -> impl Future<Output = Outcome<()>> + Send;
}

impl Locks for Kv {
    async fn take_turn(&self, _: u64) -> Outcome<()> {
        Ok(self.lock("job").await?.release().await?)
    }
}

impl Locks for Etcd {
    async fn take_turn(&self, rival: u64) -> Outcome<()> {
        self.lock_and_unlock("job", rival).await
    }
}

/// Returns how often each rival has had the lock.
async fn compete(stores: &[impl Locks], rivals: usize, time: Duration) -> Outcome<Vec<u64>> {
    let (mut competing, end) = (JoinSet::new(), Instant::now() + time);
    for (store, rival) in stores.iter().cycle().cloned().zip(1..=rivals as u64) {
        competing.spawn(async move {
            let mut turns = 0;
            while let Ok(turn) = timeout_at(end.into(), store.take_turn(rival)).await {
                turns += turn.map(|()| 1)?;
            }
            Ok(turns)
        });
    }
    competing.join_all().await.into_iter().collect()
}
