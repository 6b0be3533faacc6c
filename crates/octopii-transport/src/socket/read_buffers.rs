//! Reuses the buffers of a reader that hands out parts of them. A new buffer would cost a page
//! fault for each page.

use std::collections::VecDeque;

use bytes::BytesMut;

/// Maximum number of buffers that wait for their parts to be dropped.
const MAX_SPENT: usize = 8;

/// Earlier buffers of one reader, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffers {
    spent: VecDeque<BytesMut>,
}

impl ReadBuffers {
    /// Makes room in `buffer` for a read of up to about `size` bytes. Its content stays.
    pub(crate) fn make_room(&mut self, buffer: &mut BytesMut, size: usize) {
        if buffer.try_reclaim(size / 2) {
            return;
        }
        let needed = buffer.len() + size / 2;
        if needed > size {
            // A long frame arrives in short reads. Its buffer grows by doubling, and the outgrown
            // ones are not kept.
            return buffer.reserve(size);
        }
        let free = self.spent.iter_mut().position(|spent| spent.try_reclaim(needed));
        let reused = free.and_then(|index| self.spent.remove(index));
        let mut next = reused.unwrap_or_else(|| BytesMut::with_capacity(size));
        next.extend_from_slice(buffer);
        buffer.clear();
        if self.spent.len() == MAX_SPENT {
            self.spent.pop_front();
        }
        self.spent.push_back(std::mem::replace(buffer, next));
    }

    /// Frees the oldest buffer. A reader that has become quiet thus returns its memory step by
    /// step.
    pub(crate) fn shrink(&mut self) {
        self.spent.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_when_its_parts_are_dropped() {
        let mut buffers = ReadBuffers::default();
        let mut buffer = BytesMut::new();
        let mut read = |byte| {
            buffers.make_room(&mut buffer, 1000);
            buffer.resize(1000, byte);
            buffer.split_to(990).freeze()
        };
        let first = read(1);
        let second = read(2);
        assert_eq!(first, vec![1; 990]);
        assert_eq!(second[9..11], [1, 2], "the unread rest comes first");
        let address = first.as_ptr();
        drop(first);
        assert_eq!(read(3).as_ptr(), address);
    }
}
