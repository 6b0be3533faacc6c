//! The sending half of a QUIC stream, with its share of the connection's windows.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::FutureExt;

use super::{ABANDONED, StreamError, code_of, lost, write_error};
use crate::connection::activity::ActivityGuard;
use crate::connection::credit::SendAccount;

/// Dropping this before [`finish`](Self::finish) resets the stream.
#[derive(Debug)]
pub(crate) struct QuicSend {
    inner: quinn::SendStream,
    done: bool,
    written: u64,
    pub(super) account: Option<SendAccount>,
    _in_use: Option<ActivityGuard>,
}

impl QuicSend {
    pub(super) fn new(
        inner: quinn::SendStream,
        account: Option<SendAccount>,
        in_use: Option<ActivityGuard>,
    ) -> Self {
        Self { inner, done: false, written: 0, account, _in_use: in_use }
    }

    pub(crate) fn id(&self) -> u64 {
        self.inner.id().into()
    }

    /// Returns the number of bytes that QUIC has taken.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Writes several buffers in order without copying them. Not cancel-safe.
    pub(crate) async fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        while data.iter().any(|part| !part.is_empty()) {
            match poll_fn(|cx| self.poll_write(cx, data)).await {
                Ok(0) => self.wait_for_room().boxed().await?,
                Ok(written) => {
                    self.written += written as u64;
                    self.account.iter_mut().for_each(|account| account.wrote(written));
                }
                Err(error) => {
                    self.discarded();
                    return Err(write_error(error));
                }
            }
        }
        Ok(())
    }

    /// Writes the start of `data` and removes it there. Returns its length, or 0 if the account has
    /// no room.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        data: &mut [Bytes],
    ) -> Poll<Result<usize, quinn::WriteError>> {
        let mut write =
            |parts: &mut [Bytes]| pin!(self.inner.write_chunks(parts)).poll(cx).map_ok(|w| w.bytes);
        let Some(account) = &self.account else { return write(data) };
        match account.room() {
            None => match write(data) {
                Poll::Pending => account.with_reserve(|| write(data)),
                written => written,
            },
            Some(0) => Poll::Ready(Ok(0)),
            Some(room) if data.iter().map(|part| part.len() as u64).sum::<u64>() <= room => {
                write(data)
            }
            Some(room) => {
                let first =
                    data.iter_mut().find(|part| !part.is_empty()).expect("data exceeds the room");
                let written =
                    ready!(write(&mut [first.slice(..room.min(first.len() as u64) as usize)]))?;
                first.advance(written);
                Poll::Ready(Ok(written))
            }
        }
    }

    /// Waits until the account of a bulk stream has room, or until writing is useless.
    async fn wait_for_room(&mut self) -> Result<(), StreamError> {
        let Some(account) = &self.account else { return Ok(()) };
        tokio::select! {
            biased;
            () = account.wait_for_room() => return Ok(()),
            _ = self.inner.stopped() => {}
        }
        Err(self.stopped().await?.map_or(StreamError::Finished, StreamError::Stopped))
    }

    fn discarded(&self) {
        if let Some(account) = &self.account {
            account.discarded();
        }
    }

    pub(crate) fn finish(&mut self) -> Result<(), StreamError> {
        self.done = true;
        self.inner.finish().map_err(|_| StreamError::Finished)
    }

    pub(crate) fn reset(&mut self, code: u32) {
        self.done = true;
        // An error means that the stream is already finished or reset.
        if self.inner.reset(code.into()).is_ok() {
            self.discarded();
        }
    }

    pub(crate) fn set_priority(&self, priority: i32) {
        // An error means that the stream is closed.
        let _ = self.inner.set_priority(priority);
    }

    /// Waits until [`stopped`](Self::stopped) has its result, without a borrow of the stream.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let stopped = self.inner.stopped();
        async move { drop(stopped.await) }
    }

    pub(crate) async fn stopped(&mut self) -> Result<Option<u32>, StreamError> {
        match self.inner.stopped().await {
            Ok(code) => Ok(code.map(code_of).inspect(|_| self.discarded())),
            Err(quinn::StoppedError::ConnectionLost(e)) => Err(lost(&e)),
            Err(quinn::StoppedError::ZeroRttRejected) => {
                Err(StreamError::ConnectionLost("0-RTT rejected".into()))
            }
        }
    }
}

impl Drop for QuicSend {
    fn drop(&mut self) {
        // quinn would finish the stream, and a truncated message would look complete.
        if !self.done {
            self.reset(ABANDONED);
        }
    }
}
