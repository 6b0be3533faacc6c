//! Checks an identity in the same way as its peers will.

use std::ops::RangeInclusive;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, Error, KeyUsage};

use super::{Identity, IdentityError};

impl Identity {
    /// Checks that peers with the same authorities accept this identity now, when it dials and when
    /// they dial.
    ///
    /// The key must match the certificate. The certificate needs a chain to one of the authorities,
    /// and the usages `clientAuth` and `serverAuth`. No certificate in the chain may have expired.
    pub fn check(&self) -> Result<(), IdentityError> {
        self.check_as_client()?;
        self.check_usage(KeyUsage::server_auth(), "serverAuth")
    }

    /// Like [`check`](Self::check), for an endpoint that only dials. It does not need the usage
    /// `serverAuth`.
    #[doc(hidden)]
    pub fn check_as_client(&self) -> Result<(), IdentityError> {
        self.check_usage(KeyUsage::client_auth(), "clientAuth")?;
        let provider = super::key::ring_provider();
        match CertifiedKey::from_der(self.chain(), self.key(), &provider) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InconsistentKeys(_)) => Err(IdentityError::Unacceptable(
                "it belongs to another private key: replace the certificate and its key together"
                    .to_owned(),
            )),
            Err(e) => Err(IdentityError::Unusable(e.to_string())),
        }
    }

    /// Returns the first and the last second in which the certificate is valid, counted from 1970.
    #[doc(hidden)]
    pub fn validity(&self) -> RangeInclusive<u64> {
        validity_of(&self.chain()[0])
    }

    fn check_usage(&self, usage: KeyUsage, name: &str) -> Result<(), IdentityError> {
        verify_chain(&self.chain(), &self.root_store()?, usage)
            .map_err(|error| IdentityError::Unacceptable(explain(&error, name)))
    }
}

/// Returns the first and the last second in which a certificate is valid, counted from 1970.
pub(super) fn validity_of(certificate: &CertificateDer<'_>) -> RangeInclusive<u64> {
    nearest_valid_second(certificate, 0)..=nearest_valid_second(certificate, u64::MAX)
}

/// Returns the second that is nearest to `seconds`, among those in which the certificate is valid.
fn nearest_valid_second(certificate: &CertificateDer<'_>, seconds: u64) -> u64 {
    let Ok(own) = EndEntityCert::try_from(certificate) else { return seconds };
    let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));

    // webpki reveals the dates only in its errors.
    match own.verify_for_usage(&[], &[], &[], time, KeyUsage::client_auth(), None, None) {
        Err(Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
        Err(Error::CertExpired { not_after, .. }) => not_after.as_secs(),
        _ => seconds,
    }
}

/// Checks that a chain, which is not empty, leads to one of `roots` now.
pub(super) fn verify_chain(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    usage: KeyUsage,
) -> Result<(), Error> {
    let algorithms = super::key::ring_provider().signature_verification_algorithms.all;
    let own = EndEntityCert::try_from(&chain[0])?;
    own.verify_for_usage(algorithms, &roots.roots, &chain[1..], UnixTime::now(), usage, None, None)
        .map(drop)
}

fn explain(error: &Error, usage: &str) -> String {
    match error {
        Error::CertExpired { time, not_after } => format!(
            "it or a CA certificate in its chain expired {} ago: replace the expired certificate, \
             or correct this machine's clock",
            between(*not_after, *time)
        ),
        Error::CertNotValidYet { time, not_before } => format!(
            "it or a CA certificate in its chain is not valid yet (it becomes valid in {}): wait, \
             or correct this machine's clock",
            between(*time, *not_before)
        ),
        Error::RequiredEkuNotFoundContext(_) => format!(
            "it or a CA certificate in its chain does not have the extended key usage {usage}: \
             request a certificate with serverAuth and clientAuth"
        ),
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
            "none of the trusted authorities has issued it: append any intermediate certificates \
             to the certificate file, or add the issuing authority to the file of trusted root \
             certificates (external_identity.roots)"
                .to_owned()
        }
        Error::CaUsedAsEndEntity => {
            "it is the certificate of an authority: put the node's own certificate first in the \
             certificate file"
                .to_owned()
        }
        other => format!("its chain is invalid ({other}): request a new certificate"),
    }
}

fn between(earlier: UnixTime, later: UnixTime) -> humantime::FormattedDuration {
    let seconds = later.as_secs().saturating_sub(earlier.as_secs());
    humantime::format_duration(Duration::from_secs(seconds))
}
