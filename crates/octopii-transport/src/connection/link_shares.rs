//! Divides the link of a connection between calls and transfers.
//!
//! quinn's priorities are strict, so busy calls alone would starve a transfer. Each write of a call
//! therefore needs a *grant*, which follows from the bytes that the connection has sent:
//!
//! | writes | priority in quinn | most of a full link |
//! |---|---|---|
//! | consensus | first | all |
//! | small ones, also those of transfers | second | 1/2 |
//! | large ones of calls and messages | third, in order | 2/3, together with the small ones |
//! | the content of transfers | last | all |
//!
//! Each limit is a leaky bucket. Both are emptied whenever quinn has nothing more to send, so they
//! cost nothing while no other stream wants the link. They also keep quinn's backlog of calls
//! short, which a new transfer would have to wait for.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

/// Longest write that counts as small, in bytes. That is a call of 4 KiB with its metadata.
pub(crate) const SMALL_WRITE: usize = 8 << 10;

/// Least size of a grant. Otherwise, a grant has one congestion window, and a bucket holds two.
const MIN_GRANT: u64 = SMALL_WRITE as u64;

/// Interval at which a connection with waiting writes checks whether it is idle.
const IDLE_CHECK: Duration = Duration::from_millis(25);

/// The writes that need a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteSize {
    Small,
    Large,
}

/// The grants of one connection. Its congestion controller reports what the link has carried.
#[derive(Debug, Default)]
pub(crate) struct LinkShares {
    state: Mutex<ShareState>,
    /// Whether an acknowledgement will come, and show whether the link has room.
    expects_ack: AtomicBool,
    has_waiters: Notify,
    /// Number of large writes so far. It wraps around.
    positions: AtomicU32,
}

#[derive(Debug, Default)]
struct ShareState {
    window: u64,
    /// Bytes of consensus that have not been sent. They pass all others, and earn no grants.
    unsent_urgent: u64,
    /// Levels of the buckets in bytes: one for the small writes, and one for both sizes.
    small_level: u64,
    total_level: u64,
    small: GrantQueue,
    large: GrantQueue,
    has_sent: bool,
    /// Number of writes that have had to wait.
    tickets: u64,
}

/// Writes that wait for a grant.
#[derive(Debug, Default)]
struct GrantQueue {
    waiters: VecDeque<GrantRequest>,
    is_turn_of_oldest: bool,
}

#[derive(Debug)]
struct GrantRequest {
    ticket: u64,
    len: u64,
    granted: oneshot::Sender<u64>,
}

/// The age of a write that needs several grants.
#[derive(Debug, Default)]
pub(crate) struct WriteTicket(Option<u64>);

/// The answer to a request for a grant.
pub(crate) enum Grant {
    /// The number of bytes that the stream may write.
    Now(u64),
    /// Yields that number. A write that is not polled holds up no other one.
    Later(oneshot::Receiver<u64>),
}

impl LinkShares {
    /// Requests a grant for some of the next `len` bytes of a write.
    pub(crate) fn request(&self, size: WriteSize, len: u64, ticket: &mut WriteTicket) -> Grant {
        let mut state = self.state.lock();
        if state.queue(size).waiters.is_empty() && state.has_room(size) {
            return Grant::Now(state.charge(size, len));
        }

        state.tickets += 1;
        let ticket = *ticket.0.get_or_insert(state.tickets);
        let (granted, grant) = oneshot::channel();
        let waiters = &mut state.queue(size).waiters;
        // During an outage, the requests of cancelled calls would add up.
        if waiters.len() == waiters.capacity() {
            waiters.retain(|request| !request.granted.is_closed());
        }
        waiters.push_back(GrantRequest { ticket, len, granted });
        self.has_waiters.notify_one();
        Grant::Later(grant)
    }

    /// Returns the position of a large write among those that quinn has got.
    pub(crate) fn next_position(&self) -> u32 {
        self.positions.fetch_add(1, Relaxed)
    }

    /// Records that a stream has used its grant.
    pub(crate) fn wrote(&self) {
        self.expects_ack.store(true, Relaxed);
    }

    /// Records a write of consensus, which needs no grant.
    pub(crate) fn wrote_urgent(&self, len: u64) {
        self.state.lock().unsent_urgent += len;
    }

    pub(crate) fn set_window(&self, window: u64) {
        self.state.lock().window = window;
    }

    /// Records that the connection has sent `len` bytes.
    pub(crate) fn sent(&self, len: u64) {
        let mut state = self.state.lock();
        let urgent = state.unsent_urgent.min(len);
        let shared = len - urgent;
        state.unsent_urgent -= urgent;
        state.small_level = state.small_level.saturating_sub(shared / 2);
        state.total_level = state.total_level.saturating_sub(shared * 2 / 3);
        state.has_sent = true;
        state.grant();
    }

    /// Records acknowledgements, and the congestion `window` after them.
    pub(crate) fn acknowledged(&self, window: u64, in_flight: u64, is_app_limited: bool) {
        self.expects_ack.store(in_flight > 0, Relaxed);
        let mut state = self.state.lock();
        state.window = window;
        if is_app_limited {
            state.empty_buckets();
        }
        state.grant();
    }

    /// Empties the buckets of an idle connection that gets no acknowledgement to say so. That
    /// happens if grants stay unused, because their calls are cancelled or lack credit. Never
    /// returns.
    pub(crate) async fn watch_idle(&self) {
        loop {
            self.has_waiters.notified().await;
            while self.begin_idle_check() {
                sleep(IDLE_CHECK).await;
                let mut state = self.state.lock();
                if !state.has_sent && !self.expects_ack.load(Relaxed) {
                    state.empty_buckets();
                    state.grant();
                }
            }
        }
    }

    /// Returns false if no write waits.
    fn begin_idle_check(&self) -> bool {
        let mut state = self.state.lock();
        state.has_sent = false;
        !state.small.waiters.is_empty() || !state.large.waiters.is_empty()
    }
}

impl ShareState {
    fn queue(&mut self, size: WriteSize) -> &mut GrantQueue {
        match size {
            WriteSize::Small => &mut self.small,
            WriteSize::Large => &mut self.large,
        }
    }

    fn max_grant(&self) -> u64 {
        self.window.max(MIN_GRANT)
    }

    fn has_room(&self, size: WriteSize) -> bool {
        let level = match size {
            WriteSize::Small => self.small_level,
            WriteSize::Large => self.total_level,
        };
        level < self.max_grant().saturating_mul(2)
    }

    /// Grants some of `len` bytes, and returns their number.
    fn charge(&mut self, size: WriteSize, len: u64) -> u64 {
        let len = len.min(self.max_grant());
        self.total_level += len;
        if size == WriteSize::Small {
            self.small_level += len;
        }
        len
    }

    /// Serves the waiting writes, as far as their buckets have room.
    fn grant(&mut self) {
        for size in [WriteSize::Small, WriteSize::Large] {
            while self.has_room(size)
                && let Some(request) = self.queue(size).pop()
            {
                let len = self.charge(size, request.len);
                // An error means that the write has just been cancelled.
                let _ = request.granted.send(len);
            }
        }
    }

    fn empty_buckets(&mut self) {
        self.unsent_urgent = 0;
        self.small_level = 0;
        self.total_level = 0;
    }
}

impl GrantQueue {
    /// Returns the write that is next. Every second grant goes to the oldest one, so bodies finish
    /// in order, instead of all at the end. The others go round, so a short body need not wait for
    /// a long one, and a server sees each request progress.
    fn pop(&mut self) -> Option<GrantRequest> {
        loop {
            let mut at = 0;
            if self.is_turn_of_oldest {
                let oldest = self.waiters.iter().enumerate().min_by_key(|(_, it)| it.ticket);
                at = oldest?.0;
            }
            let request = self.waiters.remove(at)?;
            if !request.granted.is_closed() {
                self.is_turn_of_oldest = !self.is_turn_of_oldest;
                return Some(request);
            }
        }
    }
}
