//! Framing of messages, both for chunks and for directories.
//!
//! A message has a tag (1 byte), the length of its body (`u32`, little-endian), and the body. Each tag limits
//! the length. A reader checks it before it reads the body.

use std::ops::RangeInclusive;

use octopii_vfs::Timestamp;

use crate::{FailureCode, Refusal};

/// Length of a message header in bytes.
pub(crate) const HEADER_LEN: usize = 5;
/// Maximum length of the text in a refusal, in bytes.
pub(crate) const MAX_MESSAGE: usize = 1024;

/// The types of messages of one protocol. [`messages!`] implements it.
pub(crate) trait MessageTag: Copy {
    /// Returns the tag with this number, and the limits for the length of its body in bytes.
    fn find(number: u8) -> Option<(Self, RangeInclusive<usize>)>;

    fn number(self) -> u8;
}

/// Declares the messages of a protocol: name, number, and limits for the length of the body.
macro_rules! messages {
    ($(#[$doc:meta])* $tag:ident { $($name:ident = $number:literal: $len:expr,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum $tag {
            $($name = $number,)*
        }

        impl $crate::protocol::framing::MessageTag for $tag {
            fn find(number: u8) -> Option<(Self, std::ops::RangeInclusive<usize>)> {
                match number {
                    $($number => Some((Self::$name, $len)),)*
                    _ => None,
                }
            }

            fn number(self) -> u8 {
                self as u8
            }
        }
    };
}
pub(crate) use messages;

/// Header of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header<T> {
    pub(crate) tag: T,
    /// Length of the body in bytes, within the limits of the tag.
    pub(crate) len: usize,
}

impl<T: MessageTag> Header<T> {
    pub(crate) fn encode(self) -> [u8; HEADER_LEN] {
        let [a, b, c, d] = (self.len as u32).to_le_bytes();
        [self.tag.number(), a, b, c, d]
    }

    pub(crate) fn decode(bytes: [u8; HEADER_LEN]) -> Result<Self, Malformed> {
        let [number, len @ ..] = bytes;
        let (tag, limits) = T::find(number).ok_or(Malformed("unknown message tag"))?;
        let len = u32::from_le_bytes(len) as usize;
        if limits.contains(&len) {
            Ok(Self { tag, len })
        } else {
            Err(Malformed("message length out of range"))
        }
    }
}

/// Bytes that violate the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(pub(crate) &'static str);

pub(crate) fn message(tag: impl MessageTag, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = vec![tag.number(), 0, 0, 0, 0];
    body(&mut out);
    let len = (out.len() - HEADER_LEN) as u32;
    out[1..HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    out
}

pub(crate) fn put_refusal(out: &mut Vec<u8>, refusal: &Refusal) {
    let text = cut(&refusal.message, MAX_MESSAGE);
    out.extend_from_slice(&refusal.code.to_u16().to_le_bytes());
    out.extend_from_slice(&(text.len() as u16).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Appends a number in groups of 7 bits, lowest first. The highest bit of a byte states that another one follows.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(crate) fn put_time(out: &mut Vec<u8>, time: Timestamp) {
    out.extend_from_slice(&time.seconds.to_le_bytes());
    out.extend_from_slice(&time.nanoseconds.to_le_bytes());
}

/// Returns the longest part of `text` that fits into `limit` bytes.
pub(crate) fn cut(text: &str, limit: usize) -> &str {
    &text[..text.floor_char_boundary(limit)]
}

/// Reader for the body of a message. Never reads beyond its end.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn take(&mut self, n: usize) -> Result<&'a [u8], Malformed> {
        let (head, tail) = self.0.split_at_checked(n).ok_or(Malformed("message too short"))?;
        self.0 = tail;
        Ok(head)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, tail) = self.0.split_first_chunk().ok_or(Malformed("message too short"))?;
        self.0 = tail;
        Ok(*head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Malformed> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Malformed> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a number of [`put_varint`].
    pub(crate) fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            if shift == 63 && byte > 1 {
                break;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Malformed("a number has more than 64 bits"))
    }

    pub(crate) fn text(&mut self, n: usize) -> Result<String, Malformed> {
        String::from_utf8(self.take(n)?.to_vec()).map_err(|_| Malformed("text is not UTF-8"))
    }

    pub(crate) fn time(&mut self) -> Result<Timestamp, Malformed> {
        let time = Timestamp { seconds: i64::from_le_bytes(self.array()?), nanoseconds: self.u32()? };
        if time.nanoseconds < 1_000_000_000 {
            Ok(time)
        } else {
            Err(Malformed("a time has more than 999,999,999 nanoseconds"))
        }
    }

    /// Reads permission bits. Set-id and sticky bits are not allowed.
    pub(crate) fn mode(&mut self) -> Result<u16, Malformed> {
        let mode = self.u16()?;
        if mode <= 0o777 { Ok(mode) } else { Err(Malformed("a mode has other bits than permissions")) }
    }

    pub(crate) fn refusal(&mut self) -> Result<Refusal, Malformed> {
        let code = FailureCode::from_u16(self.u16()?);
        let len = self.u16()? as usize;
        // The message can appear on a terminal.
        let message = self.text(len)?.replace(char::is_control, " ");
        Ok(Refusal { code, message })
    }

    pub(crate) fn end(&self) -> Result<(), Malformed> {
        if self.0.is_empty() { Ok(()) } else { Err(Malformed("message too long for its content")) }
    }
}
