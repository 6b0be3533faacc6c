//! Arguments of `octopii demo`, `up` and `node`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use octopii::{Address, NodeId};

use super::http::HttpArgs;
use super::{TransportArgs, parse};

const VARIABLES: &str = "\
Environment variables (an option on the command line takes precedence):
  OCTOPII_DATA_DIR, OCTOPII_BIND          --data-dir, --bind
  OCTOPII_NODE_ID, OCTOPII_NODE_IDENTITY  --id, --identity
  OCTOPII_AUTHORITY                       --authority
  OCTOPII_JOIN                            the token itself, instead of --join
  OCTOPII_PROFILE, OCTOPII_RAFT_VOTERS    and so on, one for each setting";

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Send this file instead of a generated one
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// Keep all data in this directory instead of in a temporary directory. DIR must not exist yet
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Break one claim of the demo on purpose, to test that it is detected
    #[arg(long, value_enum, hide = true)]
    pub(crate) sabotage: Option<Sabotage>,
}

/// Faults that the demo can inject to test its own checks. A doc comment on a value would spread
/// the help over many lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sabotage {
    // Flip one byte of a received file.
    ReceivedByte,
    // Remove an acknowledged key.
    AcknowledgedKey,
    // Do not restart the killed node.
    Restart,
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Directory for the data of the three nodes
    #[arg(long, value_name = "DIR", default_value = "octopii-cluster")]
    pub(crate) dir: PathBuf,
    /// First of three consecutive ports on 127.0.0.1
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_PORT)]
    pub(crate) base_port: u16,
}

/// First port of a local cluster.
pub(crate) const DEFAULT_PORT: u16 = 4701;

#[derive(Debug, Args)]
#[command(after_help = VARIABLES)]
pub(crate) struct NodeArgs {
    /// Configuration file (TOML); command-line options take precedence
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Data directory of the node. If the directory is lost, start a new node with --join and
    /// `--replace OLD_ID`
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// UDP address to listen on. `[::]:PORT` covers IPv6 and IPv4, or only IPv4 on a machine
    /// without IPv6
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) bind: Option<SocketAddr>,
    /// Also listen on TCP, at the same address, for networks without UDP
    #[arg(long)]
    pub(crate) tcp: bool,
    #[command(flatten)]
    pub(crate) dial: TransportArgs,
    /// Address at which the other members reach this node, such as node-2.example.com:4701. If the
    /// cluster has recorded a different address for this node, the node updates that record
    #[arg(long, value_name = "HOST:PORT", value_parser = parse::peer)]
    pub(crate) advertise: Option<Address>,
    /// Id of the node
    #[arg(long, value_name = "ID")]
    pub(crate) id: Option<NodeId>,
    /// Certificate and key of the node, created by `octopii cluster issue`
    #[arg(long, value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
    /// Join a cluster with the token in this file (`-` for standard input). You can also pass the
    /// token in $OCTOPII_JOIN. The node adds itself to the cluster, and becomes a voter if the
    /// cluster has fewer voters than the setting `raft.voters` (3 by default). The token is needed
    /// only for the first start
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    pub(crate) join: Option<PathBuf>,
    /// When joining with a token: take the place of the member with this id, such as a member that
    /// has died
    #[arg(long, value_name = "ID")]
    pub(crate) replace: Option<NodeId>,
    /// When joining with a token: get a certificate, but do not become a member until you run
    /// `octopii cluster add`
    #[arg(long, conflicts_with = "replace")]
    pub(crate) no_add: bool,
    /// File with the certificate authority (CA), created by `octopii cluster init`. The node then
    /// answers `octopii token create`, and issues certificates to joining nodes
    #[arg(long, value_name = "FILE")]
    pub(crate) authority: Option<PathBuf>,
    /// Id and address of one initial member of a new cluster. Repeat the option for each member,
    /// including this node, and give every node the same list. Host names are resolved again for
    /// each connection
    #[arg(long = "member", value_name = "ID=HOST:PORT", value_parser = parse::member)]
    pub(crate) members: Vec<(NodeId, Address)>,
    /// Never form a new cluster: fail if the data directory is new and there is no join token. Use
    /// this in a system service, so that a node that has lost its data does not restart as a second
    /// cluster
    #[arg(long)]
    pub(crate) no_form: bool,
    /// Form a new, empty cluster, although this identity has been a member of a cluster before
    #[arg(long, conflicts_with = "no_form")]
    pub(crate) force: bool,
    /// Take the shared authority of the local nodes from this directory
    #[arg(long, value_name = "DIR", hide = true)]
    pub(crate) authority_dir: Option<PathBuf>,
    /// Stop at the end of standard input, so that the node exits with the program that started it
    #[arg(long, hide = true)]
    pub(crate) until_eof: bool,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}
