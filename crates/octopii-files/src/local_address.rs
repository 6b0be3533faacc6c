//! The address on which a node that only dials binds its socket.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use octopii_transport::Address;

/// Returns a local address for a client that dials only `addresses`. The port is 0, so the system
/// chooses a free one. The IP address is a loopback address if all of `addresses` are.
pub fn client_bind_address<A: Clone + Into<Address>>(addresses: &[A]) -> SocketAddr {
    let addresses: Vec<Address> = addresses.iter().cloned().map(Into::into).collect();
    let every = |is: fn(SocketAddr) -> bool| addresses.iter().all(|a| a.ip().is_some_and(is));
    let ip: IpAddr = if every(|a| a.is_ipv4() && a.ip().is_loopback()) {
        Ipv4Addr::LOCALHOST.into()
    } else if every(|a| a.is_ipv6() && a.ip().is_loopback()) {
        Ipv6Addr::LOCALHOST.into()
    } else if every(|a| a.is_ipv4()) || !has_ipv6() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        // `::` reaches both address families. A host name may resolve to either of them.
        Ipv6Addr::UNSPECIFIED.into()
    };
    SocketAddr::new(ip, 0)
}

/// Returns whether this machine supports IPv6.
pub fn has_ipv6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}
