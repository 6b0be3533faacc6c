//! Large calls on a bulk connection. On virtual time, a queue in memory takes the place of TCP.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii_rpc::{Client, Code, Context, Server, ServerOptions, Status};
use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::internal::{BulkRoute, MemoryLink};
use octopii_transport::{Endpoint, StreamKind};
use tokio::time::{Instant, sleep};

use crate::{SOON, pair, serve, soon};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn body(number: usize, len: usize) -> Bytes {
    (0..251).map(|at| (at + number) as u8).cycle().take(len).collect()
}

struct Scene {
    client: Client,
    server: Server,
    endpoints: (Endpoint, Endpoint),
    handled: Arc<AtomicUsize>,
}

impl Scene {
    fn new(options: ServerOptions) -> Self {
        let endpoints = pair();
        let handled = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&handled);
        let server = serve(&endpoints.1, options, |router| {
            router.register_raw("echo", move |_: Context, body: Bytes| {
                counter.fetch_add(1, Relaxed);
                async move { Ok(body) }
            });
            router.register_raw("slow", |_: Context, body: Bytes| async move {
                sleep(SECOND).await;
                Ok(body)
            });
            router.register_raw("endless", |_: Context, _: Bytes| std::future::pending());
        });
        Self { client: Client::new(&endpoints.0, StreamKind::Rpc), server, endpoints, handled }
    }

    /// Returns a scene whose lane has its bulk connections.
    async fn over(link: &MemoryLink, options: ServerOptions) -> Self {
        let scene = Self::new(options);
        scene.endpoints.0.set_bulk_route(BulkRoute::Memory(link.clone()));
        scene.endpoints.1.set_bulk_route(BulkRoute::Memory(link.clone()));
        for _ in 0..3 {
            scene.echo(0, 100 * KIB).await;
            sleep(SECOND / 10).await;
        }
        scene.handled.store(0, Relaxed);
        scene
    }

    async fn call(&self, method: &str, body: Bytes, limit: Duration) -> Result<Bytes, Status> {
        self.client.call_raw(self.endpoints.1.local_addr(), method, body, limit).await
    }

    async fn echo(&self, number: usize, len: usize) {
        let answer = self.call("echo", body(number, len), DEADLINE).await;
        assert!(answer.unwrap() == body(number, len), "call {number} of {len} bytes");
    }

    /// Returns the number of calls. Their queue is so short that none passes it.
    async fn echo_all_sizes(&self) -> usize {
        let sizes = [4097, 16 * KIB, 17 * KIB, 64 * KIB, 128 * KIB, 300 * KIB, 2 * MIB + 1];
        for round in 0..3 {
            join_all(sizes.map(|len| self.echo(round + len, len))).await;
        }
        3 * sizes.len()
    }
}

/// Counts the bytes of all further datagrams.
fn count_datagrams() -> Arc<AtomicUsize> {
    let bytes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&bytes);
    loopback::drop_where(move |_, _, payload| {
        counter.fetch_add(payload.len(), Relaxed);
        false
    });
    bytes
}

#[simulated]
async fn requests_and_responses_take_the_bulk_connections_also_after_a_pause() {
    let scene = Scene::over(&MemoryLink::default(), ServerOptions::default()).await;
    sleep(3 * SECOND).await;
    let on_quic = count_datagrams();
    scene.echo_all_sizes().await;
    assert!(on_quic.load(Relaxed) < 16 * KIB, "{on_quic:?}");
}

#[simulated]
async fn a_broken_bulk_connection_loses_and_repeats_no_call() {
    for breaks_after in [250 * KIB, MIB + 3, 3 * MIB] {
        let link = MemoryLink::breaking_after(breaks_after);
        let scene = Scene::over(&link, ServerOptions::default()).await;
        let calls = scene.echo_all_sizes().await + scene.echo_all_sizes().await;
        assert_eq!(scene.handled.load(Relaxed), calls);
        assert!(link.breaks() >= 2, "{}", link.breaks());
    }
}

#[simulated]
async fn a_refused_request_does_not_stop_the_others() {
    let options = ServerOptions {
        max_request: MIB,
        request_memory_per_peer: MIB,
        ..ServerOptions::default()
    };
    let scene = Scene::over(&MemoryLink::default(), options).await;
    let on_quic = count_datagrams();

    let too_large = scene.call("echo", body(0, 2 * MIB), SOON);
    let (refused, ()) = tokio::join!(biased; too_large, scene.echo(1, 64 * KIB));
    assert_eq!(refused.unwrap_err().code, Code::InvalidArgument);
    assert!(on_quic.load(Relaxed) < 16 * KIB, "{on_quic:?}");

    // The memory has room for one of them at a time.
    let begun = Instant::now();
    let slow = join_all((0..3).map(|number| scene.call("slow", body(number, 600 * KIB), SOON)));
    assert!(slow.await.iter().all(Result::is_ok));
    assert!(begun.elapsed() >= 3 * SECOND, "{:?}", begun.elapsed());
}

#[simulated]
async fn a_short_call_passes_a_long_queue() {
    let scene = Scene::over(&MemoryLink::default(), ServerOptions::default()).await;
    let on_quic = count_datagrams();
    let long = join_all((0..5).map(|number| scene.echo(number, MIB)));
    tokio::join!(biased; long, scene.echo(5, 10 * KIB));
    assert!((20 * KIB..MIB).contains(&on_quic.load(Relaxed)), "{on_quic:?}");
}

/// It would expire before the transport notices that TCP has stalled.
#[simulated]
async fn a_call_with_a_short_deadline_stays_on_quic() {
    let scene = Scene::over(&MemoryLink::default(), ServerOptions::default()).await;
    let on_quic = count_datagrams();
    scene.call("echo", body(0, 100 * KIB), 2 * SECOND).await.unwrap();
    assert!(on_quic.load(Relaxed) > 200 * KIB, "{on_quic:?}");
}

#[simulated]
async fn a_dropped_or_late_call_ends_its_handler() {
    let scene = Scene::over(&MemoryLink::default(), ServerOptions::default()).await;
    let late = scene.call("endless", body(0, 64 * KIB), 4 * SECOND).await;
    assert_eq!(late.unwrap_err().code, Code::DeadlineExceeded);
    soon("the late handler ends", || scene.server.active_calls() == 0).await;

    tokio::select! {
        answer = scene.call("slow", body(0, 64 * KIB), SOON) => panic!("{answer:?}"),
        () = sleep(SECOND / 10) => assert_eq!(scene.server.active_calls(), 1),
    }
    sleep(SECOND / 10).await;
    assert_eq!(scene.server.active_calls(), 0);
}

#[simulated]
async fn a_server_that_drains_answers_its_calls_and_declines_the_others() {
    let scene = Scene::over(&MemoryLink::default(), ServerOptions::default()).await;
    let draining = async {
        sleep(SECOND / 10).await;
        tokio::join!(biased; scene.server.drain(SOON), scene.call("echo", body(1, MIB), SOON))
    };
    let (running, (left, later)) = tokio::join!(scene.call("slow", body(0, MIB), SOON), draining);
    assert!(running.unwrap() == body(0, MIB));
    assert_eq!((left, later.unwrap_err().code), (0, Code::Unavailable));
    assert_eq!(scene.handled.load(Relaxed), 0);
}

#[simulated]
async fn calls_lose_no_time_if_the_server_refuses_or_the_dial_fails() {
    // Two links do not lead to each other.
    for at_server in [BulkRoute::Off, BulkRoute::Memory(MemoryLink::default())] {
        let scene = Scene::new(ServerOptions::default());
        scene.endpoints.0.set_bulk_route(BulkRoute::Memory(MemoryLink::default()));
        scene.endpoints.1.set_bulk_route(at_server);
        for number in 0..20 {
            let begun = Instant::now();
            scene.echo(number, 100 * KIB).await;
            assert!(begun.elapsed() < SECOND / 4, "{:?}", begun.elapsed());
            sleep(SECOND).await;
        }
    }
}

#[tokio::test]
async fn endpoints_find_each_other_over_tcp_by_default() {
    let scene = Scene::new(ServerOptions::default());
    let (a, b) = &scene.endpoints;
    a.force_bulk_from(1);
    b.force_bulk_from(1);
    eventually("both directions use TCP", async || {
        scene.echo(0, 64 * KIB).await;
        let totals = a.monitor().bulk.totals();
        totals.sent > 0 && totals.received > 0
    })
    .await;
    scene.echo_all_sizes().await;
}
