//! Calls, streams and transfers on one connection share its link.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{FutureExt, stream};
use octopii_rpc::{Client, Context, Requests, Server, ServerOptions};
use octopii_testkit::loopback::{self, Link};
use octopii_testkit::simulated;
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, RecvStream, SendStream, StreamKind,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{endpoint, serve};

const MBIT: u64 = 125_000;
const HOUR: Duration = Duration::from_secs(3600);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// What a caller does without a pause, this many times at once, with bodies of this size.
#[derive(Debug, Clone, Copy)]
enum Load {
    Requests(usize, usize),
    Responses(usize, usize),
    Uploads(usize, usize),
    Downloads(usize, usize),
    /// A stream of the kind `Transfer`, from the caller or to it.
    Transfer {
        is_up: bool,
    },
}

use Load::{Downloads, Requests as Calls, Responses, Transfer, Uploads};

struct Scene {
    caller: Endpoint,
    callee: Endpoint,
    client: Client,
    rate: u64,
    _server: Server,
}

impl Scene {
    fn new(mbit: u64, round_trip: Duration) -> Self {
        Self::with(mbit, round_trip, ServerOptions::default())
    }

    fn with(mbit: u64, round_trip: Duration, options: ServerOptions) -> Self {
        let authority = ClusterAuthority::generate().unwrap();
        let ethernet = EndpointOptions { mtu: Some(1_452), ..EndpointOptions::default() };
        let caller = endpoint(&authority, 1, ethernet.clone());
        let callee = endpoint(&authority, 2, ethernet);
        let link = Link { rate: mbit * MBIT, latency: round_trip / 2, ..Link::default() };
        loopback::set_link(caller.local_addr(), link);
        loopback::set_link(callee.local_addr(), link);

        let server = serve(&callee, options, |router| {
            router.register_raw("take", |_: Context, _: Bytes| async { Ok(Bytes::new()) });
            router.register("give", |_: Context, len: usize| async move { Ok(body(len)) });
            router.register_server_stream("export", |_: Context, len: usize| async move {
                Ok(stream::repeat(Ok(body(len))))
            });
            router.register_client_stream(
                "ingest",
                |_: Context, mut items: Requests<Bytes>| async move {
                    while let Some(item) = items.next().await {
                        item?;
                    }
                    Ok(())
                },
            );
            router.register_client_stream(
                "pause",
                |_: Context, mut items: Requests<Bytes>| async move {
                    while let Some(item) = items.next().await {
                        item?;
                        sleep(Duration::from_secs(15)).await;
                    }
                    Ok(())
                },
            );
        });
        let client = Client::new(&caller, StreamKind::Rpc);
        Self { caller, callee, client, rate: link.rate, _server: server }
    }

    async fn take(&self, len: usize) {
        let request = Bytes::from(vec![7; len]);
        self.client.call_raw(self.callee.local_addr(), "take", request, HOUR).await.unwrap();
    }

    async fn upload(&self, method: &str, len: usize) {
        let opening = self.client.client_stream::<_, ()>(self.callee.local_addr(), method, HOUR);
        let mut upload = opening.await.unwrap();
        upload.send(&body(len)).await.unwrap();
        upload.finish().await.unwrap();
    }

    /// Runs a load for ever, and adds its bytes to `moved`.
    fn run<'a>(&'a self, load: Load, moved: &'a Cell<usize>) -> LocalBoxFuture<'a, ()> {
        let at_once = match load {
            Calls(count, _) | Responses(count, _) => count,
            Uploads(count, _) | Downloads(count, _) => count,
            Transfer { .. } => 1,
        };
        let count = |len| moved.set(moved.get() + len);
        let running = (0..at_once).map(move |_| async move { self.repeat(load, &count).await });
        join_all(running).map(drop).boxed_local()
    }

    async fn repeat(&self, load: Load, count: &dyn Fn(usize)) -> Infallible {
        let addr = self.callee.local_addr();
        match load {
            Calls(_, len) => loop {
                self.take(len).await;
                count(len);
            },
            Responses(_, len) => loop {
                let response: Bytes = self.client.call(addr, "give", &len, HOUR).await.unwrap();
                count(response.len());
            },
            Uploads(_, len) => {
                let opening = self.client.client_stream::<_, ()>(addr, "ingest", HOUR);
                let mut upload = opening.await.unwrap();
                loop {
                    upload.send(&body(len)).await.unwrap();
                    count(len);
                }
            }
            Downloads(_, len) => {
                let opening = self.client.server_stream::<_, Bytes>(addr, "export", &len, HOUR);
                let mut items = opening.await.unwrap();
                loop {
                    count(items.next().await.unwrap().unwrap().len());
                }
            }
            Transfer { is_up } => {
                let [up, down] = self.transfer_stream().await;
                pump(if is_up { up } else { down }, count).await
            }
        }
    }

    /// Returns the ends of both directions, first those from the caller.
    async fn transfer_stream(&self) -> [(SendStream, RecvStream); 2] {
        let mut acceptor = self.callee.acceptor(StreamKind::Transfer).unwrap();
        let connection = self.caller.connect(self.callee.local_addr()).await.unwrap();
        let (send, recv) = connection.open(StreamKind::Transfer).await.unwrap();
        let accepted = acceptor.accept().await.unwrap();
        [(send, accepted.recv), (accepted.send, recv)]
    }

    /// Starts the loads one second apart. Returns their shares of the link in the `time` after the
    /// start of the last one.
    async fn shares<const N: usize>(&self, loads: [Load; N], time: Duration) -> [f64; N] {
        let moved = [const { Cell::new(0) }; N];
        let start = async |at: usize| {
            sleep(at as u32 * ms(1000)).await;
            moved.iter().for_each(|moved| moved.set(0));
            self.run(loads[at], &moved[at]).await;
        };
        let end = (N as u32 - 1) * ms(1000) + time;
        timeout(end, join_all((0..N).map(start))).await.unwrap_err();
        moved.map(|moved| moved.get() as f64 / self.rate as f64 / time.as_secs_f64())
    }

    /// Returns the slowest of many small calls that begin after a load, and the load's share of the
    /// link.
    async fn latency_beside(&self, load: Load) -> (Duration, f64) {
        let mut slowest = Duration::ZERO;
        let begun = Instant::now();
        let calling = async {
            sleep(ms(1000)).await;
            loop {
                let sent = Instant::now();
                self.take(64).await;
                if begun.elapsed() > ms(2000) {
                    slowest = slowest.max(sent.elapsed());
                }
                sleep(ms(5)).await;
            }
        };
        let share = tokio::select! {
            [share] = self.shares([load], ms(3000)) => share,
            never = calling => never,
        };
        (slowest, share)
    }
}

async fn pump((mut send, mut recv): (SendStream, RecvStream), count: &dyn Fn(usize)) -> Infallible {
    let block = body(1 << 20);
    let writing = async {
        loop {
            send.write_chunk(block.clone()).await.unwrap();
        }
    };
    let reading = async {
        loop {
            count(recv.read_chunk(usize::MAX).await.unwrap().unwrap().len());
        }
    };
    tokio::select! {
        never = writing => never,
        never = reading => never,
    }
}

fn body(len: usize) -> Bytes {
    Bytes::from(vec![7; len])
}

const LOADS: [Load; 9] = [
    Calls(500, 1000),
    Calls(64, 64 << 10),
    Calls(1, 1 << 20),
    Uploads(1, 16 << 10),
    Uploads(20, 1000),
    Responses(500, 1000),
    Responses(4, 64 << 10),
    Downloads(1, 100),
    Downloads(20, 16 << 10),
];

fn goes_up(load: Load) -> bool {
    matches!(load, Calls(..) | Uploads(..))
}

#[simulated]
async fn transfer_keeps_a_quarter_beside_any_calls_and_leaves_them_a_third() {
    for load in LOADS {
        let scene = Scene::new(10, ms(10));
        let transfer = Transfer { is_up: goes_up(load) };
        let [calls, transfer] = scene.shares([load, transfer], ms(10_000)).await;
        eprintln!("{load:?}: {calls:.2}, {transfer:.2}");
        assert!(transfer > 0.25 && calls > 0.33, "{load:?}: {calls}, {transfer}");
    }
}

#[simulated]
async fn calls_alone_fill_the_link() {
    for load in LOADS {
        let [share] = Scene::new(10, ms(10)).shares([load], ms(10_000)).await;
        eprintln!("{load:?}: {share:.2}");
        assert!(share > 0.75, "{load:?}: {share}");
    }
}

#[simulated]
async fn every_kind_of_work_progresses_beside_all_others() {
    let loads =
        [Calls(500, 1000), Calls(4, 64 << 10), Uploads(1, 16 << 10), Transfer { is_up: true }];
    let shares = Scene::new(10, ms(10)).shares(loads, ms(10_000)).await;
    assert!(shares.iter().all(|share| *share > 0.01) && shares[3] > 0.25, "{shares:?}");
}

/// A lane writes a long response in short parts. Its even share is half of 1/21.
#[simulated]
async fn long_response_keeps_its_share_beside_downloads_of_long_items() {
    let loads = [Downloads(20, 1 << 20), Responses(1, 100_000)];
    let [_, share] = Scene::new(100, ms(2)).shares(loads, ms(3000)).await;
    assert!(share > 0.012, "{share}");
}

/// Without the short queue, a call takes over 25 ms.
#[simulated]
async fn bulk_data_keeps_a_short_queue_beside_small_calls() {
    let limits = [
        (Transfer { is_up: true }, ms(10)),
        (Transfer { is_up: false }, ms(10)),
        (Calls(4, 1 << 20), ms(10)),
        (Downloads(1, 1 << 20), ms(10)),
        // These share the lane of the small calls, which wait for the parts that quinn has got.
        (Responses(4, 1 << 20), ms(22)),
    ];
    for (load, limit) in limits {
        let (slowest, share) = Scene::new(100, ms(2)).latency_beside(load).await;
        eprintln!("{load:?}: {slowest:?}, {share:.2}");
        assert!(slowest <= limit && share > 0.8, "{load:?}: {slowest:?}, {share}");
    }
}

#[simulated]
async fn large_bodies_finish_in_order_but_a_short_one_passes() {
    let scene = Scene::new(10, ms(10));
    let ends = RefCell::new(Vec::new());
    let begun = Instant::now();
    let call = async |at: usize| {
        sleep(at as u32 * ms(10)).await;
        scene.take(if at < 10 { 1 << 20 } else { 10_000 }).await;
        ends.borrow_mut().push((at, begun.elapsed()));
    };
    join_all((0..=10).map(call)).await;

    let (order, ends): (Vec<_>, Vec<_>) = ends.take().into_iter().unzip();
    assert_eq!(order, [10, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
    assert!(ends[0] < ms(1500) && ends[1] < ends[10] / 4, "{ends:?}");
}

/// Each upload gets less than 1 % of its length in 10 s.
#[simulated]
async fn uploads_that_share_a_slow_link_do_not_time_out() {
    let scene = Scene::new(1, ms(10));
    let uploads = join_all((0..20).map(|_| scene.upload("ingest", 8 << 20)));
    timeout(ms(30_000), uploads).await.unwrap_err();
}

#[simulated]
async fn uploads_wait_for_the_memory_that_slow_handlers_hold() {
    let options = ServerOptions { request_memory_per_peer: 200_000, ..ServerOptions::default() };
    let scene = Scene::with(100, ms(2), options);
    let begun = Instant::now();
    join_all((0..3).map(|_| scene.upload("pause", 100_000))).await;
    assert!(begun.elapsed() > ms(30_000), "the uploads have not waited");
}

#[simulated]
async fn message_that_can_never_fit_fails_at_once() {
    let options = ServerOptions { request_memory: 50_000, ..ServerOptions::default() };
    let scene = Scene::with(100, ms(2), options);
    let opening = scene.client.client_stream::<_, ()>(scene.callee.local_addr(), "ingest", HOUR);
    let mut upload = opening.await.unwrap();
    let sending = async {
        upload.send(&body(60_000)).await?;
        upload.finish().await
    };
    let error = timeout(ms(1000), sending).await.unwrap().unwrap_err();
    assert!(error.message.contains("exceeds the server's total memory"), "{error}");
}

#[simulated]
async fn response_that_waits_for_the_link_is_not_idle() {
    let options = ServerOptions { stream_idle: ms(1000), ..ServerOptions::default() };
    let [share] = Scene::with(1, ms(10), options).shares([Downloads(2, 200_000)], ms(20_000)).await;
    assert!(share > 0.7, "{share}");
}

#[simulated]
async fn unread_download_ends_beside_busy_ones() {
    let options = ServerOptions { stream_idle: ms(100), ..ServerOptions::default() };
    let scene = Scene::with(1000, ms(2), options);
    let addr = scene.callee.local_addr();
    let opening = scene.client.server_stream::<_, Bytes>(addr, "export", &1_000_000_usize, HOUR);
    let mut unread = opening.await.unwrap();
    let reading_late = async {
        sleep(ms(1300)).await;
        while unread.next().await.unwrap().is_ok() {}
    };
    tokio::select! {
        () = reading_late => {}
        _ = scene.shares([Downloads(3, 1 << 20)], ms(1800)) => panic!("the download goes on"),
    }
}

#[simulated]
async fn calls_that_are_never_polled_again_hold_up_no_others() {
    let scene = Scene::new(10, ms(10));
    scene.take(64).await;
    let mut parked: Vec<_> = (0..20).map(|_| Box::pin(scene.take(1 << 20))).collect();
    timeout(ms(100), join_all(&mut parked)).await.unwrap_err();
    timeout(ms(2000), scene.take(100_000)).await.unwrap();
}
