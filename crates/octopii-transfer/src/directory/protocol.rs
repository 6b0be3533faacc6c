//! Messages of the directory format, described in `formats/tree.md`.
//!
//! This module encodes and decodes only; it does not access streams. Decoders allocate at most a
//! small multiple of the length of their input.

pub(crate) mod chunk;
mod entry;
mod origin;
mod pack;
mod proof;
mod removed;
mod source;
mod unpack;
mod version;

use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;

use self::entry::{MAX_ENTRY, MAX_EXTENDED_ENTRY, MAX_FIRST_PATH};
pub(crate) use self::entry::{MAX_TARGET, ManifestEntry, PageFormat, encode_special, put_entry};
pub(crate) use self::origin::{OriginHash, TreeOrigin, directory_mark, origin_mark};
use self::pack::WHOLE_LEN;
pub(crate) use self::pack::{
    MAX_PACK, OMITTED_DIGEST, PackedFile, begin_pack, compressed_pack, decode_compressed,
    decode_pack, finish_pack, put_packed,
};
pub(crate) use self::proof::{
    GreetingMessage, MAX_MARKS, WelcomeMessage, absent, decode_absent, decode_greeting,
    decode_unlisted, decode_welcome, greeting, unlisted, welcome,
};
use self::removed::MAX_REMOVED;
pub(crate) use self::removed::{decode_removed, decode_warning, removed, warning};
use self::source::SOURCE_LEN;
pub(crate) use self::source::{SourceMessage, SourceStamp, decode_source, source};
use self::unpack::UNPACK_FIXED;
pub(crate) use self::unpack::{UnpackMessage, decode_unpack, unpack};
use self::version::MAX_SAVED;
pub(crate) use self::version::{NewFileVersion, SavedVersion, decode_new_version, new_version};
use super::path::MAX_NAME;
use super::report::OutcomeCounts;
use crate::older_peer::OLDER_SENDER;
use crate::plan::{MAX_LINK_DEST, MAX_LINK_DESTS};
pub(crate) use crate::protocol::decode_refusal;
use crate::protocol::framing::{
    self, BodyReader, MAX_MESSAGE, Malformed, WireField, decode, fields, flags, messages, put,
};
use crate::protocol::queued::Queued;
use crate::protocol::sentences::{decode_entry_error, encode_entry_error};
pub(crate) use crate::warnings::MAX_WARNINGS;
use crate::{Digest, EntryError, Exclude, FailureReason, Refusal, TransferId};

/// Version of the format: the first byte of each stream.
pub(crate) const VERSION: u8 = 1;
/// Maximum size of a file in a pack, in bytes. Larger files are sent as chunks.
pub(crate) const SMALL: u64 = 1 << 20;
/// Maximum number of entries in a page.
pub(crate) const PAGE_ENTRIES: usize = 1024;
/// A page of at least this size gets no further entries, in bytes.
pub(crate) const PAGE_BYTES: usize = 128 << 10;
/// Maximum number of records in a message.
pub(crate) const RECORDS: usize = 4096;
/// Maximum number of entries from the first one without an outcome to the latest one.
pub(crate) const WINDOW: u64 = 32 << 10;
/// The sender starts no page while entries without an outcome have more extended attributes than
/// this, in bytes.
pub(crate) const ATTRIBUTE_WINDOW: usize = 4 << 20;
/// Maximum length of the reason for a failure, in bytes.
pub(crate) const MAX_REASON: usize = 160;

const MAX_PURPOSE: usize = crate::protocol::MAX_PURPOSE;
const MAX_META: usize = crate::protocol::MAX_META;
const MAX_NOT_DONE: usize = 2 + 1 + MAX_REASON;
const OPEN_FIXED: usize = 1 + 16 + 32 + 1 + 1 + 4;
const DONE_LEN: usize = 6 * 8 + 32;

const FLAG_CHECKSUM: u8 = 1;
const FLAG_DELETE: u8 = 2;
const FLAG_DRY_RUN: u8 = 4;
const FLAG_COMPRESSED: u8 = 8;
const FLAG_MAX_DELETE: u8 = 16;
const FLAG_ORIGIN: u8 = 128;
const FLAG_EXTENDED: u8 = 32;
/// Options follow that a receiver must not ignore. It refuses an unknown option.
const FLAG_OPTIONS: u8 = 64;
const OPTION_LINK_DEST: u8 = 1;
const MAX_OPTIONS: usize = 2 + MAX_LINK_DESTS * (3 + MAX_LINK_DEST);

/// Flag of the ready message: packs can be compressed.
const FLAG_DECOMPRESSES: u8 = 1;
/// Flag of the ready message: the receiver wants the order of rsync.
const FLAG_DIRECTORIES_LAST: u8 = 2;

messages! {
    /// Types of messages.
    Tag {
        Open = 1: OPEN_FIXED..=OPEN_FIXED + MAX_PURPOSE + MAX_NAME + MAX_META + 8 + TreeOrigin::LEN + MAX_OPTIONS,
        Ready = 2: 2..=2 + MAX_NAME,
        Refuse = 3: 4..=4 + MAX_MESSAGE,
        Page = 4: 3..=2 + PAGE_BYTES + MAX_ENTRY,
        Verdicts = 5: 11..=10 + PAGE_ENTRIES * (1 + MAX_NOT_DONE),
        Pack = 6: 2..=MAX_PACK,
        Results = 7: 2..=2 + RECORDS * (8 + 1 + MAX_NOT_DONE),
        End = 8: 41..=41,
        Done = 9: DONE_LEN..=DONE_LEN,
        Fail = 10: 4..=4 + MAX_MESSAGE,
        Alive = 11: 1..=1,
        Removed = 12: 2..=2 + PAGE_BYTES + 2 + MAX_REMOVED + 1 + MAX_NOT_DONE,
        Compressed = 13: WHOLE_LEN + 1..=WHOLE_LEN + MAX_PACK - 1,
        Unpack = 14: UNPACK_FIXED..=UNPACK_FIXED + RECORDS * 8,
        Exclude = 15: 1..=Exclude::MAX_LEN,
        ExtendedPage = 16: 3..=2 + PAGE_BYTES + MAX_EXTENDED_ENTRY,
        Saved = 18: 31..=MAX_SAVED,
        Warning = 20: 5..=2 + MAX_REMOVED + MAX_NOT_DONE,
        Unlisted = 21: 2..=PAGE_BYTES + MAX_FIRST_PATH,
        Absent = 22: 1..=RECORDS,
        Corrected = 23: 8..=8,
        Welcome = 24: 8..=9 + SourceStamp::LEN,
        Advice = 25: 1..=MAX_MESSAGE,
        Digests = 26: 2..=2 + RECORDS * (8 + 32),
        Source = 27: SOURCE_LEN..=SOURCE_LEN,
        Queued = 28: 8..=8,
    }
}

/// Header of a message.
pub(crate) type TreeHeader = framing::MessageHeader<Tag>;

/// First message of the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OpenMessage {
    pub(crate) id: TransferId,
    /// Identifies the source. By default, a sender can update only directories from the same
    /// source.
    pub(crate) source: [u8; 32],
    pub(crate) origin: TreeOrigin,
    /// Whether file entries contain digests.
    pub(crate) checksum: bool,
    /// Whether the receiver removes everything that the manifest does not contain.
    pub(crate) delete: bool,
    /// Maximum number of entries to remove.
    pub(crate) max_delete: Option<u64>,
    /// Whether this is a dry run.
    pub(crate) dry_run: bool,
    /// Whether the sender can compress packs.
    pub(crate) compressed: bool,
    /// Whether the sender uses extended pages. Removal needs them.
    pub(crate) is_extended: bool,
    pub(crate) purpose: String,
    pub(crate) name: Vec<u8>,
    pub(crate) meta: Bytes,
    /// Older copies at the receiver, as the sender has named them.
    pub(crate) link_dest: Vec<PathBuf>,
}

impl OpenMessage {
    /// Returns the encoding of the entries.
    pub(crate) fn format(&self) -> PageFormat {
        if self.is_extended {
            PageFormat::Extended
        } else {
            PageFormat::Plain { checksum: self.checksum }
        }
    }
}

/// First message of the receiver, if it accepts the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReadyMessage {
    /// Whether the sender can compress packs.
    pub(crate) decompresses: bool,
    /// Whether the receiver wants the manifest in the order of rsync.
    pub(crate) has_directories_last: bool,
    /// Name of the directory at the receiver.
    pub(crate) name: Vec<u8>,
}

/// Decision of the receiver about an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EntryVerdict {
    /// Nothing more follows. Used for the start of a directory, and for an entry that the rules of
    /// rsync leave out.
    Noted,
    /// The receiver already has the file or link.
    Unchanged,
    /// A result will follow.
    Wanted,
    /// Like `Wanted`, but the digest of the file may be enough. If it is not, `Wanted` follows.
    Similar,
    /// A result will follow, but the receiver needs no content.
    Linked,
    /// The receiver refuses the entry.
    Refused(EntryError),
}

/// Outcome of a wanted entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EntryResult {
    pub(crate) entry: u64,
    /// `Ok` if the entry is durable.
    pub(crate) result: Result<(), EntryError>,
}

fn message(tag: Tag, body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    framing::message(tag, body).into()
}

fn encode(tag: Tag, fields: &[&dyn WireField]) -> Bytes {
    framing::encode(tag, fields).into()
}

/// Encodes the version and the open message. The caller checks the lengths of purpose, name and
/// meta.
pub(crate) fn opening(open: &OpenMessage) -> Bytes {
    let flags = flags(&[
        (open.checksum, FLAG_CHECKSUM),
        (open.delete, FLAG_DELETE),
        (open.dry_run, FLAG_DRY_RUN),
        (open.compressed, FLAG_COMPRESSED),
        (open.max_delete.is_some(), FLAG_MAX_DELETE),
        (true, FLAG_ORIGIN),
        (open.is_extended, FLAG_EXTENDED),
        (!open.link_dest.is_empty(), FLAG_OPTIONS),
    ]);
    let opening = message(Tag::Open, |out| {
        let OpenMessage { id, source, purpose, name, meta, .. } = open;
        put(
            out,
            &[
                &flags,
                &id.0,
                source,
                &(purpose.len() as u8),
                &(name.len() as u8),
                &(meta.len() as u32),
            ],
        );
        put(out, &[&purpose.as_bytes(), name, &&meta[..], &open.max_delete]);
        open.origin.put(out);
        Some(open.link_dest.len() as u16).filter(|count| *count > 0).put(out);
        for dir in open.link_dest.iter().map(|dir| dir.as_os_str().as_bytes()) {
            put(out, &[&OPTION_LINK_DEST, &(dir.len() as u16), &dir]);
        }
    });
    [&[VERSION][..], &opening].concat().into()
}

pub(crate) fn ready(
    ReadyMessage { decompresses, has_directories_last, name }: &ReadyMessage,
) -> Bytes {
    encode(
        Tag::Ready,
        &[
            &flags(&[
                (*decompresses, FLAG_DECOMPRESSES),
                (*has_directories_last, FLAG_DIRECTORIES_LAST),
            ]),
            &LengthPrefixedName(name),
        ],
    )
}

pub(crate) fn refuse(refusal: &Refusal) -> Bytes {
    encode(Tag::Refuse, &[refusal])
}

pub(crate) fn fail(refusal: &Refusal) -> Bytes {
    encode(Tag::Fail, &[refusal])
}

/// Encodes a page. `entries` contains `count` entries, encoded with [`put_entry`].
pub(crate) fn page(count: usize, entries: &[u8], format: PageFormat) -> Bytes {
    encode(page_tag(format), &[&(count as u16), &entries])
}

pub(crate) fn page_tag(format: PageFormat) -> Tag {
    if format == PageFormat::Extended { Tag::ExtendedPage } else { Tag::Page }
}

/// Encodes the verdicts for one page. `first` is the number of its first entry.
pub(crate) fn verdicts(first: u64, verdicts: &[EntryVerdict]) -> Bytes {
    message(Tag::Verdicts, |out| {
        put(out, &[&first, &(verdicts.len() as u16)]);
        verdicts.iter().for_each(|verdict| match verdict {
            EntryVerdict::Noted => out.push(0),
            EntryVerdict::Unchanged => out.push(1),
            EntryVerdict::Wanted => out.push(2),
            EntryVerdict::Linked => out.push(5),
            EntryVerdict::Refused(why) => put(out, &[&3_u8, why]),
            EntryVerdict::Similar => out.push(4),
        });
    })
}

/// Encodes at most [`RECORDS`] results.
pub(crate) fn results(outcomes: &[EntryResult]) -> Bytes {
    message(Tag::Results, |out| {
        (outcomes.len() as u16).put(out);
        outcomes.iter().for_each(|EntryResult { entry, result }| match result {
            Ok(()) => put(out, &[entry, &0_u8]),
            Err(why) => put(out, &[entry, &1_u8, why]),
        });
    })
}

/// Encodes the digests of at most [`RECORDS`] entries.
pub(crate) fn digests(records: &[(u64, Digest)]) -> Bytes {
    message(Tag::Digests, |out| {
        (records.len() as u16).put(out);
        records.iter().for_each(|(entry, digest)| put(out, &[entry, digest]));
    })
}

/// Encodes that only the metadata of an entry changes. Its verdict follows.
pub(crate) fn corrected(entry: u64) -> Bytes {
    encode(Tag::Corrected, &[&entry])
}

pub(crate) fn advice(text: &str) -> Bytes {
    encode(Tag::Advice, &[&text.as_bytes()])
}

/// Encodes the end of the manifest, without flags. The pages have marked each incomplete directory.
pub(crate) fn end(entries: u64, manifest: Digest) -> Bytes {
    encode(Tag::End, &[&entries, &manifest, &0_u8])
}

pub(crate) fn done(counts: &OutcomeCounts, manifest: Digest) -> Bytes {
    let OutcomeCounts { stored, stored_bytes, unchanged, directories, failed, removed } = counts;
    encode(Tag::Done, &[stored, stored_bytes, unchanged, directories, failed, removed, &manifest])
}

/// Encodes the patterns of files that the receiver must not remove.
pub(crate) fn exclude(patterns: &Exclude) -> Bytes {
    encode(Tag::Exclude, &[&patterns.as_text().as_bytes()])
}

pub(crate) fn queued(queued: Queued) -> Bytes {
    encode(Tag::Queued, &[&queued.encode()])
}

/// Encodes an alive message. `works` is whether this side has worked since the last one.
pub(crate) fn alive(works: bool) -> Bytes {
    encode(Tag::Alive, &[&u8::from(works)])
}

/// Up to 255 bytes, behind their length.
struct LengthPrefixedName<'a>(&'a [u8]);

fields! {
    LengthPrefixedName<'_> => |name, out| put(out, &[&(name.0.len() as u8), &name.0]);
    EntryError => |why, out| {
        let text = encode_entry_error(why, MAX_REASON);
        put(out, &[&why.reason.to_u16(), &LengthPrefixedName(text.as_bytes())]);
    };
}

pub(crate) fn decode_open(body: &[u8]) -> Result<OpenMessage, Malformed> {
    decode(body, |r| {
        let flags = r.u8()?;
        let has = |flag: u8| flags & flag != 0;
        if !has(FLAG_ORIGIN) || (has(FLAG_DELETE) && !has(FLAG_EXTENDED)) {
            return Err(Malformed(&OLDER_SENDER));
        }

        let id = TransferId(r.u128()?);
        let source = r.array()?;
        let purpose = r.u8()? as usize;
        let name = r.u8()? as usize;
        let meta = r.u32()? as usize;
        if purpose > MAX_PURPOSE || meta > MAX_META {
            return Err(Malformed(
                "a field is too long in the request that opens a directory transfer",
            ));
        }
        let option = |r: &mut BodyReader<'_>| match (r.u8()?, r.u16()? as usize) {
            (OPTION_LINK_DEST, len @ 1..=MAX_LINK_DEST) => {
                Ok(OsStr::from_bytes(r.take(len)?).into())
            }
            _ => {
                Err(Malformed("the request that opens a directory transfer has an unknown option"))
            }
        };
        Ok(OpenMessage {
            id,
            source,
            purpose: r.text(purpose)?,
            name: r.take(name)?.to_vec(),
            meta: Bytes::copy_from_slice(r.take(meta)?),
            max_delete: has(FLAG_MAX_DELETE).then(|| r.u64()).transpose()?,
            origin: TreeOrigin::read(r)?,
            link_dest: match has(FLAG_OPTIONS) {
                true => r.list(
                    1..=MAX_LINK_DESTS,
                    "the request that opens a directory transfer must have 1 to 20 options",
                    option,
                )?,
                false => Vec::new(),
            },
            checksum: has(FLAG_CHECKSUM),
            delete: has(FLAG_DELETE),
            dry_run: has(FLAG_DRY_RUN),
            compressed: has(FLAG_COMPRESSED),
            is_extended: has(FLAG_EXTENDED),
        })
    })
}

pub(crate) fn decode_ready(body: &[u8]) -> Result<ReadyMessage, Malformed> {
    decode(body, |r| {
        let flags = r.flags(
            FLAG_DECOMPRESSES | FLAG_DIRECTORIES_LAST,
            "reserved flags are set in the receiver's first answer of a directory transfer",
        )?;
        Ok(ReadyMessage {
            decompresses: flags & FLAG_DECOMPRESSES != 0,
            has_directories_last: flags & FLAG_DIRECTORIES_LAST != 0,
            name: r.name()?,
        })
    })
}

pub(crate) fn decode_page(
    body: &[u8],
    format: PageFormat,
) -> Result<Vec<ManifestEntry>, Malformed> {
    decode(body, |r| {
        r.list(1..=PAGE_ENTRIES, "each part of the file list must have 1 to 1,024 paths", |r| {
            r.entry(format)
        })
    })
}

pub(crate) fn decode_verdicts(body: &[u8]) -> Result<(u64, Vec<EntryVerdict>), Malformed> {
    let verdict = |r: &mut BodyReader<'_>| match r.u8()? {
        0 => Ok(EntryVerdict::Noted),
        1 => Ok(EntryVerdict::Unchanged),
        2 => Ok(EntryVerdict::Wanted),
        3 => r.entry_error().map(EntryVerdict::Refused),
        4 => Ok(EntryVerdict::Similar),
        5 => Ok(EntryVerdict::Linked),
        _ => Err(Malformed("unknown verdict")),
    };
    decode(body, |r| {
        Ok((
            r.u64()?,
            r.list(
                1..=PAGE_ENTRIES,
                "an answer to the file list must cover 1 to 1,024 paths",
                verdict,
            )?,
        ))
    })
}

pub(crate) fn decode_results(body: &[u8]) -> Result<Vec<EntryResult>, Malformed> {
    decode_records(body, |r| match (r.u64()?, r.u8()?) {
        (entry, 0) => Ok(EntryResult { entry, result: Ok(()) }),
        (entry, 1) => Ok(EntryResult { entry, result: Err(r.entry_error()?) }),
        _ => Err(Malformed("unknown result")),
    })
}

pub(crate) fn decode_digests(body: &[u8]) -> Result<Vec<(u64, Digest)>, Malformed> {
    decode_records(body, |r| Ok((r.u64()?, Digest(r.array()?))))
}

pub(crate) fn decode_corrected(body: &[u8]) -> Result<u64, Malformed> {
    decode(body, |r| r.u64())
}

pub(crate) fn decode_end(body: &[u8]) -> Result<(u64, Digest, bool), Malformed> {
    decode(body, |r| {
        Ok((
            r.u64()?,
            Digest(r.array()?),
            r.flags(1, "the message that ends the file list has an invalid flag")? == 0,
        ))
    })
}

pub(crate) fn decode_done(body: &[u8]) -> Result<(OutcomeCounts, Digest), Malformed> {
    decode(body, |r| {
        let stored = r.u64()?;
        let stored_bytes = r.u64()?;
        let unchanged = r.u64()?;
        let directories = r.u64()?;
        let failed = r.u64()?;
        let removed = r.u64()?;
        Ok((
            OutcomeCounts { stored, stored_bytes, unchanged, directories, failed, removed },
            Digest(r.array()?),
        ))
    })
}

pub(crate) fn decode_exclude(body: &[u8]) -> Result<Exclude, Malformed> {
    let mut patterns = Exclude::default();
    let text = std::str::from_utf8(body).map_err(|_| Malformed("patterns are not UTF-8"))?;
    patterns.add(text);
    if patterns.is_valid() { Ok(patterns) } else { Err(Malformed("a pattern is invalid")) }
}

pub(crate) fn decode_queued(body: &[u8]) -> Result<Queued, Malformed> {
    Queued::decode(decode(body, BodyReader::u64)?).ok_or(Malformed("a queued message is invalid"))
}

pub(crate) fn decode_alive(body: &[u8]) -> Result<bool, Malformed> {
    decode(body, |r| Ok(r.flags(1, "a keep-alive message has an invalid flag")? == 1))
}

/// Decodes a body that consists of a count and this number of records.
fn decode_records<'a, T>(
    body: &'a [u8],
    record: impl Fn(&mut BodyReader<'a>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    decode(body, |r| r.list(0..=RECORDS, "more than 4,096 records in a message", record))
}

impl BodyReader<'_> {
    /// Reads a count and this number of items. Fails with `defect` if the count is out of its
    /// `limits`. The list grows only as items are read.
    fn list<T>(
        &mut self,
        limits: RangeInclusive<usize>,
        defect: &'static str,
        item: impl Fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let count = Some(self.u16()? as usize)
            .filter(|count| limits.contains(count))
            .ok_or(Malformed(defect))?;
        (0..count).map(|_| item(self)).collect()
    }

    fn name(&mut self) -> Result<Vec<u8>, Malformed> {
        let len = self.u8()? as usize;
        Ok(self.take(len)?.to_vec())
    }

    fn entry_error(&mut self) -> Result<EntryError, Malformed> {
        let reason = FailureReason::from_u16(self.u16()?);
        Ok(decode_entry_error(reason, self.reason_text()?))
    }

    fn reason_text(&mut self) -> Result<String, Malformed> {
        let len = self.u8()? as usize;
        if len > MAX_REASON {
            return Err(Malformed("a reason is too long"));
        }
        // Applications can print the message on a terminal.
        Ok(self.text(len)?.replace(char::is_control, " "))
    }
}
