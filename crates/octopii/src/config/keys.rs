//! The keys of the file and the variables. Each has the name of its field.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use octopii_transport::{Address, Congestion, NameRules, NodeId, PeerRole};

use super::value::{expand_home, parse_duration, parse_list, parse_size};
use super::{Config, ExternalIdentity, IdentitySource, Settings};

/// A setting. An error of `set` says what is wrong with the value.
pub(super) struct Key {
    pub(super) name: &'static str,
    /// The text for `docs/reference/settings.md`.
    #[cfg(test)]
    pub(super) meaning: &'static str,
    pub(super) set: fn(&mut Draft, &Value) -> Result<(), String>,
}

/// A value from the file or from a variable.
#[derive(Debug)]
pub(super) enum Value {
    Text(String),
    List(Vec<String>),
}

/// The result of the keys so far.
#[derive(Default)]
pub(super) struct Draft {
    pub(super) config: Config,
    pub(super) settings: Settings,
    pub(super) external: Option<External>,
}

/// The table `[external_identity]`, which is valid only as a whole.
#[derive(Default)]
pub(super) struct External {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    roots: Option<PathBuf>,
    cluster: Option<String>,
    names: Option<Vec<String>>,
    role: Option<PeerRole>,
}

/// Other names of keys, from earlier releases.
pub(super) const ALIASES: [(&str, &str); 2] =
    [("leave_free", "transfer.min_free_space"), ("min_free_space", "transfer.min_free_space")];

const COUNT: RangeInclusive<u64> = 1..=1_000_000;
/// A shorter timeout would refuse peers across a network.
const LEAST_TIMEOUT: Duration = Duration::from_millis(100);
/// Longer times could overflow a timer.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
const TIMEOUT: RangeInclusive<Duration> = LEAST_TIMEOUT..=YEAR;
/// Size of the first packet of a connection.
const LEAST_BUFFER: u64 = 1200;
/// The node's own calls, such as those for a certificate, must still work.
const LEAST_SIZE: u64 = 16 << 10;
/// A frame states its length in 32 bits.
const MESSAGE: RangeInclusive<u64> = LEAST_SIZE..=1 << 31;
const MEMORY: RangeInclusive<u64> = LEAST_SIZE..=1 << 40;

/// Defines `KEYS` from special cases, and from assignments to fields of the [`Draft`].
/// The doc comment of a key is its text in the manual: run `just reference` after a change.
macro_rules! keys {
    (|$draft:ident, $value:ident|
     { $($(#[doc = $about:literal])+ $name:literal => $special:expr;)* }
     $($(#[doc = $meaning:literal])+ $owner:ident.$first:ident $(.$rest:ident)* = $parsed:expr;)*) => {
        /// All keys, in the order in which they apply.
        #[allow(unused_variables, reason = "`durability` sets nothing")]
        pub(super) const KEYS: &[Key] = &[
            $(Key { name: $name, #[cfg(test)] meaning: concat!($($about),+), set: |$draft, $value| { $special; Ok(()) } },)*
            $(Key {
                name: concat!(stringify!($first) $(, ".", stringify!($rest))*),
                #[cfg(test)] meaning: concat!($($meaning),+),
                set: |$draft, $value| { $draft.$owner.$first $(.$rest)* = $parsed; Ok(()) },
            },)*
        ];
    };
}

keys! { |draft, value|
    {
        /// The only value is `synced`: the log of a node always syncs before the node acknowledges.
        "durability" => value.synced()?;
        /// Type of the network: `loopback`, `lan` or `wan`. Without it, a node uses `loopback` on a
        /// loopback address, and `lan` elsewhere.
        "profile" => draft.config.set_profile(value.word()?);
        /// PEM file with the node's certificate and key. Its variable is `OCTOPII_NODE_IDENTITY`.
        "identity" => (draft.config.identity, draft.external) = (IdentitySource::File(value.path()?), None);
        /// PEM file with the node's certificate and its intermediates.
        "external_identity.certificate" => draft.external().certificate = Some(value.path()?);
        /// PEM file with the key of that certificate.
        "external_identity.key" => draft.external().key = Some(value.path()?);
        /// PEM file with the trusted certificate authorities.
        "external_identity.roots" => draft.external().roots = Some(value.path()?);
        /// Name of the cluster.
        "external_identity.cluster" => draft.external().cluster = Some(value.parse()?);
        /// Rules that read node id and role from the DNS names or URIs of a certificate, such as
        /// `node-{id}.example.com`.
        "external_identity.names" => draft.external().names = Some(value.list());
        /// Role for names without `{role}`, if it is not `member`.
        "external_identity.role" => draft.external().role = Some(value.word()?);
    }
    /// The [data directory](configuration.md#the-data-directory).
    config.data_dir = value.path()?;
    /// UDP address to listen on.
    config.bind = value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4701")?;
    /// Id of the node. Without it, the id comes from the certificate or the data directory, or is
    /// random.
    config.node_id = Some(value.number(..)?);
    /// PEM file of the certificate authority (CA). Only the issuing node has it, and needs it at
    /// every start.
    config.authority = Some(value.path()?);
    /// Initial members of a new cluster, the same on each member. As a variable:
    /// `1=node-1:4701, 2=node-2:4701`.
    config.members = value.members()?;
    /// Whether the node has a log and takes part in consensus.
    config.consensus = value.flag()?;
    /// Time that `Peer::send` waits for the receiving application.
    config.call_timeout = value.time(..)?;
    /// Maximum number of received files queued for `Peer::recv_chunk_verified`. When the queue is
    /// full, the oldest entry of the peer with the most files is dropped, and the next call logs a
    /// warning. The file stays in the inbox.
    config.chunk_queue = value.number(COUNT)?;
    /// What happens to a received file whose name exists in the inbox: `keep-both`, `replace`,
    /// `skip` or `refuse`.
    config.existing = value.word()?;
    /// Directories that peers can [fetch from](../guides/fetching.md).
    config.share = value.list().into_iter().map(expand_home).collect();
    /// Address at which the other members reach this node, such as a host name or a forwarded port.
    settings.advertise = Some(value.parse()?);
    /// Never form a cluster. Set it in a service once the cluster exists, so that a node with an
    /// empty disk cannot start another one.
    settings.no_form = value.flag()?;

    /// TCP address to listen on. The option is `--http`. Any address but loopback needs a
    /// certificate and a key.
    settings.http.bind = Some(value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4780")?);
    /// PEM file with the certificate chain for TLS.
    settings.http.certificate = Some(value.path()?);
    /// PEM file with the private key for TLS.
    settings.http.key = Some(value.path()?);
    /// File with a bearer token that works only for this process, and has no access to the
    /// key-value store. The node creates the file if it is missing.
    settings.http.token_file = Some(value.path()?);
    /// Additional names that the `Host` header may contain, such as the name of a proxy.
    settings.http.hosts = value.list();
    /// Maximum number of open connections that have presented a token. Each uses a file descriptor,
    /// so a [low limit of open files](../operations/troubleshooting.md#open-files) allows fewer.
    settings.http.connections = value.number(COUNT)?;

    /// Maximum number of handshakes in progress.
    config.limits.handshakes = value.number(COUNT)?;
    /// Time limit of a handshake.
    config.limits.handshake_timeout = value.time(LEAST_TIMEOUT..)?;
    /// Data that the node buffers for one connection before its handshake.
    config.limits.incoming_buffer = value.size(LEAST_BUFFER..)?;
    /// Data that the node buffers for all connections before their handshakes.
    config.limits.incoming_buffer_total = value.size(LEAST_BUFFER..)?;
    /// Maximum number of nodes that join at the same time.
    config.limits.joins = value.number(COUNT)?;
    /// Maximum number of connections, for all peers together.
    config.limits.connections = value.number(COUNT)?;
    /// Maximum number of connections per peer.
    config.limits.connections_per_peer = value.number(COUNT)?;
    /// Maximum number of open streams per connection.
    config.limits.streams_per_connection = value.number(1..)?;
    /// Time limit for the first byte of a new stream.
    config.limits.stream_header_timeout = value.time(LEAST_TIMEOUT..)?;
    /// Maximum number of streams of each kind that wait for the node to accept them.
    config.limits.accept_queue = value.number(COUNT)?;
    /// Receive window of a stream: how much unread data it can buffer.
    config.limits.stream_window = value.size(LEAST_SIZE..)?;
    /// Receive window of a connection: how much unread data it can buffer. A peer's fifth and later
    /// connections get 32 MiB.
    config.limits.connection_window = value.size(LEAST_SIZE..)?;
    /// Send window of a connection: how much sent data can be unacknowledged.
    config.limits.send_window = value.size(LEAST_SIZE..)?;

    // `EndpointSettings::apply` checks these, also for settings from code.
    /// Largest UDP payload, instead of the [profile's](configuration.md#network-profiles). By
    /// default, a route with jumbo frames raises it to 8,952 B.
    settings.endpoint.mtu = Some(value.size(..)?);
    /// Congestion control: `cubic` or `new-reno`. Both tolerate 2 % of random loss.
    settings.endpoint.congestion = Some(value.congestion()?);
    /// Time limit of an attempt to connect.
    settings.endpoint.connect_timeout = Some(value.time(..)?);
    /// Idle time after which the node sends a ping. It must be less than `idle_timeout`.
    settings.endpoint.keep_alive = Some(value.time(..)?);
    /// Time without packets from the peer after which a connection is considered lost. If the two
    /// sides differ, the lower value applies.
    settings.endpoint.idle_timeout = Some(value.time(..)?);
    /// Time without streams after which the node closes a connection. Without it, connections stay
    /// open.
    settings.endpoint.close_unused = Some(value.time(..)?);
    /// Also accept connections [over TCP](../operations/without-udp.md), at the same address. The
    /// option is `--tcp`.
    settings.endpoint.tcp = value.flag()?;
    /// Protocol for outgoing connections: `udp`, `tcp`, or `auto`, which falls back to TCP while
    /// UDP does not work.
    settings.endpoint.transport = value.word()?;
    /// Let a large transfer on a fast local network [continue over
    /// TCP](../operations/fast-networks.md).
    settings.endpoint.bulk_tcp = value.flag()?;

    /// Interval between the leader's heartbeats, and time limit of one heartbeat. Choose at least
    /// twice the round-trip time.
    config.raft.heartbeat_interval = value.time(..)?;
    /// Shortest random delay before a follower starts an election.
    config.raft.election_timeout_min = value.time(..)?;
    /// Longest random delay before an election. The members replace a silent leader after this time
    /// plus the random delay.
    config.raft.election_timeout_max = value.time(..)?;
    /// Time limit of proposals, queries and membership changes.
    config.raft.request_timeout = value.time(..)?;
    /// Time for a follower to store one batch of entries. Large batches get more.
    config.raft.append_timeout = value.time(TIMEOUT)?;
    /// Time limit for forming a cluster.
    config.raft.bootstrap_timeout = value.time(TIMEOUT)?;
    /// Time to send and install one snapshot, or one segment of a store.
    config.raft.snapshot_timeout = value.time(TIMEOUT)?;
    /// Bytes per second at which the leader sends a snapshot. A higher rate delays writes more.
    config.raft.snapshot_rate = value.size(..)?;
    /// Number of commands between two snapshots. The node takes a snapshot earlier if the commands
    /// add up to 16 MiB.
    config.raft.snapshot_every = value.number(..)?;
    /// How much of the log to keep even though a snapshot already covers it. A member that lags by
    /// less than this can catch up without a snapshot.
    config.raft.keep_bytes = value.size(..)?;
    /// How much of the log the leader keeps for a member that is catching up.
    config.raft.catch_up_bytes = value.size(..)?;
    /// Cache size for a state machine that is stored on disk. It does not cache values larger than
    /// `cache_bytes / (5 × cores)`, with the cores rounded up to a power of two, at most 64.
    config.raft.cache_bytes = value.size(..)?;
    /// Size of the change history that the key-value store keeps for watches.
    config.raft.history_bytes = value.size(..)?;
    /// Joining nodes become voters until the cluster has this many.
    config.raft.voters = value.number(..)?;
    /// Maximum size of a command.
    config.raft.max_command = value.size(1..=8 << 20)?;
    /// Maximum number of proposals in progress on one node. The same limit applies separately to
    /// queries. Additional requests wait.
    config.raft.max_in_flight = value.number(COUNT)?;

    /// Size of a segment file. With less than 1 GiB of free space, the default is 4 MiB.
    settings.wal.segment_size = Some(value.size(32 << 10..=1 << 30)?);
    /// Maximum amount of appended data that is waiting to be written to disk.
    settings.wal.max_pending_bytes = Some(value.size(1 << 20..=1 << 40)?);
    /// Maximum size of an entry.
    settings.wal.max_entry = Some(value.size(32 << 20..=64 << 20)?);

    /// Maximum number of watches on one node. The watches of one client for the same keys count
    /// once. Each KiB in the start and end keys of a watched range counts as one more watch.
    settings.watches.max = value.number(COUNT)?;
    /// Size of the buffer for the unread changes of one watch, in the watching process.
    settings.watches.buffer = value.size(..=1 << 30)?;

    /// Directory in which a member keeps the versions of [releases](releases.md), for example on
    /// another disk. Without it: `releases` in the data directory.
    settings.releases.dir = Some(value.path()?);

    /// Maximum number of calls in progress, for all peers together.
    config.rpc.concurrent_calls = value.number(COUNT)?;
    /// Maximum number of calls in progress per peer.
    config.rpc.concurrent_calls_per_peer = value.number(COUNT)?;
    /// Maximum size of a request, or of one message of a stream.
    config.rpc.max_request = value.size(MESSAGE)?;
    /// Memory limit for requests over 4 KiB, for all peers together.
    config.rpc.request_memory = value.size(MEMORY)?;
    /// Memory limit for requests over 4 KiB, per peer. A request that is still arriving uses this
    /// memory, but does not count as a call.
    config.rpc.request_memory_per_peer = value.size(MEMORY)?;
    /// Time in which a request or a message of a stream must arrive.
    config.rpc.request_timeout = value.time(TIMEOUT)?;
    /// Time for which a stream stays open while the caller is idle.
    config.rpc.stream_idle = value.time(TIMEOUT)?;
    /// Longest duration of a call without streams.
    config.rpc.max_deadline = value.time(TIMEOUT)?;
    /// Longest duration of a call with a stream. It does not apply to a fetch.
    config.rpc.max_stream_deadline = value.time(TIMEOUT)?;
    /// Time that a stopping node waits for the calls in progress.
    config.rpc.drain_timeout = value.time(..=YEAR)?;

    /// Maximum size of a response, or of one message of a stream.
    settings.client.max_response = value.size(LEAST_SIZE..=u32::MAX.into())?;
    /// Whether small calls share a [lane](terms.md).
    settings.client.lanes = value.flag()?;
    /// Maximum number of attempts for an idempotent call. 1 disables retries.
    settings.client.retry.max_attempts = value.number(1..)?;
    /// Pause before the first retry.
    settings.client.retry.initial_backoff = value.time(..)?;
    /// Longest pause between two attempts.
    settings.client.retry.max_backoff = value.time(..)?;
    /// Retry budget: how many retries the client can save up. Each retry spends one, so retries
    /// cannot flood a failing peer.
    settings.client.retry.budget = value.number(..)?;
    /// Retries that each successful call adds to the budget.
    settings.client.retry.deposit = value.fraction()?;
    /// Retries that each second adds to the budget.
    settings.client.retry.refill_per_second = value.fraction()?;

    /// Maximum number of messages queued for the application. Each additional peer adds one slot,
    /// which is reserved for that peer.
    config.messages.queue = value.number(COUNT)?;
    /// Maximum size of a message.
    config.messages.max_message = value.size(1..=1 << 31)?;
    /// Time in which a message must arrive.
    config.messages.receive_timeout = value.time(TIMEOUT)?;

    /// Maximum number of transfers that the node receives at the same time.
    config.transfer.max_incoming = value.number(COUNT)?;
    /// Maximum total size of the content that the node is receiving into memory.
    config.transfer.max_memory = value.size(..=1 << 40)?;
    /// Disk space that incoming transfers must leave free, for the log and the snapshots. You can
    /// also set it as the top-level key `min_free_space`.
    config.transfer.min_free_space = value.size(..)?;
    /// Maximum apparent size of a sparse file that would not fit on the disk if its holes were
    /// filled.
    config.transfer.max_sparse_size = value.size(..)?;
    /// Time without data after which a transfer fails. A stream can pause longer between its
    /// blocks.
    config.transfer.idle_timeout = value.time(TIMEOUT)?;
    /// Time in which the offer of a transfer must arrive.
    config.transfer.offer_timeout = value.time(TIMEOUT)?;
    /// Number of finished transfers whose outcome a sender can still ask for.
    config.transfer.max_finished = value.number(COUNT)?;
    /// Whether senders may compress.
    config.transfer.decompress = value.flag()?;
    /// Directory for the state that is needed to resume transfers, instead of `transfers/` in the
    /// data directory.
    config.transfer.state_dir = Some(value.path()?);
    /// How long the partial file of an interrupted transfer is kept.
    config.transfer.partial_file_ttl = value.time(Duration::from_secs(1)..=YEAR)?;
    /// Maximum number of partial files kept in one directory.
    config.transfer.max_partial_files = value.number(..=*COUNT.end())?;
    /// Maximum total size of the partial files kept in one directory.
    config.transfer.max_partial_bytes = value.size(..)?;
}

impl Key {
    /// Returns the name of the variable for a key.
    pub(super) fn variable(name: &str) -> String {
        // `OCTOPII_IDENTITY` is for client commands, so that the identity of an operator never
        // reaches a node.
        let name = if name == "identity" { "node_identity" } else { name };
        format!("OCTOPII_{}", name.replace('.', "_").to_ascii_uppercase())
    }
}

impl Draft {
    pub(super) fn external(&mut self) -> &mut External {
        self.external.get_or_insert_default()
    }

    /// Checks the keys that depend on each other.
    pub(super) fn finish(self) -> Result<(Config, Settings), String> {
        let Self { mut config, settings, external } = self;
        if let Some(external) = external {
            config.identity = IdentitySource::External(external.finish()?);
        }
        settings.endpoint.apply(config.profile_options())?;
        Ok((config, settings))
    }
}

impl External {
    fn finish(self) -> Result<ExternalIdentity, String> {
        let missing = |key| format!("external_identity.{key} is missing");
        let certificate = self.certificate.ok_or_else(|| missing("certificate"))?;
        let key = self.key.ok_or_else(|| missing("key"))?;
        let roots = self.roots.ok_or_else(|| missing("roots"))?;
        let cluster = self.cluster.ok_or_else(|| missing("cluster"))?;
        let names = self.names.ok_or_else(|| missing("names"))?;
        let patterns = names.iter().map(|pattern| (pattern, self.role.unwrap_or(PeerRole::Member)));
        let names = NameRules::new(&cluster, patterns)
            .map_err(|e| format!("external_identity.names: {e}"))?;
        Ok(ExternalIdentity { certificate, key, roots, names })
    }
}

impl Value {
    pub(super) fn text(&self) -> Result<&str, String> {
        match self {
            Self::Text(text) => Ok(text),
            Self::List(_) => Err("expected one value, not a list".to_owned()),
        }
    }

    fn list(&self) -> Vec<String> {
        match self {
            Self::Text(text) => parse_list(text).map(str::to_owned).collect(),
            Self::List(items) => items.clone(),
        }
    }

    fn path(&self) -> Result<PathBuf, String> {
        self.text().map(expand_home)
    }

    fn parse<T: FromStr<Err: Display>>(&self) -> Result<T, String> {
        self.text()?.trim().parse().map_err(|e: T::Err| e.to_string())
    }

    /// Parses one of a few words, also in capital letters.
    fn word<T: FromStr<Err: Display>>(&self) -> Result<T, String> {
        Self::Text(self.text()?.to_ascii_lowercase()).parse()
    }

    fn flag(&self) -> Result<bool, String> {
        match &*self.word::<String>()? {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        }
    }

    fn synced(&self) -> Result<(), String> {
        let reason = "the log of a node is always \"synced\", because a crash could otherwise undo acknowledged \
                      changes; remove this setting";
        if self.word::<String>()? == "synced" { Ok(()) } else { Err(reason.to_owned()) }
    }

    fn congestion(&self) -> Result<Congestion, String> {
        match &*self.word::<String>()? {
            "cubic" => Ok(Congestion::Cubic),
            "new-reno" => Ok(Congestion::NewReno),
            _ => Err("use \"cubic\" or \"new-reno\"".to_owned()),
        }
    }

    fn number<T: TryFrom<u64>>(&self, range: impl RangeBounds<u64>) -> Result<T, String> {
        let number = self.parse().map_err(|_| self.expected("a whole number, such as 4096"))?;
        narrow(within(number, range, "")?)
    }

    fn size<T: TryFrom<u64>>(&self, range: impl RangeBounds<u64>) -> Result<T, String> {
        let size = parse_size(self.text()?)
            .ok_or_else(|| self.expected("a size, such as 4096 or \"1.5 MiB\""))?;
        narrow(within(size, range, " bytes")?)
    }

    fn time(&self, range: impl RangeBounds<Duration>) -> Result<Duration, String> {
        let time = parse_duration(self.text()?);
        within(
            time.ok_or_else(|| self.expected("a time, such as \"250ms\", \"5s\" or \"1h30m\""))?,
            range,
            "",
        )
    }

    fn fraction(&self) -> Result<f64, String> {
        let number = self.parse().ok().filter(|number| (0.0..=f64::MAX).contains(number));
        number.ok_or_else(|| self.expected("a finite number of at least 0"))
    }

    fn members(&self) -> Result<BTreeMap<NodeId, Address>, String> {
        let member = |item: String| {
            let (id, addr) =
                item.split_once('=').ok_or("expected members such as 1=10.0.0.1:4701")?;
            let id =
                id.trim().parse().map_err(|_| format!("{id:?} is not a node id (a number)"))?;
            Ok((id, Self::Text(addr.to_owned()).parse()?))
        };
        self.list().into_iter().map(member).collect()
    }

    fn expected(&self, form: &str) -> String {
        self.text().map_or_else(|error| error, |_| format!("expected {form}"))
    }
}

fn within<T: PartialOrd + Debug>(
    value: T,
    range: impl RangeBounds<T>,
    unit: &str,
) -> Result<T, String> {
    match (range.start_bound(), range.end_bound()) {
        (Bound::Included(least), _) if value < *least => {
            Err(format!("must be at least {least:?}{unit}"))
        }
        (_, Bound::Included(most)) if value > *most => {
            Err(format!("must be at most {most:?}{unit}"))
        }
        _ => Ok(value),
    }
}

fn narrow<T: TryFrom<u64>>(number: u64) -> Result<T, String> {
    number.try_into().map_err(|_| format!("must be less than {}", 1u128 << (8 * size_of::<T>())))
}
