//! The attribute `simulated`, its network, and `eventually`.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{DEADLINE, eventually, seeds, simulated};
use octopii_transport::{ClusterAuthority, DatagramSocket, EndpointOptions};
use tokio::time::{Instant, sleep, timeout};

fn bind() -> (Arc<dyn DatagramSocket>, SocketAddr) {
    let socket = loopback::bind(EndpointOptions::default().bind).unwrap();
    let addr = socket.local_addr().unwrap();
    (socket, addr)
}

/// Returns the milliseconds after which datagrams arrive, until the network is silent.
async fn arrivals(socket: &dyn DatagramSocket) -> Vec<u128> {
    let start = Instant::now();
    let mut times = Vec::new();
    while timeout(DEADLINE, poll_fn(|cx| socket.poll_recv(cx, &mut [0; 1000]))).await.is_ok() {
        times.push(start.elapsed().as_millis());
    }
    times
}

#[simulated]
async fn link_has_a_rate_a_queue_and_a_latency() {
    let (sender, from) = bind();
    let (receiver, to) = bind();
    let latency = Duration::from_millis(7);
    loopback::set_link(from, Link { rate: 25_000, latency, ..Link::default() });
    for _ in 0..10 {
        sender.try_send(&[0; 1000], to).unwrap();
    }
    assert_eq!(arrivals(&*receiver).await, [7, 47, 87]);
}

#[simulated]
async fn firewall_drops_datagrams_until_its_repair() {
    let (socket, addr) = bind();
    loopback::drop_where(move |_, to, _| to == addr);
    socket.try_send(b"", addr).unwrap();
    loopback::repair();
    socket.try_send(b"", addr).unwrap();
    assert_eq!(arrivals(&*socket).await, [1]);
}

#[simulated]
async fn address_is_in_use_until_its_socket_is_dropped() {
    let (socket, addr) = bind();
    assert_eq!(loopback::bind(addr).unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    drop(socket);
    assert!(loopback::bind(addr).is_ok());
}

#[simulated]
async fn calendar_follows_virtual_time() {
    let start = SystemTime::now();
    sleep(Duration::from_secs(1000)).await;
    assert_eq!(start.elapsed().unwrap(), Duration::from_secs(1000));
}

#[simulated]
#[ignore = "it always fails, for the next test"]
async fn fails_with_the_datagrams_of_a_handshake() {
    let trace = octopii_testkit::Trace::new(0);
    let recorder = trace.clone();
    loopback::drop_where(move |from, to, payload| {
        recorder.record("", format_args!("{from} {to}"), payload);
        false
    });
    let authority = ClusterAuthority::generate().unwrap();
    let client = loopback::endpoint(&authority.issue(1).unwrap(), EndpointOptions::default());
    let server = loopback::endpoint(&authority.issue(2).unwrap(), EndpointOptions::default());
    client.connect(server.local_addr()).await.unwrap();
    eventually("nothing", async || Err::<(), _>(trace.digest())).await;
}

#[test]
fn failure_prints_the_seed_that_repeats_it() {
    let failure = |seed: &str| {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "fails_with_the_datagrams_of_a_handshake"])
            .env(seeds::VARIABLE, seed)
            .env("RUST_BACKTRACE", "0")
            .env_remove("RUST_TEST_NOCAPTURE")
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(!output.status.success(), "{text}");
        assert!(text.contains(&format!("OCTOPII_SEEDS={seed} cargo test")), "{text}");
        text.lines().find(|line| line.contains("the last check saw")).unwrap().to_owned()
    };
    assert_eq!(failure("7"), failure("7"));
    assert_ne!(failure("7"), failure("8"));
}

#[simulated]
#[ignore = "it always fails, for the next test"]
async fn has_a_task_that_panics() {
    loopback::executor().spawn(async { panic!("nobody joins this task") });
    sleep(Duration::from_secs(1)).await;
}

#[test]
#[should_panic = "has failed"]
fn panic_of_a_detached_task_fails_its_test() {
    has_a_task_that_panics();
}
