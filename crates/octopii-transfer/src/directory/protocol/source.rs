//! What a sender says about its source before the manifest, and what a receiver remembers of it.

use bytes::Bytes;
use octopii_vfs::Timestamp;

use super::{OriginHash, Tag, encode};
use crate::plan::precedence::Precedence;
use crate::protocol::framing::{BodyReader, Malformed, decode, fields, flags, put};

/// Length of the body of a source message, in bytes.
pub(super) const SOURCE_LEN: usize = 1 + 2 + SourceStamp::LEN;

const FLAG_MODES: u8 = 1;
const FLAG_LINKS: u8 = 2;
const FLAG_PARTIAL: u8 = 4;
const FLAG_COMPARES: u8 = 8;

/// The state of a source when a transfer has begun to read it. The receiver stores the stamp with
/// its copy, and returns it to the next sender. The default is that of a copy without a known past.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SourceStamp {
    /// Identifies the directory itself, under any path.
    pub(crate) directory: OriginHash,
    /// Identifies the options that select its entries.
    pub(crate) selection: OriginHash,
    /// The time by the sender's clock.
    pub(crate) began: Timestamp,
    /// No change of the source before this time is missing in the copy, whichever entries the
    /// transfers have selected. A receiver keeps that of its first transfer.
    pub(crate) first_began: Timestamp,
    /// Whether the whole source was read, and no file had an ACL that narrows the mode of its copy.
    pub(crate) lacks_acls: bool,
}

/// Precedes the manifest, if the welcome has announced that the receiver knows this message. It
/// follows the manifest too, if the stamp then [lacks ACLs](SourceStamp::lacks_acls).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceMessage {
    /// Permission bits and sticky bit of the root.
    pub(crate) mode: u16,
    pub(crate) precedence: Precedence,
    /// Whether the manifest skips the directories in which a watch has seen no change.
    pub(crate) is_partial: bool,
    pub(crate) stamp: SourceStamp,
}

impl SourceStamp {
    pub(crate) const LEN: usize = 16 + 16 + 12 + 12 + 1;
}

fields! {
    SourceStamp => |stamp, out| put(out, &[
        &stamp.directory,
        &stamp.selection,
        &stamp.began,
        &stamp.first_began,
        &u8::from(stamp.lacks_acls),
    ]);
}

pub(crate) fn source(message: &SourceMessage) -> Bytes {
    let flags = flags(&[
        (message.precedence.modes, FLAG_MODES),
        (message.precedence.links, FLAG_LINKS),
        (message.is_partial, FLAG_PARTIAL),
        (message.precedence.only_compares, FLAG_COMPARES),
    ]);
    encode(Tag::Source, &[&flags, &message.mode, &message.stamp])
}

pub(crate) fn decode_source(body: &[u8]) -> Result<SourceMessage, Malformed> {
    decode(body, |r| {
        let known = FLAG_MODES | FLAG_LINKS | FLAG_PARTIAL | FLAG_COMPARES;
        let flags = r.flags(known, "the description of the source has an unknown option")?;
        let has = |flag| flags & flag != 0;
        Ok(SourceMessage {
            precedence: Precedence {
                modes: has(FLAG_MODES),
                links: has(FLAG_LINKS),
                only_compares: has(FLAG_COMPARES),
            },
            is_partial: has(FLAG_PARTIAL),
            mode: r.directory_mode()?,
            stamp: r.source_stamp()?,
        })
    })
}

impl BodyReader<'_> {
    pub(crate) fn source_stamp(&mut self) -> Result<SourceStamp, Malformed> {
        Ok(SourceStamp {
            directory: self.array()?,
            selection: self.array()?,
            began: self.time()?,
            first_began: self.time()?,
            lacks_acls: self.flags(1, "a stamp has an unknown flag")? != 0,
        })
    }

    pub(super) fn directory_mode(&mut self) -> Result<u16, Malformed> {
        match self.u16()? {
            mode @ ..=0o1777 => Ok(mode),
            _ => Err(Malformed("the mode of a directory has set-id bits")),
        }
    }
}
