//! The keys of the file and the variables. Each has the name of its field.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use octopii_transport::internal::total_limit;
use octopii_transport::{Address, Congestion, NameRules, NodeId, PeerRole};

use super::value::{expand_home, parse_duration, parse_list, parse_size};
use super::{Config, ExternalIdentity, IdentitySource};

/// A setting. An error of `set` says what is wrong with the value.
pub(super) struct SettingKey {
    pub(super) name: &'static str,
    /// The text for `docs/reference/settings.md`.
    #[cfg(test)]
    pub(super) meaning: &'static str,
    pub(super) set: fn(&mut ConfigDraft, &SettingValue) -> Result<(), String>,
}

/// A value from the file or from a variable.
#[derive(Debug)]
pub(super) enum SettingValue {
    Text(String),
    List(Vec<String>),
}

/// The result of the keys so far.
#[derive(Default)]
pub(super) struct ConfigDraft {
    pub(super) config: Config,
    pub(super) external: Option<ExternalIdentityDraft>,
}

/// The table `[external_identity]`, which is valid only as a whole.
#[derive(Default)]
pub(super) struct ExternalIdentityDraft {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    roots: Option<PathBuf>,
    cluster: Option<String>,
    names: Option<Vec<String>>,
    role: Option<PeerRole>,
}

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

/// Defines `KEYS` from special cases, and from assignments to fields of the [`ConfigDraft`].
/// The doc comment of a key is its text in the manual: run `just reference` after a change.
macro_rules! keys {
    (|$draft:ident, $value:ident|
     { $($(#[doc = $about:literal])+ $name:literal => $special:expr;)* }
     $($(#[doc = $meaning:literal])+ config.$first:ident $(.$rest:ident)* = $parsed:expr;)*) => {
        /// All keys, in the order in which they apply.
        #[allow(unused_variables, reason = "`durability` sets nothing")]
        pub(super) const KEYS: &[SettingKey] = &[
            $(SettingKey { name: $name, #[cfg(test)] meaning: concat!($($about),+), set: |$draft, $value| { $special; Ok(()) } },)*
            $(SettingKey {
                name: concat!(stringify!($first) $(, ".", stringify!($rest))*),
                #[cfg(test)] meaning: concat!($($meaning),+),
                set: |$draft, $value| { $draft.config.$first $(.$rest)* = $parsed; Ok(()) },
            },)*
        ];
    };
}

keys! { |draft, value|
    {
        /// The only value is `synced`: a node always syncs its write-ahead log to disk before it
        /// acknowledges a write.
        "durability" => value.synced()?;
        /// Type of the network, which selects the default timeouts and packet size: `loopback`,
        /// `lan` or `wan`. By default, a node uses `loopback` if it listens on a loopback address,
        /// and `lan` otherwise.
        "profile" => draft.config.set_profile(value.word()?);
        /// PEM file with the node's certificate and key. The environment variable for this setting
        /// is `OCTOPII_NODE_IDENTITY`.
        "identity" => (draft.config.identity, draft.external) = (IdentitySource::File(value.path()?), None);
        /// PEM file with the node's certificate and its intermediate certificates.
        "external_identity.certificate" => draft.external().certificate = Some(value.path()?);
        /// PEM file with the private key for the node's certificate.
        "external_identity.key" => draft.external().key = Some(value.path()?);
        /// PEM file with the trusted certificate authorities.
        "external_identity.roots" => draft.external().roots = Some(value.path()?);
        /// Name of the cluster.
        "external_identity.cluster" => draft.external().cluster = Some(value.parse()?);
        /// Patterns that extract the node id and the role from a certificate's DNS names or URIs,
        /// such as `node-{id}.example.com`.
        "external_identity.names" => draft.external().names = Some(value.list());
        /// Role that a node gets if the matching pattern in `external_identity.names` does not
        /// contain `{role}`. If unset, the role is `member`.
        "external_identity.role" => draft.external().role = Some(value.word()?);
    }
    /// Directory in which the node stores its state. In a configuration file, a relative path is
    /// relative to that file. See [what the data directory
    /// contains](configuration.md#the-data-directory).
    config.data_dir = value.path()?;
    /// UDP address to listen on.
    config.bind = value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4701")?;
    /// Id of the node. If unset, the node reads its id from its certificate or its data directory.
    /// If neither has an id, the node picks a random one.
    config.node_id = Some(value.number(..)?);
    /// PEM file of the certificate authority (CA). Set this only on the node that issues
    /// certificates to joining nodes. That node needs the file at every start.
    config.authority = Some(value.path()?);
    /// Initial members of a new cluster. Give every member the same list. In the environment
    /// variable, write `1=node-1:4701, 2=node-2:4701`.
    config.members = value.members()?;
    /// Whether the node takes part in consensus (Raft). With `false`, it has no write-ahead log,
    /// but still handles file transfers, messages and RPC calls.
    config.consensus = value.flag()?;
    /// How long `Peer::send` waits for the application on the other node to receive the message.
    config.call_timeout = value.time(..)?;
    /// Maximum number of received files that are queued for your program to collect with
    /// `Peer::recv_chunk_verified`. If the queue overflows, the peer with the most queued files
    /// loses its oldest file from the queue, and the next call for that peer fails. That file stays
    /// on disk, in `inbox/`.
    config.chunk_queue = value.number(COUNT)?;
    /// What to do if a received file has the same name as a file in the node's `inbox/` directory:
    /// `keep-both`, `replace`, `skip` or `refuse`.
    config.existing = value.word()?;
    /// Directories from which peers can [download files](../guides/fetching.md).
    config.share = value.list().into_iter().map(expand_home).collect();
    /// Address at which the other members reach this node, such as `node-2.example.com:4701`. Set
    /// it if they should use a host name or a forwarded port instead of the address in `bind`.
    config.advertise = Some(value.parse()?);
    /// Never form a new cluster. Once your cluster exists, set this on nodes that run as a system
    /// service. It keeps a node that has lost its data from forming a second cluster.
    config.no_form = value.flag()?;

    /// TCP address on which the node serves HTTP. The command-line option is `--http`. Unless this
    /// is a loopback address, you must also set `http.certificate` and `http.key`.
    config.http.bind = Some(value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4780")?);
    /// PEM file with the certificate chain for TLS.
    config.http.certificate = Some(value.path()?);
    /// PEM file with the private key for TLS.
    config.http.key = Some(value.path()?);
    /// File with a bearer token that only this node accepts. The token gives no access to the
    /// key-value store. If the file is missing, the node creates it with a new token.
    config.http.token_file = Some(value.path()?);
    /// Additional host names that the node accepts in the `Host` header of a request, such as the
    /// name of a proxy.
    config.http.hosts = value.list();
    /// Maximum number of open connections that have authenticated with a token. Each connection
    /// uses a file descriptor. If the process has a [low limit on open
    /// files](../operations/troubleshooting.md#open-files-and-threads), the node accepts fewer
    /// connections.
    config.http.connections = value.number(COUNT)?;

    /// Maximum number of connection handshakes in progress.
    config.limits.handshakes = value.number(COUNT)?;
    /// Time limit for the handshake of a new connection.
    config.limits.handshake_timeout = value.time(LEAST_TIMEOUT..)?;
    /// Maximum amount of data that the node buffers for one connection before its handshake starts.
    config.limits.incoming_buffer = value.size(LEAST_BUFFER..)?;
    /// Maximum amount of data that the node buffers in total for connections whose handshakes have
    /// not started.
    config.limits.incoming_buffer_total = value.size(LEAST_BUFFER..)?;
    /// Maximum number of nodes that join at the same time.
    config.limits.joins = value.number(COUNT)?;
    /// Maximum number of connections from all members together. All other peers have the same limit
    /// for themselves.
    config.limits.connections = value.number(COUNT)?;
    /// Maximum number of connections per peer.
    config.limits.connections_per_peer = value.number(COUNT)?;
    /// Maximum number of open QUIC streams per connection.
    config.limits.streams_per_connection = value.number(1..)?;
    /// How long the node waits for the first byte of a new stream.
    config.limits.stream_header_timeout = value.time(LEAST_TIMEOUT..)?;
    /// Maximum number of incoming streams that wait for the node to start handling them. Each kind
    /// of stream, such as RPC calls or transfers, has its own queue of this size.
    config.limits.accept_queue = value.number(COUNT)?;
    /// Receive window of a stream: how much unread data it can buffer.
    config.limits.stream_window = value.size(LEAST_SIZE..)?;
    /// Receive window of a connection: how much unread data it can buffer. If a peer opens more
    /// than four connections, the additional connections get a window of 2 × `limits.stream_window`
    /// instead (32 MiB with the defaults).
    config.limits.connection_window = value.size(LEAST_SIZE..)?;
    /// Send window of a connection: how much sent data can be unacknowledged.
    config.limits.send_window = value.size(LEAST_SIZE..)?;

    // `EndpointSettings::apply` checks these, also for settings from code.
    /// Largest UDP payload. If unset, it is 1,452 B, or 6,500 B with the `loopback` profile. On
    /// routes with [jumbo frames](configuration.md#network-profiles), the default rises to as much
    /// as 8,952 B.
    config.endpoint.mtu = Some(value.size(..)?);
    /// Congestion control algorithm: `cubic` or `new-reno`. Both tolerate random packet loss.
    config.endpoint.congestion = Some(value.congestion()?);
    /// Time limit of an attempt to connect.
    config.endpoint.connect_timeout = Some(value.time(..)?);
    /// The node sends a ping on a connection that has been idle for this long. The value must be
    /// less than `endpoint.idle_timeout`.
    config.endpoint.keep_alive = Some(value.time(..)?);
    /// A connection is considered lost if no packet arrives from the peer for this long. If the two
    /// sides have different values, the lower value applies.
    config.endpoint.idle_timeout = Some(value.time(..)?);
    /// The node closes a connection that has had no open streams for this long. If unset, unused
    /// connections stay open.
    config.endpoint.close_unused = Some(value.time(..)?);
    /// Also accept connections [over TCP](../operations/without-udp.md), at the address and port in
    /// `bind`. The command-line option is `--tcp`.
    config.endpoint.tcp = value.flag()?;
    /// Protocol for outgoing connections: `udp`, `tcp` or `auto`. With `auto`, the node prefers
    /// UDP, and falls back to TCP when UDP does not work. If unset, the node uses `auto`.
    config.endpoint.transport = value.word()?;
    /// Let large transfers and calls on a fast local network [switch from UDP to
    /// TCP](../operations/fast-networks.md), which uses less CPU time. Without `endpoint.tcp`, the
    /// node opens a free TCP port for up to two seconds, only for the address of its peer.
    config.endpoint.bulk_tcp = value.flag()?;

    /// Interval between the leader's heartbeats. Choose at least twice the round-trip time between
    /// the members.
    config.raft.heartbeat_interval = value.time(..)?;
    /// Shortest random delay before a Raft follower starts an election.
    config.raft.election_timeout_min = value.time(..)?;
    /// Longest random delay before a Raft follower starts an election. If the leader stops
    /// responding, a follower first waits for the full `election_timeout_max`, and then for a
    /// random delay between `election_timeout_min` and `election_timeout_max`. With the defaults,
    /// an election therefore starts after 550 to 700 ms.
    config.raft.election_timeout_max = value.time(..)?;
    /// Time limit of a write (proposal) or a read (query). The limit for a membership change is 1.5
    /// times this value.
    config.raft.request_timeout = value.time(..)?;
    /// Time limit for a Raft follower to store one batch of log entries. Large batches get extra
    /// time.
    config.raft.append_timeout = value.time(TIMEOUT)?;
    /// Time limit for forming a cluster.
    config.raft.bootstrap_timeout = value.time(TIMEOUT)?;
    /// Time limit for sending and installing one snapshot. If the state machine is stored on disk,
    /// as the key-value store is, a snapshot consists of several files, and the limit applies to
    /// each file separately.
    config.raft.snapshot_timeout = value.time(TIMEOUT)?;
    /// Rate at which the leader sends a snapshot, in bytes per second. The higher the rate, the
    /// more a snapshot delays writes.
    config.raft.snapshot_rate = value.size(..)?;
    /// The node takes a snapshot after this many writes (replicated commands), or after 16 MiB of
    /// writes, whichever comes first.
    config.raft.snapshot_every = value.number(..)?;
    /// How much of the old Raft log the node keeps after it has taken a snapshot. A member that
    /// lags by less than this can catch up without a snapshot.
    config.raft.keep_bytes = value.size(..)?;
    /// While a member is receiving a snapshot or catching up, the leader keeps up to this much of
    /// the Raft log for that member.
    config.raft.catch_up_bytes = value.size(..)?;
    /// Cache size for a state machine on disk, such as the key-value store. Stored values larger
    /// than `cache_bytes / (5 × cores)` are not cached. Here, `cores` is the number of CPU cores,
    /// rounded up to a power of two and capped at 64.
    config.raft.cache_bytes = value.size(..)?;
    /// How many bytes of recent changes the key-value store keeps, so that a watch can start at an
    /// earlier revision.
    config.raft.history_bytes = value.size(..)?;
    /// Target number of voters. Joining nodes become voters until the cluster has this many.
    config.raft.voters = value.number(..)?;
    /// Maximum size of a replicated command, such as one write to the key-value store.
    config.raft.max_command = value.size(1..=8 << 20)?;
    /// Maximum number of writes (proposals) in progress on one node. The same number of reads
    /// (queries) can be in progress as well. Further requests wait.
    config.raft.max_in_flight = value.number(COUNT)?;

    /// Size of each file (segment) of the write-ahead log. If the disk has less than 1 GiB free,
    /// the default is 4 MiB.
    config.wal.segment_size = Some(value.size(32 << 10..=1 << 30)?);
    /// Maximum amount of data that the write-ahead log buffers until it is written to disk.
    config.wal.max_pending_bytes = Some(value.size(1 << 20..=1 << 40)?);
    /// Maximum size of one entry in the write-ahead log.
    config.wal.max_entry = Some(value.size(32 << 20..=64 << 20)?);

    /// Maximum number of key-value watches on one node. If one client watches the same keys several
    /// times, that counts as one watch. Very long keys count extra: add up the lengths of the start
    /// key and the end key of the watched range, and count one more watch for each full KiB.
    config.watches.max = value.number(COUNT)?;
    /// How many bytes of changes each watch buffers until your program reads them. If the buffer
    /// overflows, the watch fetches those changes again later. Set this in the program that creates
    /// the watch.
    config.watches.buffer = value.size(..=1 << 30)?;

    /// Directory in which a member keeps the versions of [releases](releases.md), for example on
    /// another disk. If unset, the member uses `releases/` in its data directory.
    config.releases.dir = Some(value.path()?);

    /// Maximum number of the application's incoming RPC calls in progress, for all peers together.
    config.rpc.concurrent_calls = value.number(COUNT)?;
    /// Maximum number of incoming RPC calls in progress per peer.
    config.rpc.concurrent_calls_per_peer = value.number(COUNT)?;
    /// Maximum size of a request, or of each message in a streaming call.
    config.rpc.max_request = value.size(MESSAGE)?;
    /// Memory limit for requests over 4 KiB, for all peers together.
    config.rpc.request_memory = value.size(MEMORY)?;
    /// Memory limit for requests over 4 KiB, per peer. This includes requests that are still
    /// arriving.
    config.rpc.request_memory_per_peer = value.size(MEMORY)?;
    /// Time limit for receiving a complete request, or each message in a streaming call. If unset,
    /// the limit starts again as long as the large requests of the connection together receive 1 %
    /// of this request's length within it, 0.1 % of their total length, and at least 1 KiB.
    config.rpc.request_timeout = total_limit(value.time(TIMEOUT)?);
    /// A streaming call fails if the caller takes longer than this to read a response or to send
    /// the next request.
    config.rpc.stream_idle = value.time(TIMEOUT)?;
    /// Maximum duration of a unary call (a call without streams).
    config.rpc.max_deadline = value.time(TIMEOUT)?;
    /// Maximum duration of a streaming call. This limit does not apply to fetching files.
    config.rpc.max_stream_deadline = value.time(TIMEOUT)?;
    /// How long a node that is shutting down waits for calls in progress to finish.
    config.rpc.drain_timeout = value.time(..=YEAR)?;

    /// Maximum size of a response, or of each message in a streaming call.
    config.client.max_response = value.size(LEAST_SIZE..=u32::MAX.into())?;
    /// Whether calls with requests of up to 4 KiB share one QUIC stream (a *lane*), instead of
    /// opening a stream each. Sharing allows more calls per second. Larger calls share a lane over
    /// TCP if the network is fast.
    config.client.lanes = value.flag()?;
    /// Maximum number of attempts for an idempotent call. Set it to `1` to disable retries.
    config.client.retry.max_attempts = value.number(1..)?;
    /// Pause before the first retry.
    config.client.retry.initial_backoff = value.time(..)?;
    /// Longest pause between two attempts.
    config.client.retry.max_backoff = value.time(..)?;
    /// Maximum number of retries that the client can save up (its retry budget). Each retry spends
    /// one, and the client does not retry while the budget is empty. This protects a failing peer
    /// from a flood of retries.
    config.client.retry.budget = value.number(..)?;
    /// How many retries each successful call adds to the retry budget (`client.retry.budget`). With
    /// `0.1`, ten successful calls earn one retry.
    config.client.retry.deposit = value.fraction()?;
    /// Number of retries that are added to the retry budget every second.
    config.client.retry.refill_per_second = value.fraction()?;

    /// Maximum number of received messages that your program has not read yet. When the queue is
    /// full, senders wait. However, each peer can always have one message in the queue, so that a
    /// busy peer cannot block the others.
    config.messages.queue = value.number(COUNT)?;
    /// Maximum size of a message.
    config.messages.max_message = value.size(1..=1 << 31)?;
    /// Time limit for receiving a complete message. If unset, it starts again like
    /// `rpc.request_timeout`.
    config.messages.receive_timeout = total_limit(value.time(TIMEOUT)?);

    /// Maximum number of transfers that peers can push to the node at the same time. The node's own
    /// fetches have the same limit for themselves, and so have releases.
    config.transfer.max_incoming = value.number(COUNT)?;
    /// Maximum total size of the running transfers that the node receives into memory instead of
    /// into files.
    config.transfer.max_memory = value.size(..=1 << 40)?;
    /// Maximum memory that the node keeps for one slow peer, when it sends chunks from memory with
    /// a quorum. Beyond it, the transfer to that peer fails. Each chunk counts with its size plus
    /// 16 KiB, and one chunk can always continue.
    config.transfer.max_unfinished_memory = value.size(..=1 << 40)?;
    /// Disk space that incoming transfers must leave free, so that the node can still write its
    /// Raft log and snapshots. They also leave one inode for each 64 KiB of it, up to 8,192.
    /// The update of a directory can borrow a few of those, for files without hard links.
    config.transfer.min_free_space = value.size(..)?;
    /// The node accepts a sparse file larger than this only if the file would fit on the disk with
    /// its holes filled in. The size of a file includes its holes.
    config.transfer.max_sparse_size = value.size(..)?;
    /// An incoming transfer fails if no data arrives for this long. The exception is input of
    /// unknown length, as from `send --stdin`: the program that produces it can pause for as long
    /// as the connection stays open.
    config.transfer.idle_timeout = value.time(TIMEOUT)?;
    /// How long the node waits for the sender's first message in a transfer (the offer).
    config.transfer.offer_timeout = value.time(TIMEOUT)?;
    /// Number of finished transfers that the node remembers, so that their senders can still ask
    /// for the outcome.
    config.transfer.max_finished = value.number(COUNT)?;
    /// Whether the node accepts compressed data from senders.
    config.transfer.decompress = value.flag()?;
    /// Directory for the state that is needed to resume transfers. If unset, the node uses
    /// `transfers/` in its data directory.
    config.transfer.state_dir = Some(value.path()?);
    /// How long the partial file of an interrupted transfer is kept.
    config.transfer.partial_file_ttl = value.time(Duration::from_secs(1)..=YEAR)?;
    /// Maximum number of partial files (from interrupted transfers) per directory. Beyond this
    /// limit, the node deletes the oldest.
    config.transfer.max_partial_files = value.number(..=*COUNT.end())?;
    /// Maximum total size of the partial files (from interrupted transfers) per directory. Beyond
    /// this limit, the node deletes the oldest.
    config.transfer.max_partial_bytes = value.size(..)?;
}

impl SettingKey {
    /// Returns the name of the variable for a key.
    pub(super) fn variable(name: &str) -> String {
        // `OCTOPII_IDENTITY` is for client commands, so that the identity of an operator never
        // reaches a node.
        let name = if name == "identity" { "node_identity" } else { name };
        format!("OCTOPII_{}", name.replace('.', "_").to_ascii_uppercase())
    }
}

impl ConfigDraft {
    pub(super) fn external(&mut self) -> &mut ExternalIdentityDraft {
        self.external.get_or_insert_default()
    }

    /// Checks the keys that depend on each other.
    pub(super) fn finish(self) -> Result<Config, String> {
        let Self { mut config, external } = self;
        if let Some(external) = external {
            config.identity = IdentitySource::External(external.finish()?);
        }
        config.endpoint.apply(config.profile_options()).map_err(|error| error.to_string())?;
        Ok(config)
    }
}

impl ExternalIdentityDraft {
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

impl SettingValue {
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
