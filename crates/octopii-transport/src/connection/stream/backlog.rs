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
}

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
        for part in data {
            while !part.is_empty() {
                let pieces = self.pieces.as_ref().ok_or(StreamError::Finished)?;
                let Ok(place) = pieces.reserve().await else {
                    return Err(self
                        .stopped()
                        .await?
                        .map_or(StreamError::Finished, StreamError::Stopped));
                };
                let piece = part.split_to(part.len().min(PIECE));
                place.send(if piece.len() < COPIED {
                    Bytes::copy_from_slice(&piece)
                } else {
                    piece
                });
            }
        }
        Ok(())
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
