//! Compact encoding of a directory with sparse files. A fuzzer can change single parts of it.
//!
//! The encoding is a sequence of chunks. Each chunk consists of one byte with file number and
//! flags, two bytes for the offset in units of 32 bytes, two bytes for the length, and the data.
//! Numbers are little-endian. Bytes of a file without a chunk are 0.

use std::collections::BTreeMap;

/// Flag: the data is the name of the file.
const NAME: u8 = 0x40;
/// Flag: the file may end at this chunk. Without it, the length is rounded up to a full page.
const UNALIGNED: u8 = 0x80;
const FILE: u8 = 0x07;
const UNIT: usize = 32;
const PAGE: usize = 4096;
const MAX_EXTENT: usize = 8191;

pub type Files = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct File {
    name: Option<String>,
    content: Vec<u8>,
}

pub fn decode(mut data: &[u8]) -> Files {
    let mut files: BTreeMap<u8, File> = BTreeMap::new();
    while let Some((&[flags, a, b, c, d], rest)) = data.split_first_chunk() {
        let at = usize::from(u16::from_le_bytes([a, b])) * UNIT;
        let len = (usize::from(u16::from_le_bytes([c, d])) % (MAX_EXTENT + 1)).min(rest.len());
        let (chunk, rest) = rest.split_at(len);
        data = rest;
        let file = files.entry(flags & FILE).or_default();
        if flags & NAME != 0 {
            let name = String::from_utf8_lossy(chunk).replace('/', "");
            file.name = Some(name).filter(|name| !name.is_empty());
            continue;
        }
        let end = at + len;
        if file.content.len() < end {
            let unit = if flags & UNALIGNED != 0 { 1 } else { PAGE };
            file.content.resize(end.next_multiple_of(unit), 0);
        }
        file.content[at..end].copy_from_slice(chunk);
    }
    let name = |number| format!("{:016x}.wal", u64::from(number) + 1);
    files
        .into_iter()
        .map(|(number, file)| (file.name.unwrap_or_else(|| name(number)), file.content))
        .collect()
}

/// Encodes a directory. If it has more than eight files, only the last eight are included.
pub fn encode(files: &Files) -> Vec<u8> {
    let mut out = Vec::new();
    let skip = files.len().saturating_sub(usize::from(FILE) + 1);
    for (number, (name, content)) in files.iter().skip(skip).enumerate() {
        let number = number as u8;
        write_extent(&mut out, number | NAME, 0, name.as_bytes());
        let end = content.len();
        // Include the last unit even if it is zero: it determines the length of the file.
        let units = end.div_ceil(UNIT);
        let mut unit = 0;
        while unit < units {
            let used = |unit: usize| {
                unit + 1 == units
                    || content[unit * UNIT..((unit + 1) * UNIT).min(end)].iter().any(|b| *b != 0)
            };
            let start = unit;
            while unit < units && used(unit) && (unit - start + 1) * UNIT <= MAX_EXTENT {
                unit += 1;
            }
            if start == unit {
                unit += 1;
                continue;
            }
            write_extent(
                &mut out,
                number | UNALIGNED,
                start,
                &content[start * UNIT..(unit * UNIT).min(end)],
            );
        }
    }
    out
}

fn write_extent(out: &mut Vec<u8>, flags: u8, unit: usize, content: &[u8]) {
    out.push(flags);
    out.extend((unit as u16).to_le_bytes());
    out.extend((content.len() as u16).to_le_bytes());
    out.extend(content);
}
