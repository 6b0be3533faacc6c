//! Limits on the resources that one peer, or a flood of unverified peers, can use. Each test tries
//! to exceed its limit.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transport::{
    ClusterAuthority, ConnectError, Endpoint, EndpointOptions, Limits, StreamKind,
};

use crate::limits::{bare_client, dial};
use crate::{endpoint, endpoint_with};

fn limited(authority: &ClusterAuthority, limits: Limits) -> Endpoint {
    endpoint_with(authority, 1, EndpointOptions { limits, ..EndpointOptions::default() })
}

#[tokio::test]
async fn connections_per_node_are_limited() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { connections_per_peer: 2, ..Limits::default() });
    let greedy: Vec<_> = (0..3).map(|_| endpoint(&authority, 9)).collect();
    let first = greedy[0].connect(a.local_addr()).await.unwrap();
    greedy[1].connect(a.local_addr()).await.unwrap();
    let error = greedy[2].connect(a.local_addr()).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::Refused { reason, .. } if reason.contains("from this node")),
        "{error}"
    );
    endpoint(&authority, 10).connect(a.local_addr()).await.unwrap();
    first.close("makes room");
    eventually("a new connection replaces the closed one", async || {
        greedy[2].connect(a.local_addr()).await
    })
    .await;
}

#[simulated]
async fn open_streams_and_unread_bytes_are_limited() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits = Limits {
        streams_per_connection: 4,
        stream_window: 64 << 10,
        connection_window: 128 << 10,
        ..Limits::default()
    };
    let a = limited(&authority, limits);
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let client = bare_client(&authority.issue(2).unwrap());
    let connection = dial(&client, a.local_addr(), &authority).await;
    let (mut unread, mut open) = (Vec::new(), Vec::new());
    for _ in 0..4 {
        let (mut send, recv) = connection.open_bi().await.unwrap();
        send.write_all(&[StreamKind::Rpc as u8]).await.unwrap();
        // The test accepts the stream, but never reads from it.
        unread.push(acceptor.accept().await.unwrap());
        open.push((send, recv));
    }
    let fifth = tokio::time::timeout(Duration::from_millis(200), connection.open_bi()).await;
    assert!(fifth.is_err(), "the limit is four streams");
    let writers: Vec<_> = open
        .into_iter()
        .map(|(mut send, recv)| {
            tokio::spawn(async move {
                let _ = send.write_all(&vec![7; 4 << 20]).await;
                drop(recv);
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let received = a.connections()[0].bytes_received;
    assert!(received > 128 << 10, "nothing was sent: {received}");
    assert!(received < 512 << 10, "received {received} bytes, but at most 128 KiB can be unread");
    // Dropping the streams stops the writers.
    drop(unread);
    for writer in writers {
        tokio::time::timeout(DEADLINE, writer).await.expect("ends").unwrap();
    }
}

/// Otherwise, one certificate could fill 64 whole windows: 16 GiB.
#[simulated]
async fn further_connections_of_a_node_have_small_windows() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { stream_window: 64 << 10, ..Limits::default() });
    let _unread = a.acceptor(StreamKind::Rpc).unwrap();
    let client = bare_client(&authority.issue(2).unwrap());
    let mut open = Vec::new();
    for n in 0..5 {
        let connection = dial(&client, a.local_addr(), &authority).await;
        let filling = async {
            for _ in 0..8 {
                let (mut send, recv) = connection.open_bi().await.unwrap();
                send.write_all(&[StreamKind::Rpc as u8; 60 << 10]).await.unwrap();
                open.push((send, recv));
            }
        };
        let limit = if n < 4 { DEADLINE } else { Duration::from_millis(500) };
        assert_eq!(tokio::time::timeout(limit, filling).await.is_ok(), n < 4, "connection {n}");
    }
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns genuine first packets of connections that their senders never continue.
async fn first_packets(authority: &ClusterAuthority, count: usize) -> Vec<Vec<u8>> {
    let recorder = UdpSocket::bind("127.0.0.1:0").unwrap();
    recorder.set_nonblocking(true).unwrap();
    let client = bare_client(&authority.issue(66).unwrap());
    let name = format!("{}.octopii.internal", authority.cluster());
    let (mut packets, mut attempts) = (Vec::new(), Vec::new());
    let begun = Instant::now();
    while packets.len() < count {
        assert!(begun.elapsed() < DEADLINE, "only {} first packets", packets.len());
        attempts.push(client.connect(recorder.local_addr().unwrap(), &name).unwrap());
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut buf = [0; 2048];
        while let Ok(len) = recorder.recv(&mut buf) {
            packets.push(buf[..len].to_vec());
        }
    }
    packets
}

/// Makes 100 calls. Returns the 50th and the 99th percentile of their duration.
async fn call(from: &Endpoint, to: SocketAddr) -> (Duration, Duration) {
    let mut took = Vec::new();
    for _ in 0..100 {
        let at = Instant::now();
        let (mut send, mut recv) =
            from.connect(to).await.unwrap().open(StreamKind::Rpc).await.unwrap();
        send.write_frame(b"ping").await.unwrap();
        recv.read_frame(10).await.unwrap().unwrap();
        took.push(at.elapsed());
    }
    took.sort();
    (took[took.len() / 2], took[took.len() * 99 / 100])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_handshakes_are_limited_and_block_no_peer() {
    flood_with_forged_handshakes(2_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a process without other tests: just system-tests"]
async fn forged_handshakes_use_bounded_memory() {
    let growth = flood_with_forged_handshakes(50_000).await;
    // Without a limit in the endpoint, each attempt would cost about 10 KiB.
    assert!(growth < 96 << 10, "memory grew by {growth} KiB");
}

/// Sends genuine first packets at least `count` times, from many addresses without an answer, and
/// random bytes between them. Checks the endpoint meanwhile, and returns the growth of this process
/// in KiB.
async fn flood_with_forged_handshakes(count: usize) -> u64 {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let answering = tokio::spawn(async move {
        while let Some(mut incoming) = acceptor.accept().await {
            let frame = incoming.recv.read_frame(10).await.unwrap().unwrap();
            incoming.send.write_frame(&frame).await.unwrap();
            incoming.send.finish().unwrap();
        }
    });
    let packets = first_packets(&authority, 400).await;
    let to = a.local_addr();
    let idle = call(&b, to).await;
    let before = resident_kib();
    let stop = Arc::new(AtomicBool::new(false));
    let total = Arc::new(AtomicUsize::new(0));
    let flood = {
        let total = Arc::clone(&total);
        let stop = Arc::clone(&stop);
        std::thread::spawn(move || {
            let forged: Vec<_> = (0..64).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
            while !stop.load(Ordering::Relaxed) {
                let sent = total.fetch_add(1, Ordering::Relaxed);
                let packet = &packets[sent % packets.len()];
                let _ = forged[sent % forged.len()].send_to(packet, to);
                let _ = forged[0].send_to(&packet[600..], to);
                if sent.is_multiple_of(16) {
                    std::thread::sleep(Duration::from_micros(500));
                }
            }
        })
    };
    // On a busy machine, a long flood outlasts a single deadline.
    for step in (0..=count).step_by(1_000) {
        eventually("the flood goes on", async || total.load(Ordering::Relaxed) >= step).await;
    }
    let flooded = call(&b, to).await;
    // New peers can still connect during the flood, because they can prove their address.
    endpoint(&authority, 3).connect(to).await.unwrap();
    stop.store(true, Ordering::Relaxed);
    flood.join().unwrap();
    let sent = total.load(Ordering::Relaxed);
    let after = resident_kib();
    println!(
        "{sent} forged handshakes: resident {before} KiB before, {after} KiB after; calls p50/p99 {idle:?} before, {flooded:?} during"
    );
    assert!(a.open_connections() < 600, "{} handshakes are held", a.open_connections());
    answering.abort();
    after.saturating_sub(before)
}

/// Measures the memory of a thousand verified connections to one endpoint, for both ends together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a process without other tests: just system-tests"]
async fn a_thousand_connections_are_served() {
    const COUNT: usize = 1000;
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { connections_per_peer: COUNT, ..Limits::default() });
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let client = bare_client(&authority.issue(2).unwrap());
    // The first connection allocates memory that all of them share.
    let mut connections = vec![dial(&client, a.local_addr(), &authority).await];
    let before = resident_kib();
    while connections.len() < COUNT {
        connections.push(dial(&client, a.local_addr(), &authority).await);
    }
    let held = resident_kib();
    for connection in &connections {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&[StreamKind::Rpc as u8, 1, 0, 0, 0, 7]).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        assert_eq!(incoming.recv.read_frame(10).await.unwrap().unwrap(), &[7][..]);
        incoming.send.write_frame(&[8]).await.unwrap();
        incoming.send.finish().unwrap();
        assert_eq!(recv.read_to_end(10).await.unwrap(), [1, 0, 0, 0, 8]);
    }
    let used = resident_kib();
    assert_eq!(a.connections().len(), COUNT);
    let each = |now: u64| (now - before) * 1024 / (COUNT as u64 - 1);
    println!(
        "{COUNT} connections: {} bytes each held, {} bytes each after a call, both ends together",
        each(held),
        each(used)
    );
    assert!(each(used) < 256 << 10, "{} bytes for each connection", each(used));
}
