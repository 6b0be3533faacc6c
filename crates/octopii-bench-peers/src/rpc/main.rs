//! Compares Octopii's RPC with other libraries: the same echo calls over one connection on
//! loopback, alternately in the same run.
//!
//! Client and server each have their own runtime with one thread, like two processes.
#![expect(clippy::disallowed_methods, reason = "measures real time")]

mod certificate;
mod fleet;
mod octopii;
mod sharing;
mod tarpc_echo;
mod tonic_echo;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use octopii_bench::Outcome;
use octopii_bench::report::{Subject, in_turn, median, quantile, ratios};
use tokio::runtime::{Builder, Handle, Runtime};

/// Compare Octopii's RPC with other libraries.
#[derive(Debug, Parser)]
struct Args {
    /// Number of rounds; the tables show the median
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per sample
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Use the datagrams of a real network. Give the loopback device the MTU of that network
    #[arg(long)]
    ethernet: bool,
    /// Measure only small calls, 64 at once, with and without `Servers`
    #[arg(long)]
    balancer: bool,
    /// Measure only calls of 64 KiB, 64 at once
    #[arg(long)]
    large: bool,
    /// Measure instead how Octopii's calls and a transfer share a connection
    #[arg(long)]
    sharing: bool,
    /// Measure three server processes instead: a rolling restart, a kill, and a slow server
    #[arg(long)]
    fleet: bool,
    /// Run one of these servers
    #[arg(long, hide = true, num_args = 3)]
    serve: Vec<String>,
}

/// A library and configuration to measure.
#[derive(Debug, Clone, Copy)]
enum Peer {
    Octopii,
    OctopiiStreams,
    OctopiiBalanced,
    OctopiiTcp,
    OctopiiTyped,
    OctopiiTypedTcp,
    OctopiiVec,
    OctopiiByteBuf,
    Tonic,
    TarpcPlain,
    TarpcTls,
}

impl Peer {
    const ALL: [Self; 11] = [
        Self::Octopii,
        Self::OctopiiStreams,
        Self::OctopiiBalanced,
        Self::OctopiiTcp,
        Self::OctopiiTyped,
        Self::OctopiiTypedTcp,
        Self::OctopiiVec,
        Self::OctopiiByteBuf,
        Self::Tonic,
        Self::TarpcPlain,
        Self::TarpcTls,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Octopii => "octopii, mutual TLS",
            Self::OctopiiStreams => "octopii without lanes, mutual TLS",
            Self::OctopiiBalanced => "octopii with `Servers`, mutual TLS",
            Self::OctopiiTcp => "octopii over TCP, mutual TLS",
            Self::OctopiiTyped => "octopii with `service!` and `Bytes`, mutual TLS",
            Self::OctopiiTypedTcp => "octopii with `service!` and `Bytes` over TCP, mutual TLS",
            Self::OctopiiVec => "octopii with `service!` and `Vec<u8>`, mutual TLS",
            Self::OctopiiByteBuf => "octopii with `service!` and `ByteBuf`, mutual TLS",
            Self::Tonic => "tonic 0.14.9, mutual TLS",
            Self::TarpcPlain => "tarpc 0.38.0, plaintext TCP",
            Self::TarpcTls => "tarpc 0.38.0, mutual TLS",
        }
    }
}

/// Result of one sample.
#[derive(Debug, Clone, Copy)]
struct Sample {
    rate: f64,
    p50: Duration,
    p99: Duration,
}

/// Parameters of a benchmark.
#[derive(Debug, Clone, Copy)]
struct Load {
    size: usize,
    in_flight: usize,
    time: Duration,
    ethernet: bool,
}

/// The same as in the `octopii` command.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Outcome<()> {
    let args = Args::parse();
    if let [library, addr, millis] = &args.serve[..] {
        return fleet::serve(library, addr.parse()?, Duration::from_millis(millis.parse()?));
    }
    if args.fleet {
        return fleet::compare(args.rounds);
    }
    let time = Duration::from_secs_f64(args.seconds);
    if args.sharing {
        let small_calls = Load { size: 64, in_flight: 1, time, ethernet: args.ethernet };
        return sharing::compare(small_calls, args.rounds);
    }
    let loads: &[_] = if args.balancer {
        &[(64, 64)]
    } else if args.large {
        &[(64 << 10, 64)]
    } else {
        &[(64, 1), (64, 64), (64 << 10, 1), (64 << 10, 64)]
    };
    let peers: &[_] =
        if args.balancer { &[Peer::Octopii, Peer::OctopiiBalanced] } else { &Peer::ALL };
    for &(size, in_flight) in loads {
        let load = Load { size, in_flight, time, ethernet: args.ethernet };
        let mut subjects: Vec<Subject<'_, Sample>> = Vec::new();
        for &peer in peers {
            subjects.push(Box::new(move || sample(peer, load)));
        }
        let taken = in_turn(args.rounds, &mut subjects)?;
        let rates: Vec<Vec<f64>> =
            taken.iter().map(|s| s.iter().map(|s| s.rate).collect()).collect();
        println!("\n### Echo of {size} B, {in_flight} in flight\n");
        println!(
            "| | calls/s | p50, p99 | octopii, ratio (lowest to highest) |\n|---|---|---|---|"
        );
        for ((peer, samples), rate) in peers.iter().zip(&taken).zip(&rates) {
            let mut against = ratios(&rates[0], rate);
            let middle = median(&mut against);
            let time = |of: fn(&Sample) -> Duration| {
                quantile(&mut samples.iter().map(of).collect::<Vec<_>>(), 0.5)
            };
            println!(
                "| {} | {:.0} | {:.0?}, {:.0?} | {middle:.2} ({:.2} to {:.2}) |",
                peer.name(),
                median(&mut rate.clone()),
                time(|s| s.p50),
                time(|s| s.p99),
                against[0],
                against[against.len() - 1],
            );
        }
    }
    Ok(())
}

fn sample(peer: Peer, load: Load) -> Outcome<Sample> {
    let (client, server) = (thread()?, thread()?);
    let on = server.handle().clone();
    client.block_on(async move {
        match peer {
            Peer::Tonic => tonic_echo::echo(load, on).await,
            Peer::TarpcPlain => tarpc_echo::plain(load, on).await,
            Peer::TarpcTls => tarpc_echo::tls(load, on).await,
            _ => octopii::echo(load, on, peer).await,
        }
    })
}

/// Returns a runtime with one thread.
fn thread() -> Outcome<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

impl Load {
    /// On an emulated network, servers have an address of their own. The script `shaped` then
    /// limits each direction by itself.
    fn server_addr(self) -> SocketAddr {
        ([127, 0, 0, if self.ethernet { 2 } else { 1 }], 0).into()
    }

    fn body(self) -> Bytes {
        Bytes::from(vec![7; self.size])
    }

    /// Runs `in_flight` tasks, each of which sends one call after the other. Each task has its own
    /// clone of `client`.
    async fn drive<C, F, Fut>(self, client: C, call: F) -> Outcome<Sample>
    where
        C: Clone + Send + 'static,
        F: Fn(C) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = Outcome<()>> + Send,
    {
        call(client.clone()).await?;
        let begun = Instant::now();
        let tasks: Vec<_> = (0..self.in_flight)
            .map(|_| {
                let (client, call) = (client.clone(), call.clone());
                tokio::spawn(async move {
                    let mut taken = Vec::new();
                    let mut at = Instant::now();
                    while at - begun < self.time {
                        call(client.clone()).await?;
                        let now = Instant::now();
                        taken.push(now - at);
                        at = now;
                    }
                    Ok::<_, Box<dyn std::error::Error + Send + Sync>>(taken)
                })
            })
            .collect();
        let mut times = Vec::new();
        for task in tasks {
            times.extend(task.await??);
        }
        let rate = times.len() as f64 / begun.elapsed().as_secs_f64();
        Ok(Sample { rate, p50: quantile(&mut times, 0.5), p99: quantile(&mut times, 0.99) })
    }
}

/// Runs `work` on the server's runtime and waits for it.
async fn on<T: Send + 'static>(
    server: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Outcome<T> {
    Ok(server.spawn(work).await?)
}
