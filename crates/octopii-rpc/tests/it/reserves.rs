//! Calls with streams leave room for unary calls and for each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii_rpc::{Client, Code, Context, Requests, ServerOptions, Status};
use octopii_testkit::{eventually, simulated};
use octopii_transport::{Limits, StreamKind};

use crate::{SOON, pair, pair_with, serve};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[simulated]
async fn unread_streams_in_both_directions_stop_no_other_call() {
    let limits = || Limits {
        stream_window: 256 << 10,
        connection_window: 2 << 20,
        streams_per_connection: 128,
        ..Limits::default()
    };
    let (a, b) = pair_with(limits(), limits());
    let pages = Arc::new(AtomicUsize::new(0));
    let _server = serve(&b, ServerOptions::default(), |router| {
        let pages = Arc::clone(&pages);
        router.register_raw("echo", |_, body| async { Ok(body) });
        router.register_client_stream(
            "ignore",
            |_: Context, requests: Requests<String>| async move {
                let _unread = requests;
                std::future::pending::<Result<(), Status>>().await
            },
        );
        router.register_server_stream("export", move |_: Context, (): ()| {
            let pages = Arc::clone(&pages);
            std::future::ready(Ok(stream::repeat_with(move || {
                pages.fetch_add(1, Ordering::Relaxed);
                Ok("x".repeat(10_000))
            })))
        });
    });
    let (addr, client) = (b.local_addr(), Client::new(&a, StreamKind::Rpc));
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(client.server_stream::<_, String>(addr, "export", &(), DAY).await.unwrap());
    }
    for _ in 0..20 {
        let mut upload = client.client_stream::<String, ()>(addr, "ignore", DAY).await.unwrap();
        let pages = Arc::clone(&pages);
        tokio::spawn(async move {
            while upload.send(&"x".repeat(10_000)).await.is_ok() {
                pages.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    eventually("all streams stand still", async || {
        let before = pages.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(300)).await;
        before > 0 && pages.load(Ordering::Relaxed) == before
    })
    .await;
    for len in [1, 3 << 20] {
        let body = Bytes::from(vec![7; len]);
        assert!(client.call_raw(addr, "echo", body.clone(), SOON).await.unwrap() == body);
    }
    // The first stream has a part of the pool, and the last one may have only its floor.
    for at in [19, 0] {
        let reading = (&mut unread[at]).take(30).all(|page| async move { page.is_ok() });
        assert!(tokio::time::timeout(SOON, reading).await.expect("the stream continues"));
    }
}

#[simulated]
async fn a_stream_beyond_the_limit_of_the_server_fails_at_once() {
    let (a, b) = pair();
    let options = ServerOptions { concurrent_calls_per_peer: 8, ..ServerOptions::default() };
    let _server = serve(&b, options, |router| {
        router.register_raw("echo", |_, body| async { Ok(body) });
        router.register_server_stream("subscribe", |_: Context, (): ()| async {
            Ok(stream::iter([Ok(())]).chain(stream::pending()))
        });
    });
    let (addr, client) = (b.local_addr(), Client::new(&a, StreamKind::Rpc));
    let mut open = Vec::new();
    let status = loop {
        let mut events = client.server_stream::<_, ()>(addr, "subscribe", &(), DAY).await.unwrap();
        match events.next().await.unwrap() {
            Ok(()) => open.push(events),
            Err(status) => break status,
        }
    };
    assert_eq!((open.len(), status.code), (5, Code::ResourceExhausted), "{status}");
    client.call_raw(addr, "echo", Bytes::new(), SOON).await.unwrap();
}
