//! Lets destinations that reach an item at about the same time share its transfer, so that they can
//! relay it to each other.
//!
//! A destination waits only briefly, and only for those that shared its previous transfer. All its
//! waits together take at most [`LONGEST_WAIT`], plus a fifth of the time of its transfers. A dead
//! or slow destination therefore soon misses a group, and then goes on by itself.
//!
//! A group with a quorum hardly waits for a destination that has never answered. That would undo
//! what the quorum is for.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A group starts when no destination has joined it for this time.
const LONGEST_GAP: Duration = Duration::from_millis(1500);

/// The same if the group has its quorum. An IP address joins at once, and a name after its dial.
const SHORTEST_GAP: Duration = Duration::from_millis(100);

/// It also starts this long after its first member has joined. The logins to a large fleet take
/// seconds, and each further group costs another upload.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// A destination earns a second of waiting with this many seconds of transfers. The last peer of a
/// healthy chain is a little late each time.
const TRANSFER_PER_WAIT: u32 = 5;

/// Forms the groups. `M` is what a destination contributes to its group.
pub(crate) struct DestinationGrouper<M> {
    state: RefCell<GrouperState<M>>,
    changed: Notify,
}

struct GrouperState<M> {
    /// The destinations that have not left, by their position in the command.
    destinations: BTreeMap<usize, WaitingDestination>,
    /// The groups that have not started, by their item.
    forming: BTreeMap<usize, FormingGroup<M>>,
    started_groups: u64,
    quorum: Option<usize>,
    created: Instant,
}

#[derive(Default)]
struct WaitingDestination {
    /// The waits that its transfers have not earned yet, as of the start of its latest group.
    debt: Duration,
    started: Option<Instant>,
    /// The number of its latest group. At first, all destinations count as one group.
    group: u64,
    /// The latest item for which it has joined a group.
    item: Option<usize>,
}

struct FormingGroup<M> {
    members: BTreeMap<usize, M>,
    last_joined: Instant,
}

impl<M> DestinationGrouper<M> {
    pub(crate) fn new(destinations: usize, quorum: Option<usize>) -> Self {
        let destinations =
            (0..destinations).map(|at| (at, WaitingDestination::default())).collect();
        let state = GrouperState {
            destinations,
            forming: BTreeMap::new(),
            started_groups: 0,
            quorum,
            created: Instant::now(),
        };
        Self { state: RefCell::new(state), changed: Notify::new() }
    }

    /// Adds a destination to the group for `item`. The first member waits for the others, gets them
    /// all in the order of the command, and must start their transfer. The others get `None`.
    pub(crate) async fn join(&self, destination: usize, item: usize, member: M) -> Option<Vec<M>> {
        let is_first = self.state.borrow_mut().join(destination, item, member);
        self.changed.notify_waiters();
        if !is_first {
            return None;
        }

        let joined = Instant::now();
        let debt = self.state.borrow().debt(destination);
        let latest_start = joined + LONGEST_WAIT.saturating_sub(debt);
        loop {
            let changed = self.changed.notified();
            let Some(until) = self.state.borrow().waits_until(item) else { break };
            if timeout_at(until.min(latest_start), changed).await.is_err() {
                break;
            }
        }
        self.state.borrow_mut().start(item, debt + joined.elapsed())
    }

    /// Notes that a destination joins no further group.
    pub(crate) fn leave(&self, destination: usize) {
        self.state.borrow_mut().destinations.remove(&destination);
        self.changed.notify_waiters();
    }
}

impl<M> GrouperState<M> {
    /// Returns whether the group is new.
    fn join(&mut self, destination: usize, item: usize, member: M) -> bool {
        self.destinations.entry(destination).or_default().item = Some(item);

        let now = Instant::now();
        let empty = || FormingGroup { members: BTreeMap::new(), last_joined: now };
        let group = self.forming.entry(item).or_insert_with(empty);
        group.members.insert(destination, member);
        group.last_joined = now;
        group.members.len() == 1
    }

    /// Returns the end of the wait for the next member, or `None` if the group expects none.
    fn waits_until(&self, item: usize) -> Option<Instant> {
        let group = self.forming.get(&item)?;
        let members = group.members.keys().filter_map(|at| self.destinations.get(at));
        let previous_groups: BTreeSet<_> = members.map(|member| member.group).collect();

        let is_expected = |other: &WaitingDestination| {
            other.item < Some(item) && previous_groups.contains(&other.group)
        };
        let has_quorum = self.quorum.is_some_and(|quorum| group.members.len() >= quorum);
        let gap_for = |other: &WaitingDestination| match other.item {
            // A healthy destination takes about as long to answer as the members have.
            None if has_quorum => {
                (group.last_joined - self.created).clamp(SHORTEST_GAP, LONGEST_GAP)
            }
            _ => LONGEST_GAP,
        };
        let expected = self.destinations.values().filter(|other| is_expected(other));
        Some(group.last_joined + expected.map(gap_for).max()?)
    }

    fn debt(&self, destination: usize) -> Duration {
        let Some(WaitingDestination { debt, started: Some(started), .. }) =
            self.destinations.get(&destination)
        else {
            return Duration::ZERO;
        };
        debt.saturating_sub(started.elapsed() / TRANSFER_PER_WAIT)
    }

    fn start(&mut self, item: usize, debt: Duration) -> Option<Vec<M>> {
        let FormingGroup { members, .. } = self.forming.remove(&item)?;
        self.started_groups += 1;
        for at in members.keys() {
            let member = self.destinations.entry(*at).or_default();
            member.group = self.started_groups;
            member.debt = debt;
            member.started = Some(Instant::now());
        }
        Some(members.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Each destination reaches each item at the given millisecond. Returns the millisecond at
    /// which each group starts, with its item and its members.
    async fn groups(arrivals: &[&[u64]]) -> Vec<(u128, usize, Vec<usize>)> {
        groups_with(None, arrivals).await
    }

    async fn groups_with(
        quorum: Option<usize>,
        arrivals: &[&[u64]],
    ) -> Vec<(u128, usize, Vec<usize>)> {
        let grouper = DestinationGrouper::new(arrivals.len(), quorum);
        let begun = Instant::now();
        let started = RefCell::new(Vec::new());
        let run = async |(at, times): (usize, &&[u64])| {
            for (item, millis) in times.iter().enumerate() {
                sleep(Duration::from_millis(*millis).saturating_sub(begun.elapsed())).await;
                if let Some(members) = grouper.join(at, item, at).await {
                    started.borrow_mut().push((begun.elapsed().as_millis(), item, members));
                }
            }
            grouper.leave(at);
        };
        join_all(arrivals.iter().enumerate().map(run)).await;
        started.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn complete_group_starts_at_once() {
        let started = groups(&[&[300, 2_000], &[100, 2_900], &[]]).await;
        assert_eq!(started, [(300, 0, vec![0, 1]), (2_900, 1, vec![0, 1])]);
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_waits_for_a_slower_dial_but_not_for_a_dead_destination() {
        let started = groups_with(Some(2), &[&[10], &[20], &[35], &[5_000]]).await;
        assert_eq!(started[0], (135, 0, vec![0, 1, 2]));
        let started = groups_with(Some(2), &[&[0], &[0], &[60]]).await;
        assert_eq!(started, [(60, 0, vec![0, 1, 2])]);
    }

    #[tokio::test(start_paused = true)]
    async fn late_destination_delays_the_others_once_and_can_catch_up() {
        let healthy = &[0, 10_000, 60_000];
        let started = groups(&[healthy, healthy, &[30_000, 40_000, 60_000]]).await;
        assert_eq!(started[..2], [(1_500, 0, vec![0, 1]), (10_000, 1, vec![0, 1])]);
        assert_eq!(started[2..4], [(30_000, 0, vec![2]), (40_000, 1, vec![2])]);
        assert!(started[4..].iter().all(|(at, item, _)| (*at, *item) == (60_000, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn destinations_stay_together_behind_a_faster_one() {
        let started = groups(&[&[0, 100], &[0, 20_000], &[0, 20_500]]).await;
        assert_eq!(started[1..], [(1_600, 1, vec![0]), (20_500, 1, vec![1, 2])]);
    }

    /// Returns the seconds in which a destination with transfers of 1 s gets 100 items, beside one
    /// whose transfers take `slower` milliseconds. Also returns how many they share.
    async fn beside(slower: u64) -> (u64, usize) {
        let grouper = DestinationGrouper::new(2, None);
        let shared = RefCell::new(0);
        let run = async |at, millis| {
            let begun = Instant::now();
            for item in 0..100 {
                let (member, has_started) = tokio::sync::oneshot::channel::<()>();
                let members = grouper.join(at, item, member).await;
                *shared.borrow_mut() += usize::from(members.is_some_and(|all| all.len() == 2));
                has_started.await.unwrap_err();
                sleep(Duration::from_millis(millis)).await;
            }
            grouper.leave(at);
            begun.elapsed().as_secs()
        };
        let (seconds, _) = tokio::join!(run(0, 1_000), run(1, slower));
        (seconds, shared.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn destination_that_is_always_late_stays_only_if_it_costs_little() {
        assert_eq!(beside(1_150).await, (114, 100));
        for slower in [1_300, 2_000, 10_000] {
            let (seconds, _) = beside(slower).await;
            assert!(seconds <= 125, "{slower}: {seconds}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn steady_arrivals_do_not_hold_up_the_first_for_long() {
        let times: Vec<_> = (0..8).map(|n| [n * 1_100]).collect();
        let arrivals: Vec<_> = times.iter().map(|times| &times[..]).collect();
        assert_eq!(groups(&arrivals).await[0], (5_000, 0, vec![0, 1, 2, 3, 4]));
    }
}
