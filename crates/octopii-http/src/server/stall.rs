//! The socket of a connection: counts its bytes, and ends it if the client does not read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use octopii::metrics::Monitor;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// Time for which a write can make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval of the attempts to write to a socket that is not ready.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// A stream whose writes fail after [`STALL_TIMEOUT`].
pub(super) struct StallLimitedStream {
    stream: TcpStream,
    monitor: Arc<Monitor>,
    /// Start of the stall, and the timer for the next attempt.
    stalled: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl StallLimitedStream {
    pub(super) fn new(stream: TcpStream, monitor: Arc<Monitor>) -> Self {
        Self { stream, monitor, stalled: None }
    }

    /// Linux reports a socket as ready only when a third of its buffer is free, which can take a
    /// slow reader minutes. A write succeeds as soon as there is any room.
    fn poll_retry(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (since, retry) =
            self.stalled.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(RETRY_PERIOD))));
        loop {
            ready!(retry.as_mut().poll(cx));
            match SockRef::from(&self.stream).send_vectored(bufs) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => retry.set(sleep(RETRY_PERIOD)),
                written => return Poll::Ready(written),
            }
            if since.elapsed() >= STALL_TIMEOUT {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the HTTP client has stopped reading the response",
                )));
            }
        }
    }
}

impl AsyncRead for StallLimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.monitor.traffic.http[1].fetch_add((buf.filled().len() - before) as u64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StallLimitedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match Pin::new(&mut self.stream).poll_write_vectored(cx, bufs) {
            Poll::Ready(written) => written,
            Poll::Pending => ready!(self.poll_retry(cx, bufs)),
        };
        self.stalled = None;
        self.monitor.traffic.http[0].fetch_add(*written.as_ref().unwrap_or(&0) as u64, Relaxed);
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_stops_reading_is_cut_off() {
        let (listener, socket) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpSocket::new_v4().unwrap());
        socket.set_recv_buffer_size(32 << 10).unwrap();
        let mut client =
            socket.connect(listener.local_addr().unwrap()).await.unwrap().into_std().unwrap();
        // The paused clock would jump while an asynchronous read waits for the kernel.
        client.set_nonblocking(false).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (mut server, content) = (
            StallLimitedStream::new(listener.accept().await.unwrap().0, Arc::new(Monitor::new(1))),
            vec![0; 64 << 20],
        );
        let mut writing = std::pin::pin!(server.write_all(&content));
        for second in 0..70 {
            let ended = tokio::time::timeout(Duration::from_secs(1), &mut writing).await;
            assert!(ended.is_err(), "after {second} s: {ended:?}");
            client.read_exact(&mut [0; 16 << 10]).unwrap();
        }
        assert_eq!(writing.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
