//! Text forms of join tokens and tickets: base 32 with a checksum. This implementation follows the
//! description of the format, independently of the library.

const PREFIX: &str = "octopii-join-";
const DIGITS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Encodes `body` as the text of a join token, with a valid checksum.
pub fn text(body: &[u8]) -> String {
    encode(PREFIX, body, 4)
}

/// Encodes `body` as the text of a ticket, with a valid checksum.
pub fn ticket(body: &[u8]) -> String {
    encode("octo", body, 3)
}

fn encode(prefix: &str, body: &[u8], checksum: usize) -> String {
    let sum = ring::digest::digest(&ring::digest::SHA256, body);
    let bytes = [body, &sum.as_ref()[..checksum]].concat();
    let mut text = prefix.to_owned();
    for group in bytes.chunks(5) {
        let mut padded = [0; 8];
        padded[3..3 + group.len()].copy_from_slice(group);
        let bits = u64::from_be_bytes(padded);
        for i in 0..(group.len() * 8).div_ceil(5) {
            text.push(DIGITS[(bits >> (35 - 5 * i)) as usize & 31] as char);
        }
    }
    text
}

/// Decodes the text of a join token and returns its body without the checksum. The checksum is not
/// verified.
pub fn body(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let (mut bits, mut held) = (0u32, 0);
    for digit in text.strip_prefix(PREFIX)?.bytes() {
        bits = (bits << 5) | DIGITS.iter().position(|d| *d == digit)? as u32;
        held += 5;
        if held >= 8 {
            held -= 8;
            bytes.push((bits >> held) as u8);
        }
    }
    bytes.truncate(bytes.len().checked_sub(4)?);
    Some(bytes)
}
