//! The limits and the load of one seed.

use std::fmt;
use std::time::Duration;

use octopii_testkit::Rng;

use crate::member::NODES;

pub(super) const LEADER: &str = NODES[0];
pub(super) const FOLLOWER: &str = NODES[1];
/// The member that is cut off.
pub(super) const LAGGARD: &str = NODES[2];
/// A node without consensus that makes and takes load like the members.
pub(super) const WORKER: &str = "worker";
/// The fast replicas of a quorum. They also serve fetches, and the first one [`BRANCH`].
pub(super) const STORES: [&str; 2] = ["store1", "store2"];
/// A replica behind a long link.
pub(super) const DISTANT: &str = "distant";
/// A node behind a slow link.
pub(super) const BRANCH: &str = "branch";
/// A replica that can be dead while the load lasts.
pub(super) const ABSENT: &str = "absent";
/// The healthy replica beside it.
pub(super) const MIRROR: &str = "mirror";
/// A client that holds a lock, and calls the members.
pub(super) const CLIENT: &str = "client";
/// A client that publishes the release.
pub(super) const PUBLISHER: &str = "publisher";

/// Size of a chunk in memory.
pub(super) const CHUNK: usize = 4 << 10;
/// Size of a request that counts against `rpc.request_memory`, and has a stream of its own.
pub(super) const LARGE_REQUEST: usize = 5 << 10;
/// What a chunk counts against `transfer.max_unfinished_memory`.
pub(super) const UNFINISHED_CHUNK: usize = CHUNK + (16 << 10);
/// The lowest value of `limits.streams_per_connection` at which each class of work has a reserve.
pub(super) const STREAMS: usize = 128;

/// The routes that can get most of the load. Most are connections of consensus.
const BUSY_ROUTES: [Route; 8] = [
    Route { from: LEADER, to: LAGGARD },
    Route { from: LEADER, to: LAGGARD },
    Route { from: LEADER, to: LAGGARD },
    Route { from: LEADER, to: FOLLOWER },
    Route { from: FOLLOWER, to: LEADER },
    Route { from: LAGGARD, to: LEADER },
    Route { from: WORKER, to: LAGGARD },
    Route { from: WORKER, to: LEADER },
];

pub(super) struct Plan {
    pub(super) limits: Limits,
    pub(super) loads: Vec<Load>,
    pub(super) shortest_partition: Duration,
    /// Time from the beginning of the partition until the release is published.
    pub(super) release_delay: Duration,
    /// Whether the release has a file that needs a stream beside that of its directory.
    pub(super) has_large_release: bool,
    /// Whether transfers and fetches name their peers by host names.
    pub(super) uses_host_names: bool,
    pub(super) dead_peer: Option<DeadPeer>,
    pub(super) shortage: Option<Shortage>,
}

/// A member that can open hardly any further file for a while, after the load.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortage {
    pub(super) member: &'static str,
    pub(super) spare: u64,
}

/// How a node meets the dead replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeadPeer {
    pub(super) user: &'static str,
    /// Whether the node has a connection to the replica when that dies.
    pub(super) was_connected: bool,
}

/// The limits of every node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) max_incoming: usize,
    pub(super) max_memory: usize,
    pub(super) max_unfinished_memory: usize,
    pub(super) calls: usize,
    pub(super) calls_per_peer: usize,
    pub(super) request_memory: usize,
    pub(super) request_memory_per_peer: usize,
    pub(super) message_queue: usize,
    pub(super) stream_window: u32,
    pub(super) send_window: u64,
}

/// Operations of one kind that begin together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) kind: Kind,
    pub(super) route: Route,
    pub(super) count: usize,
    /// Time from the beginning of the load as a whole.
    pub(super) delay: Duration,
}

/// The machine that begins an operation, and the node that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) from: &'static str,
    pub(super) to: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A transfer of unknown length whose source pauses.
    OpenUpload,
    /// A chunk for a pipe that nobody reads.
    StalledPush,
    /// A fetch into a writer that nobody reads.
    StalledFetch,
    /// A call whose stream of requests pauses.
    OpenCallStream,
    /// A call whose stream of responses nobody reads.
    UnreadCallStream,
    /// A call whose handler waits.
    SlowSmallCall,
    SlowLargeCall,
    /// A message for a queue that nobody reads.
    UnreadMessage,
    SmallCall,
    LargeCall,
    /// A chunk into the memory of the receiver. Every other one asks only for `AckLevel::Received`.
    MemoryPush,
    FilePush,
    DirectoryPush,
    /// A fetch of a file, or sometimes of a directory.
    Fetch,
    /// A chunk from memory for both stores and a slow replica, with a quorum of two. These run one
    /// after the other.
    QuorumPush,
}

impl Plan {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let limits = Limits::draw(rng);
        let busy = rng.pick(&BUSY_ROUTES);
        // Without some quiet seeds, the held load would excuse most operations from ending early.
        let presence = rng.pick(&[0.3, 0.6, 0.9]);

        let mut loads = Vec::new();
        for kind in Kind::ALL {
            if rng.chance(presence) {
                let route = kind.draw_route(busy, rng);
                loads.push(Load::draw(kind, route, &limits, rng));
            }
        }
        if rng.one_in(4) {
            // The client finds no member with room for its calls.
            let load = Load::draw(Kind::SlowSmallCall, busy, &limits, rng);
            loads.extend(NODES.map(|to| Load { route: Route { from: CLIENT, to }, ..load }));
        }

        let shortest_partition = Duration::from_millis(rng.below(2000));
        let release_delay = Duration::from_millis(rng.below(3000));
        let mut plan = Self {
            limits,
            loads,
            shortest_partition,
            release_delay,
            has_large_release: false,
            uses_host_names: false,
            dead_peer: None,
            shortage: None,
        };
        if rng.one_in(6) {
            plan.fill_streams(busy, rng);
            if rng.one_in(2) {
                plan.fill_streams(busy.reversed(), rng);
            }
            // A large file costs much time, so only these seeds have one.
            plan.has_large_release = rng.one_in(2);
        }

        plan.uses_host_names = rng.one_in(2);
        if rng.one_in(2) {
            plan.dead_peer = Some(DeadPeer { user: busy.from, was_connected: rng.one_in(2) });
        }
        if rng.one_in(3) {
            plan.shortage = Some(Shortage { member: rng.pick(&NODES), spare: rng.below(4) });
        }
        plan
    }

    /// Lets the application take all its streams of a connection, and fetch over it. That needs
    /// four kinds of load at their limits, which independent draws rarely give.
    fn fill_streams(&mut self, route: Route, rng: &mut Rng) {
        let limits = &mut self.limits;
        limits.max_incoming = 12;
        limits.calls_per_peer = STREAMS;
        limits.calls = 4 * STREAMS;
        limits.request_memory_per_peer = 16 * LARGE_REQUEST;
        limits.request_memory = 4 * limits.request_memory_per_peer;

        let held =
            [Kind::OpenCallStream, Kind::UnreadMessage, Kind::OpenUpload, Kind::SlowLargeCall];
        for kind in held.into_iter().chain([Kind::Fetch]) {
            let mut load = Load::draw(kind, route, &self.limits, rng);
            if kind.is_held() {
                load.count = kind.limit(&self.limits);
            }
            self.loads.retain(|other| other.kind != kind || other.route != route);
            self.loads.push(load);
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.limits)?;
        for Load { kind, route, count, delay } in &self.loads {
            writeln!(f, "{count} of {kind:?} from {} to {} after {delay:?}", route.from, route.to)?;
        }
        writeln!(f, "host names: {}, dead peer: {:?}", self.uses_host_names, self.dead_peer)?;
        writeln!(f, "lack of descriptors: {:?}", self.shortage)?;
        write!(f, "a partition of at least {:?}, ", self.shortest_partition)?;
        let size = if self.has_large_release { "large" } else { "small" };
        write!(f, "and a {size} release after {:?}", self.release_delay)
    }
}

impl Limits {
    fn draw(rng: &mut Rng) -> Self {
        // Only the highest value lets calls use up the streams of a connection.
        let calls_per_peer = rng.pick(&[16, 32, STREAMS]);
        let request_memory_per_peer = rng.pick(&[4, 16]) * LARGE_REQUEST;
        Self {
            max_incoming: rng.pick(&[2, 4, 12]),
            max_memory: rng.pick(&[1, 3, 8]) * CHUNK,
            max_unfinished_memory: rng.pick(&[CHUNK, 4 * UNFINISHED_CHUNK, 10 * UNFINISHED_CHUNK]),
            calls: rng.pick(&[1, 2, 4]) * calls_per_peer,
            calls_per_peer,
            request_memory: rng.pick(&[1, 4]) * request_memory_per_peer,
            request_memory_per_peer,
            message_queue: rng.pick(&[1, 8]),
            stream_window: rng.pick(&[16 << 10, 1 << 20]),
            send_window: rng.pick(&[128 << 10, 4 << 20]),
        }
    }

    /// Returns the number of chunks that a writer can hold for one replica after their quorum.
    pub(super) fn unfinished_chunks(&self) -> usize {
        (self.max_unfinished_memory / UNFINISHED_CHUNK).max(1)
    }
}

impl Load {
    fn draw(kind: Kind, route: Route, limits: &Limits, rng: &mut Rng) -> Self {
        let count = rng.below(2 * kind.limit(limits) as u64 + 1) as usize;
        // The other operations meet the held ones in place.
        let millis = if kind.is_held() { rng.below(300) } else { 500 + rng.below(2000) };
        Self { kind, route, count, delay: Duration::from_millis(millis) }
    }
}

impl Kind {
    const ALL: [Self; 15] = [
        Self::OpenUpload,
        Self::StalledPush,
        Self::StalledFetch,
        Self::OpenCallStream,
        Self::UnreadCallStream,
        Self::SlowSmallCall,
        Self::SlowLargeCall,
        Self::UnreadMessage,
        Self::SmallCall,
        Self::LargeCall,
        Self::MemoryPush,
        Self::FilePush,
        Self::DirectoryPush,
        Self::Fetch,
        Self::QuorumPush,
    ];

    /// Returns whether the application keeps such an operation open while the load lasts.
    pub(super) fn is_held(self) -> bool {
        matches!(
            self,
            Self::OpenUpload
                | Self::StalledPush
                | Self::StalledFetch
                | Self::OpenCallStream
                | Self::UnreadCallStream
                | Self::SlowSmallCall
                | Self::SlowLargeCall
                | Self::UnreadMessage
        )
    }

    /// Returns the number of such operations that one route can carry at once.
    fn limit(self, limits: &Limits) -> usize {
        match self {
            Self::OpenUpload
            | Self::StalledPush
            | Self::StalledFetch
            | Self::FilePush
            | Self::DirectoryPush => limits.max_incoming,
            Self::MemoryPush => limits.max_incoming.max(limits.max_memory / CHUNK),
            // Each fetch is also a call with a stream.
            Self::OpenCallStream | Self::UnreadCallStream | Self::Fetch => {
                share_of_streams(limits.calls_per_peer)
            }
            Self::SlowSmallCall | Self::SmallCall => limits.calls_per_peer,
            Self::SlowLargeCall | Self::LargeCall => limits.request_memory_per_peer / LARGE_REQUEST,
            Self::UnreadMessage => STREAMS / 2,
            Self::QuorumPush => limits.unfinished_chunks() + 1,
        }
    }

    fn draw_route(self, busy: Route, rng: &mut Rng) -> Route {
        let route = if rng.one_in(4) { Route::draw(rng) } else { busy };
        match self {
            // The content of a fetch flows against its call.
            Self::Fetch | Self::StalledFetch => {
                let back = route.reversed();
                rng.pick(&[route, back, Route { to: STORES[0], ..back }])
            }
            Self::QuorumPush => rng.pick(&[route, Route { to: DISTANT, ..route }]),
            _ => route,
        }
    }
}

impl Route {
    pub(super) fn reversed(self) -> Self {
        Self { from: self.to, to: self.from }
    }

    fn draw(rng: &mut Rng) -> Self {
        let nodes = [LEADER, FOLLOWER, LAGGARD, WORKER];
        let from = rng.pick(&nodes);
        let others = Vec::from_iter(nodes.into_iter().filter(|node| *node != from));
        Self { from, to: rng.pick(&others) }
    }
}

pub(super) fn all_nodes() -> impl Iterator<Item = &'static str> {
    NODES.into_iter().chain(STORES).chain([WORKER, DISTANT, BRANCH, ABSENT, MIRROR])
}

/// Returns the part of a limit that calls with streams can use.
pub(super) fn share_of_streams(limit: usize) -> usize {
    limit * 5 / 8
}
