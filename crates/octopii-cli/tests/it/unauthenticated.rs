//! Tests that unauthenticated traffic costs a node almost nothing.

use std::net::{SocketAddr, UdpSocket};
use std::thread::JoinHandle;
use std::time::Duration;

use octopii_testkit::{Rng, eventually_blocking};

use crate::{Home, free_addresses, succeeded};

/// Returns the resident memory of a process in KiB.
fn resident(pid: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Sends 8,000 datagrams that begin with `header`, in bursts that fit the node's socket buffer.
fn flood(node: SocketAddr, header: &[u8]) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut rng = Rng::new(1);
    let mut junk = [0; 1200];
    junk[..header.len()].copy_from_slice(header);
    for _ in 0..400 {
        for _ in 0..20 {
            rng.fill(&mut junk[header.len()..]);
            socket.send_to(&junk, node).unwrap();
        }
        std::thread::sleep(Duration::from_millis(4));
    }
}

#[test]
fn unauthenticated_flood_does_not_grow_memory() {
    let (home, elsewhere) = (Home::new(), Home::new());
    let bind = free_addresses(1)[0];
    let (addr, member) = (bind.to_string(), format!("1={bind}"));
    let mut node = home.start(&[
        "node",
        "--data-dir",
        "one",
        "--id",
        "1",
        "--bind",
        &addr,
        "--member",
        &member,
    ]);
    assert_eq!(node.line()["event"], "ready");
    succeeded(&home.run(&["kv", "put", "before", "1", "--node", &addr]));
    let before = resident(node.child.id());

    // Random bytes, half of them with the header of an initial QUIC packet.
    let floods = [&[][..], &[0xc0, 0, 0, 0, 1, 8]]
        .map(|header| std::thread::spawn(move || flood(bind, header)));
    eventually_blocking("the flood ends", || {
        succeeded(&home.run(&["kv", "put", "during", "2", "--node", &addr]));
        let refused = elsewhere.run(&["kv", "put", "mine", "now", "--node", &addr]);
        assert_eq!(refused.status.code(), Some(4));
        floods.iter().all(JoinHandle::is_finished)
    });
    for flood in floods {
        flood.join().unwrap();
    }

    let after = resident(node.child.id());
    assert!(after < before + (16 << 10), "memory grew from {before} to {after} KiB");
    assert_eq!(succeeded(&home.run(&["kv", "get", "during", "--node", &addr])), "2\n");
    assert_eq!(home.run(&["kv", "get", "mine", "--node", &addr]).status.code(), Some(5));
}
