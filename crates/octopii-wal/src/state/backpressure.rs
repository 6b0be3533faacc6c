//! Backpressure: limits the operations that wait for the disk and admits writers fairly.
//!
//! The limit is a budget in bytes,
//! [`Options::max_pending_bytes`](crate::Options::max_pending_bytes). Topics share it by the
//! dynamic-threshold rule of Choudhury and Hahne ("Dynamic queue length thresholds for
//! shared-memory packet switches", 1998): a topic never has more pending bytes than remain free. A
//! single topic gets half of the budget, `n` busy topics get `1/(n + 1)` each, and a new topic
//! finds the rest free.
//!
//! Three rules extend this:
//!
//! - Writers without space wait in a queue. Writers of the same topic are admitted in order of
//!   arrival.
//! - A batch larger than half of the budget counts as half. It is admitted when nothing else is
//!   pending.
//! - A batch overtaken by a whole budget of other operations is admitted beyond the budget, one at
//!   a time. This prevents many small batches from starving a large one.

use std::collections::{BTreeMap, BTreeSet};

use super::LogState;
use crate::state::waiter::Waiter;

/// Pending bytes that a batch will use.
#[derive(Debug, Clone)]
pub(crate) struct SpaceRequest {
    topics: BytesPerTopic,
    pub(crate) bytes: usize,
    /// Whether the batch has entries. On a full disk only batches without entries may use the
    /// reserved space.
    pub(crate) has_entries: bool,
}

/// Bytes per topic. Each topic occurs once.
#[derive(Debug, Clone)]
enum BytesPerTopic {
    None,
    One([(u32, usize); 1]),
    Many(Vec<(u32, usize)>),
}

impl SpaceRequest {
    /// For operations that are admitted immediately.
    pub(crate) const NONE: Self =
        Self { topics: BytesPerTopic::None, bytes: 0, has_entries: false };

    pub(crate) fn of_topic(topic: u32, bytes: usize, has_entries: bool) -> Self {
        Self { topics: BytesPerTopic::One([(topic, bytes)]), bytes, has_entries }
    }

    pub(crate) fn of_topics(each: impl Iterator<Item = (u32, usize)>, has_entries: bool) -> Self {
        let mut topics = BTreeMap::new();
        for (topic, bytes) in each {
            *topics.entry(topic).or_insert(0) += bytes;
        }
        let bytes = topics.values().sum();
        Self { topics: BytesPerTopic::Many(topics.into_iter().collect()), bytes, has_entries }
    }

    fn topics(&self) -> &[(u32, usize)] {
        match &self.topics {
            BytesPerTopic::None => &[],
            BytesPerTopic::One(one) => one,
            BytesPerTopic::Many(many) => many,
        }
    }
}

/// State of the budget. [`TopicState`](crate::state::TopicState) holds the shares of the topics.
#[derive(Debug)]
pub(crate) struct Backpressure {
    budget: usize,
    /// Bytes charged for operations that are granted, queued or being written.
    used: usize,
    /// Bytes admitted since the log was opened.
    admitted: u64,
    /// Waiting batches in order of arrival.
    waiting: BTreeMap<u64, WaitingBatch>,
    /// Number of the batches in `waiting` for each topic that has any.
    waiting_topics: BTreeMap<u32, usize>,
    /// Admitted batches that are not queued yet.
    granted: BTreeMap<u64, (SpaceRequest, SpaceGrant)>,
    next: u64,
    /// Whether a batch beyond the budget is pending.
    is_over_budget: bool,
    /// Grant of the batch that is being queued.
    grant: SpaceGrant,
}

#[derive(Debug)]
struct WaitingBatch {
    request: SpaceRequest,
    /// Value of `admitted` on arrival.
    since: u64,
    waiter: Waiter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpaceGrant {
    /// Charges the batch, up to this number of bytes.
    Charged(usize),
    /// Admits the batch beyond the budget, without a charge.
    OverBudget,
}

impl Backpressure {
    pub(crate) fn new(budget: usize) -> Self {
        Self {
            // Half of a smaller budget would be 0.
            budget: budget.max(2),
            used: 0,
            admitted: 0,
            waiting: BTreeMap::new(),
            waiting_topics: BTreeMap::new(),
            granted: BTreeMap::new(),
            next: 0,
            is_over_budget: false,
            grant: SpaceGrant::Charged(usize::MAX),
        }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Charges a queued operation of `bytes`. Returns the charge, and whether it is beyond the
    /// budget.
    pub(crate) fn charge(&mut self, bytes: usize) -> (usize, bool) {
        self.admitted += bytes as u64;
        match &mut self.grant {
            SpaceGrant::OverBudget => (0, true),
            SpaceGrant::Charged(left) => {
                let charge = bytes.min(*left);
                *left -= charge;
                self.used += charge;
                (charge, false)
            }
        }
    }

    /// Releases the charge of a written operation.
    pub(crate) fn release(&mut self, charge: usize, was_over_budget: bool) {
        self.used = self.used.saturating_sub(charge);
        self.is_over_budget &= !was_over_budget;
    }

    fn topic_limit(&self) -> usize {
        self.budget / 2
    }
}

impl LogState {
    /// Admits a batch if no other batch waits for its topics and there is space. The next queued
    /// operations are charged as this batch.
    pub(crate) fn try_admit(&mut self, request: &SpaceRequest) -> bool {
        let waiting = &self.backpressure.waiting_topics;
        let is_first = request.topics().iter().all(|(id, _)| !waiting.contains_key(id));
        let is_admitted = is_first && self.has_space(request);
        if is_admitted {
            self.backpressure.grant = self.grant_for(request);
        }
        is_admitted
    }

    /// Adds a batch to the queue for space. Returns its position.
    pub(crate) fn add_waiting(&mut self, request: &SpaceRequest, waiter: Waiter) -> u64 {
        for (id, _) in request.topics() {
            *self.backpressure.waiting_topics.entry(*id).or_default() += 1;
        }
        self.backpressure.next += 1;
        let id = self.backpressure.next;
        let since = self.backpressure.admitted;
        let batch = WaitingBatch { request: request.clone(), since, waiter };
        self.backpressure.waiting.insert(id, batch);
        id
    }

    /// Replaces the waiter of a waiting batch. Returns the one that is no longer needed.
    pub(crate) fn replace_waiter(&mut self, id: u64, waiter: Waiter) -> Waiter {
        match self.backpressure.waiting.get_mut(&id) {
            Some(batch) => std::mem::replace(&mut batch.waiter, waiter),
            None => waiter,
        }
    }

    /// Uses the space that was granted to batch `id`, if any. The next queued operations are
    /// charged as this batch.
    pub(crate) fn use_grant(&mut self, id: u64) -> bool {
        let Some((request, grant)) = self.backpressure.granted.remove(&id) else { return false };
        // Queuing charges the operations themselves. A batch beyond the budget keeps its grant.
        if grant != SpaceGrant::OverBudget {
            self.reserve(&request, grant, false);
        }
        self.backpressure.grant = grant;
        true
    }

    /// Removes a batch that waits or was granted space. Returns its waiter, and adds those of
    /// batches that now have space to `to_wake`.
    pub(crate) fn cancel_batch(&mut self, id: u64, to_wake: &mut Vec<Waiter>) -> Option<Waiter> {
        let batch = self.remove_waiting(id);
        if let Some((request, grant)) = self.backpressure.granted.remove(&id) {
            self.reserve(&request, grant, false);
        }
        self.admit_waiting(to_wake);
        batch.map(|batch| batch.waiter)
    }

    /// Returns whether the budget and the shares of all topics of the batch allow it.
    fn has_space(&self, request: &SpaceRequest) -> bool {
        let limit = self.backpressure.topic_limit();
        let free = self.backpressure.budget.saturating_sub(self.backpressure.used);
        let Some(left) = free.checked_sub(request.bytes.min(limit)) else { return false };
        // A batch with a removed topic is admitted like any other, and then fails.
        let pending = |id| self.topics.get(id).map_or(0, |topic| topic.pending);
        request.topics().iter().all(|(id, bytes)| pending(id) + bytes.min(&limit) <= left)
    }

    /// Reserves space for a batch. If `sign` is false, releases the reserved space.
    fn reserve(&mut self, request: &SpaceRequest, grant: SpaceGrant, sign: bool) {
        let limit = self.backpressure.topic_limit();
        let add = |to: &mut usize, bytes: usize| {
            *to = if sign { *to + bytes } else { to.saturating_sub(bytes) };
        };
        if grant == SpaceGrant::OverBudget {
            self.backpressure.is_over_budget = sign;
            return;
        }
        add(&mut self.backpressure.used, request.bytes.min(limit));
        for (id, bytes) in request.topics() {
            if let Some(topic) = self.topics.get_mut(id) {
                add(&mut topic.pending, (*bytes).min(limit));
            }
        }
    }

    fn grant_for(&self, request: &SpaceRequest) -> SpaceGrant {
        let limit = self.backpressure.topic_limit();
        SpaceGrant::Charged(if request.bytes > limit { limit } else { usize::MAX })
    }

    /// Admits waiting batches that now have space, and adds their waiters to `to_wake`.
    pub(crate) fn admit_waiting(&mut self, to_wake: &mut Vec<Waiter>) {
        let mut blocked = BTreeSet::new();
        let mut from = 0;
        while blocked.len() < self.backpressure.waiting_topics.len()
            && let Some((id, batch)) = self.backpressure.waiting.range(from..).next()
        {
            let id = *id;
            from = id + 1;
            let request = &batch.request;
            let is_first = request.topics().iter().all(|(topic, _)| !blocked.contains(topic));
            let is_overtaken =
                self.backpressure.admitted - batch.since >= self.backpressure.budget as u64;
            let grant = if is_first && self.has_space(request) {
                Some(self.grant_for(request))
            } else if is_first && is_overtaken && !self.backpressure.is_over_budget {
                Some(SpaceGrant::OverBudget)
            } else {
                None
            };
            let Some(grant) = grant else {
                blocked.extend(request.topics().iter().map(|(topic, _)| *topic));
                continue;
            };
            if let Some(batch) = self.remove_waiting(id) {
                self.reserve(&batch.request, grant, true);
                self.backpressure.granted.insert(id, (batch.request, grant));
                to_wake.push(batch.waiter);
            }
        }
    }

    fn remove_waiting(&mut self, id: u64) -> Option<WaitingBatch> {
        let batch = self.backpressure.waiting.remove(&id)?;
        for (topic, _) in batch.request.topics() {
            let counts = &mut self.backpressure.waiting_topics;
            match counts.get_mut(topic) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(topic),
            }
        }
        Some(batch)
    }

    /// Resets the budget after the queue was cleared. Only granted batches remain charged.
    pub(crate) fn reset_budget(&mut self, to_wake: &mut Vec<Waiter>) {
        self.backpressure.used = 0;
        self.backpressure.is_over_budget = false;
        self.topics.values_mut().for_each(|topic| topic.pending = 0);
        let granted: Vec<_> = self.backpressure.granted.values().cloned().collect();
        granted.iter().for_each(|(request, grant)| self.reserve(request, *grant, true));
        self.admit_waiting(to_wake);
    }

    /// Removes all waiting batches when the log stops. Their writers wake up and find the error.
    pub(crate) fn remove_all_waiting(&mut self, to_wake: &mut Vec<Waiter>) {
        while let Some(id) = self.backpressure.waiting.keys().next().copied() {
            to_wake.extend(self.remove_waiting(id).map(|batch| batch.waiter));
        }
    }

    /// Ends charging for the batch that was being queued.
    pub(crate) fn end_charging(&mut self, has_queued: bool) {
        if !has_queued && self.backpressure.grant == SpaceGrant::OverBudget {
            self.backpressure.is_over_budget = false;
        }
        self.backpressure.grant = SpaceGrant::Charged(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::task::Waker;

    use super::*;
    use crate::state::TopicState;

    fn state(topics: u32) -> LogState {
        let topics = (0..topics).map(|id| (id, TopicState::new(format!("{id}").into())));
        let mut state = LogState::new(topics.collect(), BTreeMap::new());
        state.backpressure = Backpressure::new(1000);
        state
    }

    fn queue(state: &mut LogState, topic: u32, bytes: usize) -> bool {
        let request = SpaceRequest::of_topic(topic, bytes, true);
        let is_first = !state.backpressure.waiting_topics.contains_key(&topic);
        let has_space = is_first && state.has_space(&request);
        if has_space {
            let (charge, _) = state.backpressure.charge(bytes);
            state.topic_mut(topic).pending += charge;
        }
        has_space
    }

    /// Floods four topics while a large batch waits, until the large batch is admitted.
    #[test]
    fn overtaken_large_batch_is_admitted_beyond_the_budget() {
        let mut state = state(5);
        let mut written = VecDeque::new();
        let mut overtaken = 0;
        let mut fill = |state: &mut LogState, written: &mut VecDeque<u32>| {
            for topic in (0..4).cycle().take(4000) {
                if queue(state, topic, 10) {
                    written.push_back(topic);
                    overtaken += 10;
                }
            }
            overtaken
        };
        let before = fill(&mut state, &mut written);
        assert!(
            (750..=850).contains(&state.backpressure.used),
            "four fifths of 1000: {}",
            state.backpressure.used
        );
        for id in [1, 2] {
            let request = SpaceRequest::of_topic(4, 400, true);
            let waiter = Waiter::Task(Waker::noop().clone());
            state
                .backpressure
                .waiting
                .insert(id, WaitingBatch { request, since: state.backpressure.admitted, waiter });
        }
        state.backpressure.waiting_topics.insert(4, 2);
        let mut rounds = 0;
        loop {
            let mut to_wake = Vec::new();
            state.admit_waiting(&mut to_wake);
            if !to_wake.is_empty() {
                break;
            }
            let topic = written.pop_front().unwrap();
            state.topic_mut(topic).pending -= 10;
            state.backpressure.release(10, false);
            fill(&mut state, &mut written);
            rounds += 1;
            assert!(rounds <= 100, "starved");
        }
        assert!(fill(&mut state, &mut written) - before >= 1000);
        // Only one batch is admitted beyond the budget, and it does not reduce the shares of the
        // others.
        assert!(
            state.backpressure.is_over_budget
                && state.backpressure.granted.len() == 1
                && state.backpressure.waiting.len() == 1
        );
        assert!(state.backpressure.used <= 850);
    }

    #[test]
    fn one_topic_leaves_space_for_others() {
        for bytes in [1, 10, 100, 400, 500, 501, 5000] {
            let mut state = state(2);
            let charged = bytes.min(state.backpressure.topic_limit());
            while queue(&mut state, 0, charged) {}
            assert!(state.topic(0).pending <= 500 && state.topic(0).pending > 0, "{bytes}");
            assert!(queue(&mut state, 1, 250), "{bytes}");
        }
    }
}
