//! Congestion control on the links of homes and offices, on virtual time.

use std::cell::Cell;
use std::time::Duration;

use octopii_testkit::loopback::{self, Link, LossBursts, Policer};
use octopii_testkit::simulated;
use octopii_transport::{ClusterAuthority, EndpointOptions, StreamKind};
use tokio::time::{Instant, sleep};

use crate::endpoint_with;

const MBIT: u64 = 125_000;

/// The rates of a mobile link, with a mean of 24 Mbit/s.
const MOBILE: [u64; 6] = [30 * MBIT, 8 * MBIT, 41 * MBIT, 4 * MBIT, 45 * MBIT, 16 * MBIT];

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a link with this round trip and longest wait, both in milliseconds.
fn link(mbit: u64, round_trip: u64, queue: u64) -> Link {
    Link { rate: mbit * MBIT, latency: ms(round_trip) / 2, queue: ms(queue), ..Link::default() }
}

/// One stream that sends as fast as it can.
#[derive(Clone, Copy)]
struct Upload {
    link: Link,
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
    /// Packets of the receiver for each packet of the sender.
    acks: f64,
    median_rtt: Duration,
}

impl Upload {
    fn over(link: Link) -> Self {
        Self { link, seconds: 10, rival: None }
    }

    fn during(self, seconds: u64) -> Self {
        Self { seconds, ..self }
    }

    async fn measure(self) -> Outcome {
        let authority = ClusterAuthority::generate().unwrap();
        let options = EndpointOptions { mtu: Some(1_452), ..EndpointOptions::default() };
        let sender = endpoint_with(&authority, 1, options.clone());
        let receiver = endpoint_with(&authority, 2, options);
        let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
        loopback::set_link(sender.local_addr(), self.link);
        loopback::set_link(receiver.local_addr(), self.link);

        let rival_bytes = Cell::new(0);
        let competing = async {
            let Some(delay) = self.rival else { return std::future::pending().await };
            sleep(Duration::from_secs(delay.try_into().unwrap_or(0))).await;
            let count = |len| rival_bytes.set(rival_bytes.get() + len);
            loopback::compete(sender.local_addr(), 2 * self.link.latency, count).await;
        };

        let received = Cell::new(0);
        let receiving = async {
            let mut incoming = acceptor.accept().await.unwrap();
            loop {
                let chunk = incoming.recv.read_chunk(usize::MAX).await.unwrap().unwrap();
                received.set(received.get() + chunk.len() as u64);
            }
        };

        let sending = async {
            let lead = self.rival.map_or(0, |delay| (-delay).try_into().unwrap_or(0));
            sleep(Duration::from_secs(lead)).await;
            let connection = sender.connect(receiver.local_addr()).await.unwrap();
            let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
            let writing = async {
                let block = bytes::Bytes::from(vec![7; 1 << 20]);
                loop {
                    send.write_chunk(block.clone()).await.unwrap();
                }
            };
            let measuring = async {
                // Shares count from the time when both flows run.
                let alone = self.rival.map_or(0, |delay| delay.try_into().unwrap_or(0));
                sleep(Duration::from_secs(alone)).await;
                let received_alone = received.get();
                rival_bytes.set(0);

                let rate = self.link.policer.map_or(self.link.rate, |policer| policer.rate);
                let capacity = rate * self.seconds;
                let mut rtts = Vec::new();
                let end = Instant::now() + Duration::from_secs(self.seconds);
                while Instant::now() < end {
                    sleep(ms(500)).await;
                    rtts.push(connection.stats().rtt);
                }

                rtts.sort();
                let stats = &sender.connections()[0];
                Outcome {
                    share: (received.get() - received_alone) as f64 / capacity as f64,
                    rival_share: rival_bytes.get() as f64 / capacity as f64,
                    overhead: stats.bytes_sent as f64 / received.get() as f64,
                    acks: receiver.connections()[0].packets_sent as f64 / stats.packets_sent as f64,
                    median_rtt: rtts[rtts.len() / 2],
                }
            };
            tokio::select! {
                outcome = measuring => outcome,
                never = writing => never,
            }
        };
        tokio::select! {
            outcome = sending => outcome,
            () = competing => unreachable!(),
            never = receiving => never,
        }
    }
}

#[simulated]
async fn reordering_is_no_loss() {
    let outcome =
        Upload::over(Link { jitter: ms(3), ..link(30, 30, 60) }).during(3).measure().await;
    assert!(outcome.share > 0.88 && outcome.overhead < 1.1, "{outcome:?}");
}

#[simulated]
async fn slow_link_is_full_and_has_a_short_queue() {
    let outcome = Upload::over(link(1, 24, 500)).measure().await;
    assert!(outcome.share > 0.93 && outcome.overhead < 1.08, "{outcome:?}");
    assert!(outcome.median_rtt < ms(150), "{outcome:?}");
}

/// The path holds too few packets to reach the number after which the peer acknowledges.
#[simulated]
async fn small_window_does_not_wait_for_acknowledgements() {
    let outcome = Upload::over(link(4, 6, 10)).during(5).measure().await;
    assert!(outcome.share > 0.9, "{outcome:?}");
}

#[simulated]
async fn fast_link_has_few_acknowledgements() {
    let outcome = Upload::over(link(100, 2, 20)).during(1).measure().await;
    assert!(outcome.share > 0.9 && outcome.acks < 0.15, "{outcome:?}");
}

#[simulated]
async fn random_loss_without_a_queue_is_tolerated() {
    let outcome = Upload::over(Link { loss: 0.05, ..link(20, 30, 60) }).during(5).measure().await;
    assert!(outcome.share > 0.7, "{outcome:?}");
}

#[simulated]
async fn bursts_of_loss_are_tolerated() {
    let loss_bursts = Some(LossBursts { good: ms(300), bad: ms(15) });
    let wifi = Link { batch: ms(8), loss_bursts, ..link(20, 30, 100) };
    let outcome = Upload::over(wifi).during(200).measure().await;
    assert!(outcome.share > 0.76, "{outcome:?}");
}

#[simulated]
async fn noise_of_a_radio_link_does_not_hide_the_drops_of_codel() {
    let wifi = Link { batch: ms(5), codel: Some(ms(5)), ..link(20, 30, 400) };
    let outcome = Upload { rival: Some(2), ..Upload::over(wifi) }.during(40).measure().await;
    assert!(outcome.rival_share > 1.0 / 3.0, "{outcome:?}");
}

#[simulated]
async fn changing_rate_is_used() {
    let mobile = Link { batch: ms(5), changing_rates: &MOBILE, ..link(24, 50, 5_000) };
    let outcome = Upload::over(mobile).during(9).measure().await;
    assert!(outcome.share > 0.8 && outcome.overhead < 1.1, "{outcome:?}");
}

#[simulated]
async fn policer_is_not_flooded() {
    let policer = Some(Policer { rate: 10 * MBIT, bucket: 15_000 });
    let outcome = Upload::over(Link { policer, ..link(100, 30, 8) }).measure().await;
    assert!(outcome.share > 0.8 && outcome.overhead < 1.15, "{outcome:?}");
}

#[simulated]
async fn tcp_and_a_transfer_each_keep_a_third_whichever_starts_first() {
    let codel = Link { codel: Some(ms(5)), ..link(10, 30, 400) };
    for link in [link(10, 30, 30), link(10, 30, 300), codel] {
        for delay in [-2, 2] {
            let outcome = Upload { rival: Some(delay), ..Upload::over(link) }.measure().await;
            let smaller = outcome.share.min(outcome.rival_share);
            assert!(smaller > 1.0 / 3.0, "{outcome:?} after {delay} s on {link:?}");
        }
    }
}

#[simulated]
async fn lost_heartbeats_leave_the_window_for_a_later_burst() {
    let authority = ClusterAuthority::generate().unwrap();
    let options = EndpointOptions { mtu: Some(1_452), ..EndpointOptions::default() };
    let sender = endpoint_with(&authority, 1, options.clone());
    let receiver = endpoint_with(&authority, 2, options);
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
