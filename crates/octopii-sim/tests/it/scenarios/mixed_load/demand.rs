//! What the load of a plan can occupy, and so which waits and refusals it explains.
//!
//! The shares are those under "Reserves" in `docs/reference/settings.md`. Each sum is an upper
//! bound, so an operation that has room here has room in the node.

use super::plan::{Kind, LARGE_REQUEST, Load, Plan, Route, STREAMS, share_of_streams};

/// Number of fetches that a node runs at one peer.
const FETCHES_PER_PEER: usize = 8;

/// Calls of the clients to a member that no plan lists, such as the status of the release.
const UNLISTED_CALLS: usize = 2;

/// Streams of a connection that no plan lists, such as the lane of small calls.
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
            // No push to the fetching node excuses a fetch, and no number of other fetches that
            // end.
            Kind::Fetch => {
                let stalled = self.sum(|it| it.route.from == route.from, &[Kind::StalledFetch]);
                stalled < self.fetches_at_once() && !self.may_refuse_call_streams(route)
            }
            // The slow replica must not slow the writer down.
            Kind::QuorumPush => true,
            _ => false,
        }
    }

    /// Returns whether the pushes to a node can take all its slots, even for a moment.
    pub(super) fn may_fill_slots(&self, node: &str) -> bool {
        let brief = [Kind::MemoryPush, Kind::FilePush, Kind::DirectoryPush];
        let pushes = self.held_slots(node) + self.sum(|it| it.route.to == node, &brief);
        pushes > self.limits.max_incoming
    }

    /// Returns whether the server can be too busy for a further call with a stream.
    pub(super) fn may_refuse_call_streams(&self, route: Route) -> bool {
        let own = self.call_streams(|it| it.route == route);
        let all = self.call_streams(|it| it.route.to == route.to);
        own > share_of_streams(self.limits.calls_per_peer)
            || is_scarce(all, share_of_streams(self.limits.calls))
            || self.may_fill_calls(route)
    }

    /// Returns whether the caller can use up the share of its connection for calls with streams.
    pub(super) fn may_lack_call_streams(&self, route: Route) -> bool {
        let calls = self.call_streams(|it| it.route == route);
        calls > STREAMS * 10 / 16 || calls + self.messages(route) > STREAMS * 11 / 16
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
        let back = Route { from: route.to, to: route.from };
        let single = [Kind::OpenUpload, Kind::StalledPush, Kind::QuorumPush, Kind::SlowLargeCall];
        let held = self.call_streams(|it| it.route == route)
            + self.messages(route)
            + self.sum(|it| it.route == route, &single)
            + self.sum(|it| it.route == back, &[Kind::StalledFetch]);
        held + UNLISTED_STREAMS < STREAMS * 12 / 16
    }

    fn held_slots(&self, node: &str) -> usize {
        self.sum(|it| it.route.to == node, &[Kind::OpenUpload, Kind::StalledPush, Kind::QuorumPush])
    }

    /// Counts the calls with streams. Fetches that wait at their own node make no call.
    fn call_streams(&self, is_counted: impl Fn(&Load) -> bool) -> usize {
        let count = |load: &Load| match load.kind {
            Kind::OpenCallStream | Kind::UnreadCallStream => load.count,
            Kind::Fetch | Kind::StalledFetch => load.count.min(self.fetches_at_once()),
            _ => 0,
        };
        self.loads.iter().filter(|load| is_counted(load)).map(count).sum()
    }

    fn messages(&self, route: Route) -> usize {
        self.sum(|it| it.route == route, &[Kind::UnreadMessage]).min(STREAMS / 2)
    }

    fn fetches_at_once(&self) -> usize {
        self.limits.max_incoming.min(FETCHES_PER_PEER)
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
