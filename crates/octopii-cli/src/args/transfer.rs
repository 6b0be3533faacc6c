//! Arguments of `octopii send` and `recv`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use octopii::Address;

use super::{IdentityArgs, local_node, parse};
use crate::compat::ExistingNames;

#[derive(Debug, Clone, Args)]
#[command(
    override_usage = "octopii send [OPTIONS] <PATH>... [TICKET]\n       octopii send [OPTIONS] <PATH>... <PEER>...\n       octopii send [OPTIONS] <PATH>... --to-all\n       octopii send [OPTIONS] --exec <COMMAND> <NAME> [TICKET | PEER]"
)]
pub(crate) struct Send {
    /// Files and directories to send. With nothing after them, the command prints what to type on the other
    /// machine. After them: the ticket that `octopii recv` prints there (- reads it from standard input), or
    /// the addresses of peers, such as host.example.com:4700. With --stdin or --exec: the name for the received file.
    /// Write ./photo:1 for a file with a name like an address
    #[arg(required = true, value_name = "PATH... [TICKET | PEER...]")]
    pub(crate) paths_and_peers: Vec<OsString>,
    /// Send to all members of the cluster; see --node
    #[arg(long)]
    pub(crate) to_all: bool,
    /// With --to-all: nodes to ask for the members
    #[arg(long = "node", value_name = "ADDR", value_parser = parse::peer, env = "OCTOPII_NODES", value_delimiter = ',',
          default_values_t = [local_node(0), local_node(1), local_node(2)])]
    pub(crate) nodes: Vec<Address>,
    /// Files: succeed once N peers have the file. Slower peers are disconnected; sending again continues
    /// there
    #[arg(long, value_name = "N")]
    pub(crate) quorum: Option<NonZeroUsize>,
    /// Send standard input to one peer. A pipe does not show that its writer has failed, so prefer --exec
    #[arg(long, conflicts_with = "exclude_from")]
    pub(crate) stdin: bool,
    /// Run a shell command and send its output to one peer. The peer keeps it only if the command succeeds, with
    /// every part of a pipeline
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["stdin", "watch", "exclude_from"])]
    pub(crate) exec: Option<OsString>,
    /// Files: send everything again, even if a peer has a partial file
    #[arg(long, overrides_with = "resume")]
    pub(crate) no_resume: bool,
    /// Files: continue with the partial file of a peer (default)
    #[arg(long, overrides_with = "no_resume")]
    pub(crate) resume: bool,
    /// Files: acknowledgement to wait for at each peer (directories are always durable)
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Ack::Durable)]
    pub(crate) ack: Ack,
    /// One directory: send it, then send every change in it until Ctrl-C
    #[arg(long, conflicts_with_all = ["stdin", "dry_run", "quorum"])]
    pub(crate) watch: bool,
    #[command(flatten)]
    pub(crate) directory: DirectoryArgs,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
    #[command(flatten)]
    pub(crate) issued: TicketArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
}

/// Options of both `send` and `get`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TransferArgs {
    /// Time limit, such as 90s
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
    pub(crate) timeout: Duration,
    /// Maximum number of consecutive attempts to continue after a lost connection
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub(crate) retries: u32,
    /// Compress with zstd if that makes the data smaller; LEVEL is 1 to 19, by default 3
    #[arg(long, value_name = "LEVEL", num_args = 0..=1, require_equals = true, default_missing_value = "3",
          value_parser = clap::value_parser!(i32).range(1..=19))]
    pub(crate) compress: Option<i32>,
    /// Maximum rate for each peer in bytes per second, such as 500k or 10M (powers of 1024)
    #[arg(long, value_name = "RATE", value_parser = parse::rate)]
    pub(crate) limit_rate: Option<NonZeroU64>,
}

/// Options for directories.
#[derive(Debug, Clone, Args)]
pub(crate) struct DirectoryArgs {
    /// Directories: compare files by SHA-256 instead of size and time
    #[arg(long)]
    pub(crate) checksum: bool,
    /// Directories: delete files at the peer that no longer exist here, after everything else succeeded; the
    /// peer must allow it
    #[arg(long)]
    pub(crate) delete: bool,
    /// With --delete: fail and delete nothing if more than N files, links and directories would go from a
    /// directory
    #[arg(long, value_name = "N", requires = "delete")]
    pub(crate) max_delete: Option<u64>,
    /// Leave out paths that match, also those on the command line; they are neither sent nor deleted. In the
    /// syntax of .gitignore, repeatable
    #[arg(long, value_name = "PATTERN", value_parser = parse::pattern)]
    pub(crate) exclude: Vec<String>,
    /// Read patterns for --exclude from a file or pipe, one per line; repeatable
    #[arg(long, value_name = "FILE")]
    pub(crate) exclude_from: Vec<PathBuf>,
    /// Directories: only list the files to send and to remove, in a single attempt
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Directories: send symbolic links as links if they stay inside the directory
    #[arg(long)]
    pub(crate) links: bool,
    /// Directories: fail at the first unreadable entry, and if symbolic links or special files were omitted
    #[arg(long)]
    pub(crate) strict: bool,
}

/// Options for the ticket that a command prints.
#[derive(Debug, Clone, Args)]
pub(crate) struct TicketArgs {
    /// Printed ticket: let several machines use it, until Ctrl-C
    #[arg(long, conflicts_with = "ttl")]
    pub(crate) keep: bool,
    /// Printed ticket: time for which it works
    #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
    pub(crate) ttl: Duration,
    /// Printed ticket: UDP address to listen on [default: port 4710 on all addresses]
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) listen: Option<SocketAddr>,
}

impl Send {
    /// Splits the positional arguments. The addresses at the end are the peers, everything before them the
    /// paths.
    pub(crate) fn split_peers(&self) -> (Vec<PathBuf>, Vec<Address>) {
        let address = |typed: &OsString| typed.to_str().and_then(|typed| parse::peer(typed).ok());
        let peers: Vec<_> = self.paths_and_peers.iter().rev().map_while(address).collect();
        let paths = self.paths_and_peers[..self.paths_and_peers.len() - peers.len()]
            .iter()
            .map(PathBuf::from)
            .collect();
        (paths, peers.into_iter().rev().collect())
    }
}

/// Acknowledgement to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ack {
    /// The peer has received and verified all bytes, but has not named the file yet
    Received,
    /// The file has its name and the correct SHA-256; a power cut at the peer can still lose it
    Verified,
    /// The file is on stable storage
    Durable,
}

#[derive(Debug, Args)]
pub(crate) struct Recv {
    /// Directory for received files
    #[arg(default_value = ".")]
    pub(crate) dir: PathBuf,
    /// Ticket that `octopii send` prints on the other machine; - reads it from standard input. Without a
    /// ticket, the command prints one, and also receives from local nodes
    pub(crate) ticket: Option<OsString>,
    #[command(flatten)]
    pub(crate) issued: TicketArgs,
    /// UDP address to listen on for peers; prints no ticket [default: 127.0.0.1:4700]
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) bind: Option<SocketAddr>,
    /// Stop after N files or directories
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// If the name exists: keep-both gives the new file or directory a number, except that a directory from the
    /// same source is updated. The others are replace, skip and refuse. A file with the same content is never
    /// received twice. The values own, update and fresh affect only directories: like keep-both, like replace,
    /// and always a new one
    #[arg(long, value_name = "POLICY", default_value = "keep-both")]
    pub(crate) existing: ExistingNames,
    /// Directories: allow `send --delete` to the node that sent the directory and to operators; with
    /// --existing replace to every peer
    #[arg(long)]
    pub(crate) delete: bool,
    /// Directories: create symbolic links that stay inside the directory
    #[arg(long)]
    pub(crate) links: bool,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
}

impl Recv {
    /// Splits the positional arguments into directory and ticket. In `octopii recv -`, the directory is missing.
    pub(crate) fn split_ticket(&self) -> (PathBuf, Option<OsString>) {
        match &self.ticket {
            None if self.dir.as_os_str() == "-" => (PathBuf::from("."), Some("-".into())),
            ticket => (self.dir.clone(), ticket.clone()),
        }
    }
}
