//! Addresses of peers.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Listening address of a peer: `IP:PORT`, `[IPv6]:PORT` or `HOST:PORT`, with at most 255 bytes.
///
/// Each new connection looks the host name up again. Serializes as text.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address(AddressRepr);

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum AddressRepr {
    Ip(SocketAddr),
    Host(Arc<str>),
}

/// Error of parsing an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not an address and a port, such as 10.0.0.1:4701, [2001:db8::1]:4701 or node1.example.com:4701"
)]
pub struct NotAnAddress(String);

impl Address {
    /// Returns the IP address and port, or `None` for a host name.
    pub fn ip(&self) -> Option<SocketAddr> {
        match self.0 {
            AddressRepr::Ip(addr) => Some(addr),
            AddressRepr::Host(_) => None,
        }
    }

    /// Returns `HOST:PORT`, or `None` for an IP address.
    pub fn host(&self) -> Option<&str> {
        match &self.0 {
            AddressRepr::Ip(_) => None,
            AddressRepr::Host(host) => Some(host),
        }
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        match &self.0 {
            AddressRepr::Ip(addr) => addr.port(),
            AddressRepr::Host(host) => split(host).map_or(0, |(_, port)| port),
        }
    }

    /// Returns whether the address is certainly on this machine: a loopback address or `localhost`,
    /// which RFC 6761 reserves for it.
    pub fn is_loopback(&self) -> bool {
        match &self.0 {
            AddressRepr::Ip(addr) => addr.ip().is_loopback(),
            AddressRepr::Host(host) => {
                let name = split(host).map_or(&**host, |(name, _)| name);
                name.trim_end_matches('.').eq_ignore_ascii_case("localhost")
            }
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Self {
        Self(AddressRepr::Ip(addr))
    }
}

impl From<&SocketAddr> for Address {
    fn from(addr: &SocketAddr) -> Self {
        (*addr).into()
    }
}

impl From<&Address> for Address {
    fn from(address: &Address) -> Self {
        address.clone()
    }
}

impl FromStr for Address {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Self, NotAnAddress> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            // Accepts port 0. The dial reports it, as for addresses from other sources.
            return Ok(addr.into());
        }
        if is_address(text) {
            return Ok(Self(AddressRepr::Host(text.into())));
        }
        Err(NotAnAddress(text.chars().take(80).collect()))
    }
}

macro_rules! parse {
    ($($text:ty)*) => {
        $(impl TryFrom<$text> for Address {
            type Error = NotAnAddress;

            fn try_from(text: $text) -> Result<Self, NotAnAddress> {
                text.parse()
            }
        })*
    };
}

parse! { &str &&str String &String }

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            AddressRepr::Ip(addr) => addr.fmt(f),
            AddressRepr::Host(host) => f.pad(host),
        }
    }
}

/// Maximum length of an address in bytes.
pub(crate) const MAX_ADDRESS: usize = 255;

/// Returns whether `text` is `IP:PORT`, `[IPv6]:PORT` or `HOST:PORT`, with a port other than 0.
///
/// Stored members pass this check. `DnsName` of rustls is stricter: it refuses a name of digits,
/// which a container can have.
pub(crate) fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() != 0 && text.len() <= MAX_ADDRESS;
    }
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_host = !host.is_empty()
        && host.len() <= 249
        // A fully qualified name can end with a dot.
        && host.strip_suffix('.').unwrap_or(host).split('.').all(|label| !label.is_empty() && label.len() <= 63)
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'));
    is_host
        && port.bytes().all(|b| b.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Splits `HOST:PORT` into name and port.
pub(crate) fn split(address: &str) -> Option<(&str, u16)> {
    if !is_address(address) {
        return None;
    }
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct AddressVisitor;
        impl Visitor<'_> for AddressVisitor {
            type Value = Address;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(
                    "an address and a port, such as 10.0.0.1:4701 or node1.example.com:4701",
                )
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Address, E> {
                text.parse().map_err(E::custom)
            }
        }
        deserializer.deserialize_str(AddressVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_host_names_parse() {
        for (text, ip, loopback) in [
            ("127.0.0.1:4701", true, true),
            ("[::1]:4701", true, true),
            ("10.0.0.1:4701", true, false),
            ("localhost:4701", false, true),
            ("LocalHost:1", false, true),
            ("node-1.example.com:4701", false, false),
            ("localhost.example.com:1", false, false),
            ("localhost.:7", false, true),
            ("node-1.octopii.svc.cluster.local.:4400", false, false),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!((address.ip().is_some(), address.is_loopback()), (ip, loopback), "{text}");
            assert_eq!((address.host().is_none(), address.to_string().as_str()), (ip, text));
            assert_eq!(address.port().to_string(), text.rsplit_once(':').unwrap().1);
        }
        let long = format!(
            "{}:4701",
            ["a".repeat(63), "b".repeat(63), "c".repeat(63), "d".repeat(63)].join(".")
        );
        for wrong in [
            "",
            "localhost",
            "a b:1",
            "host:0",
            "host:99999",
            "10.0.0.1",
            "::1:x",
            "http://a:1",
            ".:1",
            "a..:1",
            "a\u{1b}:1",
            "a\0:1",
            "\u{e9}:1",
            &long,
        ] {
            assert!(wrong.parse::<Address>().is_err(), "{wrong:?}");
        }
    }
}
