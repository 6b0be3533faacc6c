//! Text form of tickets.
//!
//! A ticket is a small join token. Its issuer has an authority in memory, and its holder joins with
//! the ticket. Everything above the handshake is the same as in a cluster. Only the holder opens
//! connections, so only the issuer needs an open port.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::base32;
use super::secret::{JoinSecret, TokenVerifier};
use crate::CertificateHash;

/// One word that connects two machines without a cluster, until it expires.
///
/// The *issuer* listens, and the *holder* of the ticket connects to it. The ticket contains the
/// addresses of the issuer, the hash of its temporary authority, and a secret. The issuer keeps the
/// expiry.
///
/// [`expose`](Self::expose) returns the ticket as text, which must be handled like a password.
/// `Debug` does not show the secret, and there is no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    permits: TicketUse,
    port: u16,
    pub(super) authority: [u8; Self::PIN],
    pub(super) secret: JoinSecret,
    addresses: Vec<IpAddr>,
}

/// Direction of the files that a ticket permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TicketUse {
    /// The holder receives files from the issuer.
    Receive,
    /// The holder sends files to the issuer.
    Send,
}

/// Error of creating or parsing a [`Ticket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TicketError {
    /// The text does not have the form of a ticket.
    #[error(
        "this is not a ticket: a ticket is one word of about 70 letters and digits, and starts with octo"
    )]
    NotATicket,
    /// The encoding or the checksum is wrong.
    #[error("the ticket has a typing mistake, or a part of it is missing: copy it again")]
    Mistyped,
    /// The checksum is correct, but the format is unknown.
    #[error(
        "the ticket has an unknown format version: run the same version of Octopii on both machines"
    )]
    Version,
    /// The ticket would have no address, too many, or no port.
    #[error("a ticket needs a port and 1 to {} addresses", Ticket::MAX_ADDRESSES)]
    Addresses,
}

/// Lowercase letters and digits only: a double click selects the whole ticket, and no shell or chat
/// program changes it.
const PREFIX: &str = "octo";
const CHECKSUM: usize = 3;
/// Flags, port, hash and secret.
const HEAD: usize = 1 + 2 + Ticket::PIN + JoinSecret::LEN;

/// Flag: the holder sends.
const SENDS: u8 = 0x80;
/// Bits with the number of IPv4 addresses. IPv6 addresses follow them.
const IPV4S: u8 = 0x0f;

impl Ticket {
    /// Maximum number of addresses in a ticket.
    pub const MAX_ADDRESSES: usize = 8;
    /// Maximum length of the text form in bytes.
    pub const MAX_TEXT: usize =
        PREFIX.len() + (HEAD + Self::MAX_ADDRESSES * 16 + CHECKSUM) * 8 / 5 + 1;
    /// Length of the authority's hash in a ticket, in bytes.
    const PIN: usize = 16;

    /// Creates a ticket with a new secret.
    ///
    /// `addresses` are 1 to 8 addresses of the issuer. It listens on the same port, not 0, on each
    /// of them.
    pub fn generate(
        permits: TicketUse,
        authority: CertificateHash,
        port: u16,
        addresses: &[IpAddr],
    ) -> Result<Self, TicketError> {
        if port == 0 || addresses.is_empty() || addresses.len() > Self::MAX_ADDRESSES {
            return Err(TicketError::Addresses);
        }
        let mut addresses = addresses.to_vec();
        // A stable sort: the order within a family stays.
        addresses.sort_by_key(IpAddr::is_ipv6);
        let authority = *authority.0.first_chunk().expect("a hash is longer");
        Ok(Self { permits, port, authority, secret: JoinSecret::generate(), addresses })
    }

    /// Returns the text form of the ticket, which contains the secret.
    pub fn expose(&self) -> String {
        let ipv4s = self.addresses.iter().filter(|ip| ip.is_ipv4()).count() as u8;
        let sends = if self.permits == TicketUse::Send { SENDS } else { 0 };
        let mut bytes = vec![sends | ipv4s];
        bytes.extend(self.port.to_le_bytes());
        bytes.extend(self.authority);
        bytes.extend(self.secret.0);
        for address in &self.addresses {
            match address {
                IpAddr::V4(ip) => bytes.extend(ip.octets()),
                IpAddr::V6(ip) => bytes.extend(ip.octets()),
            }
        }
        format!("{PREFIX}{}", base32::encode::<CHECKSUM>(&bytes))
    }

    /// Returns whether `text` is meant as a ticket, even if it contains a mistake.
    #[doc(hidden)]
    pub fn resembles(text: &str) -> bool {
        let text = text.trim().as_bytes();
        text.len() >= 24
            && text.iter().all(u8::is_ascii_alphanumeric)
            && text[..PREFIX.len()].eq_ignore_ascii_case(PREFIX.as_bytes())
    }

    /// Returns whether the holder receives or sends files.
    pub fn permits(&self) -> TicketUse {
        self.permits
    }

    /// Returns the addresses of the issuer.
    pub fn addresses(&self) -> impl ExactSizeIterator<Item = SocketAddr> {
        self.addresses.iter().map(|ip| SocketAddr::new(*ip, self.port))
    }

    /// Returns the UDP port of the issuer.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the verifier, with which the issuer recognizes the holder.
    pub fn verifier(&self) -> TokenVerifier {
        self.secret.verifier()
    }
}

impl FromStr for Ticket {
    type Err = TicketError;

    /// Parses the text form. Accepts capital letters, which some keyboards insert, and spaces
    /// around it.
    fn from_str(text: &str) -> Result<Self, TicketError> {
        let text = text.trim();
        if !Self::resembles(text) {
            return Err(TicketError::NotATicket);
        }
        if text.len() > Self::MAX_TEXT {
            return Err(TicketError::Mistyped);
        }
        let text = text.to_ascii_lowercase();
        let body =
            base32::decode::<CHECKSUM>(&text[PREFIX.len()..]).ok_or(TicketError::Mistyped)?;
        parse(&body).ok_or(TicketError::Version)
    }
}

fn parse(body: &[u8]) -> Option<Ticket> {
    let ([flags], rest) = body.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let (authority, rest) = rest.split_first_chunk()?;
    let (secret, rest) = rest.split_first_chunk()?;
    let (ipv4s, rest) = rest.split_at_checked(4 * usize::from(flags & IPV4S))?;
    let (ipv4s, _) = ipv4s.as_chunks::<4>();
    let (ipv6s, trailing) = rest.as_chunks::<16>();
    if !trailing.is_empty() {
        return None;
    }

    let ipv4s = ipv4s.iter().map(|ip| IpAddr::from(Ipv4Addr::from(*ip)));
    let addresses: Vec<_> =
        ipv4s.chain(ipv6s.iter().map(|ip| Ipv6Addr::from(*ip).into())).collect();
    let port = u16::from_le_bytes(*port);
    let is_valid = flags & !(SENDS | IPV4S) == 0
        && port != 0
        && (1..=Ticket::MAX_ADDRESSES).contains(&addresses.len());
    is_valid.then_some(Ticket {
        permits: if flags & SENDS == 0 { TicketUse::Receive } else { TicketUse::Send },
        port,
        authority: *authority,
        secret: JoinSecret(*secret),
        addresses,
    })
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("permits", &self.permits)
            .field("port", &self.port)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(permits: TicketUse, addresses: &[&str]) -> Ticket {
        let addresses: Vec<IpAddr> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        Ticket::generate(permits, CertificateHash([9; 32]), 4710, &addresses).unwrap()
    }

    #[test]
    fn text_form_round_trips_and_is_one_short_word() {
        for (addresses, longest) in
            [(vec!["10.0.0.1"], 72), (vec!["::1", "10.0.0.1", "2001:db8::7"], 125)]
        {
            for permits in [TicketUse::Receive, TicketUse::Send] {
                let ticket = ticket(permits, &addresses);
                let text = ticket.expose();
                assert!(text.len() <= longest, "{} characters: {text}", text.len());
                assert!(
                    text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()),
                    "{text}"
                );
                assert_eq!(text.parse::<Ticket>().unwrap(), ticket);
                assert_eq!(
                    format!(" {}\n", text.to_uppercase()).parse::<Ticket>().unwrap(),
                    ticket
                );
                assert_eq!(
                    (ticket.permits(), ticket.addresses().len()),
                    (permits, addresses.len())
                );
            }
        }
        let most = ticket(TicketUse::Receive, &["2001:db8::1"; Ticket::MAX_ADDRESSES]).expose();
        assert!(most.len() <= Ticket::MAX_TEXT && most.parse::<Ticket>().is_ok());
    }

    #[test]
    fn typing_mistakes_are_detected() {
        let text = ticket(TicketUse::Receive, &["10.0.0.1"]).expose();
        for i in PREFIX.len()..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[i] = if wrong[i] == b'a' { b'b' } else { b'a' };
            let wrong = String::from_utf8(wrong).unwrap();
            assert_eq!(
                wrong.parse::<Ticket>().unwrap_err(),
                TicketError::Mistyped,
                "changed at {i}"
            );
            assert!(text[..i].parse::<Ticket>().is_err(), "cut at {i}");
            if i > PREFIX.len() && text.as_bytes()[i] != text.as_bytes()[i - 1] {
                let mut swapped = text.clone().into_bytes();
                swapped.swap(i, i - 1);
                assert!(
                    String::from_utf8(swapped).unwrap().parse::<Ticket>().is_err(),
                    "swapped at {i}"
                );
            }
        }
        assert_eq!(format!("{text}a").parse::<Ticket>().unwrap_err(), TicketError::Mistyped);
        for other in ["", "octo", "big.iso", "octo-é", &"a".repeat(80)] {
            assert_eq!(other.parse::<Ticket>().unwrap_err(), TicketError::NotATicket, "{other}");
        }
    }

    /// Decodes random bodies with valid checksums. An accepted ticket has exactly one text form.
    #[test]
    fn any_body_is_refused_or_round_trips() {
        let mut accepted = 0;
        let rounds = octopii_testkit::seeds::sweep(2_000, 20_000);
        for round in rounds.clone() {
            let mut body: Vec<u8> =
                (0..rand::random_range(0..200)).map(|_| rand::random()).collect();
            if round % 2 == 0 && !body.is_empty() {
                let ipv4s = rand::random_range(0..=9);
                body[0] = rand::random::<u8>() & SENDS | ipv4s;
                body.resize(HEAD + 4 * usize::from(ipv4s) + 16 * rand::random_range(0..3), 7);
            }
            let text = format!("{PREFIX}{}", base32::encode::<CHECKSUM>(&body));
            if let Ok(ticket) = text.parse::<Ticket>() {
                assert_eq!(ticket.expose(), text);
                assert!((1..=Ticket::MAX_ADDRESSES).contains(&ticket.addresses().len()));
                accepted += 1;
            }
        }
        assert!(accepted > rounds.end / 20, "{accepted}");
    }

    #[test]
    fn debug_output_omits_the_secret() {
        let ticket = ticket(TicketUse::Send, &["10.0.0.1"]);
        let shown = format!("{ticket:?}");
        assert!(
            !shown.contains(&ticket.expose()) && !shown.contains(&format!("{:?}", ticket.secret.0)),
            "{shown}"
        );
    }
}
