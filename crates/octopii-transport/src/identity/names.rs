//! DNS names in the certificates of a cluster authority.

use rustls::pki_types::CertificateDer;

use super::{ClusterId, IdentityError, NodeId, PeerIdentity, PeerRole, Rights};

const SUFFIX: &str = ".octopii.internal";

/// Takes the place of the role for a client with limited rights.
pub(super) const LIMITED: &str = "limited";

/// Start of the URI that states the rights.
pub(super) const RIGHTS: &str = "octopii:";

/// Returns the DNS name that all certificates of a cluster share. The dialling side verifies this
/// name, because it has only an address and no node id.
pub(crate) fn cluster_name(cluster: ClusterId) -> String {
    format!("{cluster}{SUFFIX}")
}

/// Reads node id, role and cluster from a certificate that TLS has verified.
pub(crate) fn peer_identity(
    certificate: &CertificateDer<'_>,
) -> Result<PeerIdentity, IdentityError> {
    let mut named = names(certificate)?.filter_map(|name| parse_node_name(&name));
    // A certificate with two node names is ambiguous.
    match (named.next(), named.next()) {
        (Some(peer), None) => Ok(peer),
        _ => Err(IdentityError::InvalidNodeName),
    }
}

/// Reads the rights from a certificate. Fails if this release does not know all of them.
pub(super) fn rights(certificate: &CertificateDer<'_>) -> Result<Rights, IdentityError> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|_| IdentityError::Malformed { input: "a certificate" })?;
    let is_limited = |name: &str| name.ends_with(SUFFIX) && name.split('.').nth(1) == Some(LIMITED);
    if !parsed.valid_dns_names().any(is_limited) {
        return Ok(Rights::default());
    }
    let mut stated = parsed.valid_uri_names().filter_map(|uri| uri.strip_prefix(RIGHTS));
    match (stated.next(), stated.next()) {
        (Some(text), None) if !text.is_empty() => text.parse(),
        _ => Err(IdentityError::InvalidNodeName),
    }
}

/// Returns the DNS name that states node id, role and cluster.
pub(super) fn node_name(node: NodeId, role: impl std::fmt::Display, cluster: ClusterId) -> String {
    format!("node-{node}.{role}.{cluster}{SUFFIX}")
}

/// Reads the cluster id from the certificate of an authority or a node.
pub(crate) fn named_cluster(certificate: &CertificateDer<'_>) -> Result<ClusterId, IdentityError> {
    names(certificate)?
        .find_map(|name| parse_cluster_name(&name))
        .ok_or(IdentityError::InvalidNodeName)
}

fn parse_cluster_name(name: &str) -> Option<ClusterId> {
    name.strip_suffix(SUFFIX)?.parse().ok()
}

fn parse_node_name(name: &str) -> Option<PeerIdentity> {
    let (node, rest) = name.strip_prefix("node-")?.split_once('.')?;
    let (role, cluster) = rest.split_once('.')?;
    let found = PeerIdentity {
        node_id: node.parse().ok()?,
        cluster: parse_cluster_name(cluster)?,
        role: if role == LIMITED { PeerRole::Client } else { role.parse().ok()? },
    };
    // Rejects other spellings, such as a sign or leading zeroes.
    (node_name(found.node_id, role, found.cluster) == name).then_some(found)
}

pub(super) fn names(
    certificate: &CertificateDer<'_>,
) -> Result<impl Iterator<Item = String> + use<>, IdentityError> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|_| IdentityError::Malformed { input: "a certificate" })?;
    Ok(parsed.valid_dns_names().map(str::to_owned).collect::<Vec<_>>().into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_have_one_spelling() {
        let cluster = ClusterId::from_bytes([7; 16]);
        let name = node_name(12, PeerRole::Client, cluster);
        let peer = parse_node_name(&name).expect("its own name");
        assert_eq!((peer.node_id, peer.role, peer.cluster), (12, PeerRole::Client, cluster));
        for wrong in [
            name.replace("node-12", "node-+12"),
            name.replace("node-12", "node-012"),
            name.replace(".client", ""),
            name.replace(".client", ".root"),
            name.replace("0707", "070"),
            format!("{name}.evil.example"),
        ] {
            assert_eq!(parse_node_name(&wrong), None, "{wrong}");
        }
    }

    #[test]
    fn earlier_releases_find_no_role_in_a_limited_certificate() {
        let authority = crate::ClusterAuthority::generate().unwrap();
        let stated = Rights::default().until(4_000_000_000);
        let identity = authority.issue_with(7, PeerRole::Client, &stated).unwrap();
        let read = crate::Identity::from_pem(&identity.to_pem()).unwrap();
        assert_eq!(
            (read.role(), read.rights(), *read.validity().end()),
            (PeerRole::Client, &stated, 4_000_000_000)
        );
        // They need a name with one of their roles behind the node id.
        let has_role = |name: String| {
            ["member", "operator", "client"].contains(&name.split('.').nth(1).unwrap())
        };
        assert!(!names(&identity.chain()[0]).unwrap().any(has_role));
        for role in [PeerRole::Member, PeerRole::Operator] {
            assert!(matches!(
                authority.issue_with(7, role, &stated),
                Err(IdentityError::Rights(_))
            ));
        }
    }

    #[test]
    fn limited_certificate_needs_one_list_of_known_rights() {
        let read = |uris: &[&str]| {
            let mut params =
                rcgen::CertificateParams::new([node_name(7, LIMITED, ClusterId(1))]).unwrap();
            params
                .subject_alt_names
                .extend(uris.iter().map(|uri| rcgen::SanType::URI((*uri).try_into().unwrap())));
            rights(params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der())
        };
        assert_eq!(read(&["octopii:read-only"]), Ok(Rights::default().read_only()));
        for uris in [
            &[][..],
            &["octopii:"],
            &["octopii:read-only,later"],
            &["octopii:calls", "octopii:read-only"],
        ] {
            assert!(read(uris).is_err(), "{uris:?}");
        }
    }
}
