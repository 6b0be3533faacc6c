//! More calls than the server executes at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use octopii_rpc::{Advice, Bincode, Client, Code, Codec, Context, Server, ServerOptions, Status};
use octopii_testkit::simulated;
use octopii_transport::{Endpoint, StreamKind};

use crate::{SOON, pair, serve};

#[derive(Default)]
struct Counts {
    begun: AtomicUsize,
    under_way: AtomicUsize,
    most: AtomicUsize,
}

/// Serves a method that takes 50 ms, and counts its calls.
fn serve_slow(endpoint: &Endpoint, options: ServerOptions) -> (Server, Arc<Counts>) {
    let counts = Arc::new(Counts::default());
    let counted = Arc::clone(&counts);
    let server = serve(endpoint, options, move |router| {
        router.register("slow", move |_: Context, n: u64| {
            let counts = Arc::clone(&counted);
            async move {
                counts.begun.fetch_add(1, Ordering::SeqCst);
                let now = counts.under_way.fetch_add(1, Ordering::SeqCst) + 1;
                counts.most.fetch_max(now, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(50)).await;
                counts.under_way.fetch_sub(1, Ordering::SeqCst);
                Ok(n)
            }
        });
    });
    (server, counts)
}

#[simulated]
async fn three_thousand_slow_calls_at_once_all_succeed() {
    let (a, b) = pair();
    let (_server, counts) = serve_slow(&b, ServerOptions::default());
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    let calls = (0..3000u64).map(|n| {
        let client = client.clone();
        async move { client.call::<_, u64>(to, "slow", &n, SOON).await.map(|answer| answer == n) }
    });
    let answers = join_all(calls).await;
    let failed: Vec<_> = answers.iter().filter(|answer| **answer != Ok(true)).collect();
    assert!(failed.is_empty(), "{} failed, the first with {:?}", failed.len(), failed[0]);
    assert_eq!(counts.begun.load(Ordering::SeqCst), 3000, "each call is executed once");
    assert!(
        counts.most.load(Ordering::SeqCst) <= ServerOptions::default().concurrent_calls_per_peer
    );
}

/// The same limit applies to calls on an existing connection.
#[simulated]
async fn many_calls_share_a_small_limit() {
    let (a, b) = pair();
    let options = ServerOptions { concurrent_calls: 4, ..ServerOptions::default() };
    let (_server, counts) = serve_slow(&b, options);
    let (client, connection) =
        (Client::new(&a, StreamKind::Rpc), a.connect(b.local_addr()).await.unwrap());
    let body = bytes::Bytes::from(Bincode::encode(&7u64).unwrap());
    let calls = (0..60).map(|_| client.call_on(&connection, "slow", body.clone(), SOON));
    for answer in join_all(calls).await {
        answer.unwrap();
    }
    assert_eq!(counts.begun.load(Ordering::SeqCst), 60);
    assert!(counts.most.load(Ordering::SeqCst) <= 4);
}

/// The first call of a method requests its types from the peer, which also needs a place.
#[simulated]
async fn a_refused_first_call_reports_a_full_peer() {
    let (a, b) = pair();
    let options = ServerOptions { concurrent_calls: 1, ..ServerOptions::default() };
    let begun = Arc::new(tokio::sync::Notify::new());
    let notify = Arc::clone(&begun);
    let _server = serve(&b, options, move |router| {
        router.register("endless", move |_: Context, (): ()| {
            notify.notify_one();
            std::future::pending::<Result<(), Status>>()
        });
        router.with_reflection();
    });
    let (client, connection) =
        (Client::new(&a, StreamKind::Rpc), a.connect(b.local_addr()).await.unwrap());
    let body = bytes::Bytes::from(Bincode::encode(&()).unwrap());
    let held = client.call_on(&connection, "endless", body, SOON);
    let refused = async {
        begun.notified().await;
        client.call::<_, ()>(b.local_addr(), "endless", &(), Duration::from_millis(300)).await
    };
    tokio::select! {
        outcome = held => panic!("{outcome:?}"),
        outcome = refused => {
            let status = outcome.unwrap_err();
            assert_eq!(status.code, Code::Unavailable, "{status}");
            assert!(status.message.contains("no answer") && !status.message.contains("no connection"), "{status}");
        }
    }
}

/// The handler returns the failure of a nested call. Its own call has started, so the client must
/// not repeat it.
#[simulated]
async fn a_refused_nested_call_does_not_repeat_the_handler() {
    let (a, b) = pair();
    let begun = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&begun);
    let _server = serve(&b, ServerOptions::default(), move |router| {
        router.register("forward", move |_: Context, (): ()| {
            counted.fetch_add(1, Ordering::SeqCst);
            let full = Status::new(Code::ResourceExhausted, "the other peer is full")
                .with_advice(Advice::WhenFree);
            async move { Err::<(), _>(full) }
        });
    });
    let client = Client::new(&a, StreamKind::Rpc);
    for _ in 0..2 {
        let outcome =
            client.call::<_, ()>(b.local_addr(), "forward", &(), Duration::from_secs(1)).await;
        assert_eq!(outcome.unwrap_err().message, "the other peer is full");
    }
    assert_eq!(begun.load(Ordering::SeqCst), 2);
}
