//! Pages of a block that contain only zeroes. Each is sent as one bit, and files with holes omit
//! them.

use std::ops::Range;

use bytes::Bytes;

use crate::protocol::framing::Malformed;
use crate::protocol::tags::{MAX_BLOCK, MAX_MAP, PAGE};

static ZEROES: [u8; MAX_BLOCK as usize] = [0; MAX_BLOCK as usize];

/// Returns `len` zeroes, at most one block, without allocating memory.
pub(crate) fn zeroes(len: usize) -> Bytes {
    Bytes::from_static(&ZEROES[..len])
}

/// Returns whether the content contains only zeroes.
pub(crate) fn is_zero(content: &[u8]) -> bool {
    content.chunks(ZEROES.len()).all(|part| part == &ZEROES[..part.len()])
}

/// The pages of a block. The last page can be shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ZeroPageMap {
    /// Length of the block in bytes.
    len: usize,
    /// One bit per page, starting with the lowest bit of the first byte. A page with 0 contains
    /// only zeroes, or is behind the end of the block.
    map: [u8; MAX_MAP],
}

/// Consecutive pages of the same kind, and their position in the block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PageRun {
    pub(crate) range: Range<usize>,
    pub(crate) has_content: bool,
}

impl ZeroPageMap {
    /// Finds the pages of zeroes in a block. Returns `None` if there are none. Other pages usually
    /// differ in their first bytes, so the search is cheap.
    pub(crate) fn of(content: &[u8]) -> Option<Self> {
        let mut map = [0; MAX_MAP];
        let mut empty = false;
        for (n, page) in content.chunks(PAGE).enumerate() {
            match page == &ZEROES[..page.len()] {
                true => empty = true,
                false => *map.get_mut(n / 8)? |= 1 << (n % 8),
            }
        }
        empty.then_some(Self { len: content.len(), map })
    }

    /// Returns the length of the map for a block of `len` bytes, or an error if `len` is out of
    /// range.
    pub(crate) fn map_len(len: u32) -> Result<usize, Malformed> {
        match len {
            1..=MAX_BLOCK => Ok((len as usize).div_ceil(PAGE).div_ceil(8)),
            _ => Err(Malformed("the length of a block is out of range")),
        }
    }

    /// Decodes a map that a peer has sent.
    pub(crate) fn decode(len: u32, map: &[u8]) -> Result<Self, Malformed> {
        if map.len() != Self::map_len(len)? {
            return Err(Malformed("the map of a block's zero-filled pages has the wrong length"));
        }
        let mut pages = Self { len: len as usize, map: [0; MAX_MAP] };
        pages.map[..map.len()].copy_from_slice(map);
        let count = pages.count();
        let marked = map.iter().map(|byte| byte.count_ones() as usize).sum::<usize>();
        if (0..count).filter(|&n| pages.has_content(n)).count() != marked {
            return Err(Malformed(
                "the map of a block's zero-filled pages extends beyond the end of the block",
            ));
        }
        if marked == count {
            return Err(Malformed("the map of a block's zero-filled pages marks no page"));
        }
        Ok(pages)
    }

    /// Returns the length of the block in bytes.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the map with its length in the wire format.
    pub(crate) fn map(&self) -> &[u8] {
        &self.map[..self.count().div_ceil(8)]
    }

    /// Returns the number of bytes in pages with content.
    pub(crate) fn content_len(&self) -> usize {
        self.content().map(|range| range.len()).sum()
    }

    /// Returns all pages, in order.
    pub(crate) fn runs(&self) -> impl Iterator<Item = PageRun> + '_ {
        let mut next = 0;
        std::iter::from_fn(move || {
            let first = next;
            let has_content = (first < self.count()).then(|| self.has_content(first))?;
            while next < self.count() && self.has_content(next) == has_content {
                next += 1;
            }
            Some(PageRun { range: first * PAGE..(next * PAGE).min(self.len), has_content })
        })
    }

    /// Returns the pages with content.
    pub(crate) fn content(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        self.runs().filter(|run| run.has_content).map(|run| run.range)
    }

    /// Returns the content to send.
    ///
    /// It stays in memory until the peer has received it. If less than half of the block is left,
    /// this returns a copy, so that the rest of the block can be freed.
    pub(crate) fn slices(&self, content: &Bytes) -> Vec<Bytes> {
        let left = self.content_len();
        if left >= self.len / 2 {
            return self.content().map(|range| content.slice(range)).collect();
        }
        let mut copy = Vec::with_capacity(left);
        self.content().for_each(|range| copy.extend_from_slice(&content[range]));
        Some(Bytes::from(copy)).filter(|copy| !copy.is_empty()).into_iter().collect()
    }

    /// Restores the whole block from the pages with content.
    pub(crate) fn fill(&self, parts: Vec<Bytes>) -> Vec<Bytes> {
        let mut content = parts.into_iter();
        let mut whole = Vec::new();
        let mut rest = Bytes::new();
        for PageRun { range, has_content } in self.runs() {
            if !has_content {
                whole.push(zeroes(range.len()));
                continue;
            }
            let mut missing = range.len();
            while missing > 0 {
                if rest.is_empty() {
                    let Some(next) = content.next() else { return whole };
                    rest = next;
                }
                let part = rest.split_to(missing.min(rest.len()));
                missing -= part.len();
                whole.push(part);
            }
        }
        whole
    }

    fn count(&self) -> usize {
        self.len.div_ceil(PAGE)
    }

    fn has_content(&self, page: usize) -> bool {
        self.map[page / 8] & 1 << (page % 8) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a block with one page per letter. A dot stands for zeroes. The last page
    /// is shorter by `cut` bytes.
    fn block(pages: &str, cut: usize) -> Vec<u8> {
        let fill = |letter| if letter == b'.' { vec![0; PAGE] } else { vec![letter; PAGE] };
        let mut block: Vec<u8> = pages.bytes().flat_map(fill).collect();
        block.truncate(block.len() - cut);
        block
    }

    #[test]
    fn what_is_left_out_is_put_back() {
        let long = "a.".repeat(128);
        for pages in
            [".", "..", ".a", "a.", "a..b", ".ab.", "aaaaaaaa.", "........a", ".......aa.b", &long]
        {
            for cut in [0, 1, PAGE - 1] {
                let block = block(pages, cut);
                let found = ZeroPageMap::of(&block).unwrap();
                assert_eq!(found.len(), block.len());
                assert_eq!(
                    ZeroPageMap::decode(block.len() as u32, found.map()),
                    Ok(found),
                    "{pages} {cut}"
                );
                let content: Vec<u8> =
                    found.content().flat_map(|range| block[range].to_vec()).collect();
                assert_eq!(content.len(), found.content_len());
                assert_eq!(found.runs().map(|run| run.range.len()).sum::<usize>(), block.len());
                for piece in [1000, PAGE, 100_000] {
                    let parts = content.chunks(piece).map(Bytes::copy_from_slice).collect();
                    assert!(found.fill(parts).concat() == block, "{pages} {cut} {piece}");
                }
            }
        }
    }

    /// Otherwise, the data that waits for a slow peer would take many times its size.
    #[test]
    fn little_content_keeps_no_block() {
        for (pages, shares) in [
            ("a.......", false),
            ("aaa.....", false),
            ("aaaa....", true),
            ("a.a.a.a.", true),
            (".", false),
        ] {
            let whole = Bytes::from(block(pages, 0));
            let found = ZeroPageMap::of(&whole).unwrap();
            let slices = found.slices(&whole);
            assert!(slices.iter().all(|slice| !slice.is_empty()));
            let content: Vec<_> = found.content().flat_map(|range| whole[range].to_vec()).collect();
            assert!(slices.concat() == content, "{pages}");
            let within = whole.as_ptr_range();
            let shared = slices.iter().any(|slice| within.contains(&slice.as_ptr()));
            assert_eq!(shared, shares, "{pages}");
        }
    }

    #[test]
    fn a_page_is_empty_only_if_all_of_it_is() {
        for at in [0, 1, PAGE - 1, PAGE, 2 * PAGE - 1] {
            let mut block = vec![0; 2 * PAGE];
            block[at] = 1;
            let content = ZeroPageMap::of(&block).unwrap().content().next();
            let page = at / PAGE * PAGE;
            assert_eq!(content, Some(page..page + PAGE));
        }
        assert_eq!(ZeroPageMap::of(&block("abcdefghij", 3)), None);
        assert_eq!(ZeroPageMap::of(b""), None);
    }

    #[test]
    fn maps_that_do_not_fit_are_refused() {
        let page = PAGE as u32;
        for (len, map) in [
            (0, &[][..]),
            (MAX_BLOCK + 1, &[0; 32]),
            (u32::MAX, &[0; 32]),
            (1, &[]),
            (page, &[0, 0]),
            (8 * page + 1, &[0]),
            // Pages behind the end of the block, then blocks without a page of zeroes.
            (1, &[2]),
            (9 * page, &[0, 2]),
            (1, &[1]),
            (8 * page, &[0xff]),
        ] {
            assert!(ZeroPageMap::decode(len, map).is_err(), "{len} {map:?}");
        }
        assert_eq!(ZeroPageMap::decode(MAX_BLOCK, &[0; MAX_MAP]).unwrap().content_len(), 0);
    }
}
