//! Messages of relayed chunks.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use octopii_transport::NodeId;

use super::framing::{BodyReader, Malformed, decode, encode};
use super::tags::Tag;
use crate::{Digest, FailureCode};

/// Permits a node to fetch the content of one distribution from its receivers.
///
/// The sender chooses the key at random and sends it only to the receivers. It is therefore not
/// part of the debug output.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RelayKey(pub(crate) u128);

/// Supplier of a receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supplier {
    /// The sender. The receiver first sends the offset from which it needs content.
    Sender,
    /// Another receiver of the same chunk.
    Receiver { node: NodeId, addr: SocketAddr, encodings: RelayEncodings },
}

/// Encodings of blocks, beside plain and sparse ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RelayEncodings {
    pub(crate) compressed: bool,
    /// Whether blocks can refer to an older version that both sides have.
    pub(crate) references: bool,
}

impl RelayEncodings {
    /// Returns whether these encodings include all of `other`.
    pub(crate) fn include(self, other: Self) -> bool {
        other.bits() & !self.bits() == 0
    }

    /// Returns whether a message with this tag is a block in one of these encodings.
    pub(crate) fn permit(self, tag: Tag) -> bool {
        match tag {
            Tag::Compressed => self.compressed,
            Tag::Difference => self.references,
            _ => false,
        }
    }

    fn bits(self) -> u8 {
        u8::from(self.compressed) | u8::from(self.references) << 1
    }

    /// Appends the last field of a message. It is absent without encodings.
    fn field(self) -> Option<u8> {
        Some(self.bits()).filter(|bits| *bits != 0)
    }

    fn read(r: &mut BodyReader<'_>) -> Result<Self, Malformed> {
        if r.0.is_empty() {
            return Ok(Self::default());
        }
        match r.u8()? {
            bits @ 1..=3 => Ok(Self { compressed: bits & 1 != 0, references: bits & 2 != 0 }),
            _ => Err(Malformed("unknown encodings of relayed blocks")),
        }
    }
}

/// Request for the content of a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FetchMessage {
    pub(crate) key: RelayKey,
    pub(crate) offset: u64,
    pub(crate) encodings: RelayEncodings,
}

/// Length and digest of a block, for which the sender vouches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockChecksum {
    pub(crate) offset: u64,
    pub(crate) len: u32,
    /// Digest of the whole content up to the end of the block.
    pub(crate) prefix: Digest,
}

/// Request for another supplier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SupplierChangeRequest {
    /// Offset from which the receiver needs content.
    pub(crate) offset: u64,
    pub(crate) why: FailureCode,
}

impl RelayKey {
    pub(crate) fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Debug for RelayKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RelayKey(..)")
    }
}

pub(crate) fn vouch(block: &BlockChecksum) -> Vec<u8> {
    encode(Tag::Vouch, &[&block.offset, &block.len, &block.prefix])
}

pub(crate) fn supplier(supplier: &Supplier) -> Vec<u8> {
    let Supplier::Receiver { node, addr, encodings } = supplier else {
        return encode(Tag::Supplier, &[&0_u8]);
    };
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    encode(Tag::Supplier, &[&1_u8, node, &ip.octets(), &addr.port(), &encodings.field()])
}

pub(crate) fn need(need: &SupplierChangeRequest) -> Vec<u8> {
    encode(Tag::Need, &[&need.offset, &need.why.to_u16()])
}

pub(crate) fn fetch(FetchMessage { key, offset, encodings }: FetchMessage) -> Vec<u8> {
    encode(Tag::Fetch, &[&key.0, &offset, &encodings.field()])
}

pub(crate) fn decode_vouch(body: &[u8]) -> Result<BlockChecksum, Malformed> {
    decode(body, |r| {
        Ok(BlockChecksum { offset: r.u64()?, len: r.u32()?, prefix: Digest(r.array()?) })
    })
}

pub(crate) fn decode_supplier(body: &[u8]) -> Result<Supplier, Malformed> {
    decode(body, |r| match r.u8()? {
        0 => Ok(Supplier::Sender),
        1 => {
            let node = r.u64()?;
            let ip = Ipv6Addr::from(r.array::<16>()?).to_canonical();
            Ok(Supplier::Receiver {
                node,
                addr: SocketAddr::new(ip, r.u16()?),
                encodings: RelayEncodings::read(r)?,
            })
        }
        _ => Err(Malformed("unknown kind of supplier")),
    })
}

pub(crate) fn decode_need(body: &[u8]) -> Result<SupplierChangeRequest, Malformed> {
    decode(body, |r| {
        Ok(SupplierChangeRequest { offset: r.u64()?, why: FailureCode::from_u16(r.u16()?) })
    })
}

pub(crate) fn decode_fetch(body: &[u8]) -> Result<FetchMessage, Malformed> {
    decode(body, |r| {
        Ok(FetchMessage {
            key: RelayKey(r.u128()?),
            offset: r.u64()?,
            encodings: RelayEncodings::read(r)?,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::ChunkHeader;

    fn body(message: &[u8], tag: Tag) -> &[u8] {
        let (head, body) = message.split_first_chunk().unwrap();
        assert_eq!(ChunkHeader::decode(*head), Ok(ChunkHeader { tag, len: body.len() }));
        body
    }

    #[test]
    fn what_is_written_is_read_and_nothing_else_is() {
        let block = BlockChecksum { offset: 1 << 40, len: 262_144, prefix: Digest::of(b"x") };
        let bytes = vouch(&block);
        assert_eq!(decode_vouch(body(&bytes, Tag::Vouch)), Ok(block));
        assert!(decode_vouch(&bytes[5..48]).is_err());

        let need_of = SupplierChangeRequest { offset: 7, why: FailureCode::DigestMismatch };
        assert_eq!(decode_need(body(&need(&need_of), Tag::Need)), Ok(need_of));

        for (compressed, references, len) in
            [(false, false, 24), (true, false, 25), (false, true, 25)]
        {
            let encodings = RelayEncodings { compressed, references };
            let wanted = FetchMessage { key: RelayKey(5), offset: 9, encodings };
            let bytes = fetch(wanted);
            assert_eq!(
                (decode_fetch(body(&bytes, Tag::Fetch)), bytes.len() - 5),
                (Ok(wanted), len)
            );
            let from =
                Supplier::Receiver { node: 1, addr: "10.1.2.3:4".parse().unwrap(), encodings };
            assert_eq!(decode_supplier(body(&supplier(&from), Tag::Supplier)), Ok(from));
        }
        assert!(decode_fetch(&[0; 25]).is_err() && decode_fetch(&[4; 25]).is_err());

        for addr in ["10.1.2.3:4433", "[2001:db8::1]:9"] {
            let from = Supplier::Receiver {
                node: 77,
                addr: addr.parse().unwrap(),
                encodings: RelayEncodings::default(),
            };
            let bytes = supplier(&from);
            assert_eq!(decode_supplier(body(&bytes, Tag::Supplier)), Ok(from));
            assert!(decode_supplier(&bytes[5..bytes.len() - 1]).is_err());
        }
        assert_eq!(
            decode_supplier(body(&supplier(&Supplier::Sender), Tag::Supplier)),
            Ok(Supplier::Sender)
        );
        assert!(decode_supplier(&[2]).is_err());
        assert!(decode_supplier(&[0, 0]).is_err());
    }

    #[test]
    fn a_key_is_not_shown() {
        assert_eq!(format!("{:?}", RelayKey(123_456)), "RelayKey(..)");
    }
}
