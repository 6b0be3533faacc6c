//! Calls over a network with packet loss and delays, and over connections that break. Each call
//! succeeds once or fails with a status, and none hangs. Only idempotent calls are executed more
//! than once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use octopii_rpc::{CallOptions, Client, ClientOptions, Code, Context, ServerOptions, Status};
use octopii_transport::StreamKind;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;

use crate::{SOON, pair, serve};

/// Forwards datagrams between one client and one server.
pub(crate) struct Proxy {
    pub(crate) addr: SocketAddr,
    lost: Arc<AtomicUsize>,
    passed: Arc<AtomicUsize>,
    /// The proxy drops datagrams of the client with more bytes than this.
    pub(crate) longest: Arc<AtomicUsize>,
    tasks: [tokio::task::JoinHandle<()>; 2],
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl Proxy {
    /// Drops one datagram in `one_in`, in both directions, and delays the others by `delay`.
    pub(crate) async fn start(server: SocketAddr, one_in: u64, delay: Duration) -> Self {
        let outside = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let inside = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        inside.connect(server).await.unwrap();
        let client: Arc<std::sync::Mutex<Option<SocketAddr>>> = Arc::default();
        let (lost, passed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let addr = outside.local_addr().unwrap();
        let rng = Arc::new(AtomicU64::new(0x9e37_79b9_7f4a_7c15));
        let dice = {
            let (lost, passed) = (Arc::clone(&lost), Arc::clone(&passed));
            move || {
                // splitmix64 gives the same losses in the same order in every run.
                let mut z = rng.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
                z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                let is_lost = (z ^ (z >> 31)).is_multiple_of(one_in);
                if is_lost { &lost } else { &passed }.fetch_add(1, Ordering::Relaxed);
                is_lost
            }
        };
        let longest = Arc::new(AtomicUsize::new(usize::MAX));
        let towards_server = {
            let longest = Arc::clone(&longest);
            let (outside, inside, client, dice) =
                (Arc::clone(&outside), Arc::clone(&inside), Arc::clone(&client), dice.clone());
            tokio::spawn(async move {
                let mut buffer = vec![0; 65_535];
                while let Ok((len, from)) = outside.recv_from(&mut buffer).await {
                    *client.lock().unwrap() = Some(from);
                    if len <= longest.load(Ordering::Relaxed) && !dice() {
                        let (datagram, inside) = (buffer[..len].to_vec(), Arc::clone(&inside));
                        tokio::spawn(async move {
                            tokio::time::sleep(delay).await;
                            let _ = inside.send(&datagram).await;
                        });
                    }
                }
            })
        };
        let towards_client = tokio::spawn(async move {
            let mut buffer = vec![0; 65_535];
            loop {
                // An error means that nothing listens there at the moment.
                let Ok(len) = inside.recv(&mut buffer).await else { continue };
                let to = *client.lock().unwrap();
                if let Some(to) = to
                    && !dice()
                {
                    let (datagram, outside) = (buffer[..len].to_vec(), Arc::clone(&outside));
                    tokio::spawn(async move {
                        tokio::time::sleep(delay).await;
                        let _ = outside.send_to(&datagram, to).await;
                    });
                }
            }
        });
        Self { addr, lost, passed, longest, tasks: [towards_server, towards_client] }
    }
}

/// Result of one of many calls.
struct Outcome {
    idempotent: bool,
    result: Result<u64, Status>,
}

/// Returns the number of calls. `OCTOPII_RPC_CALLS=100000` gives a long run.
fn calls() -> usize {
    std::env::var("OCTOPII_RPC_CALLS").ok().and_then(|n| n.parse().ok()).unwrap_or(2000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_returns_one_response_or_a_status() {
    let calls = calls();
    let (a, b) = pair();
    let proxy = Proxy::start(b.local_addr(), 50, Duration::from_millis(50)).await;
    let carried_out: Arc<Vec<AtomicUsize>> =
        Arc::new((0..calls).map(|_| AtomicUsize::new(0)).collect());
    let _server = serve(&b, ServerOptions::default(), |router| {
        let carried_out = Arc::clone(&carried_out);
        router.register("work", move |_: Context, (n, _ballast, answer): (u64, Vec<u8>, usize)| {
            carried_out[n as usize].fetch_add(1, Ordering::SeqCst);
            async move {
                // Some calls finish at once, others later.
                if n % 3 == 0 {
                    tokio::time::sleep(Duration::from_millis(n % 20)).await;
                }
                Ok((n, vec![n as u8; answer]))
            }
        });
    });
    let client = Client::with_options(&a, StreamKind::Rpc, ClientOptions::default());
    let (to, deadline) = (proxy.addr, Duration::from_secs(20));
    let in_flight = Arc::new(Semaphore::new(100));
    let finished = Arc::new(AtomicUsize::new(0));
    let breaking = {
        let (a, finished) = (a.clone(), Arc::clone(&finished));
        let each = calls / 8;
        tokio::spawn(async move {
            let mut broken = 0;
            for next in 1..8 {
                while finished.load(Ordering::SeqCst) < next * each {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                if let Ok(connection) = a.connect(to).await {
                    connection.close("broken on purpose");
                    broken += 1;
                }
            }
            broken
        })
    };
    let mut running = Vec::new();
    for n in 0..calls as u64 {
        let permit = Arc::clone(&in_flight).acquire_owned().await.unwrap();
        let (client, finished) = (client.clone(), Arc::clone(&finished));
        running.push(tokio::spawn(async move {
            let idempotent = n % 2 == 0;
            // Some calls use the lane and others their own streams. Some responses have several
            // parts.
            let ballast = vec![7u8; if n % 10 == 0 { 8 << 10 } else { 10 }];
            let answer = if n % 17 == 0 { 40 << 10 } else { 10 };
            let options = CallOptions { idempotent, ..CallOptions::new(deadline) };
            let result = client.call(to, "work", &(n, ballast, answer), options).await;
            let result = result.map(|(echoed, body): (u64, Vec<u8>)| {
                assert_eq!(body, vec![n as u8; answer], "the response belongs to another call");
                echoed
            });
            finished.fetch_add(1, Ordering::SeqCst);
            drop(permit);
            Outcome { idempotent, result }
        }));
    }
    let (mut answered, mut failed, mut repeated) = (0, 0, 0);
    for (n, call) in running.into_iter().enumerate() {
        // The deadline and a large reserve.
        let outcome = tokio::time::timeout(Duration::from_secs(60), call).await;
        let Outcome { idempotent, result } = outcome.expect("every call ends").unwrap();
        let times = carried_out[n].load(Ordering::SeqCst);
        assert!(times <= if idempotent { 4 } else { 1 }, "call {n} was executed {times} times");
        repeated += usize::from(times > 1);
        match result {
            Ok(echoed) => {
                assert_eq!(echoed, n as u64);
                assert!(times >= 1, "call {n} has a response but was never executed");
                answered += 1;
            }
            Err(status) => {
                let surely_not = matches!(status.code, Code::Unavailable | Code::ResourceExhausted);
                assert!(!surely_not || idempotent || times == 0, "call {n} was executed: {status}");
                failed += 1;
            }
        }
    }
    let (lost, passed) = (proxy.lost.load(Ordering::Relaxed), proxy.passed.load(Ordering::Relaxed));
    let broken = breaking.await.unwrap();
    println!(
        "{calls} calls: {answered} answered, {failed} failed, {repeated} carried out more than once; \
         {broken} connections broken, {lost} of {} datagrams lost",
        lost + passed
    );
    assert!(answered > calls / 2, "only {answered} of {calls} succeeded");
    assert!(
        broken >= 5 && lost > 0,
        "{broken} connections broken, {lost} datagrams lost: the network was too good"
    );
}

/// On a lane, a lost packet delays all calls behind it. With frequent losses, each call uses its
/// own stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_calls_use_their_own_streams_on_lossy_paths() {
    let (a, b) = pair();
    let proxy = Proxy::start(b.local_addr(), 10, Duration::from_millis(5)).await;
    let _server = serve(&b, ServerOptions::default(), |router| {
        router.register("echo", |_: Context, n: u64| async move { Ok(n) });
    });
    let client = Client::new(&a, StreamKind::Rpc);
    let streams_of_ten_calls = async || {
        let streams = || a.connections().iter().map(|c| c.streams_total).sum::<u64>();
        let before = streams();
        for n in 0..10u64 {
            assert_eq!(client.call::<_, u64>(proxy.addr, "echo", &n, SOON).await.unwrap(), n);
        }
        streams() - before
    };
    let connection = a.connect(proxy.addr).await.unwrap();
    let begun = tokio::time::Instant::now();
    while !connection.is_lossy() {
        assert!(begun.elapsed() < Duration::from_secs(60), "the loss was not detected");
        streams_of_ten_calls().await;
    }
    // Ten seconds without a loss would end this state.
    assert_eq!(streams_of_ten_calls().await, 10);
}

/// Measures the cost of a lane with packet loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a benchmark: just bench-links"]
async fn compare_lanes_and_streams_on_a_lossy_path() {
    for (in_flight, one_in) in [(1, u64::MAX), (1, 50), (50, u64::MAX), (50, 50)] {
        for lanes in [true, false] {
            let (a, b) = pair();
            let proxy = Proxy::start(b.local_addr(), one_in, Duration::from_millis(25)).await;
            let _server = serve(&b, ServerOptions::default(), |router| {
                router.register("echo", |_: Context, body: Vec<u8>| async move { Ok(body) });
            });
            let options = ClientOptions { lanes, ..ClientOptions::default() };
            let client = Client::with_options(&a, StreamKind::Rpc, options);
            let to = proxy.addr;
            client
                .call::<_, Vec<u8>>(to, "echo", &vec![0u8; 64], Duration::from_secs(60))
                .await
                .unwrap();
            let callers: Vec<_> = (0..in_flight)
                .map(|_| {
                    let client = client.clone();
                    tokio::spawn(async move {
                        let mut took = Vec::new();
                        let begun = tokio::time::Instant::now();
                        while begun.elapsed() < Duration::from_secs(15) {
                            let (sent, limit) =
                                (tokio::time::Instant::now(), Duration::from_secs(60));
                            client
                                .call::<_, Vec<u8>>(to, "echo", &vec![0u8; 64], limit)
                                .await
                                .unwrap();
                            took.push(sent.elapsed());
                        }
                        took
                    })
                })
                .collect();
            let mut took = Vec::new();
            for caller in callers {
                took.extend(caller.await.unwrap());
            }
            took.sort();
            let at = |share: usize| took[(took.len() - 1) * share / 1000].as_millis();
            println!(
                "{in_flight} in flight, 1 of {one_in} lost, {}: {} calls, p50 {} ms, p99 {} ms, p99.9 {} ms",
                if lanes { "lane" } else { "streams" },
                took.len(),
                at(500),
                at(990),
                at(999)
            );
        }
    }
}
