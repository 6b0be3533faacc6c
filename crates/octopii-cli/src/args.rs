//! Command-line arguments. The doc comments are the text of `--help`, and of the manual: run
//! `just reference` after a change.

mod client;
mod cluster;
mod fetch;
mod guesses;
mod habits;
pub(crate) mod help;
mod http;
mod node;
mod parse;
mod patterns;
#[cfg(test)]
mod reference;
mod release;
mod ssh;
mod transfer;
mod usage;
mod wal;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Args as ClapArgs, Parser, Subcommand};
use octopii::{Address, Client, network};
use octopii_ssh::internal::Transport;
use octopii_ssh::internal::paths::LinkPolicy;

pub(crate) use self::client::{CallArgs, KvCommand};
pub(crate) use self::cluster::{ClusterCommand, MemberName, TokenCommand};
pub(crate) use self::fetch::{GetArgs, LsArgs, ShareArgs};
pub(crate) use self::habits::with_suggestion;
pub(crate) use self::http::HttpTokenCommand;
pub(crate) use self::node::{DEFAULT_PORT, DemoArgs, NodeArgs, Sabotage, UpArgs};
pub(crate) use self::patterns::PatternArg;
pub(crate) use self::release::{
    ReleaseCommand, ReleaseFollow, ReleasePlace, ReleasePut, ReleaseStatus, ReleaseUndo,
    SwitchArgs, WaitArgs,
};
pub(crate) use self::ssh::SshArgs;
pub(crate) use self::transfer::{Ack, RecvArgs, SendArgs, TicketArgs, TransferArgs};
pub(crate) use self::usage::{exit_with_usage_error, parse_or_exit};
pub(crate) use self::wal::{WalCommand, WalDump};
use crate::context::CommandContext;
use crate::exit::Failure;

/// Copy and verify files, roll out releases, and share state between machines
#[derive(Debug, Parser)]
#[command(name = "octopii", bin_name = "octopii", version = env!("OCTOPII_VERSION"))]
#[command(mut_subcommands = expand_paths)]
pub(crate) struct Args {
    /// Print JSON, one object per line
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy files and directories to other machines
    Send(SendArgs),
    /// Copy files and directories from another machine
    Get(GetArgs),
    /// List files on another machine
    Ls(LsArgs),
    /// Copy files with the options, paths and exit codes of rsync
    #[command(disable_help_flag = true)]
    Rsync {
        /// Options and paths, as in `man rsync`; --help lists the options
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<OsString>,
    },
    /// Receive files from `octopii send`, without ssh
    Recv(RecvArgs),
    /// Serve directories to `octopii get` without ssh, until Ctrl-C
    Share(ShareArgs),
    /// Publish versions of a directory, deploy them to machines, and roll back
    #[command(mut_arg("transport", ssh::also_accept_ssh))]
    Release(Targeted<ReleaseCommand>),
    /// Read and write the replicated key-value store
    Kv(Targeted<KvCommand>),
    /// Call an RPC method of a peer with JSON, or list its methods
    Call(CallArgs),
    /// Run a local three-node cluster until Ctrl-C
    Up(UpArgs),
    /// Run one node until Ctrl-C
    Node(NodeArgs),
    /// Manage the members, backups and certificates of a cluster
    Cluster(Targeted<ClusterCommand>),
    /// Create, list and revoke join tokens
    Token(Targeted<TokenCommand>),
    /// Create, list and revoke the bearer tokens of the HTTP gateway
    HttpToken(Targeted<HttpTokenCommand>),
    /// Inspect, verify and salvage write-ahead logs
    #[command(subcommand)]
    Wal(WalCommand),
    /// Run a demo: three local nodes transfer a file, and recover from a node crash
    Demo(DemoArgs),
    /// Print a shell completion script
    Completions {
        /// Shell that will load the script
        shell: clap_complete::Shell,
    },
    /// Print the hosts or remote paths that complete the command line on standard input
    #[command(hide = true)]
    TabCandidates {
        /// Shell that has loaded the completion script
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command, for packages
    #[command(hide = true)]
    ManPages {
        /// Directory for the pages
        dir: PathBuf,
    },
}

impl Command {
    /// Returns whether the command listens on TCP, and how it dials.
    pub(crate) fn network(&self) -> (bool, network::Transport) {
        let (listens, transport) = match self {
            Self::Send(send) => (send.issued.tcp, Some(send.transfer.ssh.transport)),
            Self::Get(GetArgs { transfer: TransferArgs { ssh, .. }, .. })
            | Self::Ls(LsArgs { ssh, .. }) => (false, Some(ssh.transport)),
            Self::Recv(recv) => (recv.issued.tcp, recv.dial.transport),
            Self::Share(share) => (share.tcp, None),
            Self::Call(call) => (false, call.dial.transport),
            Self::Kv(Targeted { target, .. })
            | Self::Release(Targeted { target, .. })
            | Self::Cluster(Targeted { target, .. })
            | Self::Token(Targeted { target, .. })
            | Self::HttpToken(Targeted { target, .. }) => (false, target.dial.transport),
            _ => (false, None),
        };
        (listens, transport.unwrap_or_default().into())
    }

    /// Returns the symbolic links that the command follows as root. A command that copies no files
    /// follows all.
    pub(crate) fn link_policy(&self) -> LinkPolicy {
        match self {
            Self::Send(SendArgs { transfer, .. }) | Self::Get(GetArgs { transfer, .. }) => {
                transfer.ssh.followed.policy()
            }
            Self::Ls(ls) => ls.ssh.followed.policy(),
            Self::Recv(recv) => recv.followed.policy(),
            Self::Share(share) => share.followed.policy(),
            Self::Release(release) => match &release.command {
                ReleaseCommand::Put(put) => put.followed.policy(),
                ReleaseCommand::Follow(follow) => follow.followed.policy(),
                ReleaseCommand::Get { followed, .. } => followed.policy(),
                _ => LinkPolicy::Insecure,
            },
            _ => LinkPolicy::Insecure,
        }
    }

    /// Returns whether the command asks the nodes that `octopii up` starts.
    pub(crate) fn asks_local_nodes(&self) -> bool {
        if matches!(self, Self::Release(release) if release.command.names_hosts()) {
            return false;
        }
        let (Self::Kv(Targeted { target, .. })
        | Self::Release(Targeted { target, .. })
        | Self::Cluster(Targeted { target, .. })) = self
        else {
            return false;
        };
        parse::peers(LOCAL_NODES).is_ok_and(|local| local == target.nodes.concat())
    }
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct TransportArgs {
    /// Protocol for outgoing connections. With `auto`, Octopii prefers UDP, and falls back to TCP
    /// when UDP does not work [default: auto]
    #[arg(long, value_name = "KIND", env = "OCTOPII_TRANSPORT", global = true, value_parser = ssh::transport_among(&["auto", "udp", "tcp"]))]
    pub(crate) transport: Option<Transport>,
}

#[derive(Debug, Clone, Copy, ClapArgs)]
pub(crate) struct LinkPolicyArgs {
    /// As root: also follow a symbolic link that belongs to another user who does not own its
    /// target. That user can then redirect the command to any path
    #[arg(long, help_heading = transfer::METADATA)]
    insecure_links: bool,
}

impl LinkPolicyArgs {
    pub(crate) fn policy(self) -> LinkPolicy {
        LinkPolicy::new(self.insecure_links)
    }
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct IdentityArgs {
    /// Authenticate with the certificate and key in this file, which `octopii cluster issue`
    /// creates. For a certificate from your company's CA, give a .toml file with the
    /// `external_identity` settings. Connections on loopback (localhost) need no file
    #[arg(long, value_name = "FILE", env = "OCTOPII_IDENTITY")]
    pub(crate) identity: Option<PathBuf>,
}

// A command for a cluster, and the nodes to ask.
#[derive(Debug, ClapArgs)]
pub(crate) struct Targeted<C: Subcommand> {
    #[command(flatten)]
    pub(crate) target: ClusterTargetArgs,
    #[command(subcommand)]
    pub(crate) command: C,
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct ClusterTargetArgs {
    /// Addresses of the nodes to contact. If a node does not answer, the next address is tried. The
    /// default is the local cluster that `octopii up` starts
    #[arg(long = "node", value_name = "ADDR", value_parser = parse::peers, env = "OCTOPII_NODES", global = true, default_value = LOCAL_NODES)]
    pub(crate) nodes: Vec<Addresses>,
    /// Time limit, or `0` for no limit
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "10s", global = true)]
    pub(crate) timeout: Duration,
    /// Authenticate with the certificate and key in this file, which `octopii cluster issue`
    /// creates. For a certificate from your company's CA, give a .toml file with the
    /// `external_identity` settings. Connections on loopback (localhost) need no file
    #[arg(long, value_name = "FILE", env = "OCTOPII_IDENTITY", global = true)]
    pub(crate) identity: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) dial: TransportArgs,
}

/// The value of one option with a list of addresses.
type Addresses = Vec<Address>;

/// The nodes that `octopii up` starts.
const LOCAL_NODES: &str = "127.0.0.1:4701,127.0.0.1:4702,127.0.0.1:4703";

impl ClusterTargetArgs {
    pub(crate) fn client(&self, cx: &mut CommandContext) -> Result<Client, Failure> {
        cx.client(&self.nodes.concat(), self.identity.as_deref(), self.timeout)
    }
}

/// Lets every option that is a path begin with `~/`. A shell leaves it as it is after `=` and in
/// quoted variables.
fn expand_paths(command: clap::Command) -> clap::Command {
    let expand = |arg: clap::Arg| match arg.get_value_parser().type_id()
        == ValueParser::path_buf().type_id()
    {
        true => arg.value_parser(PathBufValueParser::new().map(octopii::internal::expand_home)),
        false => arg,
    };
    command.mut_args(expand).mut_subcommands(expand_paths)
}
