//! Keeps bulk streams from filling the windows of a connection, which consensus and unary calls
//! need too.
//!
//! Bulk streams are messages, transfers and calls with streams. Their reader can pause for any
//! time. QUIC gives every stream the same large window, so a few unread ones would fill that of the
//! connection. The receiver therefore reports how far it has read each bulk stream, and the sender
//! limits the unread bytes:
//!
//! - Each stream has a small *floor* of its own, so it never waits for another one. All floors
//!   together are less than a quarter of the peer's window.
//! - Beyond their floors, the streams share a *pool* of half the window. A stream takes at most as
//!   much as it leaves free. The last quarter of the pool is for transfers, which carry the
//!   snapshots of consensus.
//! - A stream with a *short backlog* takes only what a short path needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::Executor;
use crate::congestion::link_shares::LinkShares;
use crate::congestion::{self, StreamSignals};

/// Offset in the report for a stream that its reader has dropped.
const DROPPED: u64 = u64::MAX;

/// Step of the reports to a peer that takes none.
const NEVER: u64 = u64::MAX;

/// Reports that can wait for the peer to read earlier ones, in addition to those of open streams.
const MAX_REPORTS: usize = 1 << 16;

/// Unread bytes that a stream with a short backlog can always have. They last from one report to
/// the next at 1 GB/s, and are fewer than the 2,048 packets from which quinn copies them again.
const MIN_BACKLOG: u64 = 2 << 20;

/// Longest round trip with a short backlog. On a longer path, a lost packet holds up several
/// windows.
const SHORT_PATH: Duration = Duration::from_millis(2);

/// Accounts of the bulk streams of one connection, in both directions.
#[derive(Debug)]
pub(crate) struct FlowCredit {
    quic: quinn::Connection,
    executor: Executor,
    streams: Arc<StreamSignals>,
    /// Bytes of large requests and messages that this node has read.
    request_bytes: AtomicU64,
    /// Total length of those that it is reading now.
    awaited_bytes: AtomicU64,
    send_window: u64,
    /// Held by each write, and exclusively while quinn's send window includes a reserve. Otherwise,
    /// a transfer on another thread could take the reserve, or another write could withdraw it.
    window_lock: RwLock<()>,
    unread: Mutex<UnreadBytes>,
    freed: Notify,
    /// Number of transfers that this node can write to.
    transfers: AtomicU64,
    /// Bytes of a stream after which this node reports again.
    step: AtomicU64,
    /// Offsets to report, by stream.
    reports: Mutex<BTreeMap<u64, u64>>,
    max_reports: usize,
    due: Notify,
}

/// Bytes that this node has written and the peer has not reported as read.
#[derive(Debug)]
struct UnreadBytes {
    streams: BTreeMap<u64, StreamOffsets>,
    /// Unlimited until the peer has stated its window.
    floor: u64,
    pool: u64,
    /// Bytes of all streams beyond their floors.
    pooled: u64,
}

#[derive(Debug, Clone, Copy)]
struct StreamOffsets {
    written: u64,
    read: u64,
}

impl StreamOffsets {
    /// A report can arrive before the writer has recorded its write.
    fn unread(self) -> u64 {
        self.written.saturating_sub(self.read)
    }

    fn beyond(self, floor: u64) -> u64 {
        self.unread().saturating_sub(floor)
    }
}

impl UnreadBytes {
    fn room(&self, id: u64, is_transfer: bool, backlog: u64) -> u64 {
        // The peer has dropped this stream, and discards its data.
        let Some(stream) = self.streams.get(&id) else { return u64::MAX };
        let own = self.floor.saturating_sub(stream.unread());
        let pool = if is_transfer { self.pool } else { self.pool - self.pool / 4 };
        let free = pool.saturating_sub(self.pooled);
        let share = free.saturating_sub(stream.beyond(self.floor)) / 2;
        own.saturating_add(share.min(backlog.saturating_sub(stream.beyond(self.floor))))
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut StreamOffsets)) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        self.pooled -= stream.beyond(self.floor);
        change(stream);
        self.pooled += stream.beyond(self.floor);
    }

    /// Returns whether the stream had a part of the pool.
    fn remove(&mut self, id: u64) -> bool {
        let pooled = self.streams.remove(&id).map_or(0, |stream| stream.beyond(self.floor));
        self.pooled -= pooled;
        pooled > 0
    }
}

/// Returns the floor of each stream to a node with this `window`. `streams` is the sum of both
/// nodes' limits.
fn floor(window: u64, streams: u64) -> u64 {
    (window / 4 / streams.max(1)).max(1)
}

/// Returns the part of the send window that every stream can use.
pub(crate) fn shared_send_window(send_window: u64) -> u64 {
    send_window - send_window / 4
}

impl FlowCredit {
    pub(crate) fn new(
        quic: quinn::Connection,
        executor: Executor,
        send_window: u64,
        streams: u32,
    ) -> Arc<Self> {
        let signals = Arc::default();
        congestion::attach(&quic, &signals);
        Arc::new(Self {
            quic,
            executor,
            streams: signals,
            request_bytes: AtomicU64::new(0),
            awaited_bytes: AtomicU64::new(0),
            send_window,
            window_lock: RwLock::new(()),
            unread: Mutex::new(UnreadBytes {
                streams: BTreeMap::new(),
                floor: u64::MAX,
                pool: 0,
                pooled: 0,
            }),
            freed: Notify::new(),
            transfers: AtomicU64::new(0),
            step: AtomicU64::new(1),
            reports: Mutex::default(),
            max_reports: MAX_REPORTS.saturating_add((streams as usize).saturating_mul(2)),
            due: Notify::new(),
        })
    }

    /// Keeps the grants of the link flowing, until the connection ends.
    pub(crate) async fn share_link(&self) {
        tokio::select! {
            _ = self.quic.closed() => {}
            () = self.streams.shares.watch_idle(|| self.attach_to_controller()) => {}
        }
    }

    /// Follows quinn to a new congestion controller.
    pub(crate) fn attach_to_controller(&self) {
        congestion::attach(&self.quic, &self.streams);
    }

    /// Starts to limit the streams to a peer with this `window`. `streams` is the sum of both
    /// nodes' limits.
    pub(crate) fn limit_sending(&self, window: u64, streams: u64) {
        let mut unread = self.unread.lock();
        unread.floor = floor(window, streams);
        unread.pool = window / 2;
        unread.pooled = unread.streams.values().map(|stream| stream.beyond(unread.floor)).sum();
    }

    /// Reports often enough for a peer that knows this node's `window`: a stream that is read
    /// completely always has a part of its floor.
    pub(crate) fn pace_reports(&self, window: u64, streams: u64) {
        self.step.store(floor(window, streams).div_ceil(2), Ordering::Relaxed);
    }

    /// Ends the reports, because the peer takes none.
    pub(crate) fn stop_reports(&self) {
        self.step.store(NEVER, Ordering::Relaxed);
        self.reports.lock().clear();
    }

    /// Waits for reports to send, and returns the offsets by stream. Cancel-safe.
    pub(crate) async fn take_reports(&self) -> BTreeMap<u64, u64> {
        self.due.notified().await;
        std::mem::take(&mut self.reports.lock())
    }

    /// Applies a report of the peer.
    pub(crate) fn reported(&self, id: u64, offset: u64) {
        if offset == DROPPED {
            self.unread.lock().remove(id);
        } else {
            self.unread.lock().update(id, |stream| stream.read = offset.max(stream.read));
        }
        self.freed.notify_waiters();
    }

    /// Closes the account of a stream that the peer no longer reads.
    pub(crate) fn release(&self, id: u64) {
        if self.unread.lock().remove(id) {
            self.freed.notify_waiters();
        }
    }

    /// Returns the unread bytes that keep the path busy: one congestion window in flight, and one
    /// that waits.
    fn short_backlog(&self) -> u64 {
        let path = self.quic.stats().path;
        if path.min_rtt <= SHORT_PATH {
            MIN_BACKLOG.max(path.cwnd.saturating_mul(2))
        } else {
            u64::MAX
        }
    }

    fn report(&self, id: u64, offset: u64) {
        let mut reports = self.reports.lock();
        reports.insert(id, offset);
        let waiting = reports.len();
        drop(reports);
        if waiting == 1 {
            self.due.notify_one();
        } else if waiting > self.max_reports {
            self.stop_reports();
            self.quic.close(0u32.into(), b"the peer does not read flow control reports");
        }
    }
}

/// Account of the sending half of a stream.
#[derive(Debug)]
pub(crate) struct SendAccount {
    credit: Arc<FlowCredit>,
    id: u64,
    written: u64,
    is_bulk: bool,
    pub(crate) is_transfer: bool,
    /// Whether calls and consensus can wait behind its bytes: those of a transfer, or on TCP.
    fills_link: bool,
    /// Whether [`FlowCredit::short_backlog`] applies.
    pub(crate) has_short_backlog: bool,
    /// Whether the stream carries reports about other streams.
    pub(crate) is_reporting: bool,
    /// Whether the stream needs no grants, and can use all of the send window. Other streams leave
    /// at least an eighth.
    pub(crate) is_urgent: bool,
}

impl SendAccount {
    pub(crate) fn new(credit: &Arc<FlowCredit>, id: quinn::StreamId) -> Self {
        Self {
            credit: Arc::clone(credit),
            id: id.into(),
            written: 0,
            is_bulk: false,
            is_transfer: false,
            fills_link: false,
            has_short_backlog: false,
            is_reporting: false,
            is_urgent: false,
        }
    }

    /// Limits the bytes from here on.
    pub(crate) fn set_bulk(&mut self) {
        self.is_bulk = true;
        let offsets = StreamOffsets { written: self.written, read: self.written };
        self.credit.unread.lock().streams.entry(self.id).or_insert(offsets);
    }

    pub(crate) fn set_transfer(&mut self) {
        self.is_transfer = true;
        self.set_fills_link();
    }

    pub(crate) fn set_fills_link(&mut self) {
        if !std::mem::replace(&mut self.fills_link, true) {
            self.credit.transfers.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn shares(&self) -> &LinkShares {
        &self.credit.streams.shares
    }

    /// Returns the number of bytes that a bulk stream can write now, and `None` for other streams.
    pub(crate) fn room(&self) -> Option<u64> {
        let backlog = if self.has_short_backlog { self.credit.short_backlog() } else { u64::MAX };
        self.is_bulk.then(|| self.credit.unread.lock().room(self.id, self.is_transfer, backlog))
    }

    /// Waits until the stream can write. Cancel-safe.
    pub(crate) async fn wait_for_room(&self) {
        loop {
            let freed = self.credit.freed.notified();
            if self.room() != Some(0) {
                return;
            }
            freed.await;
        }
    }

    /// Returns whether this node has opened the stream.
    pub(crate) fn is_own(&self, id: quinn::StreamId) -> bool {
        id.initiator() == self.credit.quic.side()
    }

    /// Waits for `time`, on any runtime. Returns false earlier if the connection or its executor
    /// ends.
    pub(crate) async fn stays_open_for(&self, time: Duration) -> bool {
        let FlowCredit { quic, executor, .. } = &*self.credit;
        let end = executor.deadline(time);
        executor.timeout(time, quic.closed()).await.is_none() && executor.now() >= end
    }

    /// Runs `write` with the part of the send window that every stream can use.
    pub(crate) fn without_reserve<T>(&self, write: impl FnOnce() -> T) -> T {
        let _shared = self.credit.window_lock.read();
        write()
    }

    /// Runs `write` with the part of the send window that the content of transfers cannot use.
    pub(crate) fn with_reserve<T>(&self, write: impl FnOnce() -> T) -> T {
        let FlowCredit { quic, send_window, window_lock, .. } = &*self.credit;
        let left_to_others = match (self.is_urgent, self.is_bulk) {
            (true, _) => 0,
            (false, false) => send_window / 8,
            (false, true) => send_window / 16 * 3,
        };
        let _exclusive = window_lock.write();
        quic.set_send_window(send_window - left_to_others);
        let written = write();
        quic.set_send_window(shared_send_window(*send_window));
        written
    }

    pub(crate) fn wrote(&mut self, bytes: usize) {
        self.written += bytes as u64;
        if self.is_bulk {
            self.credit.unread.lock().update(self.id, |stream| stream.written = self.written);
        }
        if self.is_urgent {
            self.shares().wrote_urgent(bytes as u64);
        } else {
            self.shares().wrote();
        }
    }

    /// Tells the congestion controller of a write that can wait behind bulk data.
    pub(crate) fn note_write(&self, is_small_calls: bool) {
        if self.fills_link || self.is_reporting {
            return;
        }
        let is_small_calls = is_small_calls && !self.is_urgent;
        let has_transfers = self.credit.transfers.load(Ordering::Relaxed) > 0;
        if has_transfers || is_small_calls {
            self.credit.streams.writes.count(is_small_calls);
        }
    }

    /// Records that the peer discards the unread bytes, because the stream was reset or stopped.
    pub(crate) fn discarded(&self) {
        if self.is_bulk {
            self.credit.release(self.id);
        }
        if self.is_urgent {
            self.shares().discarded_urgent();
        }
    }
}

impl Drop for SendAccount {
    fn drop(&mut self) {
        if self.fills_link {
            self.credit.transfers.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.is_bulk {
            return;
        }
        // A finished stream keeps its part of the pool until the peer has read or dropped it.
        let mut unread = self.credit.unread.lock();
        if unread.streams.get(&self.id).is_some_and(|stream| stream.beyond(unread.floor) == 0) {
            unread.remove(self.id);
        }
    }
}

/// Account of the receiving half of a stream.
#[derive(Debug)]
pub(crate) struct RecvAccount {
    credit: Arc<FlowCredit>,
    id: u64,
    read: u64,
    reported: u64,
    is_bulk: bool,
    /// Length of the large request or message that the stream is reading, or 0.
    request_len: u64,
}

impl RecvAccount {
    pub(crate) fn new(credit: &Arc<FlowCredit>, id: quinn::StreamId) -> Self {
        Self {
            credit: Arc::clone(credit),
            id: id.into(),
            read: 0,
            reported: 0,
            is_bulk: false,
            request_len: 0,
        }
    }

    /// Returns the bytes of large requests and messages that all streams of the connection have
    /// read.
    pub(crate) fn request_bytes(&self) -> u64 {
        self.credit.request_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total length of those that they are reading now.
    pub(crate) fn awaited_bytes(&self) -> u64 {
        self.credit.awaited_bytes.load(Ordering::Relaxed)
    }

    /// Records the length of the large request or message that follows, or 0 after its end.
    pub(crate) fn set_request_len(&mut self, len: u64) {
        let before = std::mem::replace(&mut self.request_len, len);
        if len != before {
            self.credit.awaited_bytes.fetch_add(len.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Starts the reports.
    pub(crate) fn set_bulk(&mut self) {
        self.is_bulk = true;
        self.read(0);
    }

    pub(crate) fn read(&mut self, bytes: usize) {
        self.read += bytes as u64;
        if self.request_len > 0 {
            self.credit.request_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if self.is_bulk && self.read - self.reported >= self.credit.step.load(Ordering::Relaxed) {
            self.reported = self.read;
            self.credit.report(self.id, self.read);
        }
    }
}

impl Drop for RecvAccount {
    fn drop(&mut self) {
        self.set_request_len(0);
        if self.is_bulk && self.credit.step.load(Ordering::Relaxed) != NEVER {
            self.credit.report(self.id, DROPPED);
        }
    }
}
