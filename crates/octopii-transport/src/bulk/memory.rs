//! Bulk connections inside one process. They pass the buffers of the sender on, without a copy or a
//! cipher.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::BulkSecret;

/// The place where both ends find their queue. Clones refer to the same place.
#[derive(Debug, Clone, Default)]
pub struct MemoryLink {
    /// The window of the sender bounds each queue.
    offered: Arc<Mutex<BTreeMap<BulkSecret, mpsc::UnboundedReceiver<Bytes>>>>,
    breaks_after: Option<usize>,
    breaks: Arc<AtomicU64>,
}

/// The receiving end of a queue.
#[derive(Debug)]
pub(super) struct MemoryReader {
    pieces: mpsc::UnboundedReceiver<Bytes>,
    /// Bytes until the connection breaks.
    left: Option<usize>,
    breaks: Arc<AtomicU64>,
}

impl MemoryLink {
    /// Returns a link whose connections each break after this number of bytes. For tests.
    pub fn breaking_after(bytes: usize) -> Self {
        Self { breaks_after: Some(bytes), ..Self::default() }
    }

    /// Returns the number of connections that have broken.
    pub fn breaks(&self) -> u64 {
        self.breaks.load(Relaxed)
    }

    pub(super) fn offer(&self, secret: BulkSecret) -> mpsc::UnboundedSender<Bytes> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut offered = self.offered.lock();
        offered.retain(|_, earlier| !earlier.is_closed());
        offered.insert(secret, receiver);
        sender
    }

    pub(super) fn claim(&self, secret: &BulkSecret) -> Option<MemoryReader> {
        let pieces = self.offered.lock().remove(secret)?;
        Some(MemoryReader { pieces, left: self.breaks_after, breaks: Arc::clone(&self.breaks) })
    }
}

impl MemoryReader {
    pub(super) async fn read(&mut self) -> Option<Bytes> {
        if self.left == Some(0) {
            self.breaks.fetch_add(1, Relaxed);
            return None;
        }
        let mut piece = self.pieces.recv().await?;
        if let Some(left) = &mut self.left {
            piece.truncate(*left);
            *left -= piece.len();
        }
        Some(piece)
    }
}
