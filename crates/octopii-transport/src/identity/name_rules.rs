//! Rules that read node ids from the names in certificates of external authorities.

use rustls::pki_types::CertificateDer;

use super::names::names;
use super::{ClusterId, IdentityError, PeerIdentity, PeerRole, sha256};

/// Rules that read node ids and roles from the names in external certificates. All nodes of a
/// cluster need the same rules.
///
/// A pattern is a DNS name or a URI. It contains `{id}`, and `{role}` if the name states the role.
/// Examples are `node-{id}.prod.example.com` and `spiffe://example.com/octopii/{role}/{id}`. `{id}`
/// matches a decimal number without leading zeroes. `{role}` matches `member`, `operator` or
/// `client`.
///
/// Names that match no pattern are ignored. A certificate is rejected if none of its names match,
/// or if they match with different results.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameRules {
    cluster: ClusterId,
    patterns: Vec<Pattern>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Pattern {
    parts: Vec<PatternPart>,
    /// Role for patterns without `{role}`.
    role: PeerRole,
    is_uri: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PatternPart {
    Text(String),
    Id,
    Role,
}

const MAX_PATTERNS: usize = 16;

impl NameRules {
    /// Creates the rules for the cluster with the name `cluster`. The role beside each pattern
    /// applies if the pattern has no `{role}`.
    ///
    /// Fails if a pattern is invalid, or unless there are 1 to 16 patterns.
    pub fn new<P: AsRef<str>>(
        cluster: &str,
        patterns: impl IntoIterator<Item = (P, PeerRole)>,
    ) -> Result<Self, IdentityError> {
        let patterns: Vec<_> = patterns
            .into_iter()
            .map(|(text, role)| Pattern::new(text.as_ref(), role))
            .collect::<Result<_, _>>()?;
        if patterns.is_empty() || patterns.len() > MAX_PATTERNS {
            return Err(IdentityError::Pattern {
                pattern: String::new(),
                reason: "use 1 to 16 patterns",
            });
        }
        let name = sha256(&[b"octopii external cluster\0", cluster.as_bytes()].concat());
        let cluster =
            ClusterId::from_bytes(*name.first_chunk().expect("32 bytes are more than 16"));
        Ok(Self { cluster, patterns })
    }

    /// Returns the cluster id, which is derived from the name of the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Reads the identity from a certificate. The caller must have verified its chain.
    pub(crate) fn identify(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<PeerIdentity, IdentityError> {
        let dns = names(certificate)?.map(|name| (name.to_ascii_lowercase(), false));
        let parsed = webpki::EndEntityCert::try_from(certificate)
            .map_err(|_| IdentityError::Malformed { input: "a certificate" })?;
        let uris = parsed.valid_uri_names().map(|uri| (uri.to_owned(), true));

        let mut found = None;
        for (name, is_uri) in dns.chain(uris) {
            for pattern in self.patterns.iter().filter(|pattern| pattern.is_uri == is_uri) {
                let Some((node_id, role)) = pattern.matches(&name) else { continue };
                let peer = PeerIdentity { node_id, cluster: self.cluster, role };
                // The names identify two different nodes or roles.
                if found.is_some_and(|earlier| earlier != peer) {
                    return Err(IdentityError::InvalidNodeName);
                }
                found = Some(peer);
            }
        }
        found.ok_or(IdentityError::InvalidNodeName)
    }
}

impl Pattern {
    fn new(text: &str, role: PeerRole) -> Result<Self, IdentityError> {
        let wrong =
            |reason| IdentityError::Pattern { pattern: text.chars().take(200).collect(), reason };
        let is_uri = text.contains("://");

        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(at) = rest.find(['{', '}']) {
            let (before, placeholder) = rest.split_at(at);
            if !before.is_empty() {
                parts.push(PatternPart::Text(before.to_owned()));
            } else if !parts.is_empty() {
                return Err(wrong("two placeholders need text between them"));
            }
            let (part, after) = if let Some(after) = placeholder.strip_prefix("{id}") {
                (PatternPart::Id, after)
            } else if let Some(after) = placeholder.strip_prefix("{role}") {
                (PatternPart::Role, after)
            } else {
                return Err(wrong("the only placeholders are {id} and {role}"));
            };
            if parts.contains(&part) {
                return Err(wrong("each placeholder can occur only once"));
            }
            parts.push(part);
            rest = after;
        }
        if !rest.is_empty() {
            parts.push(PatternPart::Text(rest.to_owned()));
        }

        if !parts.contains(&PatternPart::Id) {
            return Err(wrong("{id} is missing"));
        }
        // A pattern that is only `{id}` would match names that have nothing to do with this
        // cluster.
        let has_text = parts.len() >= 2;
        // DNS names are compared in lower case.
        let can_match = is_uri || !text.chars().any(|c| c.is_ascii_uppercase());
        if !has_text || !can_match || text.len() > 1024 {
            return Err(wrong(
                "a pattern must contain text besides its placeholders, be in lower case, and have \
                 at most 1,024 characters",
            ));
        }
        Ok(Self { parts, role, is_uri })
    }

    fn matches(&self, name: &str) -> Option<(u64, PeerRole)> {
        let mut rest = name;
        let mut id = None;
        let mut role = self.role;
        for part in &self.parts {
            rest = match part {
                PatternPart::Text(text) => rest.strip_prefix(text.as_str())?,
                PatternPart::Id => {
                    let (digits, after) = split_run(rest, u8::is_ascii_digit);
                    let number: u64 = digits.parse().ok()?;
                    // With leading zeroes, a node would have several names.
                    if number.to_string() != digits {
                        return None;
                    }
                    id = Some(number);
                    after
                }
                PatternPart::Role => {
                    let (word, after) = split_run(rest, u8::is_ascii_lowercase);
                    role = word.parse().ok()?;
                    after
                }
            };
        }
        if !rest.is_empty() {
            return None;
        }
        Some((id?, role))
    }
}

/// Splits `text` at the first character that a placeholder cannot contain.
fn split_run(text: &str, can_contain: fn(&u8) -> bool) -> (&str, &str) {
    text.split_at(text.bytes().take_while(can_contain).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(pattern: &str) -> Result<NameRules, IdentityError> {
        NameRules::new("prod", [(pattern, PeerRole::Member)])
    }

    #[test]
    fn patterns_match_canonical_names_only() {
        let dns = rules("node-{id}.prod.example.com").unwrap();
        let uri = rules("spiffe://example.com/octopii/{role}/{id}").unwrap();
        let read = |rules: &NameRules, name: &str| rules.patterns[0].matches(name);
        assert_eq!(read(&dns, "node-7.prod.example.com"), Some((7, PeerRole::Member)));
        assert_eq!(
            read(&uri, "spiffe://example.com/octopii/client/18446744073709551615"),
            Some((u64::MAX, PeerRole::Client))
        );
        for wrong in [
            "node-.prod.example.com",
            "node-07.prod.example.com",
            "node-+7.prod.example.com",
            "node-7.prod.example.com.evil",
            "x.node-7.prod.example.com",
            "node-7.prodxexample.com",
            "node-18446744073709551616.prod.example.com",
            "",
        ] {
            assert_eq!(read(&dns, wrong), None, "{wrong}");
        }
        for wrong in [
            "spiffe://example.com/octopii/admin/7",
            "spiffe://example.com/octopii//7",
            "spiffe://example.com/octopii/member/7/",
        ] {
            assert_eq!(read(&uri, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for wrong in [
            "",
            "{id}",
            "node.example.com",
            "{id}{role}.x",
            "{id}.{id}.x",
            "node-{name}.x",
            "node-{id.x",
            "Node-{id}.x",
            "}",
        ] {
            assert!(matches!(rules(wrong), Err(IdentityError::Pattern { .. })), "{wrong}");
        }
        assert!(NameRules::new("prod", Vec::<(&str, PeerRole)>::new()).is_err());
        assert_ne!(
            rules("n-{id}.x").unwrap().cluster(),
            NameRules::new("test", [("n-{id}.x", PeerRole::Member)]).unwrap().cluster()
        );
    }
}
