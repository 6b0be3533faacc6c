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
macro_rules! keys {
    (|$draft:ident, $value:ident|
     { $($name:literal => $special:expr;)* }
     $($owner:ident.$first:ident $(.$rest:ident)* = $parsed:expr;)*) => {
        /// All keys, in the order in which they apply.
        pub(super) const KEYS: &[Key] = &[
            Key { name: "durability", set: |_, value| value.synced() },
            $(Key { name: $name, set: |$draft, $value| { $special; Ok(()) } },)*
            $(Key {
                name: concat!(stringify!($first) $(, ".", stringify!($rest))*),
                set: |$draft, $value| { $draft.$owner.$first $(.$rest)* = $parsed; Ok(()) },
            },)*
        ];
    };
}

keys! { |draft, value|
    {
        "profile" => draft.config.set_profile(value.word()?);
        "identity" => (draft.config.identity, draft.external) = (IdentitySource::File(value.path()?), None);
        "external_identity.certificate" => draft.external().certificate = Some(value.path()?);
        "external_identity.key" => draft.external().key = Some(value.path()?);
        "external_identity.roots" => draft.external().roots = Some(value.path()?);
        "external_identity.cluster" => draft.external().cluster = Some(value.parse()?);
        "external_identity.names" => draft.external().names = Some(value.list());
        "external_identity.role" => draft.external().role = Some(value.word()?);
    }
    config.data_dir = value.path()?;
    config.bind = value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4701")?;
    config.node_id = Some(value.number(..)?);
    config.authority = Some(value.path()?);
    config.members = value.members()?;
    config.consensus = value.flag()?;
    config.call_timeout = value.time(..)?;
    config.chunk_queue = value.number(COUNT)?;
    config.existing = value.word()?;
    config.share = value.list().into_iter().map(expand_home).collect();
    settings.advertise = Some(value.parse()?);
    settings.no_form = value.flag()?;

    settings.http.bind = Some(value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:4780")?);
    settings.http.certificate = Some(value.path()?);
    settings.http.key = Some(value.path()?);
    settings.http.token_file = Some(value.path()?);
    settings.http.hosts = value.list();
    settings.http.connections = value.number(COUNT)?;

    config.limits.handshakes = value.number(COUNT)?;
    config.limits.handshake_timeout = value.time(LEAST_TIMEOUT..)?;
    config.limits.incoming_buffer = value.size(LEAST_BUFFER..)?;
    config.limits.incoming_buffer_total = value.size(LEAST_BUFFER..)?;
    config.limits.joins = value.number(COUNT)?;
    config.limits.connections = value.number(COUNT)?;
    config.limits.connections_per_peer = value.number(COUNT)?;
    config.limits.streams_per_connection = value.number(1..)?;
    config.limits.stream_header_timeout = value.time(LEAST_TIMEOUT..)?;
    config.limits.accept_queue = value.number(COUNT)?;
    config.limits.stream_window = value.size(LEAST_SIZE..)?;
    config.limits.connection_window = value.size(LEAST_SIZE..)?;
    config.limits.send_window = value.size(LEAST_SIZE..)?;

    // `EndpointSettings::apply` checks these, also for settings from code.
    settings.endpoint.mtu = Some(value.size(..)?);
    settings.endpoint.congestion = Some(value.congestion()?);
    settings.endpoint.connect_timeout = Some(value.time(..)?);
    settings.endpoint.keep_alive = Some(value.time(..)?);
    settings.endpoint.idle_timeout = Some(value.time(..)?);
    settings.endpoint.close_unused = Some(value.time(..)?);

    config.raft.heartbeat_interval = value.time(..)?;
    config.raft.election_timeout_min = value.time(..)?;
    config.raft.election_timeout_max = value.time(..)?;
    config.raft.request_timeout = value.time(..)?;
    config.raft.append_timeout = value.time(TIMEOUT)?;
    config.raft.bootstrap_timeout = value.time(TIMEOUT)?;
    config.raft.snapshot_timeout = value.time(TIMEOUT)?;
    config.raft.snapshot_rate = value.size(..)?;
    config.raft.snapshot_every = value.number(..)?;
    config.raft.keep_bytes = value.size(..)?;
    config.raft.catch_up_bytes = value.size(..)?;
    config.raft.cache_bytes = value.size(..)?;
    config.raft.history_bytes = value.size(..)?;
    config.raft.voters = value.number(..)?;
    config.raft.max_command = value.size(1..=8 << 20)?;
    config.raft.max_in_flight = value.number(COUNT)?;

    settings.wal.segment_size = Some(value.size(32 << 10..=1 << 30)?);
    settings.wal.max_pending_bytes = Some(value.size(1 << 20..=1 << 40)?);
    settings.wal.max_entry = Some(value.size(32 << 20..=64 << 20)?);

    settings.watches.max = value.number(COUNT)?;
    settings.watches.buffer = value.size(..=1 << 30)?;

    config.rpc.concurrent_calls = value.number(COUNT)?;
    config.rpc.concurrent_calls_per_peer = value.number(COUNT)?;
    config.rpc.max_request = value.size(MESSAGE)?;
    config.rpc.request_memory = value.size(MEMORY)?;
    config.rpc.request_memory_per_peer = value.size(MEMORY)?;
    config.rpc.request_timeout = value.time(TIMEOUT)?;
    config.rpc.stream_idle = value.time(TIMEOUT)?;
    config.rpc.max_deadline = value.time(TIMEOUT)?;
    config.rpc.max_stream_deadline = value.time(TIMEOUT)?;
    config.rpc.drain_timeout = value.time(..=YEAR)?;

    settings.client.max_response = value.size(LEAST_SIZE..=u32::MAX.into())?;
    settings.client.lanes = value.flag()?;
    settings.client.retry.max_attempts = value.number(1..)?;
    settings.client.retry.initial_backoff = value.time(..)?;
    settings.client.retry.max_backoff = value.time(..)?;
    settings.client.retry.budget = value.number(..)?;
    settings.client.retry.deposit = value.fraction()?;
    settings.client.retry.refill_per_second = value.fraction()?;

    config.messages.queue = value.number(COUNT)?;
    config.messages.max_message = value.size(1..=1 << 31)?;
    config.messages.receive_timeout = value.time(TIMEOUT)?;

    config.transfer.max_incoming = value.number(COUNT)?;
    config.transfer.max_memory = value.size(..=1 << 40)?;
    config.transfer.min_free_space = value.size(..)?;
    config.transfer.max_sparse_size = value.size(..)?;
    config.transfer.idle_timeout = value.time(TIMEOUT)?;
    config.transfer.offer_timeout = value.time(TIMEOUT)?;
    config.transfer.max_finished = value.number(COUNT)?;
    config.transfer.decompress = value.flag()?;
    config.transfer.state_dir = Some(value.path()?);
    config.transfer.partial_file_ttl = value.time(Duration::from_secs(1)..=YEAR)?;
    config.transfer.max_partial_files = value.number(..=*COUNT.end())?;
    config.transfer.max_partial_bytes = value.size(..)?;
}

impl Key {
    /// Returns the name of the variable for a key.
    pub(super) fn variable(name: &str) -> String {
        // `OCTOPII_IDENTITY` is for client commands, so that the identity of an operator never reaches a node.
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
        let names = NameRules::new(&cluster, patterns).map_err(|e| e.to_string())?;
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
        let size =
            parse_size(self.text()?).ok_or_else(|| self.expected("a size, such as 4096 or \"1.5 MiB\""))?;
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
            let (id, addr) = item.split_once('=').ok_or("expected members such as 1=10.0.0.1:4701")?;
            let id = id.trim().parse().map_err(|_| format!("{id:?} is not a node id (a number)"))?;
            Ok((id, Self::Text(addr.to_owned()).parse()?))
        };
        self.list().into_iter().map(member).collect()
    }

    fn expected(&self, form: &str) -> String {
        self.text().map_or_else(|error| error, |_| format!("expected {form}"))
    }
}

fn within<T: PartialOrd + Debug>(value: T, range: impl RangeBounds<T>, unit: &str) -> Result<T, String> {
    match (range.start_bound(), range.end_bound()) {
        (Bound::Included(least), _) if value < *least => Err(format!("must be at least {least:?}{unit}")),
        (_, Bound::Included(most)) if value > *most => Err(format!("must be at most {most:?}{unit}")),
        _ => Ok(value),
    }
}

fn narrow<T: TryFrom<u64>>(number: u64) -> Result<T, String> {
    number.try_into().map_err(|_| format!("must be less than {}", 1u128 << (8 * size_of::<T>())))
}
