//! Congestion control on the links of homes and offices, on virtual time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use octopii_testkit::loopback::{self, Link, LossBursts, Policer};
use octopii_testkit::simulated;
use octopii_transport::{ClusterAuthority, Congestion, Endpoint, EndpointOptions, StreamKind};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::endpoint_with;

const MBIT: u64 = 125_000;

/// The rates of a mobile link, with a mean of 24 Mbit/s.
const MOBILE: [u64; 6] = [30 * MBIT, 8 * MBIT, 41 * MBIT, 4 * MBIT, 45 * MBIT, 16 * MBIT];

/// Time between the starts of two copies. The later copy finds the queue of the earlier ones.
const STAGGER: Duration = Duration::from_millis(300);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a link with this round trip and longest wait, both in milliseconds.
fn link(mbit: u64, round_trip: u64, queue: u64) -> Link {
    Link { rate: mbit * MBIT, latency: ms(round_trip) / 2, queue: ms(queue), ..Link::default() }
}

/// Connections that each send one stream as fast as they can.
#[derive(Debug, Clone, Copy)]
struct Upload {
    link: Link,
    algorithm: Congestion,
    /// Number of connections. They start [`STAGGER`] apart.
    copies: u32,
    /// Seconds between the start of the last flow and the measurement.
    warm_up: u64,
    seconds: u64,
    /// Seconds by which a TCP flow on the link starts later. If negative, it starts earlier.
    rival: Option<i64>,
}

#[derive(Debug)]
struct Outcome {
    /// The received bytes, as a share of what the link or its policer can carry.
    share: f64,
    /// The same for the TCP flow.
    rival_share: f64,
    /// Sent bytes for each received one.
    overhead: f64,
    /// Share of the packets that the link has dropped during the measurement.
    dropped: f64,
    /// Packets of the receiver for each packet of the sender.
    acks: f64,
    median_rtt: Duration,
}

impl Upload {
    fn over(link: Link, algorithm: Congestion) -> Self {
        Self { link, algorithm, copies: 1, warm_up: 0, seconds: 10, rival: None }
    }

    fn during(self, seconds: u64) -> Self {
        Self { seconds, ..self }
    }

    async fn measure(self) -> Outcome {
        let authority = ClusterAuthority::generate().unwrap();
        let sender = endpoint_with(&authority, 1, options(self.algorithm));
        loopback::set_link(sender.local_addr(), self.link);
        let receivers: Vec<_> = (0..self.copies)
            .map(|copy| endpoint_with(&authority, 2 + u64::from(copy), options(self.algorithm)))
            .collect();

        let rival_bytes = Cell::new(0);
        let competing = async {
            let Some(delay) = self.rival else { return std::future::pending().await };
            sleep(Duration::from_secs(delay.try_into().unwrap_or(0))).await;
            let count = |len| rival_bytes.set(rival_bytes.get() + len);
            loopback::compete(sender.local_addr(), 2 * self.link.latency, count).await;
        };

        let measuring = async {
            let lead = self.rival.map_or(0, |delay| (-delay).try_into().unwrap_or(0));
            sleep(Duration::from_secs(lead)).await;
            let received = Arc::new(AtomicU64::new(0));
            let mut tasks = JoinSet::new();
            for (copy, receiver) in receivers.iter().enumerate() {
                if copy > 0 {
                    sleep(STAGGER).await;
                }
                loopback::set_link(receiver.local_addr(), self.link);
                start_copy(&sender, receiver, &received, &mut tasks).await;
            }

            // Shares count from the time when all flows run.
            let alone = self.rival.map_or(0, |delay| delay.try_into().unwrap_or(0));
            sleep(Duration::from_secs(alone + self.warm_up)).await;
            let received_before = received.load(Relaxed);
            let before = Totals::of(&sender);
            rival_bytes.set(0);
            let median_rtt = median_rtt(&sender, self.seconds).await;

            let rate = self.link.policer.map_or(self.link.rate, |policer| policer.rate);
            let capacity = (rate * self.seconds) as f64;
            let received = received.load(Relaxed);
            let sent = Totals::of(&sender);
            let acks: u64 = receivers.iter().map(|receiver| Totals::of(receiver).packets).sum();
            Outcome {
                share: (received - received_before) as f64 / capacity,
                rival_share: rival_bytes.get() as f64 / capacity,
                overhead: sent.bytes as f64 / received as f64,
                dropped: (sent.lost - before.lost) as f64 / (sent.packets - before.packets) as f64,
                acks: acks as f64 / sent.packets as f64,
                median_rtt,
            }
        };
        tokio::select! {
            outcome = measuring => outcome,
            () = competing => unreachable!(),
        }
    }
}

/// What all connections of an endpoint have sent.
struct Totals {
    bytes: u64,
    packets: u64,
    /// In packets.
    lost: u64,
}

impl Totals {
    fn of(endpoint: &Endpoint) -> Self {
        let connections = endpoint.connections();
        Self {
            bytes: connections.iter().map(|stats| stats.bytes_sent).sum(),
            packets: connections.iter().map(|stats| stats.packets_sent).sum(),
            lost: connections.iter().map(|stats| stats.packets_lost).sum(),
        }
    }
}

fn options(congestion: Congestion) -> EndpointOptions {
    EndpointOptions { mtu: Some(1_452), congestion, ..EndpointOptions::default() }
}

/// Connects, and adds the `tasks` that send without end and count the `received` bytes.
async fn start_copy(
    sender: &Endpoint,
    receiver: &Endpoint,
    received: &Arc<AtomicU64>,
    tasks: &mut JoinSet<()>,
) {
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let received = Arc::clone(received);
    tasks.spawn(async move {
        let mut incoming = acceptor.accept().await.unwrap();
        loop {
            let chunk = incoming.recv.read_chunk(usize::MAX).await.unwrap().unwrap();
            received.fetch_add(chunk.len() as u64, Relaxed);
        }
    });

    let connection = sender.connect(receiver.local_addr()).await.unwrap();
    tasks.spawn(async move {
        let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
        let block = bytes::Bytes::from(vec![7; 1 << 20]);
        loop {
            send.write_chunk(block.clone()).await.unwrap();
        }
    });
}

/// Samples the round trip of the first connection for this time.
async fn median_rtt(sender: &Endpoint, seconds: u64) -> Duration {
    let mut rtts = Vec::new();
    for _ in 0..2 * seconds {
        sleep(ms(500)).await;
        rtts.push(sender.connections()[0].rtt);
    }
    rtts.sort();
    rtts[rtts.len() / 2]
}

/// Makes a test for each algorithm from each of these functions.
macro_rules! with_both_algorithms {
    ($($test:ident,)*) => {$(
        mod $test {
            use super::*;

            #[simulated]
            async fn cubic() {
                $test(Congestion::Cubic).await;
            }

            #[simulated]
            async fn new_reno() {
                $test(Congestion::NewReno).await;
            }
        }
    )*};
}

with_both_algorithms! {
    reordering_is_no_loss,
    slow_link_is_full_and_has_a_short_queue,
    small_window_does_not_wait_for_acknowledgements,
    fast_link_has_few_acknowledgements,
    random_loss_without_a_queue_is_tolerated,
    bursts_of_loss_are_tolerated,
    noise_of_a_radio_link_does_not_hide_the_drops_of_codel,
    changing_rate_is_used,
    policer_is_not_flooded,
    tcp_and_a_transfer_each_keep_about_a_third_whichever_starts_first,
    tcp_keeps_half_of_its_share_beside_eight_copies,
    lost_heartbeats_leave_the_window_for_a_later_burst,
}

async fn reordering_is_no_loss(algorithm: Congestion) {
    let outcome = Upload::over(Link { jitter: ms(3), ..link(30, 30, 60) }, algorithm)
        .during(3)
        .measure()
        .await;
    assert!(outcome.share > 0.88 && outcome.overhead < 1.1, "{outcome:?}");
}

async fn slow_link_is_full_and_has_a_short_queue(algorithm: Congestion) {
    let outcome = Upload::over(link(1, 24, 500), algorithm).measure().await;
    assert!(outcome.share > 0.93 && outcome.overhead < 1.08, "{outcome:?}");
    assert!(outcome.median_rtt < ms(150), "{outcome:?}");
}

/// The path holds too few packets to reach the number after which the peer acknowledges.
async fn small_window_does_not_wait_for_acknowledgements(algorithm: Congestion) {
    let outcome = Upload::over(link(4, 6, 10), algorithm).during(5).measure().await;
    assert!(outcome.share > 0.9, "{outcome:?}");
}

async fn fast_link_has_few_acknowledgements(algorithm: Congestion) {
    let outcome = Upload::over(link(100, 2, 20), algorithm).during(1).measure().await;
    assert!(outcome.share > 0.9 && outcome.acks < 0.15, "{outcome:?}");
}

async fn random_loss_without_a_queue_is_tolerated(algorithm: Congestion) {
    let outcome =
        Upload::over(Link { loss: 0.05, ..link(20, 30, 60) }, algorithm).during(5).measure().await;
    assert!(outcome.share > 0.7, "{outcome:?}");
}

async fn bursts_of_loss_are_tolerated(algorithm: Congestion) {
    let loss_bursts = Some(LossBursts { good: ms(300), bad: ms(15) });
    let wifi = Link { batch: ms(8), loss_bursts, ..link(20, 30, 100) };
    let outcome = Upload::over(wifi, algorithm).during(200).measure().await;
    // NewReno halves its window when the noise looks like a queue.
    let least = if algorithm == Congestion::NewReno { 0.68 } else { 0.76 };
    assert!(outcome.share > least, "{outcome:?}");
}

async fn noise_of_a_radio_link_does_not_hide_the_drops_of_codel(algorithm: Congestion) {
    let wifi = Link { batch: ms(5), codel: Some(ms(5)), ..link(20, 30, 400) };
    let outcome =
        Upload { rival: Some(2), ..Upload::over(wifi, algorithm) }.during(40).measure().await;
    assert!(outcome.rival_share > 1.0 / 3.0, "{outcome:?}");
}

async fn changing_rate_is_used(algorithm: Congestion) {
    let mobile = Link { batch: ms(5), changing_rates: &MOBILE, ..link(24, 50, 5_000) };
    let outcome = Upload::over(mobile, algorithm).during(9).measure().await;
    assert!(outcome.share > 0.8 && outcome.overhead < 1.1, "{outcome:?}");
}

async fn policer_is_not_flooded(algorithm: Congestion) {
    let policer = Some(Policer { rate: 10 * MBIT, bucket: 15_000 });
    let outcome = Upload::over(Link { policer, ..link(100, 30, 8) }, algorithm).measure().await;
    assert!(outcome.share > 0.8 && outcome.overhead < 1.15, "{outcome:?}");
}

async fn tcp_and_a_transfer_each_keep_about_a_third_whichever_starts_first(algorithm: Congestion) {
    let codel = Link { codel: Some(ms(5)), ..link(10, 30, 400) };
    for link in [link(10, 30, 30), link(10, 30, 300), codel] {
        for delay in [-2, 2] {
            let outcome =
                Upload { rival: Some(delay), ..Upload::over(link, algorithm) }.measure().await;
            let is_fair = outcome.share > 0.3 && outcome.rival_share > 1.0 / 3.0;
            assert!(is_fair, "{outcome:?} after {delay} s on {link:?}");
        }
    }
}

/// Each copy has a small share, and must not take that for a reason to repeat its slow start. Those
/// slow starts would overflow the queue again and again.
async fn tcp_keeps_half_of_its_share_beside_eight_copies(algorithm: Congestion) {
    let upload = Upload::over(link(20, 30, 300), algorithm).during(20);
    let outcome = Upload { copies: 8, warm_up: 8, rival: Some(-3), ..upload }.measure().await;
    assert!(outcome.rival_share > 0.5 / 9.0 && outcome.dropped < 0.025, "{outcome:?}");
    assert!(outcome.share + outcome.rival_share > 0.9, "{outcome:?}");
}

async fn lost_heartbeats_leave_the_window_for_a_later_burst(algorithm: Congestion) {
    let authority = ClusterAuthority::generate().unwrap();
    let sender = endpoint_with(&authority, 1, options(algorithm));
    let receiver = endpoint_with(&authority, 2, options(algorithm));
    let clean = link(100, 40, 100);
    loopback::set_link(receiver.local_addr(), clean);
    let mut acceptor = receiver.acceptor(StreamKind::Rpc).unwrap();
    let connection = sender.connect(receiver.local_addr()).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Rpc).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();

    for loss in [0.1, 0.0] {
        loopback::set_link(sender.local_addr(), Link { loss, ..clean });
        for _ in 0..100 {
            send.write_frame(b"heartbeat").await.unwrap();
            incoming.recv.read_frame(100).await.unwrap();
            sleep(ms(50)).await;
        }
    }

    let begun = Instant::now();
    send.write_frame(&[7; 40_000]).await.unwrap();
    incoming.recv.read_frame(40_000).await.unwrap();
    assert!(begun.elapsed() < ms(55), "{:?} is more than one flight", begun.elapsed());
}
