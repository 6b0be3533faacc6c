//! Base32 (RFC 4648) in lowercase without padding. A double click selects the whole text, and
//! shells, file names and addresses need no quoting for it.

use std::sync::LazyLock;

use data_encoding::{Encoding, Specification};
use octopii_sha256::internal::sha256;

/// Decodes only the text that it encodes, so every byte sequence has one text form.
static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    specification.encoding().expect("32 different symbols")
});

/// Encodes `body`, followed by a checksum of `SUM` bytes.
pub(super) fn encode<const SUM: usize>(body: &[u8]) -> String {
    BASE32.encode(&[body, &sha256(body)[..SUM]].concat())
}

/// Returns the body of a text from [`encode`], or `None` if the encoding or the checksum is wrong.
pub(super) fn decode<const SUM: usize>(text: &str) -> Option<Vec<u8>> {
    let bytes = BASE32.decode(text.as_bytes()).ok()?;
    let (body, sum) = bytes.split_last_chunk::<SUM>()?;
    sha256(body).starts_with(sum).then(|| body.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_rfc_4648() {
        for (bytes, text) in [
            ("", ""),
            ("f", "my"),
            ("fo", "mzxq"),
            ("foo", "mzxw6"),
            ("foob", "mzxw6yq"),
            ("fooba", "mzxw6ytb"),
        ] {
            assert_eq!(BASE32.encode(bytes.as_bytes()), text);
            assert_eq!(BASE32.decode(text.as_bytes()).as_deref(), Ok(bytes.as_bytes()));
        }
    }

    #[test]
    fn non_canonical_text_is_rejected() {
        for wrong in ["m", "mz", "mzx", "MY", "my======", "m1", "mzxw6yr", "mé"] {
            assert!(BASE32.decode(wrong.as_bytes()).is_err(), "{wrong}");
        }
        for len in 0..40u8 {
            let bytes: Vec<u8> = (0..len).map(|i| i.wrapping_mul(83)).collect();
            assert_eq!(BASE32.decode(BASE32.encode(&bytes).as_bytes()), Ok(bytes));
        }
    }
}
