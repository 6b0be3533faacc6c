//! Latency of calls and consensus during an unlimited transfer between the same two nodes.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use octopii::identity::ClusterAuthority;
use octopii::network::Limits;
use octopii::rpc::{Context, Router};
use octopii::transfer::{InboxPolicy, Location};
use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_bench::Outcome;
use octopii_bench::report::{median, quantile};
use octopii_sha256::internal::sha256;

/// Pause between two calls, so that the calls do not slow each other down.
const PAUSE: Duration = Duration::from_millis(1);
const DEADLINE: Duration = Duration::from_secs(10);

/// Load on the nodes during a measurement.
#[derive(Debug, Clone, Copy)]
enum BackgroundLoad {
    Nothing,
    /// Two threads that compute hashes. They keep the processor as busy as a transfer, but send
    /// nothing.
    Hashing,
    /// A file from the leader to the follower, repeatedly.
    Sending,
    /// A file from the follower to the leader, repeatedly.
    Receiving,
    /// Like `Sending`, with a limit in MB per second.
    Limited(u64),
}

impl BackgroundLoad {
    const ALL: [(Self, &str); 5] = [
        (Self::Nothing, "nothing"),
        (Self::Hashing, "two threads that hash, no transfer"),
        (Self::Sending, "a file from the caller"),
        (Self::Receiving, "a file to the caller"),
        (Self::Limited(100), "a file from the caller, 100 MB/s"),
    ];
}

/// Round-trip times of one kind of request.
type Times = Vec<Duration>;

/// Round-trip times of both kinds of requests, and the rates of the transfers in MiB per second.
#[derive(Debug, Default)]
struct Samples {
    calls: Times,
    heartbeats: Times,
    rates: Vec<f64>,
}

pub(crate) fn measure(
    dir: &Path,
    rounds: usize,
    mib: usize,
    time: Duration,
    window: Option<u32>,
    tcp: bool,
) -> Outcome<()> {
    println!(
        "\n### Beside a transfer: two nodes in one process, a thread each, one connection; a call of 64 B and a round of\n\
         heartbeats (a linearizable read on the leader of two voters) every ms, while a file of {mib} MiB goes from disk to disk\n"
    );
    println!(
        "| load | calls: p50, p99, longest | heartbeats: p50, p99, longest | p99 of idle | MiB/s |"
    );
    println!("|---|---|---|---|---|");
    let pair = ConnectedNodes::start(dir, mib, window, tcp)?;
    let mut taken: Vec<Samples> = BackgroundLoad::ALL.iter().map(|_| Samples::default()).collect();
    let term = pair.term();
    for round in 0..=rounds {
        for ((beside, _), taken) in BackgroundLoad::ALL.into_iter().zip(&mut taken) {
            let one = pair.sample(beside, time)?;
            // The first round warms up.
            if round > 0 {
                taken.calls.extend(one.calls);
                taken.heartbeats.extend(one.heartbeats);
                taken.rates.extend(one.rates);
            }
        }
    }
    let idle = [quantile(&mut taken[0].calls, 0.99), quantile(&mut taken[0].heartbeats, 0.99)];
    for ((_, name), taken) in BackgroundLoad::ALL.into_iter().zip(&mut taken) {
        let of = |times: &mut Times, idle: Duration| {
            quantile(times, 0.99).as_secs_f64() / idle.as_secs_f64()
        };
        let ratios = [of(&mut taken.calls, idle[0]), of(&mut taken.heartbeats, idle[1])];
        let rate = match &mut taken.rates[..] {
            [] => "–".to_owned(),
            rates => format!("{:.0}", median(rates)),
        };
        println!(
            "| {name} | {} | {} | {:.1}, {:.1} | {rate} |",
            format_times(&mut taken.calls),
            format_times(&mut taken.heartbeats),
            ratios[0],
            ratios[1],
        );
    }
    let elections = pair.term() - term;
    let moved: u64 =
        pair.nodes.iter().map(|(_, node)| node.monitor().bulk.totals().sent >> 20).sum();
    println!("\nElections meanwhile: {elections}. Over bulk connections: {moved} MiB.");
    pair.stop();
    Ok(())
}

fn format_times(times: &mut Times) -> String {
    let at = |times: &mut Times, q| format!("{:.2} ms", quantile(times, q).as_secs_f64() * 1e3);
    format!("{}, {}, {}", at(times, 0.5), at(times, 0.99), at(times, 1.0))
}

/// Two nodes, which are the only voters of a cluster. Every round of heartbeats needs both.
struct ConnectedNodes {
    _home: tempfile::TempDir,
    /// The leader is the first entry.
    nodes: Vec<(OctopiiRuntime, OctopiiNode)>,
    file: PathBuf,
    mib: usize,
    clients: OctopiiRuntime,
}

impl ConnectedNodes {
    fn start(dir: &Path, mib: usize, window: Option<u32>, tcp: bool) -> Outcome<Self> {
        let home = tempfile::tempdir_in(dir)?;
        let authority = ClusterAuthority::generate()?;
        let sockets =
            (0..2).map(|_| UdpSocket::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
        let addresses = sockets.iter().map(UdpSocket::local_addr).collect::<Result<Vec<_>, _>>()?;
        drop(sockets);
        let members: BTreeMap<u64, _> = (1..).zip(addresses).collect();
        let mut nodes = Vec::new();
        for (id, bind) in &members {
            let mut limits = Limits::default();
            if let Some(kib) = window {
                limits.stream_window = kib << 10;
            }
            let mut config = Config {
                bind: *bind,
                limits,
                members: members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
                identity: IdentitySource::Identity(authority.issue(*id)?),
                ..Config::new(home.path().join(id.to_string()))
            };
            let runtime = OctopiiRuntime::try_new(1)?;
            let mut router = Router::new();
            router.register("echo", |_: Context, body: Vec<u8>| async move { Ok(body) });
            let inbox =
                InboxPolicy::new(home.path().join(format!("in{id}"))).on_received(|chunk| {
                    if let Location::File(path) = chunk.location {
                        // A file that cannot be removed only takes disk space.
                        let _ = std::fs::remove_file(path);
                    }
                });
            config.endpoint.tcp = tcp;
            let starting =
                OctopiiNode::builder(config).router(router).receive("bench", inbox).start(&runtime);
            let node = runtime.block_on(starting)?;
            nodes.push((runtime, node));
        }
        let clients = OctopiiRuntime::try_new(1)?;
        let leader = clients.block_on(nodes[0].1.wait_for_leader(Duration::from_secs(20)));
        if leader.ok_or("no leader within 20 s")?.0 != nodes[0].1.node_id() {
            nodes.swap(0, 1);
        }
        let file = home.path().join("source.bin");
        std::fs::write(&file, (0..mib << 20).map(|i| (i ^ (i >> 9)) as u8).collect::<Vec<_>>())?;
        Ok(Self { _home: home, nodes, file, mib, clients })
    }

    fn term(&self) -> u64 {
        self.nodes[0].1.consensus_status().map_or(0, |status| status.term)
    }

    /// Measures for `time` under the load `beside`.
    fn sample(&self, beside: BackgroundLoad, time: Duration) -> Outcome<Samples> {
        let over = Arc::new(AtomicBool::new(false));
        let hashed = Arc::new(AtomicU64::new(0));
        let busy: Vec<_> = (0..if matches!(beside, BackgroundLoad::Hashing) { 2 } else { 0 })
            .map(|_| {
                let (over, hashed) = (Arc::clone(&over), Arc::clone(&hashed));
                std::thread::spawn(move || {
                    while !over.load(Ordering::Relaxed) {
                        hashed
                            .fetch_add(u64::from(sha256(&vec![7; 1 << 20])[0]), Ordering::Relaxed);
                    }
                })
            })
            .collect();
        let [leader, follower] = [&self.nodes[0].1, &self.nodes[1].1];
        let transfer = match beside {
            BackgroundLoad::Nothing | BackgroundLoad::Hashing => None,
            BackgroundLoad::Sending => Some((leader, follower, 0)),
            BackgroundLoad::Receiving => Some((follower, leader, 0)),
            BackgroundLoad::Limited(mb) => Some((leader, follower, mb * 1_000_000)),
        };
        let transferring = transfer.map(|(from, to, rate_limit)| {
            let (from, to, file, over) =
                (from.clone(), to.local_addr(), self.file.clone(), Arc::clone(&over));
            let mib = self.mib;
            self.clients.spawn(async move {
                let mut rates = Vec::new();
                while !over.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    from.transfer(&file, to).purpose("bench").rate_limit(rate_limit).await?;
                    rates.push(mib as f64 / begun.elapsed().as_secs_f64());
                }
                Ok::<_, octopii::TransferError>(rates)
            })
        });
        let (calling, asking) = (leader.clone(), leader.clone());
        let (to, begun) = (follower.local_addr(), Instant::now() + Duration::from_millis(100));
        let calls = self.clients.spawn(async move {
            let (mut taken, body) = (Vec::new(), vec![7_u8; 64]);
            tokio::time::sleep_until(begun.into()).await;
            while begun.elapsed() < time {
                let at = Instant::now();
                let _: Vec<u8> = calling.peer(to).call("echo", &body, DEADLINE).await?;
                taken.push(at.elapsed());
                tokio::time::sleep(PAUSE).await;
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(taken)
        });
        let heartbeats = self.clients.spawn(async move {
            let mut taken = Vec::new();
            tokio::time::sleep_until(begun.into()).await;
            while begun.elapsed() < time {
                let at = Instant::now();
                asking
                    .query(&octopii::raft::KvQuery::Get { key: b"none".to_vec() }.encode())
                    .await?;
                taken.push(at.elapsed());
                tokio::time::sleep(PAUSE).await;
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(taken)
        });
        let calls = self.clients.block_on(calls)?;
        let heartbeats = self.clients.block_on(heartbeats)?;
        over.store(true, Ordering::Relaxed);
        for thread in busy {
            thread.join().map_err(|_| "a hashing thread panicked")?;
        }
        let rates = match transferring {
            Some(task) => self.clients.block_on(task)??,
            None => Vec::new(),
        };
        Ok(Samples { calls: calls?, heartbeats: heartbeats?, rates })
    }

    fn stop(self) {
        for (runtime, node) in self.nodes {
            runtime.block_on(node.shutdown());
        }
    }
}
