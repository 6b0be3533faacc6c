//! The queue between a [`SendStream`](super::SendStream) and the task that has taken it over.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use octopii_macros::compile_once;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::{ABANDONED, StreamError};

/// Maximum length of a piece in bytes, and the number of pieces that can wait.
pub(crate) const PIECE: usize = 256 << 10;
const QUEUE: usize = 6;

/// Shorter pieces are copied. Until the peer confirms it, a page of a sparse file would keep its
/// whole block in memory.
const COPIED: usize = PIECE / 2;

/// The result of [`SendStream::stopped`](super::SendStream::stopped).
pub(crate) type StoppedResult = Result<Option<u32>, StreamError>;

/// The side of the application. Dropping it before [`finish`](Self::finish) resets the stream.
#[derive(Debug)]
pub(super) struct BacklogWriter {
    /// `None` after the stream was finished or reset.
    pieces: Option<mpsc::Sender<Bytes>>,
    controls: Arc<Mutex<StreamControls>>,
    reset: Option<oneshot::Sender<u32>>,
    outcome: watch::Receiver<Option<StoppedResult>>,
}

#[derive(Debug, Default)]
struct StreamControls {
    is_finished: bool,
    priority: Option<i32>,
    is_on_detour: bool,
}

/// Shows which path a stream takes, after a task has taken it over.
#[derive(Debug)]
pub struct DetourStatus(Arc<Mutex<StreamControls>>);

/// The bytes that the task has yet to send.
#[derive(Debug)]
pub(crate) struct SendBacklog {
    /// Pieces that a bulk connection has lost. They come first.
    returned: VecDeque<Bytes>,
    pieces: mpsc::Receiver<Bytes>,
    controls: Arc<Mutex<StreamControls>>,
    offset: u64,
}

/// The application, as the task sees it.
#[derive(Debug)]
pub(crate) struct BacklogChannels {
    /// Gets the code with which the application resets the stream.
    pub(crate) reset: oneshot::Receiver<u32>,
    pub(crate) outcome: watch::Sender<Option<StoppedResult>>,
}

/// Returns the queue for a stream that has sent `offset` bytes.
pub(super) fn channel(offset: u64) -> (BacklogWriter, SendBacklog, BacklogChannels) {
    let (pieces_tx, pieces_rx) = mpsc::channel(QUEUE);
    let (reset_tx, reset_rx) = oneshot::channel();
    let (outcome_tx, outcome_rx) = watch::channel(None);
    let controls = Arc::default();
    let writer = BacklogWriter {
        pieces: Some(pieces_tx),
        controls: Arc::clone(&controls),
        reset: Some(reset_tx),
        outcome: outcome_rx,
    };
    let backlog = SendBacklog { returned: VecDeque::new(), pieces: pieces_rx, controls, offset };
    (writer, backlog, BacklogChannels { reset: reset_rx, outcome: outcome_tx })
}

impl BacklogWriter {
    #[compile_once]
    pub(super) async fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        while let Some(first) = data.iter().position(|part| !part.is_empty()) {
            let pieces = self.pieces.as_ref().ok_or(StreamError::Finished)?;
            let Ok(place) = pieces.reserve().await else {
                return Err(self
                    .stopped()
                    .await?
                    .map_or(StreamError::Finished, StreamError::Stopped));
            };
            place.send(take_piece(&mut data[first..]));
        }
        Ok(())
    }

    pub(super) fn detour_status(&self) -> DetourStatus {
        DetourStatus(Arc::clone(&self.controls))
    }

    pub(super) fn finish(&mut self) -> Result<(), StreamError> {
        let pieces = self.pieces.take().ok_or(StreamError::Finished)?;
        self.controls.lock().is_finished = true;
        drop(pieces);
        Ok(())
    }

    pub(super) fn reset(&mut self, code: u32) {
        self.pieces = None;
        if let Some(reset) = self.reset.take() {
            // An error means that the stream has ended.
            let _ = reset.send(code);
        }
    }

    pub(super) fn set_priority(&self, priority: i32) {
        self.controls.lock().priority = Some(priority);
    }

    pub(super) async fn stopped(&self) -> StoppedResult {
        let mut outcome = self.outcome.clone();
        let known = outcome.wait_for(Option::is_some).await.ok().and_then(|known| known.clone());
        known.unwrap_or_else(|| {
            Err(StreamError::ConnectionLost("the runtime has shut down".to_owned()))
        })
    }
}

/// Removes the next piece from `data`. Short parts share one, so that they leave in one write.
fn take_piece(data: &mut [Bytes]) -> Bytes {
    if data[0].len() >= COPIED {
        return data[0].split_to(data[0].len().min(PIECE));
    }

    let mut len = 0;
    let fits = |part: &&Bytes| {
        let fits = part.len() < COPIED && len + part.len() <= PIECE;
        len += if fits { part.len() } else { 0 };
        fits
    };
    let count = data.iter().take_while(fits).count();
    let mut piece = Vec::with_capacity(len);
    for part in &mut data[..count] {
        piece.extend_from_slice(&std::mem::take(part));
    }
    piece.into()
}

impl DetourStatus {
    /// Returns whether the next bytes of the stream would take a bulk connection.
    pub fn is_on_detour(&self) -> bool {
        self.0.lock().is_on_detour
    }
}

impl Drop for BacklogWriter {
    fn drop(&mut self) {
        if self.pieces.is_some() {
            self.reset(ABANDONED);
        }
    }
}

impl SendBacklog {
    /// Returns the next piece, or `None` at the end of a finished stream. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        if let Some(piece) = self.try_next() {
            return Some(piece);
        }
        let piece = self.pieces.recv().await;
        let is_finished = self.controls.lock().is_finished;
        match &piece {
            Some(piece) => self.offset += piece.len() as u64,
            None if is_finished => {}
            // A reset follows. An end would make the truncated stream look complete.
            None => pending().await,
        }
        piece
    }

    /// Returns the next piece if one waits.
    pub(crate) fn try_next(&mut self) -> Option<Bytes> {
        let piece = self.returned.pop_front().or_else(|| self.pieces.try_recv().ok())?;
        self.offset += piece.len() as u64;
        Some(piece)
    }

    /// Takes back the latest pieces, so that they are sent again.
    pub(crate) fn put_back(&mut self, pieces: VecDeque<Bytes>) {
        for piece in pieces.into_iter().rev() {
            self.offset -= piece.len() as u64;
            self.returned.push_front(piece);
        }
    }

    /// Returns the offset of the next piece in the stream.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    pub(crate) fn set_on_detour(&self, is_on_detour: bool) {
        self.controls.lock().is_on_detour = is_on_detour;
    }

    /// Returns the priority that the application has set since the last call.
    pub(crate) fn take_priority(&self) -> Option<i32> {
        self.controls.lock().priority.take()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn only_a_finished_stream_has_an_end() {
        let mut cx = Context::from_waker(Waker::noop());
        let (mut writer, mut backlog, _owner) = channel(0);
        writer.reset(7);
        assert_eq!(pin!(backlog.next()).poll(&mut cx), Poll::Pending);

        let (mut writer, mut backlog, _owner) = channel(0);
        writer.finish().unwrap();
        assert_eq!(pin!(backlog.next()).poll(&mut cx), Poll::Ready(None));
    }
}
