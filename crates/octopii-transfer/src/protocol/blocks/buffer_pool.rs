//! Pool of block buffers. A new buffer for every block would cost new page faults each time.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

/// Alignment in memory of data that is written without the page cache.
pub(crate) const ALIGNMENT: usize = 4096;

/// The free buffers.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    free: Mutex<Vec<Vec<u8>>>,
}

/// Maximum number of free buffers. The pool frees the memory of others.
const KEPT: usize = 16;

/// A buffer that returns to its pool when it is dropped, also after [`freeze`](Self::freeze).
#[derive(Debug)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    home: Arc<Buffers>,
}

impl Buffers {
    /// Returns a buffer of `len` bytes. Its content is arbitrary.
    pub(crate) fn take(self: &Arc<Self>, len: usize) -> Buffer {
        let mut bytes = self.free.lock().pop().unwrap_or_default();
        if bytes.capacity() < len {
            // New memory is zero already, and the old content need not be copied.
            bytes = vec![0; len];
        }
        bytes.resize(len, 0);
        Buffer { bytes, home: Arc::clone(self) }
    }
}

impl Buffer {
    /// Returns the bytes, for a caller that appends to them.
    pub(crate) fn as_mut_vec(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Converts the buffer to [`Bytes`]. It returns to the pool when the last clone is dropped.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        let mut free = self.home.free.lock();
        if free.len() < KEPT {
            free.push(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_comes_back_when_nobody_reads_it_any_more() {
        let buffers = Arc::new(Buffers::default());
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
        drop((0..2 * KEPT).map(|_| buffers.take(1)).collect::<Vec<_>>());
        assert_eq!(buffers.free.lock().len(), KEPT);
    }
}
