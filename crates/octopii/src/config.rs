//! Configuration of a node, from code, a file or the environment.

mod keys;
pub(crate) mod load;
mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod value;
pub(crate) mod variables;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use octopii_raft::RaftConfig;
use octopii_rpc::{ClientOptions, MessengerOptions, ServerOptions};
use octopii_transfer::{Existing, TransferOptions};
use octopii_transport::{
    Address, EndpointOptions, Identity, JoinToken, Limits, NameRules, NodeId, Profile,
};

pub use self::settings::{
    EndpointSettings, HttpSettings, ReleaseSettings, WalSettings, WatchSettings,
};
#[cfg(feature = "fuzzing")]
pub use self::value::parse_values;
pub use self::value::{expand_home, parse_duration, parse_list, parse_size};

/// Configuration of a node. Create it with [`Config::new`] and change its fields, or load it with
/// [`Config::load`]. The node validates it at start.
///
/// Later releases add fields, so end a literal with `..Config::new(dir)`.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory for all data of the node: identity, log, snapshots, inbox and lock. Every node
    /// needs its own directory.
    pub data_dir: PathBuf,
    /// UDP address to listen on. The default `127.0.0.1:0` selects the address of the last start.
    /// At the first start it selects any free port on loopback.
    pub bind: SocketAddr,
    /// Node id. Default: the id in the certificate or in the data directory. A new node gets a
    /// random id.
    pub node_id: Option<NodeId>,
    /// Source of the certificate. Default: [`IdentitySource::Auto`].
    pub identity: IdentitySource,
    /// PEM file with the key of the authority, created by `octopii cluster init`. With this file,
    /// the node issues certificates for join tokens. It also issues its own certificate if it has
    /// none. Default: none.
    ///
    /// Read access to this file is sufficient to admit nodes. Store it on one node, or on a few
    /// well-guarded ones.
    pub authority: Option<PathBuf>,
    /// Initial members of a new cluster, including this node. Use the same map on every member.
    /// Ignored once the node belongs to a cluster.
    ///
    /// If the map is empty (the default), the node uses the members of its last start. Without
    /// those, it runs alone or waits until a cluster adds it.
    ///
    /// The membership keeps host names as written, and every new connection resolves them.
    pub members: BTreeMap<NodeId, Address>,
    /// Whether the node takes part in consensus and has a write-ahead log. Without consensus, it
    /// still transfers files, sends messages and answers RPC. Default: true.
    pub consensus: bool,
    /// Time that [`Peer::send`](crate::Peer::send) waits for the receiving application. Default:
    /// 10 s.
    pub call_timeout: Duration,
    /// Maximum number of received chunks that wait for
    /// [`Peer::recv_chunk_verified`](crate::Peer::recv_chunk_verified). Beyond it, the peer with
    /// the most chunks loses its oldest one. The file stays in the inbox, and the next call for
    /// that peer fails. Default: 1,024.
    pub chunk_queue: usize,
    /// Treatment of received files and directories whose name exists in the inbox. Default: keep
    /// both.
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
    /// Limits of transfers. Here the default of [`min_free_space`](TransferOptions::min_free_space)
    /// is 512 MiB: received files leave this disk space to the log and the snapshots of consensus.
    pub transfer: TransferOptions,
    /// Limits of messages.
    pub messages: MessengerOptions,
    /// Limits of the RPC server.
    pub rpc: ServerOptions,
    /// Address at which the other members reach this node, such as a host name or a forwarded port.
    /// The node joins or forms its cluster with it. If the membership contains another address, the
    /// node moves itself.
    ///
    /// Default: the address in [`members`](Self::members), or the IP address that
    /// a joining node calls from.
    pub advertise: Option<Address>,
    /// Whether the node must never form a cluster, even with
    /// [`members`](Self::members). Without a join token, it then does not start on
    /// a new data directory. Set it in a service, once the cluster exists. Default: false.
    pub no_form: bool,
    /// Limits and retry policy of [`OctopiiNode::rpc`](crate::OctopiiNode::rpc). Consensus does not
    /// use them.
    pub client: ClientOptions,
    /// Datagram size, congestion control and timeouts of connections.
    pub endpoint: EndpointSettings,
    /// Sizes of the write-ahead log.
    pub wal: WalSettings,
    /// The HTTP port. The node does not open it: give these settings to the crate `octopii-http`.
    pub http: HttpSettings,
    /// Limits of the watches of the key-value store.
    pub watches: WatchSettings,
    /// Where a member keeps releases.
    pub releases: ReleaseSettings,
}

/// Source of a node's certificate.
#[derive(Debug, Clone, Default)]
pub enum IdentitySource {
    /// The certificate in the data directory. If there is none, a node on a loopback address gets
    /// one from an authority that all local nodes of this user share. The authority lies in
    /// [`state_dir`](crate::identity::state_dir) and is created when it is first needed. A node on
    /// any other address fails to start.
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
    /// certificate and stores it there. A new token for the same id also replaces a client's
    /// certificate that has an end.
    Token(JoinToken),
}

/// Files of an external certificate, and the rules for its names. The node takes a renewed
/// certificate by itself. It takes new roots on
/// [`OctopiiNode::reload_identity`](crate::OctopiiNode::reload_identity), or when the `octopii`
/// command receives SIGHUP.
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

/// Error of [`Config::load`].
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

    /// Sets [`profile`](Self::profile), [`limits`](Self::limits) and the timeouts in
    /// [`raft`](Self::raft) for a type of network.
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

    /// Returns the options of the endpoint that the profile implies.
    pub(crate) fn profile_options(&self) -> EndpointOptions {
        self.profile.map_or_else(EndpointOptions::default, Profile::options)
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
            advertise: None,
            no_form: false,
            client: ClientOptions::default(),
            endpoint: EndpointSettings::default(),
            wal: WalSettings::default(),
            http: HttpSettings::default(),
            watches: WatchSettings::default(),
            releases: ReleaseSettings::default(),
        }
    }
}
