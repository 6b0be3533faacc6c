//! How Octopii's calls and a transfer share one connection.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use octopii_bench::Outcome;
use octopii_bench::report::{Subject, in_turn, median, quantile, ratios};
use octopii_rpc::{Client, StreamKind};
use octopii_transfer::{
    Destination, INBOX, Offer, ReceivePolicy, ReceivedChunk, Refusal, Transfer, TransferOptions,
    TransferPlan,
};
use octopii_vfs::RealVfs;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::octopii::{TIMEOUT, start};
use crate::{Load, thread};

const CHUNK: usize = 64 << 20;

/// Time in which the load reaches its rate, before the measurement.
const WARM_UP: Duration = Duration::from_millis(500);

/// Pause between two small calls.
const PAUSE: Duration = Duration::from_millis(1);

/// What runs on the connection.
#[derive(Debug, Clone, Copy)]
struct Mix {
    name: &'static str,
    has_transfer: bool,
    has_small_calls: bool,
    /// The number of further calls at once, and their size.
    flood: (usize, usize),
}

const TRANSFER: Mix =
    Mix { name: "a transfer", has_transfer: true, has_small_calls: false, flood: (0, 0) };
const SMALL_CALLS: Mix =
    Mix { name: "small calls", has_transfer: false, has_small_calls: true, flood: (0, 0) };

/// The first one is the reference for the rate of the transfer.
const MIXES: [Mix; 6] = [
    TRANSFER,
    SMALL_CALLS,
    Mix { name: "a transfer, and small calls", has_transfer: true, ..SMALL_CALLS },
    Mix { name: "4 calls of 1 MiB at a time, and small calls", flood: (4, 1 << 20), ..SMALL_CALLS },
    Mix { name: "a transfer, and 64 calls of 64 KiB at a time", flood: (64, 64 << 10), ..TRANSFER },
    Mix { name: "a transfer, and 512 calls of 1 KiB at a time", flood: (512, 1 << 10), ..TRANSFER },
];

#[derive(Debug)]
struct SharingSample {
    /// Bytes per second of the transfer.
    rate: f64,
    small_calls: Vec<Duration>,
}

pub(crate) fn compare(small_calls: Load, rounds: usize) -> Outcome<()> {
    let subject = |mix: Mix| -> Subject<'_, SharingSample> {
        Box::new(move || {
            let (client, server) = (thread()?, thread()?);
            client.block_on(client.spawn(sample(mix, small_calls, server.handle().clone())))?
        })
    };
    let taken = in_turn(rounds, &mut MIXES.map(subject))?;
    let rates_of = |samples: &[SharingSample]| Vec::from_iter(samples.iter().map(|it| it.rate));

    println!("\n### Sharing a connection\n");
    println!("| load | small calls: p50, p99 | transfer, MB/s | of its rate alone |");
    println!("|---|---|---|---|");
    for (mix, samples) in MIXES.iter().zip(&taken) {
        let mut latency = String::new();
        if mix.has_small_calls {
            let mut times: Vec<_> =
                samples.iter().flat_map(|it| &it.small_calls).copied().collect();
            latency =
                format!("{:.1?}, {:.1?}", quantile(&mut times, 0.5), quantile(&mut times, 0.99));
        }
        let mut transfer = " | ".to_owned();
        if mix.has_transfer {
            let mut rates = rates_of(samples);
            let share = median(&mut ratios(&rates, &rates_of(&taken[0])));
            transfer = format!("{:.1} | {share:.2}", median(&mut rates) / 1e6);
        }
        println!("| {} | {latency} | {transfer} |", mix.name);
    }
    Ok(())
}

async fn sample(mix: Mix, small_calls: Load, server: Handle) -> Outcome<SharingSample> {
    let (a, b, _server) = start(small_calls, server)?;
    let to = b.local_addr();
    let client = Client::new(&a, StreamKind::Rpc);
    let sender = Transfer::start(&a, Arc::new(RealVfs), TransferOptions::default())?;
    let receiver = Transfer::start(&b, Arc::new(RealVfs), TransferOptions::default())?;
    let verified = Arc::new(AtomicU64::new(0));
    receiver.receive(INBOX, Discard { whole: AtomicU64::new(0), verified: Arc::clone(&verified) });

    let mut loads = JoinSet::new();
    if mix.has_transfer {
        loads.spawn(send_chunks(sender, to));
    }
    let (at_once, size) = mix.flood;
    for _ in 0..at_once {
        loads.spawn(flood(client.clone(), to, size));
    }
    let run_for = async |time| -> Outcome<Vec<Duration>> {
        if !mix.has_small_calls {
            sleep(time).await;
            return Ok(Vec::new());
        }
        time_calls(&client, to, small_calls.body(), time).await
    };

    run_for(WARM_UP).await?;
    let received = || verified.load(Relaxed);
    let before = received();
    let begun = Instant::now();
    let small_calls = run_for(small_calls.time).await?;
    let rate = (received() - before) as f64 / begun.elapsed().as_secs_f64();

    if let Some(ended) = loads.try_join_next() {
        let Err(error) = ended?;
        return Err(error);
    }
    Ok(SharingSample { rate, small_calls })
}

async fn time_calls(
    client: &Client,
    to: SocketAddr,
    body: Bytes,
    time: Duration,
) -> Outcome<Vec<Duration>> {
    let mut taken = Vec::new();
    let begun = Instant::now();
    while begun.elapsed() < time {
        let sent = Instant::now();
        client.call_raw(to, "echo", body.clone(), TIMEOUT).await?;
        taken.push(sent.elapsed());
        sleep(PAUSE).await;
    }
    Ok(taken)
}

async fn flood(client: Client, to: SocketAddr, size: usize) -> Outcome<Infallible> {
    let body = Bytes::from(vec![7; size]);
    loop {
        client.call_raw(to, "echo", body.clone(), TIMEOUT).await?;
    }
}

async fn send_chunks(sender: Transfer, to: SocketAddr) -> Outcome<Infallible> {
    let chunk = Bytes::from(vec![7; CHUNK]);
    let mut plan = TransferPlan::push();
    plan.set_compress(None);
    loop {
        sender.execute(chunk.clone().into(), vec![to], plan.clone()).await.remove(0)?;
    }
}

/// Receives chunks into memory, and counts their verified bytes.
struct Discard {
    /// Bytes of the finished chunks. One chunk follows the other.
    whole: AtomicU64,
    verified: Arc<AtomicU64>,
}

impl ReceivePolicy for Discard {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: CHUNK as u64 })
    }

    fn progress(&self, _: &Offer, verified: u64) {
        self.verified.fetch_max(self.whole.load(Relaxed) + verified, Relaxed);
    }

    fn received(&self, _: ReceivedChunk) {
        self.whole.fetch_add(CHUNK as u64, Relaxed);
    }
}
