//! Arguments of `octopii send` and `recv`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use octopii::release::Batch;
use octopii_ssh::internal::{CopiedLinks, HostPath};

use super::http::HttpArgs;
use super::patterns::{PatternArgs, SELECTION};
use super::{Addresses, DialArgs, IdentityArgs, LOCAL_NODES, SshArgs, parse};
use crate::compat::ExistingNames;

// Headings in the help.
pub(super) const DIRECTORIES: &str = "Directories";
pub(super) const METADATA: &str = "Links and metadata";
const PEERS: &str = "Several peers and acknowledgements";
const RELEASE: &str = "Switching a whole directory at once, with --release";
const STREAMS: &str = "Pipes and commands";
const SPEED: &str = "Speed and interruptions";
const OUTPUT: &str = "Output";
const TICKET: &str = "Printed tickets";

#[derive(Debug, Clone, Args)]
#[command(
    override_usage = "octopii send [OPTIONS] <PATH>... <[USER@]HOST:DIR>...\n       octopii send [OPTIONS] --from <HOST> <PATH>... <[USER@]HOST:DIR>...\n       octopii send [OPTIONS] <PATH>... [TICKET]\n       octopii send [OPTIONS] <PATH>... <PEER>...\n       octopii send [OPTIONS] <PATH>... --to-all\n       octopii send [OPTIONS] --exec <COMMAND> <NAME> [HOST:DIR | TICKET | PEER]",
    after_help = "The copy is DIR/NAME, even if the source ends with a slash. --as renames it.\nFor sudo on the host, use: octopii rsync --rsync-path='sudo rsync'"
)]
pub(crate) struct Send {
    /// Files and directories, and then where they go:
    ///   web1:dir    a directory on a host that ssh reaches
    ///   nothing     print a ticket for the other machine
    ///   TICKET      from `octopii recv` there; - for standard input
    ///   web1:4700   a peer
    /// For a single file, the destination can also be the path of an existing file, or a path that ends with the file's name. If a file name looks like an address, write it as ./photo:1
    #[arg(required = true, value_name = "PATH... [DESTINATION]", verbatim_doc_comment)]
    pub(crate) paths_and_peers: Vec<OsString>,
    /// Read the paths on this ssh host, which sends them directly to the destination hosts
    #[arg(long, value_name = "[USER@]HOST", value_parser = parse::login)]
    pub(crate) from: Option<HostPath>,
    /// Give the copy this name; only for a single file or directory
    #[arg(long = "as", value_name = "NAME", value_parser = parse::name, conflicts_with_all = ["stdin", "exec"])]
    pub(crate) name: Option<String>,
    /// Allow --delete even if the source directory is empty, which empties the copy. Without
    /// --force, an ssh host refuses this, while a transfer to any other peer only warns
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) force: bool,
    /// Send to all members of the cluster; see --node
    #[arg(long, help_heading = PEERS)]
    pub(crate) to_all: bool,
    /// With --to-all: nodes to ask for the members
    #[arg(long = "node", value_name = "ADDR", value_parser = parse::peers, env = "OCTOPII_NODES", default_value = LOCAL_NODES,
          help_heading = PEERS)]
    pub(crate) nodes: Vec<Addresses>,
    /// For files: succeed as soon as N peers have the file. Slower peers are disconnected, and
    /// resume if you send the file again
    #[arg(long, value_name = "N", conflicts_with = "watch", help_heading = PEERS)]
    pub(crate) quorum: Option<NonZeroUsize>,
    /// Send standard input to one peer, as the file NAME. Octopii cannot tell whether the program
    /// that writes to the pipe has failed, so prefer --exec
    #[arg(long, conflicts_with_all = ["watch", "exclude_from", "include_from", "files_from", "dry_run"],
          help_heading = STREAMS)]
    pub(crate) stdin: bool,
    /// Run a shell command and send its output to one peer, as the file NAME. The peer keeps the
    /// file only if the command succeeds. In a pipeline, every command must succeed
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["stdin", "watch", "exclude_from", "include_from", "files_from", "dry_run"],
          help_heading = STREAMS)]
    pub(crate) exec: Option<OsString>,
    /// For files: which acknowledgement to wait for. received: all bytes are verified, but the file
    /// does not have its final name yet. verified: it has its final name, but a power cut can still
    /// lose it. durable: it is synced to disk. Directories are always durable [default: durable, or
    /// verified if the peer stores no file]
    #[arg(long, value_enum, value_name = "LEVEL", help_heading = PEERS)]
    pub(crate) ack: Option<Ack>,
    /// Identify the source by NAME, so that all senders with the same identity and NAME update the
    /// same directory at the peer. Useful if builds run on different machines [default: the source
    /// is identified by this machine and its path]
    #[arg(long, value_name = "NAME", help_heading = DIRECTORIES)]
    pub(crate) source_id: Option<String>,
    /// Store the source as a new version in DIR on each host, and point DIR/current at it when all
    /// hosts have it
    #[arg(long, help_heading = RELEASE, conflicts_with_all = [
        "name", "to_all", "quorum", "stdin", "exec", "ack", "source_id", "watch", "delete", "link_dest", "dry_run", "archive", "timeout",
        "allow_changing",
    ])]
    pub(crate) release: bool,
    /// Command to run on each host after it has switched, in the directory of the new version
    #[arg(long, value_name = "COMMAND", requires = "release", help_heading = RELEASE)]
    pub(crate) exec_after: Option<OsString>,
    /// Switch and run --exec-after on only this many hosts at a time, such as 2 or 25%. The first
    /// failure halts the rollout
    #[arg(long, value_name = "N", value_parser = parse::batch, requires = "release", help_heading = RELEASE)]
    pub(crate) batch: Option<Batch>,
    /// If a host fails, roll back: the failed hosts immediately, and then the others in batches
    #[arg(long, requires = "release", help_heading = RELEASE)]
    pub(crate) undo_on_failure: bool,
    /// Time limit of --exec-after
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "5m", help_heading = RELEASE)]
    pub(crate) hook_timeout: Duration,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
    #[command(flatten)]
    pub(crate) issued: TicketArgs,
}

/// Options of both `send` and `get`. `plan.rs` gives them their meaning.
#[derive(Debug, Clone, Args)]
pub(crate) struct TransferArgs {
    /// For a single directory: transfer only the paths listed in this file (- for standard input).
    /// They are relative to the directory, and separated by newlines or NUL characters
    #[arg(long, value_name = "FILE", help_heading = SELECTION)]
    pub(crate) files_from: Option<PathBuf>,
    /// For a single directory: transfer it, and then keep transferring its changes until Ctrl-C
    #[arg(long, conflicts_with = "dry_run", help_heading = DIRECTORIES)]
    pub(crate) watch: bool,
    /// Compare files by SHA-256 instead of size and modification time
    #[arg(long, short, help_heading = DIRECTORIES)]
    pub(crate) checksum: bool,
    /// Delete files in the copy that the source no longer has; a receiving
    /// peer must allow it
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) delete: bool,
    /// With --delete: fail and delete nothing if more than N files, symlinks and subdirectories
    /// would be deleted from a transferred directory
    #[arg(long, value_name = "N", requires = "delete", help_heading = DIRECTORIES)]
    pub(crate) max_delete: Option<u64>,
    /// Hard-link unchanged files to an older copy, such as ../yesterday. DIR is relative to the new
    /// copy; without ssh, the receiver accepts only ../NAME. Can be given up to 20 times
    #[arg(long, value_name = "DIR", help_heading = DIRECTORIES)]
    pub(crate) link_dest: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) patterns: PatternArgs,
    /// Copy directories recursively. This is the default, except for directories listed in
    /// --files-from
    #[arg(long, short, help_heading = DIRECTORIES)]
    pub(crate) recursive: bool,
    /// Only list the files that would be sent or deleted. A dry run is not retried
    #[arg(long, short = 'n', help_heading = OUTPUT)]
    pub(crate) dry_run: bool,
    /// Also preserve symbolic links inside directories, hard links, special files, owners, setuid,
    /// setgid and sticky bits, extended attributes and ACLs. A receiving peer must allow some of
    /// these; see `recv --privileged`
    #[arg(long, short, help_heading = METADATA)]
    pub(crate) archive: bool,
    /// Ignored, as are -A and -X, because -a already preserves hard links, ACLs and extended
    /// attributes
    #[arg(long = "hard-links", short = 'H', aliases = ["acls", "xattrs"], short_aliases = ['A', 'X'],
          requires = "archive", action = ArgAction::Count, help_heading = METADATA)]
    _archived: u8,
    /// For directories: preserve symbolic links that point inside the directory
    #[arg(long, short, help_heading = METADATA)]
    pub(crate) links: bool,
    #[command(flatten)]
    pub(crate) copied: CopyLinkArgs,
    /// Fail at the first unreadable entry, and if symbolic links or special files were omitted
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) strict: bool,
    /// Copy a file even if it changes while it is being read, and print a warning. The copy may mix
    /// old and new content
    #[arg(long, help_heading = SPEED)]
    pub(crate) allow_changing: bool,
    /// Time limit of each transfer, such as 90s or 1h30m. By default, or with 0, there is no limit,
    /// but a stalled transfer still times out
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = SPEED)]
    pub(crate) timeout: Option<Duration>,
    /// Maximum number of consecutive attempts to resume after a lost connection
    #[arg(long, value_name = "N", default_value_t = 5, help_heading = SPEED)]
    pub(crate) retries: u32,
    /// For files: transfer everything again, even if the receiver has a partial file
    #[arg(long, overrides_with = "resume", help_heading = SPEED)]
    pub(crate) no_resume: bool,
    /// For files: resume from a partial file (default)
    #[arg(long, overrides_with = "no_resume", help_heading = SPEED)]
    resume: bool,
    /// Always compress with zstd; LEVEL is 1 to 19, by default 3. Without this option, the sender
    /// compresses only while the network is the bottleneck, and chooses the level itself
    #[arg(long, short = 'z', value_name = "LEVEL", num_args = 0..=1, require_equals = true, default_missing_value = "3",
          value_parser = clap::value_parser!(i32).range(1..=19), help_heading = SPEED)]
    pub(crate) compress: Option<i32>,
    /// Never compress
    #[arg(long, overrides_with = "compress", help_heading = SPEED)]
    pub(crate) no_compress: bool,
    /// Maximum rate for each peer in bytes per second, such as 500k, 1.5G (powers of 1024) or 10MB
    /// (of 1000)
    #[arg(long, value_name = "RATE", value_parser = parse::rate, help_heading = SPEED)]
    pub(crate) limit_rate: Option<NonZeroU64>,
    /// Print only failures and tickets
    #[arg(long, short, help_heading = OUTPUT)]
    pub(crate) quiet: bool,
    /// Print each entry of a directory that is stored, is deleted or has its metadata updated, and
    /// how much data was sent over TCP
    #[arg(long, short, action = ArgAction::Count, help_heading = OUTPUT)]
    pub(crate) verbose: u8,
    /// With --json: print the progress of each peer twice a second, with bytes done, total and rate
    #[arg(long, help_heading = OUTPUT)]
    pub(crate) progress_events: bool,
    /// Ignored, as are -p and -t: progress is always shown on a terminal, and partial files,
    /// permissions and modification times are kept by default
    #[arg(long = "progress", short = 'P', aliases = ["partial", "perms", "times"], short_aliases = ['p', 't'],
          action = ArgAction::Count, help_heading = OUTPUT)]
    _defaults: u8,
    #[command(flatten)]
    pub(crate) ssh: SshArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
}

/// Options that replace symbolic links by their content.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct CopyLinkArgs {
    /// For directories: follow symbolic links, and transfer the files and directories that they
    /// point to. `get` needs ssh for this
    #[arg(long, short = 'L', overrides_with = "copy_links", help_heading = METADATA)]
    copy_links: bool,
    /// Like --copy-links, but only for symbolic links that are absolute or point outside the
    /// directory
    #[arg(long, help_heading = METADATA)]
    copy_unsafe_links: bool,
}

impl CopyLinkArgs {
    pub(crate) fn links(self) -> CopiedLinks {
        CopiedLinks { copy_links: self.copy_links, copy_unsafe_links: self.copy_unsafe_links }
    }
}

/// Options for the ticket that a command prints.
#[derive(Debug, Clone, Args)]
pub(crate) struct TicketArgs {
    /// Let several machines use the ticket, until Ctrl-C or, with --ttl, until it expires
    #[arg(long, help_heading = TICKET)]
    pub(crate) keep: bool,
    /// Time after which the ticket expires [default: 1h, or never with --keep]
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = TICKET)]
    pub(crate) ttl: Option<Duration>,
    /// UDP address to listen on [default: port 4710 on all addresses]
    #[arg(long, value_name = "ADDR", value_parser = parse::address, help_heading = TICKET)]
    pub(crate) listen: Option<SocketAddr>,
    /// Public address that is forwarded to this machine, for example by a NAT router
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse::advertised, help_heading = TICKET)]
    pub(crate) advertise: Option<(String, u16)>,
    /// Also listen on TCP, at the same port number, for networks without UDP
    #[arg(long, help_heading = TICKET)]
    pub(crate) tcp: bool,
}

/// Acknowledgement to wait for. `--ack` explains the values, because their own doc comments would
/// spread the whole help over twice as many lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ack {
    Received,
    Verified,
    Durable,
}

#[derive(Debug, Args)]
pub(crate) struct Recv {
    /// Directory for received files
    #[arg(default_value = ".")]
    pub(crate) dir: PathBuf,
    /// Ticket that `octopii send` prints on the other machine; - reads it from standard input.
    /// Without a ticket, the command prints one, and also receives from local nodes
    pub(crate) ticket: Option<OsString>,
    #[command(flatten)]
    pub(crate) issued: TicketArgs,
    /// UDP address to listen on for peers; prints no ticket [default: 127.0.0.1:4700]
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) bind: Option<SocketAddr>,
    /// Write one file to standard output, and everything else to standard error. Fails if the file
    /// arrives incomplete
    #[arg(long, conflicts_with_all = ["count", "keep", "existing", "delete", "links", "privileged"])]
    pub(crate) stdout: bool,
    /// Stop after N files or directories
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// What to do if the name already exists: keep-both, replace, skip or refuse. keep-both adds a
    /// suffix to the new name, as in `report (1).txt`, but updates a directory that came from the
    /// same source. A file with the same content is never received twice. Three more values affect
    /// only directories: own acts like keep-both, update acts like replace, and fresh always
    /// creates a new directory
    #[arg(long, value_name = "POLICY", default_value = "keep-both")]
    pub(crate) existing: ExistingNames,
    /// For directories: accept `send --delete` from the node that originally sent the directory,
    /// and from operators. With --existing replace, accept it from every peer
    #[arg(long)]
    pub(crate) delete: bool,
    /// Print only failures and tickets
    #[arg(long, short)]
    pub(crate) quiet: bool,
    /// For directories: create symbolic links that point inside the directory
    #[arg(long)]
    pub(crate) links: bool,
    /// Allow `send -a` to set owners, setuid and setgid bits, and all extended attributes, and to
    /// create devices and any symbolic link. A sender can then gain the privileges of the user who
    /// runs this command
    #[arg(long)]
    pub(crate) privileged: bool,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) dial: DialArgs,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}
