//! Ports for nodes that bind them later, or again after a restart. The tests of lower crates
//! include this file too.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;

/// By default, the system chooses higher ports for a socket with port 0. Such a socket of another
/// test therefore cannot take the port of a node that is not running.
const PORTS: Range<u16> = 10_000..20_000;

/// Returns addresses on loopback that are free for UDP and TCP. This process gets a port again only
/// after all others.
pub(crate) fn free_addresses(count: usize) -> Vec<SocketAddr> {
    static NEXT: Mutex<Option<u16>> = Mutex::new(None);
    let mut next = NEXT.lock();
    // A random start keeps processes apart.
    let first = next.unwrap_or_else(|| rand::random_range(PORTS));
    let ports = (first..PORTS.end).chain(PORTS.start..first);
    let addresses = ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let free: Vec<SocketAddr> = addresses.filter(is_free).take(count).collect();
    assert!(free.len() == count, "loopback has only {} free ports in {PORTS:?}", free.len());
    if let Some(last) = free.last() {
        *next = Some(last.port() + 1);
    }
    free
}

fn is_free(address: &SocketAddr) -> bool {
    UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok()
}
