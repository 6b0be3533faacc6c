//! The sending half of a QUIC stream, with its share of the connection's windows and of its link.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::{ABANDONED, StreamError, code_of, lost, write_error};
use crate::congestion::link_shares::{Grant, SMALL_WRITE, WriteSize, WriteTurn};
use crate::connection::activity::ActivityGuard;
use crate::connection::credit::SendAccount;

/// Number of quinn's priorities on each side of the application's 0. The large writes have them, in
/// their order: those of consensus above, and the others below. Small writes have quinn's default,
/// so most streams need no change.
const LARGE_PRIORITIES: u32 = 1 << 20;

/// Interval at which a waiting write checks whether the peer has stopped its stream.
const STOP_CHECK: Duration = Duration::from_secs(1);

/// Dropping this before [`finish`](Self::finish) resets the stream.
#[derive(Debug)]
pub(crate) struct QuicSend {
    inner: quinn::SendStream,
    done: bool,
    written: u64,
    /// The class of the latest write.
    class: WriteClass,
    turn: WriteTurn,
    /// Whether the priority stays as it was set, instead of following the class. Such a stream needs
    /// no grants.
    has_fixed_priority: AtomicBool,
    pub(super) link_wait: LinkWait,
    pub(super) account: Option<SendAccount>,
    _in_use: Option<ActivityGuard>,
}

/// The last wait for a grant in the latest write.
#[derive(Debug, Clone, Copy)]
pub(super) enum LinkWait {
    None,
    Unfinished,
    Finished,
}

/// How a write shares the link; see [`link_shares`](crate::congestion::link_shares).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteClass {
    Urgent(WriteSize),
    Granted(WriteSize),
    TransferContent,
}

impl QuicSend {
    pub(super) fn new(
        inner: quinn::SendStream,
        account: Option<SendAccount>,
        in_use: Option<ActivityGuard>,
    ) -> Self {
        Self {
            inner,
            done: false,
            written: 0,
            class: WriteClass::Granted(WriteSize::Small),
            turn: WriteTurn::default(),
            has_fixed_priority: AtomicBool::new(false),
            link_wait: LinkWait::None,
            account,
            _in_use: in_use,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.inner.id().into()
    }

    /// Returns the number of bytes that QUIC has taken.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Writes several buffers in order without copying them. A dropped call leaves the unwritten
    /// bytes in `data`.
    pub(crate) async fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<(), StreamError> {
        self.write(data, false).await
    }

    /// Like [`write_chunks`](Self::write_chunks). A batch of small calls is a small write at any
    /// length.
    pub(super) async fn write(
        &mut self,
        data: &mut [Bytes],
        is_small_calls: bool,
    ) -> Result<(), StreamError> {
        self.classify(is_small_calls || total_len(data) <= SMALL_WRITE as u64);
        if let Some(account) = &self.account {
            account.note_write(is_small_calls);
        }

        self.turn.begin_write();
        while let left @ 1.. = total_len(data) {
            let room = self.room();
            if room == 0 {
                self.wait_for_room().boxed().await?;
                continue;
            }
            let wanted = left.min(room);
            let allowed = match self.request_grant(wanted) {
                Grant::Now(len) => len,
                Grant::Later(grant) => {
                    let turn = self.wait_for_turn(grant).boxed().await?;
                    self.turn.begin(turn, wanted)
                }
            };
            self.keep_order();
            self.write_granted(data, allowed).await?;
        }
        Ok(())
    }

    /// Sets the class for the next write. A priority applies to all unsent bytes of a stream, so
    /// that of a transfer never rises again.
    fn classify(&mut self, is_small: bool) {
        self.link_wait = LinkWait::None;
        let Some(account) = &self.account else { return };
        let size = if is_small { WriteSize::Small } else { WriteSize::Large };
        let class = match self.class {
            _ if account.is_urgent => WriteClass::Urgent(size),
            WriteClass::TransferContent => WriteClass::TransferContent,
            _ if account.is_transfer && !is_small => WriteClass::TransferContent,
            _ => WriteClass::Granted(size),
        };
        if std::mem::replace(&mut self.class, class) == class {
            return;
        }
        match class {
            WriteClass::Urgent(WriteSize::Small) => self.prioritize(quic_priority(1)),
            // A member can use an entry only after all earlier ones.
            WriteClass::Urgent(WriteSize::Large) => {
                self.prioritize(LARGE_PRIORITIES as i32 - next_position(account));
            }
            WriteClass::Granted(WriteSize::Small) => self.prioritize(0),
            WriteClass::Granted(WriteSize::Large) => {}
            WriteClass::TransferContent => self.prioritize(quic_priority(-1)),
        }
    }

    /// Puts a large write behind the earlier ones. In turns, all requests would arrive together, so
    /// that the two directions of the link would never be busy at once.
    fn keep_order(&self) {
        if let Some(account) = &self.account
            && self.class == WriteClass::Granted(WriteSize::Large)
        {
            self.prioritize(-1 - next_position(account));
        }
    }

    fn prioritize(&self, priority: i32) {
        if !self.has_fixed_priority.load(Relaxed) {
            // An error means that the stream is closed.
            let _ = self.inner.set_priority(priority);
        }
    }

    fn request_grant(&mut self, len: u64) -> Grant {
        match (&self.account, self.class) {
            (Some(account), WriteClass::Granted(size))
                if !self.has_fixed_priority.load(Relaxed) =>
            {
                account.shares().request(size, len, &mut self.turn)
            }
            _ => Grant::Now(len),
        }
    }

    /// Returns the number of bytes that the peer may leave unread.
    fn room(&self) -> u64 {
        self.account.as_ref().and_then(SendAccount::room).unwrap_or(u64::MAX)
    }

    /// Writes at most `granted` bytes from the start of `data`, and removes them there.
    async fn write_granted(&mut self, data: &mut [Bytes], granted: u64) -> Result<(), StreamError> {
        let mut left = granted;
        while left > 0 {
            let written = poll_fn(|cx| self.poll_write(cx, data, left)).await;
            let written = written.inspect_err(|_| self.discarded()).map_err(write_error)?;
            if written == 0 {
                break;
            }
            self.written += written as u64;
            self.account.iter_mut().for_each(|account| account.wrote(written));
            left -= written as u64;
        }
        Ok(())
    }

    /// Makes one write of at most `max` bytes. Returns their number, or 0 if other streams have
    /// taken the room meanwhile.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        data: &mut [Bytes],
        max: u64,
    ) -> Poll<Result<usize, quinn::WriteError>> {
        let max = max.min(self.room());
        if max == 0 {
            return Poll::Ready(Ok(0));
        }

        let mut write =
            |parts: &mut [Bytes]| pin!(self.inner.write_chunks(parts)).poll(cx).map_ok(|w| w.bytes);
        let has_reserve = self.class != WriteClass::TransferContent;
        let mut write = |parts: &mut [Bytes]| {
            let Some(account) = &self.account else { return write(parts) };
            match account.without_reserve(|| write(parts)) {
                Poll::Pending if has_reserve => account.with_reserve(|| write(parts)),
                written => written,
            }
        };
        if total_len(data) <= max {
            return write(data);
        }

        let first = data.iter_mut().find(|part| !part.is_empty()).expect("data exceeds the limit");
        let written = ready!(write(&mut [first.slice(..max.min(first.len() as u64) as usize)]))?;
        first.advance(written);
        Poll::Ready(Ok(written))
    }

    /// Waits until the account of a bulk stream has room, or until writing is useless.
    async fn wait_for_room(&mut self) -> Result<(), StreamError> {
        let Some(account) = &self.account else { return Ok(()) };
        tokio::select! {
            biased;
            () = account.wait_for_room() => return Ok(()),
            () = until_useless(&mut self.inner, account) => {}
        }
        Err(self.reason_of_end().await)
    }

    /// Waits until the link has room, or until writing is useless.
    async fn wait_for_turn(&mut self, grant: oneshot::Receiver<u64>) -> Result<u64, StreamError> {
        let account = self.account.as_ref().expect("the account has made the request");
        self.link_wait = LinkWait::Unfinished;
        let granted = tokio::select! {
            biased;
            Ok(len) = grant => Some(len),
            () = until_useless(&mut self.inner, account) => None,
        };
        self.link_wait = LinkWait::Finished;
        match granted {
            Some(len) => Ok(len),
            None => Err(self.reason_of_end().await),
        }
    }

    async fn reason_of_end(&mut self) -> StreamError {
        match self.stopped().await {
            Ok(code) => code.map_or(StreamError::Finished, StreamError::Stopped),
            Err(error) => error,
        }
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
        self.has_fixed_priority.store(true, Relaxed);
        // An error means that the stream is closed.
        let _ = self.inner.set_priority(quic_priority(priority));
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

/// Waits until the peer has stopped the stream, or the connection is lost.
///
/// quinn's `stopped` allocates an entry that only the peer's stop, a delivered end or the close of
/// the connection frees. A cancelled call resets the stream that it has opened, and would leave
/// that entry behind. Such a stream therefore checks for a stop with an empty write.
async fn until_useless(stream: &mut quinn::SendStream, account: &SendAccount) {
    if !account.is_own(stream.id()) {
        return drop(stream.stopped().await);
    }
    while account.stays_open_for(STOP_CHECK).await {
        // While the window is full, quinn does not look for a stop.
        if let Some(Err(_)) = account.with_reserve(|| stream.write(&[]).now_or_never()) {
            return;
        }
    }
}

/// Returns quinn's priority for one of the application.
fn quic_priority(priority: i32) -> i32 {
    priority.saturating_add(priority.signum() * LARGE_PRIORITIES as i32)
}

fn next_position(account: &SendAccount) -> i32 {
    (account.shares().next_position() % LARGE_PRIORITIES) as i32
}

fn total_len(data: &[Bytes]) -> u64 {
    data.iter().map(|part| part.len() as u64).sum()
}

impl Drop for QuicSend {
    fn drop(&mut self) {
        // quinn would finish the stream, and a truncated message would look complete.
        if !self.done {
            self.reset(ABANDONED);
        }
    }
}
