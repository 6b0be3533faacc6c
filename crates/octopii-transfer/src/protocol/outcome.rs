//! Messages about the progress and the result of a transfer.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;

use super::framing::{BodyReader, Malformed, decode, encode, fields, put};
use super::name::{decode_name, encode_name};
use super::tags::Tag;
use crate::{Digest, Refusal, TransferId};

/// Guarantee of a receiver for an acknowledged chunk. Each level includes the previous ones.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum AckLevel {
    /// All blocks are verified and stored.
    ///
    /// A file still has its hidden name. The receiver renames it and passes it to the application
    /// after the acknowledgement. If that fails, only [`Transfer::status`](crate::Transfer::status)
    /// reports the error.
    Received,
    /// The digest of the whole content is correct, a file has its final name, and the application
    /// has received the chunk.
    ///
    /// A file survives a crash of the receiver's process. Nothing is synced: for some seconds, a
    /// power cut at the receiver can remove the file, or leave wrong content under its name.
    Verified,
    /// The file and its name are on stable storage, and survive a power cut at the receiver. Only
    /// for files.
    Durable,
}

impl AckLevel {
    /// Returns the number in the wire format.
    pub(super) fn to_u8(self) -> u8 {
        match self {
            Self::Received => 1,
            Self::Verified => 2,
            Self::Durable => 3,
        }
    }

    pub(super) fn from_u8(level: u8) -> Option<Self> {
        match level {
            1 => Some(Self::Received),
            2 => Some(Self::Verified),
            3 => Some(Self::Durable),
            _ => None,
        }
    }
}

impl fmt::Display for AckLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Received => "received",
            Self::Verified => "verified",
            Self::Durable => "durable",
        })
    }
}

/// Acknowledgement of a receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// Acknowledgement level.
    pub level: AckLevel,
    /// Size of the chunk in bytes.
    pub size: u64,
    /// SHA-256 of the chunk, computed by the receiver.
    pub digest: Digest,
    /// Name of the file at the receiver, in the form of [`encode_name`]. It can contain control
    /// characters.
    ///
    /// `None` for a chunk in memory, at the level [`AckLevel::Received`], and from a receiver that
    /// has restarted.
    pub name: Option<String>,
}

/// Status of a transfer, as reported by its receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransferStatus {
    /// The receiver does not know the transfer.
    ///
    /// By default, it remembers the latest 1,024 transfers. After a restart, it remembers only
    /// durable ones.
    Unknown,
    /// The transfer is in progress.
    Receiving {
        /// Content bytes that the receiver has verified.
        verified: u64,
    },
    /// The receiver has acknowledged the chunk.
    Finished(Acknowledgement),
    /// The transfer failed. The receiver has no file under the final name.
    Failed(Refusal),
}

pub(crate) fn done(size: u64, digest: Digest) -> Vec<u8> {
    encode(Tag::Done, &[&size, &digest])
}

pub(crate) fn progress(verified: u64) -> Vec<u8> {
    encode(Tag::Progress, &[&verified])
}

pub(crate) fn ack(ack: &Acknowledgement) -> Vec<u8> {
    encode(Tag::Ack, &[ack])
}

pub(crate) fn refuse(refusal: &Refusal) -> Vec<u8> {
    encode(Tag::Refuse, &[refusal])
}

pub(crate) fn fail(refusal: &Refusal) -> Vec<u8> {
    encode(Tag::Fail, &[refusal])
}

pub(crate) fn query(id: TransferId) -> Vec<u8> {
    encode(Tag::Query, &[&id.0])
}

pub(crate) fn status(status: &TransferStatus) -> Vec<u8> {
    match status {
        TransferStatus::Unknown => encode(Tag::Status, &[&0_u8]),
        TransferStatus::Receiving { verified } => encode(Tag::Status, &[&1_u8, verified]),
        TransferStatus::Finished(ack) => encode(Tag::Status, &[&2_u8, ack]),
        TransferStatus::Failed(refusal) => encode(Tag::Status, &[&3_u8, refusal]),
    }
}

fields! {
    Acknowledgement => |ack, out| {
        let name = decode_name(ack.name.as_deref().unwrap_or_default());
        put(out, &[&ack.level.to_u8(), &ack.size, &ack.digest, &name.as_bytes()]);
    };
}

pub(crate) fn decode_done(body: &[u8]) -> Result<(u64, Digest), Malformed> {
    decode(body, |r| Ok((r.u64()?, Digest(r.array()?))))
}

pub(crate) fn decode_progress(body: &[u8]) -> Result<u64, Malformed> {
    decode(body, BodyReader::u64)
}

/// Encodes the cause for which a file lacks a part of its inode.
pub(crate) fn warning(cause: &str) -> Vec<u8> {
    encode(Tag::Warning, &[&cause.as_bytes()])
}

pub(crate) fn decode_warning(body: &[u8]) -> Result<String, Malformed> {
    // The text can appear on a terminal.
    Ok(BodyReader(body).text(body.len())?.replace(char::is_control, " "))
}

pub(crate) fn decode_ack(body: &[u8]) -> Result<Acknowledgement, Malformed> {
    decode(body, BodyReader::ack)
}

pub(crate) fn decode_refusal(body: &[u8]) -> Result<Refusal, Malformed> {
    decode(body, BodyReader::refusal)
}

pub(crate) fn decode_query(body: &[u8]) -> Result<TransferId, Malformed> {
    decode(body, BodyReader::u128).map(TransferId)
}

pub(crate) fn decode_status(body: &[u8]) -> Result<TransferStatus, Malformed> {
    decode(body, |r| match r.u8()? {
        0 => Ok(TransferStatus::Unknown),
        1 => Ok(TransferStatus::Receiving { verified: r.u64()? }),
        2 => r.ack().map(TransferStatus::Finished),
        3 => r.refusal().map(TransferStatus::Failed),
        _ => Err(Malformed("unknown status")),
    })
}

impl BodyReader<'_> {
    fn ack(&mut self) -> Result<Acknowledgement, Malformed> {
        let level =
            AckLevel::from_u8(self.u8()?).ok_or(Malformed("unknown acknowledgement level"))?;
        let size = self.u64()?;
        let digest = Digest(self.array()?);
        // The rest of the message. No file name contains NUL, which has a meaning in the text.
        let name = self.take(self.0.len())?;
        if name.contains(&0) {
            return Err(Malformed("a name contains NUL"));
        }
        let name = encode_name(OsStr::from_bytes(name));
        Ok(Acknowledgement {
            level,
            size,
            digest,
            name: Some(name).filter(|name| !name.is_empty()),
        })
    }
}
