//! Entries of a manifest.

use octopii_vfs::{SpecialFile, Timestamp};

use super::LengthPrefixedName;
use crate::directory::path::{MAX_DIRECTORY_PATH, MAX_NAME};
use crate::protocol::framing::{BodyReader, Malformed, flags, put};
use crate::protocol::inode::{Inode, MAX_INODE};
use crate::{Digest, FailureReason};

/// Maximum length of the target of a symbolic link, in bytes.
pub(crate) const MAX_TARGET: usize = 4095;
/// Maximum length of an encoded entry, which is a link.
pub(super) const MAX_ENTRY: usize = 1 + 1 + MAX_NAME + 12 + 2 + MAX_TARGET;
/// Maximum length of an entry in an extended page.
pub(super) const MAX_EXTENDED_ENTRY: usize = MAX_ENTRY + 1 + MAX_INODE;
/// Maximum length of the path in a hard link, in bytes.
pub(super) const MAX_FIRST_PATH: usize = MAX_DIRECTORY_PATH + 1 + MAX_NAME;

/// Flag of an entry in an extended page: an inode follows.
const FLAG_INODE: u8 = 1;
/// Flag with a meaning for each kind of entry: the digest of a file follows, `is_incomplete` or
/// `is_direct`.
const FLAG_OF_KIND: u8 = 2;

/// Encoding of the entries in a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageFormat {
    /// A sender of version 0.1.6 uses it for a plain copy. `checksum` is whether files have
    /// digests.
    Plain {
        checksum: bool,
    },
    Extended,
}

/// An entry of a manifest. Inodes, flags, hard links and special files need
/// [`PageFormat::Extended`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ManifestEntry {
    File {
        name: Vec<u8>,
        size: u64,
        mode: u16,
        modified: Timestamp,
        digest: Option<Digest>,
        inode: Option<Inode>,
    },
    /// Start of a directory. Its content and its `End` follow.
    ///
    /// The receiver ignores an optional directory that it does not have.
    Directory {
        name: Vec<u8>,
        is_optional: bool,
        /// Permission bits and sticky bit, for a receiver that wants a description of the source.
        mode: Option<u16>,
    },
    /// Start of a directory, in the order of rsync. The first entry is then the root, with an empty
    /// name.
    Begin { name: Vec<u8>, inode: Inode },
    /// End of the current directory. The last entry of a manifest is the end of the root.
    End {
        mode: u16,
        modified: Timestamp,
        /// Whether the source can have unlisted entries in or below the directory.
        is_incomplete: bool,
        inode: Option<Inode>,
    },
    Link {
        name: Vec<u8>,
        target: Vec<u8>,
        /// Whether the target has names before `..`, and all of them are directories at the source.
        is_direct: bool,
        inode: Option<Inode>,
    },
    /// A further name of an earlier entry.
    HardLink {
        name: Vec<u8>,
        /// Number of that entry.
        first: u64,
        /// Its path from the root.
        first_path: Vec<u8>,
    },
    /// A pipe, a socket or a device.
    Special { name: Vec<u8>, kind: SpecialFile, inode: Inode },
    /// A directory that the sender has not read, because it has not changed. The receiver keeps it
    /// with its content.
    Kept { name: Vec<u8> },
    /// An entry that the sender omits.
    LeftOut { name: Vec<u8>, why: FailureReason },
}

impl ManifestEntry {
    /// Returns whether only an archive transfer has such an entry.
    pub(crate) fn is_archived(&self) -> bool {
        match self {
            Self::File { inode, .. } | Self::End { inode, .. } | Self::Link { inode, .. } => {
                inode.is_some()
            }
            Self::HardLink { .. } | Self::Special { .. } | Self::Begin { .. } => true,
            Self::Directory { .. } | Self::Kept { .. } | Self::LeftOut { .. } => false,
        }
    }

    /// Returns the [cost](Inode::cost) of its extended attributes.
    pub(crate) fn cost(&self) -> usize {
        match self {
            Self::File { inode, .. } | Self::End { inode, .. } | Self::Link { inode, .. } => {
                inode.as_ref().map_or(0, Inode::cost)
            }
            Self::Special { inode, .. } | Self::Begin { inode, .. } => inode.cost(),
            Self::Directory { .. }
            | Self::HardLink { .. }
            | Self::Kept { .. }
            | Self::LeftOut { .. } => 0,
        }
    }
}

/// Appends an entry to the body of a page. The caller checks the lengths of names and targets.
pub(crate) fn put_entry(out: &mut Vec<u8>, entry: &ManifestEntry, format: PageFormat) {
    let extend = |out: &mut Vec<u8>, flag: bool, inode: &Option<Inode>| {
        if format == PageFormat::Extended {
            put(out, &[&flags(&[(inode.is_some(), FLAG_INODE), (flag, FLAG_OF_KIND)]), inode]);
        }
    };
    match entry {
        ManifestEntry::File { name, size, mode, modified, digest, inode } => {
            put(out, &[&1_u8, &LengthPrefixedName(name), mode, modified, size]);
            extend(out, digest.is_some(), inode);
            put(out, &[digest]);
        }
        ManifestEntry::Directory { name, is_optional, mode } => {
            let kind: u8 = match (mode, is_optional) {
                (None, false) => 2,
                (None, true) => 9,
                (Some(_), false) => 11,
                (Some(_), true) => 12,
            };
            put(out, &[&kind, &LengthPrefixedName(name), mode]);
        }
        ManifestEntry::End { mode, modified, is_incomplete, inode } => {
            put(out, &[&3_u8, mode, modified]);
            extend(out, *is_incomplete, inode);
        }
        ManifestEntry::Link { name, target, is_direct, inode } => {
            put(out, &[&4_u8, &LengthPrefixedName(name), &(target.len() as u16), target]);
            extend(out, *is_direct, inode);
        }
        ManifestEntry::LeftOut { name, why } => {
            put(out, &[&5_u8, &LengthPrefixedName(name), &why.to_u16()]);
        }
        ManifestEntry::Begin { name, inode } => {
            put(out, &[&10_u8, &LengthPrefixedName(name), inode]);
        }
        ManifestEntry::Kept { name } => put(out, &[&6_u8, &LengthPrefixedName(name)]),
        ManifestEntry::HardLink { name, first, first_path } => {
            put(
                out,
                &[&7_u8, &LengthPrefixedName(name), first, &(first_path.len() as u16), first_path],
            );
        }
        ManifestEntry::Special { name, kind, inode } => {
            let (code, major, minor) = encode_special(*kind).unwrap_or_default();
            put(out, &[&8_u8, &LengthPrefixedName(name), &code, &major, &minor, inode]);
        }
    }
}

/// Returns the code and the device numbers of a special file, if the format has a code for it.
pub(crate) fn encode_special(kind: SpecialFile) -> Option<(u8, u32, u32)> {
    match kind {
        SpecialFile::Pipe => Some((1, 0, 0)),
        SpecialFile::Socket => Some((2, 0, 0)),
        SpecialFile::CharacterDevice(major, minor) => Some((3, major, minor)),
        SpecialFile::BlockDevice(major, minor) => Some((4, major, minor)),
        _ => None,
    }
}

impl BodyReader<'_> {
    pub(super) fn entry(&mut self, format: PageFormat) -> Result<ManifestEntry, Malformed> {
        Ok(match self.u8()? {
            1 => {
                let name = self.name()?;
                let mode = self.mode()?;
                let modified = self.time()?;
                let size = self.u64()?;
                // File offsets are signed.
                if size > i64::MAX as u64 {
                    return Err(Malformed("the size of a file is out of range"));
                }
                let (has_digest, inode) = self.entry_extension(format)?;
                let has_digest = has_digest || format == PageFormat::Plain { checksum: true };
                let digest = if has_digest { Some(Digest(self.array()?)) } else { None };
                ManifestEntry::File { name, size, mode, modified, digest, inode }
            }
            kind @ (2 | 9 | 11 | 12) => ManifestEntry::Directory {
                name: self.name()?,
                is_optional: matches!(kind, 9 | 12),
                mode: (kind >= 11).then(|| self.directory_mode()).transpose()?,
            },
            3 => {
                let mode = self.mode()?;
                let modified = self.time()?;
                let (is_incomplete, inode) = self.entry_extension(format)?;
                ManifestEntry::End { mode, modified, is_incomplete, inode }
            }
            4 => {
                let name = self.name()?;
                let len = self.u16()? as usize;
                if len > MAX_TARGET {
                    return Err(Malformed("the target of a symlink is too long"));
                }
                let target = self.take(len)?.to_vec();
                let (is_direct, inode) = self.entry_extension(format)?;
                ManifestEntry::Link { name, target, is_direct, inode }
            }
            5 => ManifestEntry::LeftOut {
                name: self.name()?,
                why: FailureReason::from_u16(self.u16()?),
            },
            6 => ManifestEntry::Kept { name: self.name()? },
            7 if format == PageFormat::Extended => {
                let name = self.name()?;
                let first = self.u64()?;
                let len = self.u16()? as usize;
                if len > MAX_FIRST_PATH {
                    return Err(Malformed("the path in a hard link is too long"));
                }
                ManifestEntry::HardLink { name, first, first_path: self.take(len)?.to_vec() }
            }
            8 if format == PageFormat::Extended => {
                let name = self.name()?;
                let kind = match (self.u8()?, self.u32()?, self.u32()?) {
                    (1, 0, 0) => SpecialFile::Pipe,
                    (2, 0, 0) => SpecialFile::Socket,
                    (3, major, minor) => SpecialFile::CharacterDevice(major, minor),
                    (4, major, minor) => SpecialFile::BlockDevice(major, minor),
                    _ => return Err(Malformed("unknown kind of special file")),
                };
                ManifestEntry::Special { name, kind, inode: self.inode()? }
            }
            10 if format == PageFormat::Extended => {
                ManifestEntry::Begin { name: self.name()?, inode: self.inode()? }
            }
            _ => return Err(Malformed("unknown kind of entry")),
        })
    }

    /// Returns the flag of the entry's kind, and the inode.
    fn entry_extension(&mut self, format: PageFormat) -> Result<(bool, Option<Inode>), Malformed> {
        let known = FLAG_INODE | FLAG_OF_KIND;
        let reserved = "reserved flags are set in an entry of the file list";
        let flags = if format == PageFormat::Extended { self.flags(known, reserved)? } else { 0 };
        let inode = if flags & FLAG_INODE != 0 { Some(self.inode()?) } else { None };
        Ok((flags & FLAG_OF_KIND != 0, inode))
    }
}
