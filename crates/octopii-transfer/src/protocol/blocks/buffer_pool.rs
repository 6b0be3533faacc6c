//! Pool of block buffers. A new buffer for every block would cost new page faults each time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

/// Alignment in memory of data that is written without the page cache.
pub(crate) const ALIGNMENT: usize = 4096;

/// The free buffers.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    free: Mutex<Vec<Vec<u8>>>,
    in_use: AtomicUsize,
}

/// Maximum number of free buffers in an idle pool. It keeps one more for each buffer in use,
/// because a search for differences returns dozens at once, and then takes as many.
const KEPT: usize = 16;

/// A buffer that returns to its pool when it is dropped, also after [`freeze`](Self::freeze).
#[derive(Debug)]
pub(crate) struct PooledBuffer {
    bytes: Vec<u8>,
    /// Number of bytes before the content, for its alignment.
    start: usize,
    home: Arc<BufferPool>,
}

impl BufferPool {
    /// Returns a buffer of `len` bytes. Its content is arbitrary.
    pub(crate) fn take(self: &Arc<Self>, len: usize) -> PooledBuffer {
        let mut bytes = self.free.lock().pop().unwrap_or_default();
        if bytes.capacity() < len {
            // New memory is zero already, and the old content need not be copied.
            bytes = vec![0; len];
        }
        bytes.resize(len, 0);
        self.in_use.fetch_add(1, Relaxed);
        PooledBuffer { bytes, start: 0, home: Arc::clone(self) }
    }

    /// Returns such a buffer for a received block, which the disk can then take without a copy.
    pub(crate) fn take_aligned(self: &Arc<Self>, len: usize) -> PooledBuffer {
        let mut buffer = self.take(len + ALIGNMENT);
        buffer.start = buffer.bytes.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
        buffer.bytes.truncate(buffer.start + len);
        buffer
    }
}

impl PooledBuffer {
    /// Returns the bytes of a buffer from [`BufferPool::take`], for a caller that appends to them.
    pub(crate) fn as_mut_vec(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }

    /// Converts the buffer to [`Bytes`]. It returns to the pool when the last clone is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl AsMut<[u8]> for PooledBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.as_mut_slice()
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        let mut free = self.home.free.lock();
        free.push(bytes);
        free.truncate(KEPT + self.home.in_use.fetch_sub(1, Relaxed) - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_when_nobody_reads_it_any_more() {
        let buffers = Arc::new(BufferPool::default());
        let mut buffer = buffers.take(5);
        buffer.as_mut_slice().copy_from_slice(b"hello");
        let at = buffer.as_ref().as_ptr();
        let bytes = buffer.freeze();
        let part = bytes.slice(1..3);
        drop(bytes);
        assert_eq!(&part[..], b"el");
        assert_ne!(buffers.take(3).as_ref().as_ptr(), at, "still read");
        drop(part);
        // The pool returns the latest free buffer first.
        assert_eq!(buffers.take(5).as_ref().as_ptr(), at);
        let mut taken: Vec<_> = (0..3 * KEPT).map(|_| buffers.take(1)).collect();
        taken.truncate(KEPT);
        assert_eq!(buffers.free.lock().len(), 2 * KEPT);
        drop(taken);
        assert_eq!(buffers.free.lock().len(), KEPT);
    }

    #[test]
    fn aligned_buffers_keep_their_length_and_content() {
        let buffers = Arc::new(BufferPool::default());
        for len in [1, 5_000, 3, 1 << 20, ALIGNMENT] {
            let mut buffer = buffers.take_aligned(len);
            buffer.as_mut_slice().fill(len as u8 | 1);
            let bytes = buffer.freeze();
            assert!(
                bytes.as_ptr().addr().is_multiple_of(ALIGNMENT)
                    && bytes == vec![len as u8 | 1; len]
            );
        }
    }
}
