//! Calls over a network with packet loss and delays, and over connections that break. Each call
//! succeeds once or fails with a status, and none hangs. Only idempotent calls are executed more
//! than once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use octopii_rpc::{CallOptions, Client, ClientOptions, Code, Context, ServerOptions, Status};
use octopii_testkit::{DEADLINE, eventually, loopback, seeds, simulated, world};
use octopii_transport::{Endpoint, StreamKind};
use tokio::sync::Semaphore;

use crate::{SOON, pair, serve, set_path};

/// Result of one of many calls.
struct Outcome {
    idempotent: bool,
    result: Result<u64, Status>,
}

/// Returns the number of calls. `OCTOPII_RPC_CALLS=100000` gives a long run.
fn calls() -> usize {
    match std::env::var("OCTOPII_RPC_CALLS") {
        Ok(calls) => calls.parse().unwrap(),
        Err(_) if seeds::is_soak() => 2000,
        Err(_) => 400,
    }
}

#[simulated]
async fn every_call_returns_one_response_or_a_status() {
    let (a, b) = pair();
    set_path(&a, &b, Duration::from_millis(50), 0.0);
    let lost = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&lost);
    loopback::drop_where(move |_, _, _| {
        let is_lost = rand::random_bool(0.02);
        counted.fetch_add(usize::from(is_lost), Ordering::SeqCst);
        is_lost
    });

    call_while_connections_break(&a, &b, SOON).await;
    assert!(lost.load(Ordering::SeqCst) > 0, "the network was too good");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_ends_once_if_another_thread_breaks_its_connection() {
    let (a, b) = pair();
    call_while_connections_break(&a, &b, DEADLINE).await;
}

async fn call_while_connections_break(a: &Endpoint, b: &Endpoint, deadline: Duration) {
    let calls = calls();
    let carried_out: Arc<Vec<AtomicUsize>> =
        Arc::new((0..calls).map(|_| AtomicUsize::new(0)).collect());
    let _server = serve(b, ServerOptions::default(), |router| {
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
    let client = Client::with_options(a, StreamKind::Rpc, ClientOptions::default());
    let to = b.local_addr();
    // Each of the seven breaks can fail a twentieth of the calls.
    let in_flight = Arc::new(Semaphore::new((calls / 20).clamp(1, 100)));
    let mut running = Vec::new();
    for n in 0..calls as u64 {
        let permit = Arc::clone(&in_flight).acquire_owned().await.unwrap();
        if n > 0 && n.is_multiple_of(calls.div_ceil(8) as u64) {
            a.connect(to).await.unwrap().close("broken on purpose");
        }
        let client = client.clone();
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
            drop(permit);
            Outcome { idempotent, result }
        }));
    }
    let (mut answered, mut failed, mut repeated) = (0, 0, 0);
    for (n, call) in running.into_iter().enumerate() {
        // The deadline and a large reserve.
        let outcome = tokio::time::timeout(3 * deadline, call).await;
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
    println!("{calls} calls: {answered} answered, {failed} failed, {repeated} repeated");
    assert!(answered > calls / 2, "only {answered} of {calls} succeeded");
    // Real threads can finish all calls just before each break.
    if world::is_entered() {
        assert!(failed > 0 && repeated > 0, "no break has interrupted a call");
    }
}

/// On a lane, a lost packet delays all calls behind it. With frequent losses, each call uses its
/// own stream.
#[simulated]
async fn small_calls_use_their_own_streams_on_lossy_paths() {
    let (a, b) = pair();
    set_path(&a, &b, Duration::from_millis(5), 0.1);
    let _server = serve(&b, ServerOptions::default(), |router| {
        router.register("echo", |_: Context, n: u64| async move { Ok(n) });
    });
    let client = Client::new(&a, StreamKind::Rpc);
    let streams_of_ten_calls = async || {
        let streams = || a.connections().iter().map(|c| c.streams_total).sum::<u64>();
        let before = streams();
        for n in 0..10u64 {
            assert_eq!(client.call::<_, u64>(b.local_addr(), "echo", &n, SOON).await.unwrap(), n);
        }
        streams() - before
    };
    let connection = a.connect(b.local_addr()).await.unwrap();
    eventually("the loss is detected", async || {
        streams_of_ten_calls().await;
        connection.is_lossy()
    })
    .await;
    // Ten seconds without a loss would end this state.
    assert_eq!(streams_of_ten_calls().await, 10);
}

/// Measures the cost of a lane with packet loss.
#[simulated]
#[ignore = "a benchmark: just bench-links"]
async fn compare_lanes_and_streams_on_a_lossy_path() {
    for (in_flight, loss) in [(1, 0.0), (1, 0.02), (50, 0.0), (50, 0.02)] {
        for lanes in [true, false] {
            let (a, b) = pair();
            set_path(&a, &b, Duration::from_millis(25), loss);
            let _server = serve(&b, ServerOptions::default(), |router| {
                router.register("echo", |_: Context, body: Vec<u8>| async move { Ok(body) });
            });
            let options = ClientOptions { lanes, ..ClientOptions::default() };
            let client = Client::with_options(&a, StreamKind::Rpc, options);
            let to = b.local_addr();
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
                "{in_flight} in flight, loss {loss}, {}: {} calls, p50 {} ms, p99 {} ms, p99.9 {} ms",
                if lanes { "lane" } else { "streams" },
                took.len(),
                at(500),
                at(990),
                at(999)
            );
        }
    }
}
