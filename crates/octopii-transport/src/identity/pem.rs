//! Reads and writes certificates and keys.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::IdentityError;

pub(super) fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    CertificateDer::pem_slice_iter(normalize(text).as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| IdentityError::Malformed { input: "a certificate" })
}

pub(super) fn private_key(text: &str) -> Result<PrivatePkcs8KeyDer<'static>, IdentityError> {
    PrivatePkcs8KeyDer::from_pem_slice(normalize(text).as_bytes())
        .map_err(|_| IdentityError::Malformed { input: "the private key" })
}

/// Repairs the result of joining files that begin with a byte order mark, or end without a line
/// break. The parser would silently skip the section after such a place.
pub fn normalize(text: &str) -> String {
    text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ")
}

pub(super) fn pem(label: &str, der: &[u8]) -> String {
    ::pem::encode_config(
        &::pem::Pem::new(label, der),
        ::pem::EncodeConfig::new().set_line_ending(::pem::LineEnding::LF),
    )
}

/// Returns the public key in a certificate. Fails unless it is an Ed25519 key.
pub(crate) fn public_key_of(certificate: &CertificateDer<'_>) -> Result<[u8; 32], IdentityError> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|_| IdentityError::Malformed { input: "a certificate" })?;
    let spki = parsed.subject_public_key_info();
    // RFC 8410: a fixed prefix, then the key.
    let key = spki.strip_prefix(&ED25519_SPKI).and_then(|key| <[u8; 32]>::try_from(key).ok());
    key.ok_or_else(|| IdentityError::Unusable("its key is not an Ed25519 key".to_owned()))
}

const ED25519_SPKI: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
