//! Messages of the directory format, described in `docs/formats/tree.md`.
//!
//! This module encodes and decodes only; it does not access streams. Decoders allocate at most a small
//! multiple of the length of their input.

pub(crate) mod chunk;
mod entry;
mod origin;
mod pack;
mod removed;
mod unpack;

use bytes::Bytes;

pub(crate) use self::entry::{Entry, Format, MAX_TARGET, encode_special, put_entry};
use self::entry::{MAX_ENTRY, MAX_EXTENDED_ENTRY};
pub(crate) use self::origin::{Mark, Origin};
use self::pack::WHOLE_LEN;
pub(crate) use self::pack::{
    MAX_PACK, Packed, begin_pack, compressed_pack, decode_compressed, decode_pack, finish_pack, put_packed,
};
use self::removed::MAX_REMOVED;
pub(crate) use self::removed::{decode_removed, decode_warning, removed, warning};
use self::unpack::UNPACK_FIXED;
pub(crate) use self::unpack::{Unpack, decode_unpack, unpack};
use super::path::MAX_NAME;
use super::report::Tally;
use crate::protocol::framing::{self, MAX_MESSAGE, Malformed, Reader, cut, messages, put_refusal};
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
/// The sender starts no page while entries without an outcome have more extended attributes than this, in bytes.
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

/// Flag of the ready message: packs can be compressed.
const FLAG_DECOMPRESSES: u8 = 1;

messages! {
    /// Types of messages.
    Tag {
        Open = 1: OPEN_FIXED..=OPEN_FIXED + MAX_PURPOSE + MAX_NAME + MAX_META + 8 + Origin::LEN,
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
        Grown = 17: 16..=16,
        Warning = 20: 5..=2 + MAX_REMOVED + MAX_NOT_DONE,
    }
}

/// Header of a message.
pub(crate) type Header = framing::Header<Tag>;

/// First message of the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) id: TransferId,
    /// Identifies the source. By default, a sender can update only directories from the same source.
    pub(crate) source: [u8; 32],
    /// Receivers of version 0.1.0 refuse its flag. With it, both sides know warnings, growth and deep directories.
    pub(crate) origin: Option<Origin>,
    /// Whether file entries contain digests.
    pub(crate) checksum: bool,
    /// Whether the receiver removes everything that the manifest does not contain.
    pub(crate) delete: bool,
    /// Maximum number of entries to remove. Receivers of version 0.1.0 refuse its flag, and so never ignore it.
    pub(crate) max_delete: Option<u64>,
    /// Whether this is a dry run.
    pub(crate) dry_run: bool,
    /// Whether the sender can compress packs.
    pub(crate) compressed: bool,
    /// Whether the sender uses extended pages, and accepts early removals. Receivers of version
    /// 0.1.0 refuse its flag.
    pub(crate) is_extended: bool,
    pub(crate) purpose: String,
    pub(crate) name: Vec<u8>,
    pub(crate) meta: Bytes,
}

impl Open {
    /// Returns the encoding of the entries.
    pub(crate) fn format(&self) -> Format {
        if self.is_extended { Format::Extended } else { Format::Plain { checksum: self.checksum } }
    }
}

/// First message of the receiver, if it accepts the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ready {
    /// Whether the sender can compress packs.
    pub(crate) decompresses: bool,
    /// Name of the directory at the receiver.
    pub(crate) name: Vec<u8>,
}

/// Decision of the receiver about an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing more follows. Used for the start of a directory.
    Noted,
    /// The receiver already has the file or link.
    Unchanged,
    /// A result will follow.
    Wanted,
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

/// Encodes the version and the open message. The caller checks the lengths of purpose, name and meta.
pub(crate) fn opening(open: &Open) -> Bytes {
    let opening = message(Tag::Open, |out| {
        let flag = |set, flag| if set { flag } else { 0 };
        let (checksum, delete) = (flag(open.checksum, FLAG_CHECKSUM), flag(open.delete, FLAG_DELETE));
        let compressed = flag(open.compressed, FLAG_COMPRESSED);
        let max_delete = flag(open.max_delete.is_some(), FLAG_MAX_DELETE);
        let origin = flag(open.origin.is_some(), FLAG_ORIGIN);
        out.push(
            checksum
                | delete
                | flag(open.dry_run, FLAG_DRY_RUN)
                | compressed
                | max_delete
                | origin
                | flag(open.is_extended, FLAG_EXTENDED),
        );
        out.extend_from_slice(&open.id.0.to_le_bytes());
        out.extend_from_slice(&open.source);
        out.push(open.purpose.len() as u8);
        out.push(open.name.len() as u8);
        out.extend_from_slice(&(open.meta.len() as u32).to_le_bytes());
        out.extend_from_slice(open.purpose.as_bytes());
        out.extend_from_slice(&open.name);
        out.extend_from_slice(&open.meta);
        out.extend(open.max_delete.iter().flat_map(|most| most.to_le_bytes()));
        open.origin.iter().for_each(|origin| origin.put(out));
    });
    [&[VERSION][..], &opening].concat().into()
}

pub(crate) fn ready(Ready { decompresses, name }: &Ready) -> Bytes {
    message(Tag::Ready, |out| {
        out.push(if *decompresses { FLAG_DECOMPRESSES } else { 0 });
        put_name(out, name);
    })
}

pub(crate) fn refuse(refusal: &Refusal) -> Bytes {
    message(Tag::Refuse, |out| put_refusal(out, refusal))
}

pub(crate) fn fail(refusal: &Refusal) -> Bytes {
    message(Tag::Fail, |out| put_refusal(out, refusal))
}

/// Encodes a page. `entries` contains `count` entries, encoded with [`put_entry`].
pub(crate) fn page(count: usize, entries: &[u8], format: Format) -> Bytes {
    message(page_tag(format), |out| {
        out.extend_from_slice(&(count as u16).to_le_bytes());
        out.extend_from_slice(entries);
    })
}

pub(crate) fn page_tag(format: Format) -> Tag {
    if format == Format::Extended { Tag::ExtendedPage } else { Tag::Page }
}

/// Encodes the verdicts for one page. `first` is the number of its first entry.
pub(crate) fn verdicts(first: u64, verdicts: &[Verdict]) -> Bytes {
    message(Tag::Verdicts, |out| {
        out.extend_from_slice(&first.to_le_bytes());
        out.extend_from_slice(&(verdicts.len() as u16).to_le_bytes());
        for verdict in verdicts {
            match verdict {
                Verdict::Noted => out.push(0),
                Verdict::Unchanged => out.push(1),
                Verdict::Wanted => out.push(2),
                Verdict::Refused(why) => {
                    out.push(3);
                    put_entry_error(out, why);
                }
            }
        }
    })
}

/// Encodes at most [`RECORDS`] results.
pub(crate) fn results(outcomes: &[EntryResult]) -> Bytes {
    message(Tag::Results, |out| {
        out.extend_from_slice(&(outcomes.len() as u16).to_le_bytes());
        for EntryResult { entry, result } in outcomes {
            out.extend_from_slice(&entry.to_le_bytes());
            match result {
                Ok(()) => out.push(0),
                Err(why) => {
                    out.push(1);
                    put_entry_error(out, why);
                }
            }
        }
    })
}

/// Encodes the new length of a wanted file.
pub(crate) fn grown(entry: u64, size: u64) -> Bytes {
    message(Tag::Grown, |out| out.extend([entry, size].iter().flat_map(|n| n.to_le_bytes())))
}

/// Encodes the end of the manifest. `is_complete` is whether the manifest is complete.
pub(crate) fn end(entries: u64, manifest: Digest, is_complete: bool) -> Bytes {
    message(Tag::End, |out| {
        out.extend_from_slice(&entries.to_le_bytes());
        out.extend_from_slice(&manifest.0);
        out.push(u8::from(!is_complete));
    })
}

pub(crate) fn done(tally: &Tally, manifest: Digest) -> Bytes {
    message(Tag::Done, |out| {
        let Tally { stored, stored_bytes, unchanged, directories, failed, removed } = *tally;
        for n in [stored, stored_bytes, unchanged, directories, failed, removed] {
            out.extend_from_slice(&n.to_le_bytes());
        }
        out.extend_from_slice(&manifest.0);
    })
}

/// Encodes the patterns of files that the receiver must not remove.
pub(crate) fn exclude(patterns: &Exclude) -> Bytes {
    message(Tag::Exclude, |out| out.extend_from_slice(patterns.as_text().as_bytes()))
}

/// Encodes an alive message. `works` is whether this side has worked since the last one.
pub(crate) fn alive(works: bool) -> Bytes {
    message(Tag::Alive, |out| out.push(u8::from(works)))
}

fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    out.push(name.len() as u8);
    out.extend_from_slice(name);
}

fn put_entry_error(out: &mut Vec<u8>, why: &EntryError) {
    let text = cut(&why.message, MAX_REASON);
    out.extend_from_slice(&why.reason.to_u16().to_le_bytes());
    out.push(text.len() as u8);
    out.extend_from_slice(text.as_bytes());
}

pub(crate) fn decode_open(body: &[u8]) -> Result<Open, Malformed> {
    let mut r = Reader(body);
    let flags = r.u8()?;
    if flags
        & !(FLAG_CHECKSUM
            | FLAG_DELETE
            | FLAG_DRY_RUN
            | FLAG_COMPRESSED
            | FLAG_MAX_DELETE
            | FLAG_EXTENDED
            | FLAG_ORIGIN)
        != 0
    {
        return Err(Malformed("reserved flags are set in the open message"));
    }
    let id = TransferId(u128::from_le_bytes(r.array()?));
    let source = r.array()?;
    let (purpose, name) = (r.u8()? as usize, r.u8()? as usize);
    let meta = r.u32()? as usize;
    if purpose > MAX_PURPOSE || meta > MAX_META {
        return Err(Malformed("a field of the open message is too long"));
    }
    let purpose = r.text(purpose)?;
    let name = r.take(name)?.to_vec();
    let meta = Bytes::copy_from_slice(r.take(meta)?);
    let max_delete = if flags & FLAG_MAX_DELETE != 0 { Some(r.u64()?) } else { None };
    let origin = if flags & FLAG_ORIGIN != 0 { Some(Origin::read(&mut r)?) } else { None };
    r.end()?;
    let (checksum, delete) = (flags & FLAG_CHECKSUM != 0, flags & FLAG_DELETE != 0);
    let (dry_run, compressed) = (flags & FLAG_DRY_RUN != 0, flags & FLAG_COMPRESSED != 0);
    let is_extended = flags & FLAG_EXTENDED != 0;
    Ok(Open {
        id,
        source,
        origin,
        is_extended,
        checksum,
        delete,
        max_delete,
        dry_run,
        compressed,
        purpose,
        name,
        meta,
    })
}

pub(crate) fn decode_ready(body: &[u8]) -> Result<Ready, Malformed> {
    let mut r = Reader(body);
    let flags = r.u8()?;
    if flags & !FLAG_DECOMPRESSES != 0 {
        return Err(Malformed("reserved flags are set in the answer to the open message"));
    }
    let name = r.name()?;
    r.end()?;
    Ok(Ready { decompresses: flags & FLAG_DECOMPRESSES != 0, name })
}

pub(crate) fn decode_refusal(body: &[u8]) -> Result<Refusal, Malformed> {
    let mut r = Reader(body);
    let refusal = r.refusal()?;
    r.end()?;
    Ok(refusal)
}

pub(crate) fn decode_page(body: &[u8], format: Format) -> Result<Vec<Entry>, Malformed> {
    let mut r = Reader(body);
    let count = r.u16()? as usize;
    if count == 0 || count > PAGE_ENTRIES {
        return Err(Malformed("a page must have 1 to 1,024 entries"));
    }
    let entries = (0..count).map(|_| r.entry(format)).collect::<Result<Vec<_>, _>>()?;
    r.end()?;
    Ok(entries)
}

pub(crate) fn decode_verdicts(body: &[u8]) -> Result<(u64, Vec<Verdict>), Malformed> {
    let mut r = Reader(body);
    let first = r.u64()?;
    let count = r.u16()? as usize;
    if count == 0 || count > PAGE_ENTRIES {
        return Err(Malformed("a message must have 1 to 1,024 verdicts"));
    }
    let verdict = |r: &mut Reader<'_>| {
        Ok(match r.u8()? {
            0 => Verdict::Noted,
            1 => Verdict::Unchanged,
            2 => Verdict::Wanted,
            3 => Verdict::Refused(r.entry_error()?),
            _ => return Err(Malformed("unknown verdict")),
        })
    };
    let verdicts = (0..count).map(|_| verdict(&mut r)).collect::<Result<Vec<_>, _>>()?;
    r.end()?;
    Ok((first, verdicts))
}

pub(crate) fn decode_results(body: &[u8]) -> Result<Vec<EntryResult>, Malformed> {
    let mut r = Reader(body);
    let count = r.records()?;
    let mut outcomes = Vec::with_capacity(count.min(body.len() / 9));
    for _ in 0..count {
        let entry = r.u64()?;
        let result = match r.u8()? {
            0 => Ok(()),
            1 => Err(r.entry_error()?),
            _ => return Err(Malformed("unknown result")),
        };
        outcomes.push(EntryResult { entry, result });
    }
    r.end()?;
    Ok(outcomes)
}

/// Returns the entry and its new length.
pub(crate) fn decode_grown(body: &[u8]) -> Result<(u64, u64), Malformed> {
    let mut r = Reader(body);
    let (entry, size) = (r.u64()?, r.u64()?);
    r.end()?;
    if i64::try_from(size).is_ok() { Ok((entry, size)) } else { Err(Malformed("a file is too long")) }
}

pub(crate) fn decode_end(body: &[u8]) -> Result<(u64, Digest, bool), Malformed> {
    let mut r = Reader(body);
    let (entries, manifest) = (r.u64()?, Digest(r.array()?));
    let is_complete = match r.u8()? {
        0 => true,
        1 => false,
        _ => return Err(Malformed("the end message has an invalid flag")),
    };
    r.end()?;
    Ok((entries, manifest, is_complete))
}

pub(crate) fn decode_done(body: &[u8]) -> Result<(Tally, Digest), Malformed> {
    let mut r = Reader(body);
    let tally = Tally {
        stored: r.u64()?,
        stored_bytes: r.u64()?,
        unchanged: r.u64()?,
        directories: r.u64()?,
        failed: r.u64()?,
        removed: r.u64()?,
    };
    let manifest = Digest(r.array()?);
    r.end()?;
    Ok((tally, manifest))
}

pub(crate) fn decode_exclude(body: &[u8]) -> Result<Exclude, Malformed> {
    let mut patterns = Exclude::default();
    let text = std::str::from_utf8(body).map_err(|_| Malformed("patterns are not UTF-8"))?;
    patterns.add(text);
    if patterns.is_valid() { Ok(patterns) } else { Err(Malformed("a pattern is invalid")) }
}

pub(crate) fn decode_alive(body: &[u8]) -> Result<bool, Malformed> {
    match body {
        [0] => Ok(false),
        [1] => Ok(true),
        _ => Err(Malformed("an alive message has an invalid flag")),
    }
}

impl Reader<'_> {
    fn records(&mut self) -> Result<usize, Malformed> {
        let count = self.u16()? as usize;
        if count <= RECORDS { Ok(count) } else { Err(Malformed("more than 4,096 records in a message")) }
    }

    fn name(&mut self) -> Result<Vec<u8>, Malformed> {
        let len = self.u8()? as usize;
        Ok(self.take(len)?.to_vec())
    }

    fn entry_error(&mut self) -> Result<EntryError, Malformed> {
        let reason = FailureReason::from_u16(self.u16()?);
        let len = self.u8()? as usize;
        if len > MAX_REASON {
            return Err(Malformed("a reason is too long"));
        }
        // Applications can print the message on a terminal.
        let message = self.text(len)?.replace(char::is_control, " ");
        Ok(EntryError { reason, message })
    }
}
