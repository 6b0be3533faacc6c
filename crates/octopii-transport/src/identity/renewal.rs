//! Decides whether a certificate may replace another one without a signal from an operator.

use std::collections::BTreeSet;

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::check::validity_of;
use super::{Identity, PeerRole};
use crate::expiry::Expiry;

/// Returns the expiry of the certificate in a chain that expires first.
///
/// A further certificate that has expired does not count, because peers may not need it.
pub fn expiry_of_chain(chain: &[CertificateDer<'_>]) -> Expiry {
    let now = UnixTime::now().as_secs();
    let further = chain[1..].iter().filter(|it| expiry(it) >= now);
    first_to_expire(&chain[0], further)
}

fn first_to_expire<'a>(
    own: &'a CertificateDer<'a>,
    further: impl Iterator<Item = &'a CertificateDer<'a>>,
) -> Expiry {
    let first = further.fold(own, |a, b| std::cmp::min_by_key(a, b, |it| expiry(it)));
    let (begin, end) = validity_of(first).into_inner();
    Expiry { at: end, lifetime: end.checked_sub(begin) }
}

fn expiry(certificate: &CertificateDer<'_>) -> u64 {
    *validity_of(certificate).end()
}

/// Returns when peers stop accepting an identity.
pub fn expiry_of(identity: &Identity) -> Expiry {
    let chain = identity.chain();
    let mut expiry = expiry_of_chain(&chain);
    // The roots show whether peers need an intermediate certificate that has expired.
    let earliest = first_to_expire(&chain[0], chain[1..].iter());
    if earliest != expiry && identity.check_as_client().is_err() {
        expiry = earliest;
    }
    Expiry { lifetime: identity.rights().lifetime().or(expiry.lifetime), ..expiry }
}

/// Returns `current` with the certificate and key of `found`, or `None` if it has them already. The
/// error says why `found` is no renewal.
pub fn renewal_of(current: &Identity, found: &Identity) -> Result<Option<Identity>, String> {
    if found.chain() == current.chain() {
        return Ok(None);
    }
    if found.peer() != current.peer() {
        return Err("it has a different node id, role or cluster".to_owned());
    }
    // A new intermediate certificate can make up for an earlier expiry of the node's own.
    if expiry_of(found).at <= expiry_of(current).at {
        check_extends(&current.chain(), &found.chain())?;
    }

    let renewal = found.with_roots_of(current).ok_or("it trusts other authorities")?;
    let accepts_connections = current.role() == PeerRole::Member || current.check().is_ok();
    let checked = if accepts_connections { renewal.check() } else { renewal.check_as_client() };
    checked.map_err(|error| error.to_string())?;
    Ok(Some(renewal))
}

/// Checks that the chain `found` renews the chain `current` of an HTTPS server. Neither is empty.
pub fn check_server_renewal(
    current: &[CertificateDer<'_>],
    found: &[CertificateDer<'_>],
) -> Result<(), String> {
    let unreadable = |error| format!("it cannot be parsed ({error})");
    let old = EndEntityCert::try_from(&current[0]).map_err(unreadable)?;
    let new = EndEntityCert::try_from(&found[0]).map_err(unreadable)?;

    let old_names = BTreeSet::from_iter(old.valid_dns_names());
    let new_names = BTreeSet::from_iter(new.valid_dns_names());
    if let Some(name) = old_names.difference(&new_names).next() {
        return Err(format!("it does not include the name {name}"));
    }
    // webpki does not list IP addresses.
    if old_names.is_empty() && old.subject() != new.subject() {
        return Err("it has a different subject".to_owned());
    }

    // The server has no roots to verify a chain with, so these two signs must do.
    if new.issuer() == new.subject() && old.issuer() != old.subject() {
        return Err("it is self-signed".to_owned());
    }
    if found.len() == 1 && current.len() > 1 {
        return Err("it has no intermediate certificate".to_owned());
    }

    if !validity_of(&found[0]).contains(&UnixTime::now().as_secs()) {
        return Err("it is not valid now".to_owned());
    }
    check_extends(current, found)
}

/// Accepts a certificate that expires later, or the same one with other intermediates.
fn check_extends(
    current: &[CertificateDer<'_>],
    found: &[CertificateDer<'_>],
) -> Result<(), String> {
    if found[0] != current[0] && expiry(&found[0]) <= expiry(&current[0]) {
        return Err("it does not expire later than the current certificate".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

    use super::*;

    /// Returns a certificate of one server that expires in `year`.
    fn certificate(year: i32, is_self_signed: bool) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["web.example".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let mut authority = params.clone();
        if !is_self_signed {
            authority.distinguished_name.push(DnType::CommonName, "authority");
        }
        let issuer = Issuer::new(authority, KeyPair::generate().unwrap());
        params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap().into()
    }

    #[test]
    fn an_expired_cross_certificate_blocks_no_renewal() {
        let cross = certificate(2001, false);
        let current = [certificate(2200, false), cross.clone()];
        assert_eq!(expiry_of_chain(&current).at, expiry(&current[0]));
        assert_eq!(check_server_renewal(&current, &[certificate(2201, false), cross]), Ok(()));
    }

    #[test]
    fn a_server_takes_no_placeholder_and_no_half_of_a_chain() {
        let intermediate = certificate(2300, false);
        let current = [certificate(2200, false), intermediate.clone()];
        for (found, reason) in [
            (vec![certificate(2201, false)], "no intermediate"),
            (vec![certificate(2201, true), intermediate.clone()], "self-signed"),
            (vec![certificate(2001, false), intermediate.clone()], "not valid now"),
            (vec![certificate(2200, false), intermediate], "does not expire later"),
        ] {
            let error = check_server_renewal(&current, &found).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        assert_eq!(check_server_renewal(&current[..1], &current), Ok(()));
    }
}
