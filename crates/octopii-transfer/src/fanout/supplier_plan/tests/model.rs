//! A model of a distribution without a network: flows share the links of their hosts fairly.

use std::ops::Range;
use std::time::Duration;

use super::BLOCK;
use crate::FailureCode;
use crate::fanout::supplier_plan::{PlannedSupplier, SupplierPlan};

/// Seconds of a step. Receivers report in every second step, and every fifth has a review.
const STEP: f64 = 0.1;

/// Seconds until a receiver reports that it cannot reach its relay.
pub(super) const DIAL_TIMEOUT: f64 = 5.0;

/// Seconds until the sender gives a dead host up.
const IDLE_TIMEOUT: f64 = 30.0;

/// Bytes that the sender queues for a receiver. A move takes effect only behind them.
const IN_TRANSIT: u64 = 8 << 20;

/// A receiver. Rates are bytes per second.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) down: f64,
    pub(super) up: f64,
    /// Whether other receivers can dial it.
    pub(super) is_reachable: bool,
    /// Periods, in seconds, with another download rate. A hanging disk has the rate 0.
    pub(super) slowdowns: Vec<(Range<f64>, f64)>,
    /// The second from which it sends, receives and reports nothing.
    pub(super) dies_at: f64,
}

impl Host {
    fn down_at(&self, second: f64) -> f64 {
        if second >= self.dies_at {
            return 0.0;
        }
        let slowdown = self.slowdowns.iter().find(|(period, _)| period.contains(&second));
        slowdown.map_or(self.down, |&(_, rate)| rate)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Fleet {
    pub(super) size: u64,
    pub(super) sender_up: f64,
    pub(super) hosts: Vec<Host>,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// For each host, the second at which it had everything.
    pub(super) finished: Vec<f64>,
    /// The upload of the sender.
    pub(super) copies: f64,
    pub(super) has_relaying_failed: bool,
    pub(super) moves: Vec<(Duration, usize, PlannedSupplier)>,
}

impl Outcome {
    pub(super) fn seconds(&self) -> f64 {
        self.finished.iter().copied().fold(0.0, f64::max)
    }
}

#[derive(Default, Clone)]
struct Download {
    received: f64,
    /// End of the content that the sender has queued.
    queued: u64,
    source: PlannedSupplier,
    source_since: f64,
}

impl Download {
    fn verified(&self) -> u64 {
        self.received as u64 / u64::from(BLOCK) * u64::from(BLOCK)
    }
}

impl Fleet {
    /// Returns the seconds that sending to each host directly would take.
    pub(super) fn direct_seconds(&self) -> f64 {
        let mut downlinks: Vec<f64> = self.hosts.iter().map(|host| host.down).collect();
        let mut left = vec![self.size as f64; downlinks.len()];
        downlinks.sort_by(f64::total_cmp);
        let mut seconds = 0.0;
        while let Some(&least) = left.last() {
            let rates = share(self.sender_up, &downlinks[..left.len()]);
            let time = least / rates[left.len() - 1];
            left.pop();
            left.iter_mut().zip(rates).for_each(|(left, rate)| *left -= rate * time);
            seconds += time;
        }
        seconds
    }

    pub(super) fn distribute(&self) -> Outcome {
        let count = self.hosts.len();
        let mut plan = SupplierPlan::new(count, self.size, BLOCK);
        for i in 0..count {
            super::accept(&mut plan, i, i as u64, true, 0);
        }
        let mut downloads = vec![Download::default(); count];
        let mut outcome = Outcome { finished: vec![0.0; count], ..Outcome::default() };

        for step in 1..1_000_000 {
            let second = f64::from(step) * STEP;
            let now = Duration::from_secs_f64(second);
            let active: Vec<_> = (0..count).filter(|&i| outcome.finished[i] == 0.0).collect();
            if active.is_empty() {
                outcome.has_relaying_failed = plan.has_relaying_failed();
                return outcome;
            }

            for &i in &active {
                let queued = self.follow_plan(&mut plan, i, &mut downloads[i], second);
                outcome.copies += queued as f64 / self.size as f64;
            }
            self.flow(&mut downloads, second);
            for &i in &active {
                if downloads[i].verified() == self.size {
                    plan.finished(i);
                    outcome.finished[i] = second;
                } else if second >= self.hosts[i].dies_at + IDLE_TIMEOUT {
                    plan.receiver_lost(i, now);
                    outcome.finished[i] = second;
                } else if second < self.hosts[i].dies_at && (step as usize + i).is_multiple_of(2) {
                    plan.progress(i, downloads[i].verified(), now);
                }
            }
            if step % 5 == 0 {
                outcome.moves.extend(plan.review(now).into_iter().map(|(i, to)| (now, i, to)));
            }
        }
        panic!("it never ends: {self:?}");
    }

    /// Changes the source of a download if it is due. Returns the bytes that the sender queues.
    fn follow_plan(
        &self,
        plan: &mut SupplierPlan,
        i: usize,
        own: &mut Download,
        second: f64,
    ) -> u64 {
        if own.source != plan.supplier(i) && own.verified() >= own.queued {
            own.source = plan.supplier(i);
            own.source_since = second;
            own.received = own.verified() as f64;
        }
        if let PlannedSupplier::Receiver(relay) = own.source
            && !self.hosts[relay].is_reachable
            && second >= own.source_since + DIAL_TIMEOUT
        {
            plan.next_supplier(i, FailureCode::Stalled, Duration::from_secs_f64(second));
            return 0;
        }
        if plan.supplier(i) != PlannedSupplier::Sender {
            return 0;
        }

        let start = own.queued.max(own.verified());
        let end = own.verified()
            + IN_TRANSIT.min(plan.max_unverified(i, Duration::from_secs_f64(second)));
        own.queued = end.next_multiple_of(BLOCK.into()).clamp(start, self.size);
        plan.supplied(i, start..own.queued, own.queued - start);
        own.queued - start
    }

    /// Moves the bytes of one step. A new source needs a step to begin.
    fn flow(&self, downloads: &mut [Download], second: f64) {
        let can_relay = |&i: &usize| self.hosts[i].is_reachable && second < self.hosts[i].dies_at;
        let relays = (0..downloads.len()).filter(can_relay);
        for source in
            [PlannedSupplier::Sender].into_iter().chain(relays.map(PlannedSupplier::Receiver))
        {
            let is_served =
                |&i: &usize| downloads[i].source == source && downloads[i].source_since < second;
            let served: Vec<_> = (0..downloads.len()).filter(is_served).collect();
            let demand = |&i: &usize| {
                let available = match source {
                    PlannedSupplier::Sender => downloads[i].queued,
                    PlannedSupplier::Receiver(relay) => downloads[relay].verified(),
                };
                let downlink = self.hosts[i].down_at(second);
                (available as f64 - downloads[i].received).clamp(0.0, downlink * STEP)
            };
            let demands: Vec<f64> = served.iter().map(demand).collect();
            let uplink = match source {
                PlannedSupplier::Sender => self.sender_up,
                PlannedSupplier::Receiver(relay) => self.hosts[relay].up,
            };
            for (i, bytes) in served.into_iter().zip(share(uplink * STEP, &demands)) {
                downloads[i].received += bytes.round();
            }
        }
    }
}

/// Divides a capacity equally, but gives nobody more than its demand.
fn share(mut capacity: f64, demands: &[f64]) -> Vec<f64> {
    let mut order: Vec<usize> = (0..demands.len()).collect();
    order.sort_by(|&a, &b| demands[a].total_cmp(&demands[b]));
    let mut shares = vec![0.0; demands.len()];
    for (served, i) in order.into_iter().enumerate() {
        shares[i] = demands[i].min(capacity / (demands.len() - served) as f64);
        capacity -= shares[i];
    }
    shares
}
