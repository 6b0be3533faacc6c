//! Addresses of this machine.
//!
//! They come from `/proc`, because `getifaddrs` does not tell which IPv6 addresses are deprecated
//! or tentative.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use octopii_transport::Ticket;

/// Returns the port and the addresses for the ticket of a socket that `listens`.
pub(super) fn for_ticket(listens: SocketAddr, advertised: &[SocketAddr]) -> (u16, Vec<IpAddr>) {
    let port = advertised
        .first()
        .map(SocketAddr::port)
        .filter(|port| *port != 0)
        .unwrap_or(listens.port());
    let mut addresses: Vec<_> = advertised.iter().map(SocketAddr::ip).collect();
    if port == listens.port() {
        addresses.extend(
            reachable(listens.ip())
                .into_iter()
                .filter(|ip| advertised.iter().all(|a| a.ip() != *ip)),
        );
    }
    addresses.truncate(Ticket::MAX_ADDRESSES);
    (port, addresses)
}

/// Returns the addresses at which other machines can reach a socket that is bound to `bound`, the
/// most likely one first. Without any, returns a loopback address.
fn reachable(bound: IpAddr) -> Vec<IpAddr> {
    if !bound.is_unspecified() {
        return vec![bound];
    }
    let routed = [
        source_for(Ipv4Addr::UNSPECIFIED, DISTANT_V4.into()),
        source_for(Ipv6Addr::UNSPECIFIED, DISTANT_V6.into()),
    ];
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let ipv4s = read("/proc/net/fib_trie");
    let ipv6s = read("/proc/net/if_inet6");
    let found =
        routed.into_iter().flatten().chain(listed_ipv4s(&ipv4s)).chain(listed_ipv6s(&ipv6s));
    let mut addresses: Vec<IpAddr> = Vec::new();
    for ip in found.filter(|ip| is_usable(*ip) && (bound.is_ipv6() || ip.is_ipv4())) {
        if addresses.len() < Ticket::MAX_ADDRESSES
            && !addresses.iter().any(|known| same_network(*known, ip))
        {
            addresses.push(ip);
        }
    }
    if addresses.is_empty() {
        addresses.push(Ipv4Addr::LOCALHOST.into());
    }
    addresses
}

/// Addresses for documentation. Nothing is sent to them.
const DISTANT_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const DISTANT_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// Returns the address from which this machine would send to `to`, if it has a route.
fn source_for(any: impl Into<IpAddr>, to: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(SocketAddr::new(any.into(), 0)).ok()?;
    // Connecting a UDP socket sends nothing.
    socket.connect(SocketAddr::new(to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Reads the local addresses in `/proc/net/fib_trie`. Each is a line `|-- ADDRESS`, followed by
/// `/32 host LOCAL`.
fn listed_ipv4s(trie: &str) -> impl Iterator<Item = IpAddr> {
    let lines = trie.lines().zip(trie.lines().skip(1));
    lines.filter_map(|(line, next)| {
        let is_local = next.trim() == "/32 host LOCAL";
        if !is_local {
            return None;
        }
        line.trim().strip_prefix("|-- ")?.parse::<Ipv4Addr>().ok().map(IpAddr::V4)
    })
}

/// Reads the global addresses in `/proc/net/if_inet6`. A line has the address, the interface, the
/// length of the prefix, the scope, flags and the name of the interface.
fn listed_ipv6s(table: &str) -> impl Iterator<Item = IpAddr> {
    table.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let ip = u128::from_str_radix(fields.next()?, 16).ok()?;
        let scope = fields.nth(2)?;
        let flags = u8::from_str_radix(fields.next()?, 16).ok()?;
        (scope == "00" && flags & UNUSABLE == 0).then(|| Ipv6Addr::from_bits(ip).into())
    })
}

/// Flags of IPv6 addresses that are tentative, deprecated or duplicates.
const UNUSABLE: u8 = 0x40 | 0x20 | 0x08;

fn is_usable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        // Its scope is valid on one machine only.
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || is_link_local)
}

/// Returns whether one of the addresses is enough. With privacy extensions, a machine has several
/// IPv6 addresses in one network, and each would lengthen the ticket by 26 characters.
fn same_network(a: IpAddr, b: IpAddr) -> bool {
    match (a, b) {
        (IpAddr::V6(a), IpAddr::V6(b)) => a.to_bits() >> 64 == b.to_bits() >> 64,
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_read_from_the_kernel_tables() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n\
            Local:\n     |-- 10.0.0.5\n        /32 host LOCAL\n     |-- 10.0.0.255\n        /32 link BROADCAST\n\
            \x20    |-- 127.0.0.1\n        /32 host LOCAL\n";
        let found: Vec<_> = listed_ipv4s(trie).collect();
        assert_eq!(found, [IpAddr::from([10, 0, 0, 5]), IpAddr::from([127, 0, 0, 1])]);
        let table = "00000000000000000000000000000001 01 80 10 80       lo\n\
            20010db8000000000000000000000007 02 40 00 00     eth0\n\
            20010db8000000000000000000000008 02 40 00 20     eth0\n\
            fe800000000000000000000000000007 02 40 20 80     eth0\n";
        let found: Vec<_> = listed_ipv6s(table).collect();
        assert_eq!(found, ["2001:db8::7".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn a_bound_address_is_the_only_one_and_there_is_always_one() {
        let bound = IpAddr::from([10, 0, 0, 5]);
        assert_eq!(reachable(bound), [bound]);
        for any in [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()] {
            let found = reachable(any);
            assert!((1..=Ticket::MAX_ADDRESSES).contains(&found.len()), "{found:?}");
            assert!(found.len() == 1 || !found.iter().any(IpAddr::is_loopback), "{found:?}");
        }
        assert!(reachable(Ipv4Addr::UNSPECIFIED.into()).iter().all(IpAddr::is_ipv4));
    }
}
