//! Compression of blocks with zstd. Each block is a frame of its own, with its content size in the
//! header.
//!
//! Compressing and decompressing block the thread.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::Connection;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;
use zstd_safe::{CCtx, DCtx};

use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::blocks::tuner::{CompressionTuner, LinkWait, WorkTime};

/// Supported levels. Higher levels take tens of MiB per transfer and do not help with blocks of
/// 1 MiB.
pub(crate) const LEVELS: RangeInclusive<i32> = 1..=19;

/// Stands for the level that a [`CompressionTuner`] selects.
pub(crate) const AUTOMATIC: i32 = i32::MIN;

/// A frame must be smaller than the content by more than one part in `WORTH`. Smaller savings do
/// not justify the decompression.
const WORTH: usize = 32;

/// Compressor for the blocks of one transfer.
pub(crate) struct Compressor {
    pub(crate) memory: CompressorMemory,
    level: i32,
    /// Present if the level is automatic.
    tuner: Option<CompressionTuner>,
}

/// What a compressor works in. It grows with its first use, and no frame depends on earlier ones.
pub(crate) struct CompressorMemory {
    context: CCtx<'static>,
    scratch: Vec<u8>,
}

impl CompressorMemory {
    /// Returns `None` if there is no memory.
    pub(crate) fn new() -> Option<Self> {
        Some(Self { context: CCtx::try_create()?, scratch: Vec::new() })
    }
}

impl Compressor {
    /// Returns `None` if there is no memory: about 1 MiB for low levels, about 20 MiB for the
    /// highest.
    pub(crate) fn new(level: i32) -> Option<Self> {
        let tuner = (level == AUTOMATIC).then(CompressionTuner::new);
        Some(Self { memory: CompressorMemory::new()?, level: level.max(*LEVELS.start()), tuner })
    }

    /// Selects the level for the next `len` bytes on this connection. Returns whether compressing
    /// them pays. A fixed level always does.
    pub(crate) fn tune(
        &mut self,
        len: usize,
        connection: &Connection,
        rate_limit: Option<NonZeroU64>,
    ) -> bool {
        let Some(tuner) = &mut self.tuner else { return true };
        let load = connection.link_load();
        let level = tuner.level(len, LinkWait::new(load.delivered, load.waited, rate_limit));
        self.level = level.unwrap_or(*LEVELS.start());
        level.is_some()
    }

    /// Compresses the content into one frame. Returns `None` if that saves too little.
    pub(crate) fn compress(&mut self, content: &[u8]) -> Option<Bytes> {
        let room = content.len().checked_sub(content.len() / WORTH + 1)?;
        let CompressorMemory { context, scratch } = &mut self.memory;
        if scratch.len() < room {
            *scratch = vec![0; room];
        }
        let room = &mut scratch[..room];
        // An error means that the frame does not fit.
        let (len, took) = measure(|| context.compress(room, content, self.level).ok());
        if let Some(tuner) = &mut self.tuner {
            tuner.record(self.level, content.len(), len.unwrap_or(content.len()), took);
        }
        // A copy, because the frame waits for the network. It must not keep the memory of
        // a whole block until then.
        len.filter(|len| *len > 0).map(|len| Bytes::copy_from_slice(&room[..len]))
    }
}

fn measure<T>(work: impl FnOnce() -> T) -> (T, WorkTime) {
    let thread_time =
        || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let started = Instant::now();
    let used_before = thread_time();
    let result = work();

    let used = thread_time().saturating_sub(used_before);
    let elapsed = started.elapsed();
    // A simulation has no processor time, because its clock stands still.
    (result, WorkTime { processor: used.min(elapsed), elapsed })
}

/// Decompressor for the blocks of one transfer. Takes about 100 KiB.
pub(crate) struct Decompressor {
    context: DCtx<'static>,
    buffers: Arc<BufferPool>,
    scratch: Vec<u8>,
}

impl Decompressor {
    /// Returns `None` if there is no memory.
    pub(crate) fn new() -> Option<Self> {
        Some(Self { context: DCtx::try_create()?, buffers: Arc::default(), scratch: Vec::new() })
    }

    /// Decompresses a frame, given in `parts`.
    ///
    /// Returns `None` unless the parts are exactly one frame, and the frame states and contains
    /// `len` bytes. Never writes more than `len` bytes. The output buffer is also the window, so a
    /// large window in the header takes no memory.
    pub(crate) fn decompress(&mut self, parts: &[Bytes], len: usize) -> Option<Bytes> {
        let frame = match parts {
            [only] => &only[..],
            parts => {
                self.scratch.clear();
                parts.iter().for_each(|part| self.scratch.extend_from_slice(part));
                &self.scratch[..]
            }
        };
        let is_one_frame = zstd_safe::find_frame_compressed_size(frame) == Ok(frame.len());
        let told = zstd_safe::get_frame_content_size(frame).ok().flatten();
        if !is_one_frame || told != Some(len as u64) {
            return None;
        }
        let mut buffer = self.buffers.take_aligned(len);
        let written = self.context.decompress(buffer.as_mut_slice(), frame);
        (written == Ok(len)).then(|| buffer.freeze())
    }
}

impl fmt::Debug for Decompressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Decompressor(_)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: usize = 1 << 20;

    fn text() -> Vec<u8> {
        (0..LEN as u32)
            .flat_map(|n| format!("line {}\n", n.wrapping_mul(2_654_435_761)).into_bytes())
            .take(LEN)
            .collect()
    }

    fn noise(len: usize) -> Vec<u8> {
        let mut content = vec![0; len];
        octopii_testkit::Rng::new(1).fill(&mut content);
        content
    }

    #[test]
    fn time_without_a_core_is_no_cost() {
        let pause = Duration::from_millis(200);
        let (_sender, nothing) = std::sync::mpsc::channel::<()>();
        let (_, took) = measure(|| nothing.recv_timeout(pause));
        assert!(took.elapsed >= pause && took.processor < pause / 2, "{took:?}");
    }

    /// Reuses each context after a failure.
    #[test]
    fn what_shrinks_comes_back_and_what_does_not_is_left_alone() {
        let mut small = Decompressor::new().unwrap();
        let text = text();
        // The highest level is slow.
        for (level, len) in [(*LEVELS.start(), LEN), (3, LEN), (*LEVELS.end(), LEN / 16)] {
            let mut compressor = Compressor::new(level).unwrap();
            for content in [text[..len].to_vec(), vec![0; LEN], text[..5000].to_vec(), vec![7; 100]]
            {
                assert!(compressor.compress(&noise(len)).is_none());
                let frame = compressor.compress(&content).unwrap();
                assert!(frame.len() < content.len());
                assert_eq!(
                    small.decompress(std::slice::from_ref(&frame), content.len()).unwrap(),
                    content
                );
                let parts: Vec<_> = frame.chunks(700).map(Bytes::copy_from_slice).collect();
                assert!(
                    small.decompress(&parts[..parts.len() - 1], content.len()).is_none(),
                    "cut"
                );
                assert_eq!(small.decompress(&parts, content.len()).unwrap(), content);
            }
        }
        for len in 0..40 {
            // These frames save too little or nothing.
            let content = noise(len);
            assert!(Compressor::new(3).unwrap().compress(&content).is_none(), "{len}");
        }
    }

    /// Only a single, whole frame with exactly the expected content is accepted.
    #[test]
    fn what_is_not_exactly_the_block_is_not_taken() {
        let mut small = Decompressor::new().unwrap();
        let content = text();
        let frame = Compressor::new(3).unwrap().compress(&content).unwrap();
        for len in [1, LEN - 1, LEN + 1] {
            assert!(small.decompress(std::slice::from_ref(&frame), len).is_none(), "{len}");
        }
        let two = [&frame[..], &frame].concat();
        assert!(small.decompress(&[two.into()], 2 * LEN).is_none(), "two frames");
        let behind = [&frame[..], b"x"].concat();
        assert!(small.decompress(&[behind.into()], LEN).is_none());
        let skippable = [&[0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0, 1, 2, 3, 4][..], &frame].concat();
        assert!(small.decompress(&[skippable.into()], LEN).is_none());
        let skippable = [&frame[..], &[0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0, 1, 2, 3, 4]].concat();
        assert!(
            small.decompress(&[skippable.into()], LEN).is_none(),
            "whose end is something else"
        );
        for garbage in [Bytes::new(), Bytes::from_static(b"\x28\xb5\x2f\xfd"), noise(900).into()] {
            assert!(small.decompress(&[garbage], LEN).is_none());
        }
        assert_eq!(small.decompress(&[frame], LEN).unwrap(), content);
    }

    /// The header of a frame is untrusted. It can state gigabytes of content, a window
    /// of terabytes, or no size.
    #[test]
    fn a_bomb_is_refused_before_it_goes_off() {
        let mut small = Decompressor::new().unwrap();
        // A frame with 4 GiB of zeroes, in blocks with one repeated byte (RLE) of 128 KiB each.
        let rle = |last: bool| {
            let header = u32::from(last) | 1 << 1 | (128 << 10) << 3;
            [&header.to_le_bytes()[..3], &[0]].concat()
        };
        let body: Vec<u8> = (0..32 << 10).flat_map(|n| rle(n == (32 << 10) - 1)).collect();
        // Header: a single segment, with a content size of 8 bytes.
        let bomb = |told: u64| {
            [&[0x28, 0xb5, 0x2f, 0xfd, 0b1110_0000][..], &told.to_le_bytes(), &body].concat()
        };
        assert!(small.decompress(&[bomb(4 << 30).into()], LEN).is_none(), "an honest one");
        assert!(
            small.decompress(&[bomb(LEN as u64).into()], LEN).is_none(),
            "one that lies about its size"
        );
        assert!(small.decompress(&[bomb(u64::MAX).into()], LEN).is_none());
        // Header: the largest window, and no content size.
        let silent = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 0xff][..], &body].concat();
        assert!(small.decompress(&[silent.into()], LEN).is_none());
        let block: Vec<u8> = (0..8).flat_map(|n| rle(n == 7)).collect();
        let silent = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 0x50][..], &block].concat();
        assert!(
            small.decompress(&[silent.into()], LEN).is_none(),
            "right, but does not tell its size"
        );
        // The frames above are well-formed: the same encoding of 1 MiB is accepted.
        let honest =
            [&[0x28, 0xb5, 0x2f, 0xfd, 0b1110_0000][..], &(LEN as u64).to_le_bytes(), &block]
                .concat();
        assert_eq!(small.decompress(&[honest.into()], LEN).unwrap(), vec![0; LEN]);
    }

    #[test]
    fn any_flipped_byte_is_an_error_or_other_content_of_the_same_length() {
        let mut small = Decompressor::new().unwrap();
        let content = &text()[..3000];
        let frame = Compressor::new(3).unwrap().compress(content).unwrap();
        for at in 0..frame.len() {
            let mut changed = frame.to_vec();
            changed[at] ^= 0x10;
            if let Some(other) = small.decompress(&[changed.into()], content.len()) {
                assert_eq!(other.len(), content.len());
            }
        }
    }
}
