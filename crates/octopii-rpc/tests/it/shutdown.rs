//! Shutdown: no new calls, and time for those in progress.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_rpc::{Advice, Client, ClientOptions, Code, Context, ServerOptions};
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transport::StreamKind;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::{SOON, pair, serve, set_path};

#[simulated]
async fn drain_finishes_active_calls_and_refuses_new_ones() {
    let (a, b) = pair();
    let gate = Arc::new(Semaphore::new(0));
    let server = serve(&b, ServerOptions::default(), |router| {
        let gate = Arc::clone(&gate);
        router.register("gated", move |_: Context, n: u64| {
            let gate = Arc::clone(&gate);
            async move {
                let _through = gate.acquire().await;
                Ok(n)
            }
        });
    });
    let client = Client::new(&a, StreamKind::Rpc);
    let to = b.local_addr();
    let running: Vec<_> = (0..10u64)
        .map(|n| {
            let client = client.clone();
            tokio::spawn(async move { client.call::<_, u64>(to, "gated", &n, SOON).await })
        })
        .collect();
    eventually("all calls run", async || server.active_calls() == 10).await;
    assert_eq!(server.drain(Duration::from_millis(100)).await, 10, "the calls still wait");
    let status = client.call::<_, u64>(to, "gated", &0u64, SOON).await.unwrap_err();
    assert_eq!((status.code, status.advice), (Code::Unavailable, Advice::Elsewhere));
    assert!(!status.is_retryable_here());
    gate.add_permits(10);
    assert_eq!(server.drain(SOON).await, 0);
    for (n, call) in running.into_iter().enumerate() {
        assert_eq!(call.await.unwrap().unwrap(), n as u64);
    }
}

/// A written response may not have arrived yet. An endpoint that closes right after `drain` must
/// not cut it off.
#[simulated]
async fn responses_arrive_before_the_endpoint_closes() {
    // First with calls on a lane, then with calls on their own streams.
    for (round, ballast) in [(0u8, 10), (1, 5000)] {
        let (a, b) = pair();
        let gate = Arc::new(Semaphore::new(0));
        let server = serve(&b, ServerOptions::default(), |router| {
            let gate = Arc::clone(&gate);
            router.register_raw("gated", move |_: Context, request: Bytes| {
                let gate = Arc::clone(&gate);
                let size = u32::from_le_bytes(*request.first_chunk().unwrap()) as usize;
                async move {
                    let _through = gate.acquire().await;
                    Ok(vec![round; size].into())
                }
            });
        });
        let client = Client::new(&a, StreamKind::Rpc);
        // The delay makes megabytes take a noticeable time.
        set_path(&a, &b, Duration::from_millis(30), 0.0);
        let to = b.local_addr();
        let sizes = [10, 4000, 5 << 20, 3 << 20];
        let running = sizes.map(|size| {
            let client = client.clone();
            let request = [&(size as u32).to_le_bytes()[..], &vec![0; ballast]].concat();
            tokio::spawn(async move { client.call_raw(to, "gated", request.into(), SOON).await })
        });
        eventually("all calls run", async || server.active_calls() == sizes.len()).await;
        gate.add_permits(sizes.len());
        assert_eq!(server.drain(SOON).await, 0);
        b.close(Duration::from_millis(100)).await;
        for (size, call) in sizes.into_iter().zip(running) {
            let answer = call
                .await
                .unwrap()
                .unwrap_or_else(|e| panic!("a response of {size} bytes is incomplete: {e}"));
            assert_eq!(answer, vec![round; size]);
        }
    }
}

/// The end of a connection vouches only for the streams after the last served one. If a lost packet
/// delays an earlier stream, that stream needs a refusal of its own.
#[simulated]
async fn an_overtaken_call_is_refused_before_the_endpoint_closes() {
    let (a, b) = pair();
    set_path(&a, &b, Duration::from_millis(20), 0.0);
    let server = serve(&b, ServerOptions::default(), |router| {
        router.register_raw("work", |_: Context, _: Bytes| async { Ok(Bytes::new()) });
    });
    let options = ClientOptions { lanes: false, ..ClientOptions::default() };
    let client = Client::with_options(&a, StreamKind::Rpc, options);
    let call = |len| client.call_raw(b.local_addr(), "work", vec![0; len].into(), SOON);
    call(0).await.unwrap();

    // The long request takes the earlier stream, and is lost. The short one leaves before the first
    // retransmission, and so has a datagram of its own.
    loopback::drop_where(|_, _, datagram| datagram.len() > 500);
    let mut overtaken = pin!(call(800));
    timeout(Duration::from_millis(10), &mut overtaken).await.expect_err("the request is lost");
    call(0).await.unwrap();
    // A response without its acknowledgement would also hold up the shutdown.
    sleep(Duration::from_millis(500)).await;

    let mut draining = pin!(server.drain(SOON));
    let pause = Duration::from_millis(250);
    timeout(pause, &mut draining).await.expect_err("the shutdown waits for the overtaken call");
    timeout(pause, b.calls_arrived()).await.expect_err("the server knows that a call is missing");

    loopback::repair();
    assert_eq!(draining.await, 0);
    b.close(SOON).await;
    let status = overtaken.await.unwrap_err();
    assert_eq!((status.code, status.advice), (Code::Unavailable, Advice::Elsewhere), "{status}");
}
