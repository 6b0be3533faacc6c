//! Transfers over long links, with calls beside them. All times are simulated.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::seeds::sweep;
use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario, Uplink};
use octopii_transfer::{
    ChunkSource, Destination, Offer, ReceivePolicy, ReceivedChunk, Refusal, Transfer,
    TransferOptions, TransferPlan,
};
use octopii_transport::{
    ClusterAuthority, Congestion, Endpoint, EndpointOptions, Identity, StreamKind,
};
use tokio::time::{Instant, sleep};

const PORT: u16 = 7000;
const MIB: u64 = 1 << 20;

/// A link between two machines, and the chunk to send over it.
#[derive(Debug, Clone, Copy)]
struct Link {
    round_trip: Duration,
    /// Share of lost datagrams, in each direction.
    loss: f64,
    uplink: Uplink,
    congestion: Congestion,
    bytes: u64,
    /// Time between the start of the machines and the transfer.
    delay: Duration,
    /// Round-trip time from the third second on.
    detour: Option<Duration>,
    /// Whether each direction takes a millisecond longer at times.
    has_jitter: bool,
    /// Pause between two calls.
    call_every: Duration,
    /// Whether the receiver sends all the time too, on the same connection.
    is_two_way: bool,
    seed: u64,
}

/// Durations of the transfer and of the calls beside it.
#[derive(Debug, Default)]
struct Durations {
    transfer: Duration,
    calls: Vec<Duration>,
}

impl Link {
    fn new(round_trip: u64, loss: f64, rate: u64, bytes: u64) -> Self {
        Self {
            round_trip: Duration::from_millis(round_trip),
            loss,
            uplink: Uplink { rate, queue: MIB, rival: None },
            congestion: Congestion::default(),
            bytes,
            delay: Duration::ZERO,
            detour: None,
            has_jitter: false,
            call_every: Duration::from_millis(20),
            is_two_way: false,
            seed: 1,
        }
    }

    /// A link of 100 Mbit/s and 50 ms with a TCP flow, and a queue of this number of round trips.
    fn busy(queue: f64, delay: u64, bytes: u64) -> Self {
        let link = Self::new(50, 0.0, 12_500_000, bytes);
        let uplink = Uplink {
            queue: (queue * 625_000.0) as u64,
            rival: Some(link.round_trip),
            ..link.uplink
        };
        Self { uplink, delay: Duration::from_secs(delay), ..link }
    }

    fn measure(self) -> Durations {
        let (latency, uplink) = (self.round_trip / 2, Some(self.uplink));
        let packet_faults = PacketFaults { loss: self.loss, uplink, ..PacketFaults::default() };
        let options = Options {
            min_latency: latency,
            max_latency: latency,
            packet_faults,
            ..Options::default()
        };
        Scenario::run(self.seed, options, move |scenario| {
            let authority = ClusterAuthority::generate().unwrap();
            let (one, two) = (authority.issue(1).unwrap(), authority.issue(2).unwrap());
            let durations = Arc::new(Mutex::new(Durations::default()));
            let measured = Arc::clone(&durations);
            scenario.host("receiver", move |machine| self.receive(machine, one.clone()));
            scenario.host("sender", move |machine| {
                self.send(machine, two.clone(), Arc::clone(&measured))
            });
            if let Some(detour) = self.detour {
                scenario.run_for(Duration::from_secs(2));
                scenario.set_latency("sender", "receiver", detour / 2);
            }
            let is_over = || durations.lock().unwrap().transfer > Duration::ZERO;
            let mut rng = scenario.rng("jitter");
            while self.has_jitter && !is_over() {
                scenario.set_latency(
                    "sender",
                    "receiver",
                    latency + Duration::from_millis(rng.below(2)),
                );
                scenario.run_for(Duration::from_millis(1 + rng.below(20)));
            }
            scenario.run_until(Duration::from_secs(3600), is_over).unwrap();
            std::mem::take(&mut *durations.lock().unwrap())
        })
    }

    async fn start(
        self,
        machine: &Machine,
        identity: &Identity,
    ) -> Result<(Endpoint, Transfer), Box<dyn std::error::Error>> {
        let options = EndpointOptions {
            socket: Some(machine.bind(PORT).await?),
            rng_seed: Some(machine.rng_seed("quic")),
            congestion: self.congestion,
            ..EndpointOptions::default()
        };
        let endpoint = Endpoint::bind(&machine.executor(), identity, options)?;
        let transfer = Transfer::start(
            &endpoint,
            machine.vfs(),
            TransferOptions { max_memory: 1 << 30, ..TransferOptions::default() },
        )?;
        Ok((endpoint, transfer))
    }

    async fn receive(self, machine: Machine, identity: Identity) -> Outcome {
        let (endpoint, transfer) = self.start(&machine, &identity).await?;
        transfer.receive("chunk", IntoMemory);
        let mut calls = endpoint.acceptor(StreamKind::Rpc)?;
        let mut sends_back = self.is_two_way;
        while let Some(mut call) = calls.accept().await {
            if std::mem::take(&mut sends_back) {
                let (mut send, _) = call.connection.open(StreamKind::Message).await?;
                // The priority of a transfer, so that the replies of the measured one get their
                // turn.
                send.set_priority(-1);
                let content = vec![7; 1 << 20];
                endpoint
                    .executor()
                    .spawn(async move { while send.write_all(&content).await.is_ok() {} });
            }
            // An error means that the caller has ended.
            let _ = call.send.write_all(b"answer").await;
            let _ = call.send.finish();
        }
        Ok(())
    }

    async fn send(
        self,
        machine: Machine,
        identity: Identity,
        durations: Arc<Mutex<Durations>>,
    ) -> Outcome {
        let (endpoint, transfer) = self.start(&machine, &identity).await?;
        let receiver = machine.lookup("receiver", PORT);
        let mut messages = endpoint.acceptor(StreamKind::Message)?;
        endpoint.executor().spawn(async move {
            let Some(mut message) = messages.accept().await else { return };
            while let Ok(Some(_)) = message.recv.read_chunk(usize::MAX).await {}
        });
        sleep(self.delay).await;
        let connection = endpoint.connect_to(1, receiver).await?;
        let measured = Arc::clone(&durations);
        endpoint.executor().spawn(async move {
            loop {
                let begun = Instant::now();
                let Ok((_send, mut recv)) = connection.open(StreamKind::Rpc).await else { return };
                if recv.read_exact(&mut [0; 6]).await.is_err() {
                    return;
                }
                measured.lock().unwrap().calls.push(begun.elapsed());
                sleep(self.call_every).await;
            }
        });
        let source = ChunkSource::Memory(vec![7; usize::try_from(self.bytes)?].into());
        let begun = Instant::now();
        let mut plan = TransferPlan::push();
        plan.set_purpose("chunk".to_owned());
        transfer.execute((&source).into(), vec![receiver], plan).await.remove(0)?;
        durations.lock().unwrap().transfer = begun.elapsed();
        std::future::pending().await
    }

    /// Returns the share of the link's rate that the transfer reached.
    fn share(self, durations: &Durations) -> f64 {
        self.bytes as f64 / self.uplink.rate as f64 / durations.transfer.as_secs_f64()
    }
}

struct IntoMemory;

impl ReceivePolicy for IntoMemory {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: 1 << 30 })
    }

    fn received(&self, _: ReceivedChunk) {}
}

fn quantile(times: &mut [Duration], share: f64) -> Duration {
    times.sort();
    times[((times.len() - 1) as f64 * share) as usize]
}

/// With a small window, or if each loss counts as congestion, a transfer uses a small part of a
/// long link.
#[test]
fn transfer_uses_a_long_link_despite_losses() {
    let link = Link::new(200, 0.01, 12_500_000, 24 * MIB);
    let durations = link.measure();
    let share = link.share(&durations);
    assert!(share > 0.45, "{share:.2} of the link, in {:?}", durations.transfer);
}

/// A router can hold far more than the path needs. Content in its queue would delay all calls, and
/// so would content that the sender holds.
#[test]
fn calls_do_not_wait_behind_a_transfer() {
    let mut link = Link::new(50, 0.0, 12_500_000, 48 * MIB);
    link.uplink.queue = 8 * MIB;
    let durations = link.measure();
    let longest = durations.calls.iter().max().unwrap();
    assert!(*longest < 6 * link.round_trip, "{longest:?}");
    // A call that waits for the end of the transfer is not counted above.
    let least = durations.transfer.as_millis() / (6 * link.round_trip).as_millis();
    assert!(durations.calls.len() as u128 >= least, "{} calls", durations.calls.len());
}

/// TCP fills the queue of a link. A sender that keeps its own queue short gets little of that link,
/// and one that ignores the losses there takes nearly all of it.
#[test]
fn transfer_shares_a_link_with_tcp() {
    for queue in [0.5, 2.0] {
        let link = Link::busy(queue, 10, 64 * MIB);
        let share = link.share(&link.measure());
        assert!(
            (0.35..0.65).contains(&share),
            "{share:.2} of the link, with a queue of {queue} round trips"
        );
    }
}

#[test]
fn transfer_follows_a_longer_route() {
    let link = Link {
        detour: Some(Duration::from_millis(80)),
        ..Link::new(20, 0.0, 12_500_000, 64 * MIB)
    };
    let share = link.share(&link.measure());
    assert!(share > 0.6, "{share:.2} of the link");
}

/// Two senders with full windows must still acknowledge each other's packets.
#[test]
fn transfer_is_not_stalled_by_the_other_direction() {
    for (round_trip, rate) in [(2, 125_000_000), (50, 12_500_000)] {
        let one_way = Link::new(round_trip, 0.0, rate, 24 * MIB);
        let alone = one_way.measure().transfer;
        for seed in sweep(1, 3).map(|n| n + 1) {
            let both = Link { is_two_way: true, seed, ..one_way }.measure().transfer;
            assert!(
                both < alone.mul_f64(1.3),
                "{both:?} instead of {alone:?}, with a round trip of {round_trip} ms and seed {seed}"
            );
        }
    }
}

/// Prints the shares of a busy link.
#[test]
#[ignore = "a benchmark: just bench-links"]
fn busy_links() {
    for queue in [0.5, 1.0, 2.0, 4.0] {
        let links = [0, 10].map(|delay| Link::busy(queue, delay, 256 * MIB));
        let [first, second] = links.map(|link| link.share(&link.measure()));
        println!("| {queue} | {first:.2} | {second:.2} |");
    }
}

/// Prints the shares of a long link.
#[test]
#[ignore = "a benchmark: just bench-links"]
fn long_links() {
    println!(
        "| MiB | round trip | loss | share of the link | calls: p50, p99 |\n|---|---|---|---|---|"
    );
    let row = |mib: u64, round_trip, loss: f64| {
        let link = Link::new(round_trip, loss, 25_000_000, mib * MIB);
        let mut durations = link.measure();
        let share = link.share(&durations);
        let [half, most] =
            [0.5, 0.99].map(|share| quantile(&mut durations.calls, share).as_millis());
        println!(
            "| {mib} | {round_trip} ms | {} % | {share:.2} | {half} ms, {most} ms |",
            loss * 100.0
        );
    };
    for round_trip in [10, 50, 200] {
        for loss in [0.0, 0.001, 0.01] {
            row(256, round_trip, loss);
        }
    }
    row(1024, 200, 0.0);
}

/// The shortest round trip of such a link is far below the usual one, and a window for it would
/// leave the link idle.
#[test]
fn transfer_fills_a_fast_and_short_link_with_jitter() {
    for (round_trip, call_every) in [(2, 1000), (4, 20)] {
        let link = Link::new(round_trip, 0.0, 125_000_000, 48 * MIB);
        let link = Link { has_jitter: true, call_every: Duration::from_millis(call_every), ..link };
        let share = link.share(&link.measure());
        assert!(share > 0.8, "{share:.2} of the link, with {round_trip} ms");
    }
}
