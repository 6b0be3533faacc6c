//! Framing of messages, both for chunks and for directories.
//!
//! A message has a tag (1 byte), the length of its body (`u32`, little-endian), and the body. Each
//! tag limits the length. A reader checks it before it reads the body.

use std::ops::RangeInclusive;

use octopii_vfs::Timestamp;

use super::sentences::{decode_refusal, encode_refusal};
use crate::{Digest, FailureCode, Refusal};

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
pub(crate) struct MessageHeader<T> {
    pub(crate) tag: T,
    /// Length of the body in bytes, within the limits of the tag.
    pub(crate) len: usize,
}

impl<T: MessageTag> MessageHeader<T> {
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

/// Encodes a message whose body consists of these fields.
pub(crate) fn encode(tag: impl MessageTag, fields: &[&dyn WireField]) -> Vec<u8> {
    message(tag, |out| put(out, fields))
}

/// Decodes the body of a message. Fails if `read` leaves bytes over.
pub(crate) fn decode<'a, T>(
    body: &'a [u8],
    read: impl FnOnce(&mut BodyReader<'a>) -> Result<T, Malformed>,
) -> Result<T, Malformed> {
    let mut r = BodyReader(body);
    read(&mut r).and_then(|value| r.end().map(|()| value))
}

pub(crate) fn put(out: &mut Vec<u8>, fields: &[&dyn WireField]) {
    fields.iter().for_each(|field| field.put(out));
}

/// Returns the byte with those flags whose condition is true.
pub(crate) fn flags(flags: &[(bool, u8)]) -> u8 {
    flags.iter().filter(|(is_set, _)| *is_set).fold(0, |all, (_, flag)| all | flag)
}

/// A value in a message. Numbers are little-endian with the width of their type, and bytes have no
/// length before them.
pub(crate) trait WireField {
    fn put(&self, out: &mut Vec<u8>);
}

/// Implements [`WireField`] for types, with a statement that appends the value to `out`.
macro_rules! fields {
    ($($($type:ty),+ => |$value:ident, $out:ident| $put:expr;)*) => {
        $($(impl $crate::protocol::framing::WireField for $type {
            fn put(&self, $out: &mut Vec<u8>) {
                let $value = self;
                $put;
            }
        })+)*
    };
}
pub(crate) use fields;

fields! {
    u8, u16, u32, u64, u128, i64 => |number, out| out.extend_from_slice(&number.to_le_bytes());
    &[u8], Vec<u8>, [u8; 16], [u8; 32] => |bytes, out| out.extend_from_slice(bytes);
    Digest => |digest, out| digest.0.put(out);
    Timestamp => |time, out| put(out, &[&time.seconds, &time.nanoseconds]);
    Refusal => |refusal, out| {
        let text = encode_refusal(refusal, MAX_MESSAGE);
        put(out, &[&refusal.code.to_u16(), &(text.len() as u16), &text.as_bytes()]);
    };
}

/// `None` has no bytes, so a flag must announce the value.
impl<T: WireField> WireField for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.iter().for_each(|value| value.put(out));
    }
}

/// Appends a number in groups of 7 bits, lowest first. The highest bit of a byte states that
/// another one follows.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reader for the body of a message. Never reads beyond its end.
pub(crate) struct BodyReader<'a>(pub(crate) &'a [u8]);

impl<'a> BodyReader<'a> {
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

    pub(crate) fn u128(&mut self) -> Result<u128, Malformed> {
        Ok(u128::from_le_bytes(self.array()?))
    }

    /// Reads a byte of flags. Fails with `reserved` if it has other flags than the `known` ones.
    pub(crate) fn flags(&mut self, known: u8, reserved: &'static str) -> Result<u8, Malformed> {
        Some(self.u8()?).filter(|flags| flags & !known == 0).ok_or(Malformed(reserved))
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
        let time =
            Timestamp { seconds: i64::from_le_bytes(self.array()?), nanoseconds: self.u32()? };
        if time.nanoseconds < 1_000_000_000 {
            Ok(time)
        } else {
            Err(Malformed("a timestamp has more than 999,999,999 nanoseconds"))
        }
    }

    /// Reads permission bits. Set-id and sticky bits are not allowed.
    pub(crate) fn mode(&mut self) -> Result<u16, Malformed> {
        let mode = self.u16()?;
        if mode <= 0o777 {
            Ok(mode)
        } else {
            Err(Malformed("a file mode has bits other than permissions"))
        }
    }

    pub(crate) fn refusal(&mut self) -> Result<Refusal, Malformed> {
        let code = FailureCode::from_u16(self.u16()?);
        let len = self.u16()? as usize;
        // The message can appear on a terminal.
        let message = self.text(len)?.replace(char::is_control, " ");
        Ok(decode_refusal(code, message))
    }

    pub(crate) fn end(&self) -> Result<(), Malformed> {
        if self.0.is_empty() { Ok(()) } else { Err(Malformed("message too long for its content")) }
    }
}
