//! Configuration of a node, from code, a file or the environment.

mod settings;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_rpc::{MessengerOptions, ServerOptions};
use octopii_transfer::{Existing, TransferOptions};
use octopii_transport::{
    Address, EndpointOptions, Identity, JoinToken, Limits, NameRules, NodeId, PeerRole, Profile,
};
use serde::Deserialize;

use self::settings::{ClientFile, EndpointFile};
pub use self::settings::{EndpointSettings, Settings};

/// Configuration of a node. Create it with [`Config::new`] and change its fields, or load it with
/// [`Config::load`]. The node validates it at start. Further settings are in [`Settings`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory for all data of the node: identity, log, snapshots, inbox and lock. Every node needs its own
    /// directory.
    pub data_dir: PathBuf,
    /// UDP address to listen on. The default `127.0.0.1:0` selects the address of the last start. At the
    /// first start it selects any free port on loopback.
    pub bind: SocketAddr,
    /// Node id. Default: the id in the certificate or in the data directory. A new node gets a random id.
    pub node_id: Option<NodeId>,
    /// Source of the certificate. Default: [`IdentitySource::Auto`].
    pub identity: IdentitySource,
    /// PEM file with the key of the authority, created by `octopii cluster init`. With this file, the node
    /// issues certificates for join tokens. It also issues its own certificate if it has none. Default: none.
    ///
    /// Read access to this file is sufficient to admit nodes. Store it on one node, or on a few well-guarded
    /// ones.
    pub authority: Option<PathBuf>,
    /// Initial members of a new cluster, including this node. Use the same map on every member. Ignored once
    /// the node belongs to a cluster.
    ///
    /// If the map is empty (the default), the node uses the members of its last start. Without those, it runs
    /// alone or waits until a cluster adds it.
    ///
    /// The membership keeps host names as written, and every new connection resolves them.
    pub members: BTreeMap<NodeId, Address>,
    /// Whether the node takes part in consensus and has a write-ahead log. Without consensus, it still
    /// transfers files, sends messages and answers RPC. Default: true.
    pub consensus: bool,
    /// Time that [`Peer::send`](crate::Peer::send) waits for the receiving application. Default: 10 s.
    pub call_timeout: Duration,
    /// Maximum number of received chunks that wait for
    /// [`Peer::recv_chunk_verified`](crate::Peer::recv_chunk_verified). Beyond it, the oldest chunk leaves
    /// the queue, but its file stays in the inbox. Default: 1,024.
    pub chunk_queue: usize,
    /// Treatment of received files and directories whose name exists in the inbox. Default: keep both.
    pub existing: Existing,
    /// Directories that all peers with a certificate of the cluster can read, see
    /// [`NodeBuilder::share`](crate::NodeBuilder::share). Default: none.
    pub share: Vec<PathBuf>,
    /// Type of network. Default: loopback on a loopback address, otherwise a local network.
    /// [`with_profile`](Self::with_profile) also sets the limits and the timeouts of consensus.
    pub profile: Option<Profile>,
    /// Limits on the resources that peers can use on this node.
    pub limits: Limits,
    /// Timeouts and limits of consensus.
    pub raft: RaftConfig,
    /// Limits of transfers. Here the default of [`min_free_space`](TransferOptions::min_free_space) is 512 MiB:
    /// received files leave this disk space to the log and the snapshots of consensus.
    pub transfer: TransferOptions,
    /// Limits of messages.
    pub messages: MessengerOptions,
    /// Limits of the RPC server.
    pub rpc: ServerOptions,
}

/// Source of a node's certificate.
#[derive(Debug, Clone, Default)]
pub enum IdentitySource {
    /// The certificate in the data directory. If there is none, a node on a loopback address gets one from an
    /// authority that all local nodes of this user share. The authority lies in
    /// [`state_dir`](crate::identity::state_dir) and is created when it is first needed. A node on any other
    /// address fails to start.
    #[default]
    Auto,
    /// Like `Auto`, with the shared authority in this directory.
    LocalAuthority(PathBuf),
    /// A PEM file created by `octopii cluster issue`.
    File(PathBuf),
    /// The given identity.
    Identity(Identity),
    /// PEM files from an external authority, such as cert-manager or SPIFFE.
    External(ExternalIdentity),
    /// The certificate in the data directory. If there is none, the node exchanges this token for a
    /// certificate and stores it there.
    Token(JoinToken),
}

/// Files of an external certificate, and the rules for its names. The node reads the files again on
/// [`OctopiiNode::reload_identity`](crate::OctopiiNode::reload_identity), or when the `octopii` command
/// receives SIGHUP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalIdentity {
    /// The node's certificate and its intermediate certificates (`tls.crt`).
    pub certificate: PathBuf,
    /// The node's private key (`tls.key`).
    pub key: PathBuf,
    /// Trusted authorities (`ca.crt`).
    pub roots: PathBuf,
    /// Rules that determine node ids from names. Use the same rules on every node of the cluster.
    pub names: NameRules,
}

/// Error of [`Config::load`] and [`Settings::load`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {}: {reason}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Cause of the error.
        reason: String,
    },
    /// The file or an environment variable contains an invalid value.
    #[error("{origin}: {reason}")]
    Invalid {
        /// Path of the file, or name of the environment variable.
        origin: String,
        /// Description of the error.
        reason: String,
    },
}

impl Config {
    /// Creates a configuration with default values and the given data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self { data_dir: data_dir.into(), ..Self::default() }
    }

    /// Sets [`profile`](Self::profile), [`limits`](Self::limits) and the timeouts in [`raft`](Self::raft) for
    /// a type of network.
    #[must_use]
    pub fn with_profile(mut self, profile: Profile) -> Self {
        self.set_profile(profile);
        self
    }

    fn set_profile(&mut self, profile: Profile) {
        self.profile = Some(profile);
        self.limits = profile.limits();
        self.raft = self.raft.clone().with_profile(profile);
    }

    /// Reads a TOML file and the environment variables. Variables override the file. Without a file, reads
    /// only the environment.
    ///
    /// Keys of the file:
    ///
    /// - `data_dir`, `bind`, `node_id`, `consensus`, `call_timeout`: like the fields of [`Config`].
    /// - `identity`, `authority`: paths of PEM files.
    /// - `profile`: `"lan"`, `"wan"` or `"loopback"`.
    /// - `existing`: `"keep-both"`, `"replace"`, `"skip"` or `"refuse"`, see [`Existing`].
    /// - `share`: a list of directories that peers can read.
    /// - `min_free_space`: disk space in bytes that received files leave free.
    /// - `[members]`: a table of node ids and addresses, for example `1 = "127.0.0.1:5001"` or `2 =
    ///   "node-2.example.com:5001"`.
    /// - `[limits]`: the fields of [`Limits`], as numbers, sizes in bytes or durations.
    /// - `[external_identity]`: `certificate`, `key` and `roots` (paths of PEM files), `cluster` (its name),
    ///   `names` (patterns, see [`NameRules`]) and `role` (for names without a role).
    /// - `[raft]`: `heartbeat_interval`, `election_timeout_min`, `election_timeout_max`, `request_timeout`,
    ///   `snapshot_every`, `snapshot_rate`, `keep_bytes`, `catch_up_bytes`, `cache_bytes`, `history_bytes` and
    ///   `voters`.
    ///
    /// The file can also contain the keys of [`Settings::load`]. This function checks them, but they take
    /// effect only through [`NodeBuilder::settings`](crate::NodeBuilder::settings).
    ///
    /// Unknown keys are errors. So is a `durability` other than `"synced"`.
    ///
    /// Environment variables: `OCTOPII_DATA_DIR`, `OCTOPII_BIND`, `OCTOPII_NODE_ID`, `OCTOPII_NODE_IDENTITY`
    /// and `OCTOPII_AUTHORITY`. Nodes ignore `OCTOPII_IDENTITY`, which is for client commands.
    pub fn load(file: Option<&Path>) -> Result<Self, ConfigError> {
        Ok(Self::load_with_settings(file)?.0)
    }

    /// Combines [`load`](Self::load) and [`Settings::load`]. Reads the file only once, so it can be a pipe.
    pub fn load_with_settings(file: Option<&Path>) -> Result<(Self, Settings), ConfigError> {
        let mut config = Self::default();
        let settings = config.apply_file(file)?;
        config.apply_env(|name| std::env::var(name).ok())?;
        Ok((config, settings))
    }

    /// Returns the options of the endpoint that the profile implies.
    pub(crate) fn profile_options(&self) -> EndpointOptions {
        self.profile.map_or_else(EndpointOptions::default, Profile::options)
    }

    /// Applies the keys of a file that belong to the configuration, and returns the others.
    fn apply_file(&mut self, file: Option<&Path>) -> Result<Settings, ConfigError> {
        let Some(path) = file else { return Ok(Settings::default()) };
        let read = |reason: String| ConfigError::Read { path: path.to_owned(), reason };
        let text = octopii_vfs::read_file(&octopii_vfs::RealVfs, path, MAX_FILE)
            .and_then(octopii_vfs::decode_text)
            .map_err(|e| read(e.to_string()))?;
        self.apply_toml(&text, &path.display().to_string())
    }

    fn apply_toml(&mut self, text: &str, origin: &str) -> Result<Settings, ConfigError> {
        let invalid = |reason: String| ConfigError::Invalid { origin: origin.to_owned(), reason };
        let file: File = toml::from_str(text).map_err(|e| invalid(describe_toml_error(text, &e)))?;
        let settings = Settings::read(&file).map_err(invalid)?;
        set(&mut self.data_dir, file.data_dir);
        set(&mut self.bind, file.bind);
        self.node_id = file.node_id.or(self.node_id);
        set(&mut self.identity, file.identity.map(IdentitySource::File));
        if let Some(external) = file.external_identity {
            self.identity = IdentitySource::External(external.validate().map_err(invalid)?);
        }
        self.authority = file.authority.or(self.authority.take());
        if let Some(text) = file.profile {
            let profile: Profile = text.parse().map_err(|e| invalid(format!("profile: {text:?}: {e}")))?;
            self.set_profile(profile);
        }
        if let Some(text) = file.existing {
            self.existing = text.parse().map_err(|e| invalid(format!("existing: {text:?}: {e}")))?;
        }
        set(&mut self.share, file.share);
        file.limits.apply(&mut self.limits).map_err(|reason| invalid(format!("limits.{reason}")))?;
        set(&mut self.consensus, file.consensus);
        for (id, addr) in file.members {
            let id =
                id.parse().map_err(|_| invalid(format!("members: {id:?} is not a node id (a number)")))?;
            self.members.insert(id, addr);
        }
        let duration = |key: &str, text: Option<String>| {
            text.map(|text| parse_duration(&text).ok_or_else(|| invalid(not_a_duration(key, &text))))
                .transpose()
        };
        set(&mut self.transfer.min_free_space, file.min_free_space);
        set(&mut self.call_timeout, duration("call_timeout", file.call_timeout)?);
        set(
            &mut self.raft.heartbeat_interval,
            duration("raft.heartbeat_interval", file.raft.heartbeat_interval)?,
        );
        set(
            &mut self.raft.election_timeout_min,
            duration("raft.election_timeout_min", file.raft.election_timeout_min)?,
        );
        set(
            &mut self.raft.election_timeout_max,
            duration("raft.election_timeout_max", file.raft.election_timeout_max)?,
        );
        set(&mut self.raft.request_timeout, duration("raft.request_timeout", file.raft.request_timeout)?);
        set(&mut self.raft.snapshot_every, file.raft.snapshot_every);
        set(&mut self.raft.snapshot_rate, file.raft.snapshot_rate);
        set(&mut self.raft.keep_bytes, file.raft.keep_bytes);
        set(&mut self.raft.catch_up_bytes, file.raft.catch_up_bytes);
        set(&mut self.raft.cache_bytes, file.raft.cache_bytes);
        set(&mut self.raft.history_bytes, file.raft.history_bytes);
        set(&mut self.raft.voters, file.raft.voters);
        if let Some(text) = file.durability.filter(|text| text != "synced") {
            return Err(invalid(format!(
                "durability: {text:?}: the log of a node is always \"synced\", because a crash could otherwise undo acknowledged \
                 changes; remove this line"
            )));
        }
        settings.endpoint.apply(self.profile_options()).map_err(invalid)?;
        Ok(settings)
    }

    fn apply_env(&mut self, var: impl Fn(&str) -> Option<String>) -> Result<(), ConfigError> {
        let invalid = |name: &str, reason: String| ConfigError::Invalid { origin: name.to_owned(), reason };
        set(&mut self.data_dir, var("OCTOPII_DATA_DIR").map(PathBuf::from));
        set(&mut self.identity, var("OCTOPII_NODE_IDENTITY").map(|path| IdentitySource::File(path.into())));
        self.authority = var("OCTOPII_AUTHORITY").map(PathBuf::from).or(self.authority.take());
        if let Some(text) = var("OCTOPII_BIND") {
            self.bind = text.parse().map_err(|_| {
                invalid("OCTOPII_BIND", format!("{text:?} is not an address such as 127.0.0.1:5001"))
            })?;
        }
        if let Some(text) = var("OCTOPII_NODE_ID") {
            let id =
                text.parse().map_err(|_| invalid("OCTOPII_NODE_ID", format!("{text:?} is not a number")))?;
            self.node_id = Some(id);
        }
        Ok(())
    }
}

/// Default of [`Config::bind`].
pub(crate) const ANY_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("octopii-data"),
            bind: ANY_ADDRESS,
            node_id: None,
            identity: IdentitySource::Auto,
            authority: None,
            members: BTreeMap::new(),
            consensus: true,
            call_timeout: Duration::from_secs(10),
            chunk_queue: 1024,
            existing: Existing::default(),
            share: Vec::new(),
            profile: None,
            limits: Limits::default(),
            raft: RaftConfig::default(),
            transfer: TransferOptions { min_free_space: 512 << 20, ..TransferOptions::default() },
            messages: MessengerOptions::default(),
            rpc: ServerOptions::default(),
        }
    }
}

/// Maximum size of a configuration file in bytes.
const MAX_FILE: u64 = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    data_dir: Option<PathBuf>,
    bind: Option<SocketAddr>,
    node_id: Option<NodeId>,
    identity: Option<PathBuf>,
    authority: Option<PathBuf>,
    profile: Option<String>,
    existing: Option<String>,
    share: Option<Vec<PathBuf>>,
    consensus: Option<bool>,
    durability: Option<String>,
    call_timeout: Option<String>,
    #[serde(alias = "leave_free")]
    min_free_space: Option<u64>,
    #[serde(default)]
    members: BTreeMap<String, Address>,
    #[serde(default)]
    raft: RaftFile,
    #[serde(default)]
    limits: LimitsFile,
    external_identity: Option<ExternalFile>,
    // `Settings::read` takes the keys from here on.
    advertise: Option<Address>,
    #[serde(default)]
    no_form: bool,
    #[serde(default)]
    client: ClientFile,
    #[serde(default)]
    endpoint: EndpointFile,
}

/// The table `[limits]`. Sizes are in bytes.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct LimitsFile {
    handshakes: Option<usize>,
    handshake_timeout: Option<String>,
    incoming_buffer: Option<u64>,
    incoming_buffer_total: Option<u64>,
    joins: Option<usize>,
    connections: Option<usize>,
    connections_per_peer: Option<usize>,
    streams_per_connection: Option<u32>,
    stream_header_timeout: Option<String>,
    accept_queue: Option<usize>,
    stream_window: Option<u32>,
    connection_window: Option<u32>,
    send_window: Option<u64>,
}

impl LimitsFile {
    fn apply(self, limits: &mut Limits) -> Result<(), String> {
        const MOST: usize = 1_000_000;
        /// A shorter timeout would refuse peers across a network.
        const LEAST_TIMEOUT: Duration = Duration::from_millis(100);
        /// Size of the first packet of a connection.
        const LEAST_BUFFER: u64 = 1200;
        for (name, value, field) in [
            ("handshakes", self.handshakes, &mut limits.handshakes),
            ("joins", self.joins, &mut limits.joins),
            ("connections", self.connections, &mut limits.connections),
            ("connections_per_peer", self.connections_per_peer, &mut limits.connections_per_peer),
            ("accept_queue", self.accept_queue, &mut limits.accept_queue),
        ] {
            if value.is_some_and(|value| value == 0 || value > MOST) {
                return Err(format!("{name}: must be between 1 and {MOST}"));
            }
            set(field, value);
        }
        for (name, text, field) in [
            ("handshake_timeout", self.handshake_timeout, &mut limits.handshake_timeout),
            ("stream_header_timeout", self.stream_header_timeout, &mut limits.stream_header_timeout),
        ] {
            let Some(text) = text else { continue };
            *field = parse_duration(&text).ok_or_else(|| not_a_duration(name, &text))?;
            if *field < LEAST_TIMEOUT {
                return Err(format!("{name}: must be at least 100ms, or all connections fail"));
            }
        }
        if self.streams_per_connection == Some(0) {
            return Err("streams_per_connection: must be at least 1".to_owned());
        }
        set(&mut limits.streams_per_connection, self.streams_per_connection);
        let least = |name: &str, value: Option<u64>| match value {
            Some(value) if value < 16 << 10 => Err(format!("{name}: must be at least 16384 bytes")),
            _ => Ok(()),
        };
        least("stream_window", self.stream_window.map(u64::from))?;
        least("connection_window", self.connection_window.map(u64::from))?;
        least("send_window", self.send_window)?;
        set(&mut limits.stream_window, self.stream_window);
        set(&mut limits.connection_window, self.connection_window);
        set(&mut limits.send_window, self.send_window);
        for (name, value, field) in [
            ("incoming_buffer", self.incoming_buffer, &mut limits.incoming_buffer),
            ("incoming_buffer_total", self.incoming_buffer_total, &mut limits.incoming_buffer_total),
        ] {
            if value.is_some_and(|value| value < LEAST_BUFFER) {
                return Err(format!("{name}: must be at least {LEAST_BUFFER} bytes"));
            }
            set(field, value);
        }
        Ok(())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExternalFile {
    certificate: PathBuf,
    key: PathBuf,
    roots: PathBuf,
    cluster: String,
    names: Vec<String>,
    role: Option<String>,
}

impl ExternalFile {
    fn validate(self) -> Result<ExternalIdentity, String> {
        let role = self.role.map_or(Ok(PeerRole::Member), |role| role.parse()).map_err(|e| e.to_string())?;
        let patterns = self.names.iter().map(|pattern| (pattern, role));
        let names = NameRules::new(&self.cluster, patterns).map_err(|e| e.to_string())?;
        Ok(ExternalIdentity { certificate: self.certificate, key: self.key, roots: self.roots, names })
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct RaftFile {
    heartbeat_interval: Option<String>,
    election_timeout_min: Option<String>,
    election_timeout_max: Option<String>,
    request_timeout: Option<String>,
    snapshot_every: Option<u64>,
    snapshot_rate: Option<u64>,
    keep_bytes: Option<u64>,
    catch_up_bytes: Option<u64>,
    cache_bytes: Option<u64>,
    history_bytes: Option<u64>,
    voters: Option<usize>,
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

/// Formats an error in one line: line number, content of the line and message.
fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    // The message must not quote a token or a key.
    if let Some(found) = octopii_vfs::describe_content(text.as_bytes()).filter(|found| *found != "plain text")
    {
        return format!("it is not a configuration, and seems to be {found}");
    }
    let before = error.span().and_then(|span| text.get(..span.start));
    let number = before.map_or(0, |before| before.matches('\n').count());
    let line = text.lines().nth(number).unwrap_or_default().trim();
    let shorten = |text: &str, max| match text.char_indices().nth(max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    };
    let message = shorten(&error.message().replace('\n', " "), 600);
    format!("line {}, `{}`: {message}", number + 1, shorten(line, 80))
}

fn not_a_duration(key: &str, text: &str) -> String {
    format!("{key}: {text:?} is not a duration such as \"250ms\", \"5s\" or \"2m\"")
}

/// Parses a duration, as written in configuration files and commands: a whole number followed by `ms`, `s`,
/// `m` or `h`. Returns `None` if the text is invalid.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let number: u64 = text[..digits].parse().ok()?;
    match &text[digits..] {
        "ms" => Some(Duration::from_millis(number)),
        "s" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_secs(number.checked_mul(60)?)),
        "h" => Some(Duration::from_secs(number.checked_mul(3600)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_settings_are_read() {
        let mut config = Config::default();
        let text = r#"
            data_dir = "/var/lib/octopii"
            bind = "127.0.0.1:5001"
            node_id = 1
            durability = "synced"
            call_timeout = "3s"
            profile = "wan"
            [limits]
            connections_per_peer = 5
            handshake_timeout = "2s"
            [members]
            1 = "127.0.0.1:5001"
            2 = "node-2.example.com:5002"
            [raft]
            heartbeat_interval = "20ms"
            snapshot_every = 100
            voters = 5
        "#;
        config.apply_toml(text, "test").expect("valid");
        assert_eq!(config.node_id, Some(1));
        let members: Vec<_> = config.members.values().map(ToString::to_string).collect();
        assert_eq!(members, ["127.0.0.1:5001", "node-2.example.com:5002"]);
        let limits = Limits {
            connections_per_peer: 5,
            handshake_timeout: Duration::from_secs(2),
            ..Profile::Wan.limits()
        };
        assert_eq!((config.profile, &config.limits), (Some(Profile::Wan), &limits));
        assert_eq!(config.call_timeout, Duration::from_secs(3));
        assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(20));
        let far = RaftConfig::default().with_profile(Profile::Wan);
        assert_eq!(config.raft.election_timeout_max, far.election_timeout_max, "differs from the profile");
        assert_eq!((config.raft.snapshot_every, config.raft.voters), (100, 5));
        config
            .apply_env(|name| (name == "OCTOPII_BIND").then(|| "127.0.0.1:6001".to_owned()))
            .expect("valid");
        assert_eq!(config.bind.port(), 6001);
    }

    /// `docs/CONFIGURATION.md` documents every limit under the name of its field. A new field does not
    /// compile without a line in this test.
    #[test]
    fn every_limit_can_be_set() {
        let Limits {
            handshakes: _,
            handshake_timeout: _,
            incoming_buffer: _,
            incoming_buffer_total: _,
            joins: _,
            connections: _,
            connections_per_peer: _,
            streams_per_connection: _,
            stream_header_timeout: _,
            accept_queue: _,
            stream_window: _,
            connection_window: _,
            send_window: _,
        } = Limits::default();
        let text = "[limits]\nhandshakes = 11\nhandshake_timeout = \"12s\"\nincoming_buffer = 20001\n\
            incoming_buffer_total = 20002\njoins = 13\nconnections = 14\nconnections_per_peer = 15\n\
            streams_per_connection = 16\nstream_header_timeout = \"17s\"\naccept_queue = 18\nstream_window = 20003\n\
            connection_window = 20004\nsend_window = 20005\n";
        let mut config = Config::default();
        config.apply_toml(text, "octopii.toml").expect("valid");
        let set = Limits {
            handshakes: 11,
            handshake_timeout: Duration::from_secs(12),
            incoming_buffer: 20_001,
            incoming_buffer_total: 20_002,
            joins: 13,
            connections: 14,
            connections_per_peer: 15,
            streams_per_connection: 16,
            stream_header_timeout: Duration::from_secs(17),
            accept_queue: 18,
            stream_window: 20_003,
            connection_window: 20_004,
            send_window: 20_005,
        };
        assert_eq!(config.limits, set);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, expected) in [
            ("bynd = \"x\"", "bynd"),
            ("bind = \"localhost\"", "bind"),
            ("durability = \"none\"", "always \"synced\""),
            ("durability = \"200ms\"", "always \"synced\""),
            ("call_timeout = \"5 parsecs\"", "parsecs"),
            ("[members]\nseven = \"127.0.0.1:1\"", "seven"),
            ("[members]\n7 = \"node 7:1\"", "node 7:1"),
            ("[members]\n7 = \"node-7\"", "node-7"),
            ("profile = \"moon\"", "moon"),
            ("existing = \"both\"", "keep-both"),
            ("[limits]\naccept_queue = 0", "limits.accept_queue"),
            ("[limits]\nstream_window = 5", "limits.stream_window"),
            ("[limits]\nhandshake_timeout = \"soon\"", "soon"),
            ("[limits]\nconections = 5", "conections"),
            ("[limits]\nhandshake_timeout = \"0ms\"", "limits.handshake_timeout"),
            ("[limits]\nstream_header_timeout = \"99ms\"", "limits.stream_header_timeout"),
            ("[limits]\nincoming_buffer = 0", "limits.incoming_buffer"),
            ("[raft]\nspeed = 1", "speed"),
            (
                "[external_identity]\ncertificate = \"c\"\nkey = \"k\"\nroots = \"r\"\ncluster = \"prod\"\nnames = [\"node\"]",
                "{id}",
            ),
        ] {
            let error = Config::default().apply_toml(text, "octopii.toml").expect_err(text).to_string();
            assert!(error.contains(expected) && error.contains("octopii.toml"), "{error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
        let error = Config::default()
            .apply_env(|name| (name == "OCTOPII_NODE_ID").then(|| "one".to_owned()))
            .expect_err("not a number");
        assert!(error.to_string().contains("OCTOPII_NODE_ID"), "{error}");
    }
}
