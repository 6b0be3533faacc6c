//! The link on which the datagrams of a socket leave, with the faults of ordinary networks.

use std::time::Duration;

use tokio::time::Instant;

/// CoDel drops nothing until the queue has exceeded its target for this time (RFC 8289).
const CODEL_INTERVAL: Duration = Duration::from_millis(100);

/// The link on which the datagrams of a socket leave.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    /// Rate in bytes per second. Default 1 Gbit/s.
    pub rate: u64,
    /// Rates that replace `rate` in turn, each for half a second. Default none.
    pub changing_rates: &'static [u64],
    /// Longest wait for the link. A datagram that would wait longer is lost. Default 100 ms.
    pub queue: Duration,
    /// Wait for the link above which CoDel drops ever more datagrams. Default none.
    pub codel: Option<Duration>,
    /// Time from the start of a datagram's departure to its arrival. The clock counts whole
    /// milliseconds. Default 1 ms.
    pub latency: Duration,
    /// Upper limit of a random additional delay, which reorders datagrams. Default none.
    pub jitter: Duration,
    /// Mean time between two deliveries of all waiting datagrams, as on a radio link. It keeps
    /// their order. Default none.
    pub batch: Duration,
    /// Share of lost datagrams, 0.0 to 1.0. Default 0.
    pub loss: f64,
    /// Periods in which every datagram is lost. Default none.
    pub loss_bursts: Option<LossBursts>,
    /// A limit of the rate that has no queue. Default none.
    pub policer: Option<Policer>,
}

/// Mean durations of the two states of a link that fades (the Gilbert-Elliott model).
#[derive(Debug, Clone, Copy)]
pub struct LossBursts {
    /// No datagram is lost.
    pub good: Duration,
    /// Every datagram is lost.
    pub bad: Duration,
}

/// A token bucket that drops the excess.
#[derive(Debug, Clone, Copy)]
pub struct Policer {
    /// Rate in bytes per second.
    pub rate: u64,
    /// Size of the bucket in bytes.
    pub bucket: u64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            rate: 125_000_000,
            changing_rates: &[],
            queue: Duration::from_millis(100),
            codel: None,
            latency: Duration::from_millis(1),
            jitter: Duration::ZERO,
            batch: Duration::ZERO,
            loss: 0.0,
            loss_bursts: None,
            policer: None,
        }
    }
}

/// A [`Link`] in use.
pub(super) struct LinkState {
    pub(super) link: Link,
    created: Instant,
    /// Time at which the link has sent all waiting datagrams.
    free_at: Instant,
    next_batch: Instant,
    is_fading: bool,
    /// Time at which `is_fading` changes.
    fade_changes_at: Instant,
    /// Time at which the bucket of the policer is full again.
    bucket_is_full_at: Instant,
    /// Present while the queue exceeds the target of CoDel.
    next_codel_drop: Option<Instant>,
    codel_drops: u32,
}

impl LinkState {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            link: Link::default(),
            created: now,
            free_at: now,
            next_batch: now,
            is_fading: true,
            fade_changes_at: now,
            bucket_is_full_at: now,
            next_codel_drop: None,
            codel_drops: 0,
        }
    }

    /// Returns the time at which a datagram of `len` bytes arrives, or `None` if it is lost.
    pub(super) fn send(&mut self, len: u64) -> Option<Instant> {
        let departure = self.depart(len)?;
        let jitter = self.link.jitter.mul_f64(rand::random());
        Some(self.batch_after(departure) + self.link.latency + jitter)
    }

    /// Returns the time at which a datagram of `len` bytes leaves the queue, or `None` if it is
    /// lost.
    pub(super) fn depart(&mut self, len: u64) -> Option<Instant> {
        let now = Instant::now();
        let start = self.free_at.max(now);
        let wait = start - now;
        if self.is_policed(len, now) || wait > self.link.queue || self.codel_drops(wait, start) {
            return None;
        }

        self.free_at = start + Duration::from_secs_f64(len as f64 / self.rate_at(start) as f64);
        let is_lost = self.is_fading_at(start) || rand::random_bool(self.link.loss);
        (!is_lost).then_some(start)
    }

    fn rate_at(&self, at: Instant) -> u64 {
        let rates = self.link.changing_rates;
        let period = (at - self.created).as_millis() as usize / 500;
        if rates.is_empty() { self.link.rate } else { rates[period % rates.len()] }
    }

    fn is_policed(&mut self, len: u64, now: Instant) -> bool {
        let Some(Policer { rate, bucket }) = self.link.policer else { return false };
        let time_for = |bytes: u64| Duration::from_secs_f64(bytes as f64 / rate as f64);
        let full_at = self.bucket_is_full_at.max(now) + time_for(len);
        if full_at - now > time_for(bucket) {
            return true;
        }
        self.bucket_is_full_at = full_at;
        false
    }

    fn codel_drops(&mut self, wait: Duration, at: Instant) -> bool {
        if self.link.codel.is_none_or(|target| wait < target) {
            if self.next_codel_drop.take().is_some() {
                self.codel_drops /= 2;
            }
            return false;
        }
        if at < *self.next_codel_drop.get_or_insert(at + CODEL_INTERVAL) {
            return false;
        }

        self.codel_drops += 1;
        let pause = CODEL_INTERVAL.div_f64(f64::from(self.codel_drops).sqrt());
        self.next_codel_drop = Some(at + pause);
        true
    }

    fn is_fading_at(&mut self, at: Instant) -> bool {
        let Some(LossBursts { good, bad }) = self.link.loss_bursts else { return false };
        while self.fade_changes_at <= at {
            self.is_fading = !self.is_fading;
            self.fade_changes_at += exponential(if self.is_fading { bad } else { good });
        }
        self.is_fading
    }

    fn batch_after(&mut self, at: Instant) -> Instant {
        if self.link.batch.is_zero() {
            return at;
        }
        while self.next_batch < at {
            self.next_batch += exponential(self.link.batch);
        }
        self.next_batch
    }
}

fn exponential(mean: Duration) -> Duration {
    mean.mul_f64(-(1.0 - rand::random::<f64>()).ln())
}
