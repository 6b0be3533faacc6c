//! The *generation* of a certificate: the time of its issue, in microseconds since 1970.
//!
//! It orders the certificates of one node, so that one revocation can end all earlier ones. It is
//! part of the serial number, because a validity that begins now would need equal clocks.

use std::time::UNIX_EPOCH;

use rcgen::SerialNumber;
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// Start of a serial number with a generation. The generation and 8 bytes of the key follow.
const MARK: &[u8; 4] = b"OGEN";

/// Returns the generation of a certificate that is issued now.
pub(crate) fn current() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

pub(super) fn serial(generation: u64, public_key: &[u8; 32]) -> SerialNumber {
    [&MARK[..], &generation.to_be_bytes(), &public_key[..8]].concat().into()
}

/// Returns 0 for a certificate without a generation.
pub(super) fn of(certificate: &CertificateDer<'_>) -> u64 {
    let read = || {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        certificate.serial().strip_prefix(MARK)?.first_chunk().copied()
    };
    read().map_or(0, u64::from_be_bytes)
}
