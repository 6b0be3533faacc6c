//! What the load of a plan can occupy, and so which waits and refusals it explains.
//!
//! The shares are those under "Reserves" in `docs/reference/settings.md`. Each sum is an upper
//! bound, so an operation that has room here has room in the node.

use super::plan::{Kind, LARGE_REQUEST, Load, Plan, Route, STREAMS, share_of_streams};

/// Number of fetches that a node runs at one peer.
const FETCHES_PER_PEER: usize = 8;

/// Calls of the clients to a member that no plan lists, such as the watch of a lock.
const UNLISTED_CALLS: usize = 2;

/// Streams of a connection that no plan lists, such as lanes and those of the release.
const UNLISTED_STREAMS: usize = 4;

impl Plan {
    /// Returns whether the operations of a load must end while the application holds its load.
    pub(super) fn must_end_under_load(&self, load: &Load) -> bool {
        let route = load.route;
        match load.kind {
            Kind::SmallCall => self.has_free_streams(route) && !self.may_fill_calls(route),
            Kind::LargeCall => {
                self.has_free_streams(route)
                    && !self.may_fill_calls(route)
                    && !self.may_fill_request_memory(route)
            }
            Kind::MemoryPush | Kind::FilePush | Kind::DirectoryPush => {
                self.has_free_streams(route) && self.held_slots(route.to) < self.limits.max_incoming
            }
            Kind::Fetch => !self.may_wait_for_stalled_fetches(route),
            // The slow replica must not slow the writer down.
            Kind::QuorumPush => true,
            _ => false,
        }
    }

    /// Returns whether the server can be too busy for a further call with a stream.
    pub(super) fn may_refuse_call_streams(&self, route: Route) -> bool {
        let own = self.call_streams(|it| it.route == route);
        let all = self.call_streams(|it| it.route.to == route.to) + UNLISTED_CALLS;
        own > share_of_streams(self.limits.calls_per_peer)
            || is_scarce(all, share_of_streams(self.limits.calls))
            || self.may_fill_calls(route)
    }

    /// Returns whether the caller can use up the share of its connection for calls with streams.
    pub(super) fn may_lack_call_streams(&self, route: Route) -> bool {
        let calls = self.lasting_calls(route) + UNLISTED_STREAMS;
        calls > STREAMS * 10 / 16 || calls + self.messages(route) > STREAMS * 11 / 16
    }

    /// Only fetches that do not end can hold a fetch up. No push and no call can.
    fn may_wait_for_stalled_fetches(&self, route: Route) -> bool {
        let at_peer = self.sum(|it| it.route == route, &[Kind::StalledFetch]);
        let at_all = self.sum(|it| it.route.from == route.from, &[Kind::StalledFetch]);
        let has_turn =
            at_peer < FETCHES_PER_PEER && at_all.min(FETCHES_PER_PEER) < self.limits.max_incoming;

        // On a full connection, one stalled fetch takes the whole reserve of streams.
        let is_full = !self.has_free_streams(route) || !self.has_free_streams(route.reversed());
        !has_turn || (is_full && at_peer > 0)
    }

    fn may_fill_calls(&self, route: Route) -> bool {
        let unary = [Kind::SlowSmallCall, Kind::SlowLargeCall, Kind::SmallCall, Kind::LargeCall];
        let own_streams = self.call_streams(|it| it.route == route);
        let own = self.sum(|it| it.route == route, &unary)
            + own_streams.min(share_of_streams(self.limits.calls_per_peer));
        let all_streams = self.call_streams(|it| it.route.to == route.to);
        let all = self.sum(|it| it.route.to == route.to, &unary)
            + all_streams.min(share_of_streams(self.limits.calls))
            + UNLISTED_CALLS;
        own > self.limits.calls_per_peer || is_scarce(all, self.limits.calls)
    }

    fn may_fill_request_memory(&self, route: Route) -> bool {
        // A request is a little larger than its body, so the last one that fits here may not.
        let held = self.sum(|it| it.route.to == route.to, &[Kind::SlowLargeCall]);
        let needed = (held + 2) * LARGE_REQUEST;
        needed > self.limits.request_memory_per_peer
            || is_scarce(needed, self.limits.request_memory)
    }

    /// Returns whether the held load leaves streams of a connection for transfers and unary calls.
    fn has_free_streams(&self, route: Route) -> bool {
        let back = route.reversed();
        let single = [Kind::OpenUpload, Kind::StalledPush, Kind::QuorumPush, Kind::SlowLargeCall];
        let held = self.lasting_calls(route)
            + self.messages(route)
            + self.sum(|it| it.route == route, &single)
            + self.sum(|it| it.route == back, &[Kind::StalledFetch]);
        held + UNLISTED_STREAMS < STREAMS * 12 / 16
    }

    fn held_slots(&self, node: &str) -> usize {
        self.sum(|it| it.route.to == node, &[Kind::OpenUpload, Kind::StalledPush, Kind::QuorumPush])
    }

    /// Counts the calls with streams that the server admits as the application's.
    fn call_streams(&self, is_counted: impl Fn(&Load) -> bool) -> usize {
        self.sum(is_counted, &[Kind::OpenCallStream, Kind::UnreadCallStream])
    }

    /// Counts the calls with streams on a connection, including those of fetches.
    fn lasting_calls(&self, route: Route) -> usize {
        let fetches = self.sum(|it| it.route == route, &[Kind::Fetch, Kind::StalledFetch]);
        // The next fetch begins while the call of the previous one is ending.
        self.call_streams(|it| it.route == route) + fetches.min(2 * FETCHES_PER_PEER)
    }

    fn messages(&self, route: Route) -> usize {
        self.sum(|it| it.route == route, &[Kind::UnreadMessage]).min(STREAMS / 2)
    }

    fn sum(&self, is_counted: impl Fn(&Load) -> bool, kinds: &[Kind]) -> usize {
        let loads = self.loads.iter().filter(|load| kinds.contains(&load.kind) && is_counted(load));
        loads.map(|load| load.count).sum()
    }
}

/// From three quarters of a limit on, a server admits only peers with less than an equal share.
fn is_scarce(used: usize, limit: usize) -> bool {
    used > limit * 3 / 4
}
