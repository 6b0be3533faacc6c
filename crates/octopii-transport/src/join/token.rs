//! Join tokens.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::base32;
use super::secret::{JoinSecret, TokenVerifier};
use crate::address::{MAX_ADDRESS, is_address};
use crate::{CertificateHash, ClusterId, PeerRole};

/// A single-use secret that admits one node to a cluster, until it expires. It also contains the
/// hash of the cluster's authority and the addresses of issuing nodes.
///
/// [`expose`](Self::expose) returns the token as text, which must be handled like a password.
/// `Debug` does not show the secret, and there is no `Display`. The issuing node stores only the
/// [`TokenVerifier`], which reveals neither the secret nor a proof.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    cluster: ClusterId,
    authority: CertificateHash,
    pub(super) secret: JoinSecret,
    role: PeerRole,
    expires: u64,
    addresses: Vec<String>,
}

/// Error of creating or parsing a [`JoinToken`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The text does not have the form of a join token.
    #[error(
        "this is not a join token: a token starts with octopii-join- (see `octopii token create`)"
    )]
    NotAToken,
    /// The encoding or the checksum is wrong.
    #[error("the join token is damaged: copy all of it")]
    Damaged,
    /// The checksum is correct, but the format is unknown.
    #[error(
        "the join token has an unknown format version: create it with the same version of Octopii"
    )]
    Version,
    /// The token would have no address, or too many.
    #[error("a join token needs 1 to {} addresses", JoinToken::MAX_ADDRESSES)]
    Addresses,
    /// The address cannot be dialled.
    #[error("{0:?} is not an address such as 10.0.0.1:4701 or node1.example.com:4701")]
    Address(String),
}

const PREFIX: &str = "octopii-join-";
const VERSION: u8 = 1;
const CHECKSUM: usize = 4;
/// Version, role, expiry, cluster, authority, secret and number of addresses.
const HEAD: usize = 1 + 1 + 8 + 16 + 32 + JoinSecret::LEN + 1;

impl JoinToken {
    /// Maximum number of addresses in a token.
    pub const MAX_ADDRESSES: usize = 8;
    /// Maximum length of an address in bytes.
    pub const MAX_ADDRESS: usize = MAX_ADDRESS;
    /// Maximum length of the text form in bytes.
    pub const MAX_TEXT: usize = PREFIX.len()
        + (HEAD + Self::MAX_ADDRESSES * (1 + Self::MAX_ADDRESS) + CHECKSUM) * 8 / 5
        + 1;

    /// Creates a token with a new secret.
    ///
    /// `addresses` contains 1 to 8 issuing nodes, as `IP:PORT` or `HOST:PORT`. `expires` is
    /// truncated to whole seconds.
    pub fn generate(
        cluster: ClusterId,
        authority: CertificateHash,
        role: PeerRole,
        expires: SystemTime,
        addresses: Vec<String>,
    ) -> Result<Self, TokenError> {
        if addresses.is_empty() || addresses.len() > Self::MAX_ADDRESSES {
            return Err(TokenError::Addresses);
        }
        if let Some(wrong) = addresses.iter().find(|address| !is_address(address)) {
            return Err(TokenError::Address(wrong.escape_debug().take(80).collect()));
        }
        let expires = expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        Ok(Self { cluster, authority, secret: JoinSecret::generate(), role, expires, addresses })
    }

    /// Returns the text form of the token, which contains the secret.
    pub fn expose(&self) -> String {
        let mut bytes = Vec::with_capacity(HEAD + 64);
        bytes.extend([VERSION, self.role.byte()]);
        bytes.extend(self.expires.to_le_bytes());
        bytes.extend(self.cluster.to_bytes());
        bytes.extend(self.authority.0);
        bytes.extend(self.secret.0);
        bytes.push(self.addresses.len() as u8);
        for address in &self.addresses {
            bytes.push(address.len() as u8);
            bytes.extend(address.as_bytes());
        }
        format!("{PREFIX}{}", base32::encode::<CHECKSUM>(&bytes))
    }

    /// Returns the cluster that the token is for.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the hash of the authority that the token pins.
    pub fn authority(&self) -> CertificateHash {
        self.authority
    }

    /// Returns the role that the joining node receives.
    pub fn role(&self) -> PeerRole {
        self.role
    }

    /// Returns the expiry time. The clock of the issuing node decides.
    pub fn expires(&self) -> SystemTime {
        UNIX_EPOCH.checked_add(Duration::from_secs(self.expires)).unwrap_or(UNIX_EPOCH)
    }

    /// Returns the addresses of the issuing nodes.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the verifier, which the issuing node stores.
    pub fn verifier(&self) -> TokenVerifier {
        self.secret.verifier()
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    /// Parses the text form. Accepts only the exact output of [`expose`](Self::expose).
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let digits = text.strip_prefix(PREFIX).ok_or(TokenError::NotAToken)?;
        if text.len() > Self::MAX_TEXT {
            return Err(TokenError::NotAToken);
        }
        let body = base32::decode::<CHECKSUM>(digits).ok_or(TokenError::Damaged)?;
        parse(&body).ok_or(TokenError::Version)
    }
}

fn parse(body: &[u8]) -> Option<JoinToken> {
    let ([VERSION, role], rest) = body.split_first_chunk()? else { return None };
    let role = PeerRole::from_byte(*role)?;
    let (expires, rest) = rest.split_first_chunk()?;
    let (cluster, rest) = rest.split_first_chunk()?;
    let (authority, rest) = rest.split_first_chunk()?;
    let (secret, rest) = rest.split_first_chunk()?;
    let (count, mut rest) = rest.split_first()?;
    if !(1..=JoinToken::MAX_ADDRESSES).contains(&usize::from(*count)) {
        return None;
    }
    let mut addresses = Vec::with_capacity(usize::from(*count));
    for _ in 0..*count {
        let (len, after) = rest.split_first()?;
        let (address, after) = after.split_at_checked(usize::from(*len))?;
        let address = std::str::from_utf8(address).ok().filter(|address| is_address(address))?;
        addresses.push(address.to_owned());
        rest = after;
    }
    rest.is_empty().then_some(JoinToken {
        cluster: ClusterId::from_bytes(*cluster),
        authority: CertificateHash(*authority),
        secret: JoinSecret(*secret),
        role,
        expires: u64::from_le_bytes(*expires),
        addresses,
    })
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("cluster", &self.cluster)
            .field("role", &self.role)
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl FromStr for TokenVerifier {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let CertificateHash(bytes) = text.parse().map_err(|_| TokenError::Damaged)?;
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(addresses: &[&str]) -> Result<JoinToken, TokenError> {
        JoinToken::generate(
            ClusterId::from_bytes([3; 16]),
            CertificateHash([9; 32]),
            PeerRole::Member,
            UNIX_EPOCH + Duration::from_secs(4_000_000_000),
            addresses.iter().map(|a| (*a).to_owned()).collect(),
        )
    }

    #[test]
    fn token_text_round_trip() {
        for addresses in [vec!["10.0.0.1:4701"], vec!["[::1]:1", "node-1.example.com:65535"]] {
            let token = token(&addresses).unwrap();
            let text = token.expose();
            assert!(
                text.len() <= JoinToken::MAX_TEXT && text.bytes().all(|b| b.is_ascii_graphic()),
                "{text}"
            );
            assert_eq!(text.parse::<JoinToken>().unwrap(), token);
            assert_eq!(token.addresses(), addresses);
        }
        let long = format!(
            "{}:4701",
            ["a".repeat(62), "b".repeat(62), "c".repeat(62), "d".repeat(60)].join(".")
        );
        let eight = token(&[long.as_str(); 8]).unwrap();
        assert!(eight.expose().len() <= JoinToken::MAX_TEXT);
        assert_eq!(eight.expose().parse::<JoinToken>().unwrap(), eight);
    }

    #[test]
    fn damaged_text_is_rejected() {
        let text = token(&["10.0.0.1:4701"]).unwrap().expose();
        for i in 0..text.len() {
            let mut wrong = text.clone().into_bytes();
            wrong[i] = if wrong[i] == b'a' { b'b' } else { b'a' };
            let wrong = String::from_utf8(wrong).unwrap();
            assert!(wrong.parse::<JoinToken>().is_err(), "changed at {i}");
            assert!(text[..i].parse::<JoinToken>().is_err(), "cut at {i}");
        }
        for wrong in
            [format!("{text}a"), format!(" {text}"), text.to_uppercase(), "a".repeat(1 << 20)]
        {
            assert!(wrong.parse::<JoinToken>().is_err());
        }
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for wrong in [
            "",
            "host",
            "host:0",
            "host:65536",
            "host:+1",
            ":1",
            "10.0.0.1",
            "10.0.0.1:0",
            "a b:1",
            "a\n:1",
            "a..b:1",
            "http://a:1",
            "é:1",
        ] {
            assert!(token(&[wrong]).is_err(), "{wrong:?}");
        }
        assert_eq!(token(&[]).unwrap_err(), TokenError::Addresses);
        assert_eq!(token(&["a:1"; 9]).unwrap_err(), TokenError::Addresses);
    }

    #[test]
    fn verifier_and_debug_output_contain_no_secret() {
        let token = token(&["10.0.0.1:4701"]).unwrap();
        let secret = data_encoding::HEXLOWER.encode(&token.secret.0);
        let bytes = format!("{:?}", token.secret.0);
        let kept = token.verifier().to_string();
        for shown in [format!("{token:?}"), format!("{:?}", token.verifier()), kept.clone()] {
            assert!(
                !shown.contains(&secret)
                    && !shown.contains(&bytes)
                    && !shown.contains(&token.expose()),
                "{shown}"
            );
        }
        assert_eq!(kept.parse::<TokenVerifier>().unwrap(), token.verifier());
        assert!(kept[1..].parse::<TokenVerifier>().is_err());
    }
}
