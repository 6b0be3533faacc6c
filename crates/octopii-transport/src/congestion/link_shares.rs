//! Divides the link of a connection between calls and transfers.
//!
//! quinn's priorities are strict, so busy calls alone would starve a transfer. Each write of a call
//! therefore needs a *grant*, which follows from the bytes that the connection has sent:
//!
//! | writes | priority in quinn | most of a full link |
//! |---|---|---|
//! | consensus | first: small ones, and then large ones in order | all |
//! | small ones, also those of transfers | second | 1/2 |
//! | large ones of calls and messages | third, in order | 2/3, together with the small ones |
//! | the content of transfers | last | all |
//!
//! Each limit is a leaky bucket. Both are emptied whenever quinn has nothing more to send, so they
//! cost nothing while no other stream wants the link. They also keep quinn's backlog of calls
//! short, which a new transfer would have to wait for.
//!
//! Large bodies finish in the order of their start, although a short one passes a long one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

/// Longest write that counts as small, in bytes. That is a call of 4 KiB with its metadata.
pub(crate) const SMALL_WRITE: usize = 8 << 10;

/// A grant has at most one congestion window, or these bytes if they are more. A bucket holds two.
const MIN_GRANT: u64 = SMALL_WRITE as u64;

/// Large writes that have to wait take turns of this many seconds of the link, and of at least one
/// packet. Shorter turns would cost CPU time. With longer ones, a server would wait too long for the
/// progress of a request.
const TURN_SECONDS: f64 = 0.001;
const MIN_TURN: u64 = 1_200;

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
    /// In bytes per second.
    rate: f64,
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

/// The place of a stream in the queues.
#[derive(Debug, Default)]
pub(crate) struct WriteTurn {
    /// The age of the current write, if it has had to wait.
    ticket: Option<u64>,
    /// Bytes that are left of the latest turn. Without them, a stream of short writes would get less
    /// of the link than one of long writes.
    left: u64,
}

impl WriteTurn {
    pub(crate) fn begin_write(&mut self) {
        self.ticket = None;
    }

    /// Begins a `turn` of some bytes. Returns how many of the requested `len` it grants.
    pub(crate) fn begin(&mut self, turn: u64, len: u64) -> u64 {
        self.left = self.left.max(turn.saturating_sub(len));
        turn.min(len)
    }
}

/// The answer to a request for a grant.
pub(crate) enum Grant {
    /// The number of bytes that the stream may write.
    Now(u64),
    /// Yields the bytes of a turn. A write that is not polled holds up no other one.
    Later(oneshot::Receiver<u64>),
}

impl LinkShares {
    /// Requests a grant for some of the next `len` bytes of a write.
    pub(crate) fn request(&self, size: WriteSize, len: u64, turn: &mut WriteTurn) -> Grant {
        let mut state = self.state.lock();
        // Many streams can have the rest of a turn, so it has a limit too.
        let may_exceed = state.total_level < state.max_grant().saturating_mul(4);
        if size == WriteSize::Large && turn.left > 0 && may_exceed {
            let len = len.min(turn.left);
            turn.left -= len;
            state.charge(size, len);
            return Grant::Now(len);
        }
        if state.queue(size).waiters.is_empty() && state.has_room(size) {
            let len = len.min(state.max_grant());
            state.charge(size, len);
            return Grant::Now(len);
        }

        state.tickets += 1;
        let ticket = *turn.ticket.get_or_insert(state.tickets);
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

    /// Records that consensus has abandoned a stream, so that its bytes may never be sent.
    pub(crate) fn discarded_urgent(&self) {
        self.state.lock().unsent_urgent = 0;
    }

    /// Starts again with a new controller. What the link has carried before it is unknown.
    pub(crate) fn restart(&self, window: u64) {
        self.expects_ack.store(false, Relaxed);
        let mut state = self.state.lock();
        state.window = window;
        state.empty_buckets();
        state.grant();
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

    /// Records acknowledgements, and the congestion `window` and the `rate` after them.
    pub(crate) fn acknowledged(
        &self,
        window: u64,
        rate: f64,
        in_flight: u64,
        is_app_limited: bool,
    ) {
        self.expects_ack.store(in_flight > 0, Relaxed);
        let mut state = self.state.lock();
        state.window = window;
        state.rate = rate;
        if is_app_limited {
            state.empty_buckets();
        }
        state.grant();
    }

    /// Empties the buckets of an idle connection that gets no acknowledgement to say so. That
    /// happens if grants stay unused, because their calls are cancelled or lack credit. A new
    /// controller reports nothing either, until `attach` has found it. Never returns.
    pub(crate) async fn watch_idle(&self, attach: impl Fn()) {
        loop {
            self.has_waiters.notified().await;
            while self.begin_idle_check() {
                sleep(IDLE_CHECK).await;
                if self.state.lock().has_sent {
                    continue;
                }
                attach();
                if !self.expects_ack.load(Relaxed) {
                    let mut state = self.state.lock();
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

    /// Returns the bytes that a write gets after its wait.
    fn turn(&self, size: WriteSize, len: u64) -> u64 {
        let turn = match size {
            WriteSize::Small => len,
            WriteSize::Large => MIN_TURN.max((self.rate * TURN_SECONDS) as u64),
        };
        turn.min(self.max_grant())
    }

    fn charge(&mut self, size: WriteSize, len: u64) {
        self.total_level += len;
        if size == WriteSize::Small {
            self.small_level += len;
        }
    }

    /// Serves the waiting writes, as far as their buckets have room.
    fn grant(&mut self) {
        for size in [WriteSize::Small, WriteSize::Large] {
            while self.has_room(size)
                && let Some(request) = self.queue(size).pop()
            {
                let turn = self.turn(size, request.len);
                self.charge(size, turn.min(request.len));
                // An error means that the write has just been cancelled.
                let _ = request.granted.send(turn);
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

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: u64 = 500_000;

    /// Returns the shares of a link with this rate, on which large writes have to wait.
    fn full_link(rate: f64) -> LinkShares {
        let shares = LinkShares::default();
        shares.acknowledged(WINDOW, rate, WINDOW, false);
        for _ in 0..2 {
            shares.request(WriteSize::Large, WINDOW, &mut WriteTurn::default());
        }
        shares
    }

    /// Returns the bytes that writes of `len` bytes get with one wait.
    fn bytes_of_a_turn(shares: &LinkShares, len: u64) -> u64 {
        let mut turn = WriteTurn::default();
        let Grant::Later(mut grant) = shares.request(WriteSize::Large, len, &mut turn) else {
            panic!("the link has room");
        };
        shares.sent(1_000);
        let mut bytes = turn.begin(grant.try_recv().unwrap(), len);
        while let Grant::Now(len) = shares.request(WriteSize::Large, len, &mut turn) {
            bytes += len;
        }
        bytes
    }

    #[test]
    fn turn_follows_the_rate_and_not_the_length_of_the_writes() {
        for len in [16 << 10, 1 << 20] {
            assert_eq!(bytes_of_a_turn(&full_link(125e6), len), 125_000);
            assert_eq!(bytes_of_a_turn(&full_link(8e3), len), MIN_TURN);
        }
    }
}
