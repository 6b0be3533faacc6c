//! The records of TLS 1.3 (RFC 8446, section 5), for one direction of a connection after its
//! handshake.
//!
//! rustls would allocate and copy each record on its own. Here, many records share a buffer and a
//! system call. There is no update of keys: the connection ends before a key is worn out, and the
//! stream dials a new one.

use std::io;

use bytes::{Bytes, BytesMut};
use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::ConnectionTrafficSecrets;

pub(super) const HEADER: usize = 5;
const TAG: usize = 16;
const MAX_CONTENT: usize = 1 << 14;
const MAX_ENCRYPTED: usize = MAX_CONTENT + 256;

/// Records under one key. This is the limit that rustls has for AES-GCM, and up to 256 GiB.
const MAX_RECORDS: u64 = 1 << 24;

/// Types of content.
const ALERT: u8 = 21;
const APPLICATION_DATA: u8 = 23;

const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// The key and the position of one direction.
#[derive(Debug)]
pub(super) struct RecordCipher {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
    is_closed: bool,
}

impl RecordCipher {
    /// Continues where rustls has stopped.
    pub(super) fn new(sequence: u64, secrets: ConnectionTrafficSecrets) -> io::Result<Self> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv)
            }
            _ => return Err(io::Error::other("the cipher is not supported")),
        };
        let key = UnboundKey::new(algorithm, key.as_ref())
            .map_err(|_| io::Error::other("the key is invalid"))?;
        let iv = iv.as_ref().try_into().map_err(io::Error::other)?;
        Ok(Self { key: LessSafeKey::new(key), iv, sequence, is_closed: false })
    }

    /// Appends the records with `content` to `out`.
    pub(super) fn seal(&mut self, content: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        content
            .chunks(MAX_CONTENT)
            .try_for_each(|part| self.seal_record(part, APPLICATION_DATA, out))
    }

    /// Appends the last record to `out`.
    pub(super) fn seal_end(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        self.seal_record(&CLOSE_NOTIFY, ALERT, out)
    }

    pub(super) fn seal_record(
        &mut self,
        content: &[u8],
        kind: u8,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let nonce = self.next_nonce()?;
        let [high, low] = ((content.len() + 1 + TAG) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        out.extend_from_slice(&header);
        let start = out.len();
        out.extend_from_slice(content);
        out.push(kind);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(header), &mut out[start..]);
        out.extend_from_slice(
            tag.expect("a record is far shorter than the limit of each cipher").as_ref(),
        );
        Ok(())
    }

    /// Takes the complete records out of `buffer`, and returns their content. After an error, the
    /// connection is unusable.
    pub(super) fn open(&mut self, buffer: &mut BytesMut) -> io::Result<Bytes> {
        let mut read = 0;
        let mut content_len = 0;
        while !self.is_closed
            && let Some(&header) = buffer[read..].first_chunk::<HEADER>()
        {
            let start = read + HEADER;
            let end = start + body_len(header)?;
            if end > buffer.len() {
                break;
            }
            // The cipher writes the content directly behind that of the previous record, so no copy
            // has to join them.
            let nonce = self.next_nonce()?;
            let place = &mut buffer[content_len..end];
            let opened =
                self.key.open_within(nonce, Aad::from(header), place, start - content_len..);
            let opened = opened.map_err(|_| {
                io::Error::other("encrypted data on the TCP connection was changed in transit")
            })?;
            match without_padding(opened) {
                [content @ .., APPLICATION_DATA] if content.len() <= MAX_CONTENT => {
                    content_len += content.len();
                }
                [.., ALERT] => self.is_closed = true,
                _ => return Err(io::Error::other("a record has unexpected content")),
            }
            read = end;
        }
        Ok(buffer.split_to(read).freeze().slice(..content_len))
    }

    /// Returns whether [`open`](Self::open) has seen the last record.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    fn next_nonce(&mut self) -> io::Result<Nonce> {
        if self.sequence >= MAX_RECORDS {
            return Err(io::Error::other(
                "the TCP connection has carried as much data as its encryption key safely allows",
            ));
        }
        let mut nonce = self.iv;
        for (byte, counter) in nonce[NONCE_LEN - 8..].iter_mut().zip(self.sequence.to_be_bytes()) {
            *byte ^= counter;
        }
        self.sequence += 1;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn with_fixed_key(sequence: u64) -> Self {
        let secrets =
            ConnectionTrafficSecrets::Aes256Gcm { key: [7; 32].into(), iv: [9; NONCE_LEN].into() };
        Self::new(sequence, secrets).expect("the key has the length of this cipher")
    }
}

/// Returns the number of bytes behind the header of a record.
pub(super) fn body_len([.., high, low]: [u8; HEADER]) -> io::Result<usize> {
    let len = usize::from(u16::from_be_bytes([high, low]));
    if len > MAX_ENCRYPTED {
        return Err(io::Error::other("a record is too long"));
    }
    Ok(len)
}

fn without_padding(mut opened: &[u8]) -> &[u8] {
    while let [rest @ .., 0] = opened {
        opened = rest;
    }
    opened
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_reordered_record_yields_no_content() {
        let mut sender = RecordCipher::with_fixed_key(0);
        let [first, second] = [b"first", b"later"].map(|content| {
            let mut record = Vec::new();
            sender.seal(content, &mut record).unwrap();
            record
        });
        let open = |bytes: &[u8]| {
            RecordCipher::with_fixed_key(0).open(&mut bytes.into()).unwrap_or_default()
        };
        assert_eq!(open(&[&first[..], &second].concat()), "firstlater");
        assert_eq!(open(&second), "");
        assert_eq!(open(&first.repeat(2)), "");
        for bit in 0..8 * first.len() {
            let mut changed = first.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open(&changed), "", "bit {bit}");
        }
    }

    #[test]
    fn worn_key_seals_nothing() {
        let mut records = RecordCipher::with_fixed_key(MAX_RECORDS - 1);
        records.seal(b"last", &mut Vec::new()).unwrap();
        let mut out = Vec::new();
        records.seal(b"more", &mut out).unwrap_err();
        assert!(out.is_empty());
    }
}
