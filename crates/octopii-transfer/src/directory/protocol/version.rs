//! The message that replaces the listed version of a wanted file.

use bytes::Bytes;
use octopii_vfs::Timestamp;

use super::chunk::is_small;
use super::{SMALL, Tag, encode};
use crate::Digest;
use crate::protocol::framing::{Malformed, decode, flags};
use crate::protocol::inode::{Inode, MAX_INODE};

/// Maximum length of the body of a saved message, in bytes.
pub(super) const MAX_SAVED: usize = 8 + 8 + 2 + 12 + 1 + MAX_INODE + 32 + SMALL as usize;

const FLAG_INODE: u8 = 1;
const FLAG_ONLY_NAME: u8 = 2;

/// The new version of a wanted file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NewFileVersion {
    pub(crate) entry: u64,
    pub(crate) size: u64,
    pub(crate) saved: SavedVersion,
}

/// Metadata and content of a new version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SavedVersion {
    pub(crate) mode: u16,
    pub(crate) modified: Timestamp,
    pub(crate) inode: Option<Inode>,
    /// Whether the file has no other name. Hard links to its entry then belong to the listed
    /// version.
    pub(crate) is_only_name: bool,
    /// Digest and content of a small file. It could change again while the sender waits for a
    /// verdict.
    pub(crate) content: Option<(Digest, Bytes)>,
}

pub(crate) fn new_version(NewFileVersion { entry, size, saved }: &NewFileVersion) -> Bytes {
    let SavedVersion { mode, modified, inode, is_only_name, content } = saved;
    let flags = flags(&[(inode.is_some(), FLAG_INODE), (*is_only_name, FLAG_ONLY_NAME)]);
    let (digest, content) =
        content.as_ref().map(|(digest, content)| (*digest, &content[..])).unzip();
    encode(Tag::Saved, &[entry, size, mode, modified, &flags, inode, &digest, &content])
}

pub(crate) fn decode_new_version(body: &Bytes) -> Result<NewFileVersion, Malformed> {
    decode(body, |r| {
        let entry = r.u64()?;
        let size = r.u64()?;
        i64::try_from(size).map_err(|_| Malformed("a file is too long"))?;
        let mode = r.mode()?;
        let modified = r.time()?;
        let flags = r.flags(
            FLAG_INODE | FLAG_ONLY_NAME,
            "reserved flags are set in the message about a file that changed during the transfer",
        )?;
        let inode = (flags & FLAG_INODE != 0).then(|| r.inode()).transpose()?;
        let content = || Ok((Digest(r.array()?), body.slice_ref(r.take(size as usize)?)));
        let content = is_small(size).then(content).transpose()?;
        let is_only_name = flags & FLAG_ONLY_NAME != 0;
        let saved = SavedVersion { mode, modified, inode, is_only_name, content };
        Ok(NewFileVersion { entry, size, saved })
    })
}
