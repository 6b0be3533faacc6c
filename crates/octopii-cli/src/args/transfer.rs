//! Arguments of `octopii send` and `recv`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{ArgAction, Args, ValueEnum};
use octopii::internal::CopyLinks;
use octopii::release::Batch;
use octopii::transfer::Existing;
use octopii_ssh::internal::HostPath;

use super::http::HttpArgs;
use super::patterns::{PatternArgs, SELECTION};
use super::{Addresses, IdentityArgs, LOCAL_NODES, LinkPolicyArgs, SshArgs, TransportArgs, parse};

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
    after_help = "Both `site` and `site/` are copied to DIR/site. For another name, use --as.\nTo \
        write as root on the host, use: octopii rsync --rsync-path='sudo rsync'"
)]
pub(crate) struct SendArgs {
    /// The files and directories to send, followed by the destination, which is one of:
    ///   web1:dir    a directory on an ssh host
    ///   TICKET      a ticket printed by `octopii recv`, or "-" to read one from standard input
    ///   web1:4700   a peer, such as a running `octopii node` or `octopii recv`
    /// You can name several hosts or peers. Without a destination, the command prints a ticket: a temporary secret that you pass to `octopii recv` on the other machine. If you send a single file over ssh, the destination can also be a file, as in `send a.txt web1:docs/a.txt`. It is treated as a file if it is an existing file (which is replaced), or if it is new and has the source's name, the source's extension, or that name plus a suffix such as `.bak`. A trailing slash always means a directory. If a local file name looks like an address, put `./` before it, as in `./photo:1`
    #[arg(required = true, value_name = "PATH... [DESTINATION]", verbatim_doc_comment)]
    pub(crate) paths_and_peers: Vec<OsString>,
    /// Copy from this ssh host instead of from this machine. The paths refer to files on that host,
    /// which sends them directly to the destination hosts
    #[arg(long, value_name = "[USER@]HOST", value_parser = parse::login)]
    pub(crate) from: Option<HostPath>,
    /// Give the copy this name; only for a single file or directory
    #[arg(long = "as", value_name = "NAME", conflicts_with_all = ["stdin", "exec"])]
    #[arg(value_parser = StringValueParser::new().try_map(parse::name))]
    pub(crate) name: Option<String>,
    /// Allow --delete even if the source directory is empty, so that everything in the
    /// destination's copy is deleted. With --release: run --exec-after even on hosts where this
    /// content is current already
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) force: bool,
    /// Send to all members of a cluster. Select the cluster with --node
    #[arg(long, help_heading = PEERS)]
    pub(crate) to_all: bool,
    /// With --to-all: addresses of the nodes to ask for the list of members
    #[arg(long = "node", value_name = "ADDR", value_parser = parse::peers, env = "OCTOPII_NODES", default_value = LOCAL_NODES,
          help_heading = PEERS)]
    pub(crate) nodes: Vec<Addresses>,
    /// When sending a file to several peers: succeed as soon as N of them have the file, and stop
    /// sending to the others. If you send the file again, the unfinished transfers resume
    #[arg(long, value_name = "N", conflicts_with_all = ["watch", "exit_code"], help_heading = PEERS)]
    pub(crate) quorum: Option<NonZeroUsize>,
    /// Send standard input as a file to one destination. The PATH argument is then the name that
    /// the file gets there. Prefer --exec: Octopii cannot tell whether the program that writes to a
    /// pipe has failed. Without --force, a pipe therefore replaces no file, and must not be empty
    #[arg(long, conflicts_with_all = ["watch", "exclude_from", "include_from", "files_from", "dry_run"],
          help_heading = STREAMS)]
    pub(crate) stdin: bool,
    /// Run a shell command, and send its output as a file to one destination. The PATH argument is
    /// then the name that the file gets there. The receiver keeps the file only if the command
    /// succeeds. The command stops at its first failed step, as with `set -e`, and every part of a
    /// pipeline must succeed
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["stdin", "watch", "exclude_from", "include_from", "files_from", "dry_run"],
          help_heading = STREAMS)]
    pub(crate) exec: Option<OsString>,
    /// How safely the receiver must have stored a file before `send` reports success. With
    /// `received`, all bytes are verified, but the file still has a temporary name. With
    /// `verified`, the file has its final name, but could still be lost in a power cut. With
    /// `durable`, the file is synced to disk. Directory transfers are always durable [default:
    /// `durable`, or `verified` if the peer does not store the data in a file, as with `recv
    /// --stdout`]
    #[arg(long, value_enum, value_name = "LEVEL", help_heading = PEERS)]
    pub(crate) ack: Option<Ack>,
    /// Let several machines, such as build servers, update the same directory on a peer. By
    /// default, a peer updates a directory only if the update comes from the same machine and
    /// source directory as before. To make the peer treat several senders as one, give every sender
    /// the same --source-id and the same --identity
    #[arg(long, value_name = "NAME", help_heading = DIRECTORIES)]
    pub(crate) source_id: Option<String>,
    /// Deploy the source as a new version, in its own subdirectory of the destination DIR on each
    /// host. Once all hosts have the version, point the symlink DIR/current at it
    #[arg(long, help_heading = RELEASE, conflicts_with_all = [
        "name", "to_all", "quorum", "stdin", "exec", "ack", "source_id", "watch",
        "delete", "link_dest", "dry_run", "archive",
        "allow_changing",
    ])]
    pub(crate) release: bool,
    /// Command to run on each host after the host has switched to the new version. The command runs
    /// in the directory of that version
    #[arg(long, value_name = "COMMAND", requires = "release", help_heading = RELEASE)]
    pub(crate) exec_after: Option<OsString>,
    /// Switch only N hosts at a time to the new version. N is a number or a percentage, such as
    /// `25%`. If the switch or --exec-after fails on a host, the remaining batches do not switch
    #[arg(long, value_name = "N", value_parser = parse::batch, requires = "release", help_heading = RELEASE)]
    pub(crate) batch: Option<Batch>,
    /// If the switch or --exec-after fails on a host, roll the hosts back to their last working
    /// version. The failed hosts roll back first. With --batch, the other hosts then roll back in
    /// batches
    #[arg(long, requires = "release", help_heading = RELEASE)]
    pub(crate) undo_on_failure: bool,
    /// Time limit for the --exec-after command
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
    /// For a single directory: transfer only the paths listed in this file (`-` for standard
    /// input). The paths are relative to the source directory, and are separated by newlines or NUL
    /// characters
    #[arg(long, value_name = "FILE", help_heading = SELECTION)]
    pub(crate) files_from: Option<PathBuf>,
    /// For a single directory: transfer it, and then keep transferring its changes until Ctrl-C
    #[arg(long, conflicts_with = "dry_run", help_heading = DIRECTORIES)]
    pub(crate) watch: bool,
    /// Compare files by SHA-256 instead of size and modification time
    #[arg(long, short, help_heading = DIRECTORIES)]
    pub(crate) checksum: bool,
    /// Delete files from the destination's copy of a directory if they do not exist in the source.
    /// If you send without ssh, the receiver must allow deletion, for example with `recv --delete`
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) delete: bool,
    /// With --delete: fail and delete nothing if a transferred directory would lose more than N
    /// items. Files, symlinks and subdirectories all count
    #[arg(long, value_name = "N", requires = "delete", help_heading = DIRECTORIES)]
    pub(crate) max_delete: Option<u64>,
    /// Hard-link unchanged files to the older backup DIR, as in `send data web1:backups/tuesday/
    /// --link-dest ../monday`. DIR is the destination of that backup, relative to the new
    /// destination, or the older copy itself, relative to the new copy. If you send without ssh,
    /// name the copies with --as, and write DIR as `../NAME`. You can give this option up to 20
    /// times
    #[arg(long, value_name = "DIR", help_heading = DIRECTORIES)]
    pub(crate) link_dest: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) patterns: PatternArgs,
    /// With --files-from: also copy everything inside the listed directories. Without --files-from,
    /// directories are always copied recursively
    #[arg(long, short, help_heading = DIRECTORIES)]
    pub(crate) recursive: bool,
    /// Change nothing, and only list the files that would be sent or deleted. A dry run ignores
    /// --retries
    #[arg(long, short = 'n', help_heading = OUTPUT)]
    pub(crate) dry_run: bool,
    /// With --dry-run: exit with code 7 if any copy differs from its source in content, permissions
    /// or a symbolic link, or if --delete would delete something. Add -c to compare the content of
    /// every file, whatever its modification time is
    #[arg(long, requires = "dry_run", help_heading = OUTPUT)]
    pub(crate) exit_code: bool,
    /// Also preserve all symbolic links, hard links, special files, owners, extended attributes,
    /// ACLs, and the setuid and setgid bits. Implies -l and -p. If you send without ssh, some of
    /// these, such as owners and devices, need `recv --privileged` on the receiver
    #[arg(long, short, help_heading = METADATA)]
    pub(crate) archive: bool,
    /// The rsync options -H, -A and -X are accepted together with -a, but have no effect: -a
    /// already preserves hard links, ACLs and extended attributes
    #[arg(long = "hard-links", short = 'H', aliases = ["acls", "xattrs"], short_aliases = ['A', 'X'],
          requires = "archive", action = ArgAction::Count, help_heading = METADATA)]
    _archived: u8,
    /// Give existing files and directories the permissions of their source. By default, their group
    /// and other users gain none, except by `chmod +x`
    #[arg(long, short, overrides_with = "perms", help_heading = METADATA)]
    pub(crate) perms: bool,
    /// For directories: let `send` preserve all symbolic links, not only those that point inside
    /// the directory. A peer needs `recv --privileged` for that, and `get` and --from need -a. With
    /// --delete, also let a symbolic link replace a file, or a directory with content
    #[arg(long, short, help_heading = METADATA)]
    pub(crate) links: bool,
    /// For directories: leave all symbolic links out
    #[arg(long, conflicts_with_all = ["links", "archive"], help_heading = METADATA)]
    pub(crate) no_links: bool,
    #[command(flatten)]
    pub(crate) copied: CopyLinkArgs,
    /// Fail as soon as a file or directory cannot be read. Also fail if the copy lacks special
    /// files, files that have vanished, or the symbolic links that --no-links leaves out
    #[arg(long, help_heading = DIRECTORIES)]
    pub(crate) strict: bool,
    /// Copy a file even if it changes while it is being read, and print a warning. The copy may mix
    /// old and new content
    #[arg(long, help_heading = SPEED)]
    pub(crate) allow_changing: bool,
    /// Time limit for each transfer, such as `90s` or `1h30m`. The default, `0`, means no limit.
    /// Even without a limit, a transfer times out if it stops making progress. The same time
    /// limits the silence of an ssh host during the login, unless ssh or its agent may be asking
    /// you a question
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = SPEED)]
    pub(crate) timeout: Option<Duration>,
    /// Maximum number of consecutive attempts to resume after a lost connection. By default, there
    /// are five, and a lost ssh host is tried for two minutes
    #[arg(long, value_name = "N", help_heading = SPEED)]
    pub(crate) retries: Option<u32>,
    /// Transfer a file from its beginning, even if the receiver has part of it from an interrupted
    /// transfer. This option does not apply to directories
    #[arg(long, overrides_with = "resume", help_heading = SPEED)]
    pub(crate) no_resume: bool,
    /// Continue the interrupted transfer of a file where it stopped (default)
    #[arg(long, overrides_with = "no_resume", help_heading = SPEED)]
    resume: bool,
    /// Always compress with zstd. LEVEL ranges from 1 to 19, and is 3 by default. Without this
    /// option, the sender compresses only while the network is the bottleneck, and chooses the
    /// level itself
    #[arg(long, short = 'z', value_name = "LEVEL", num_args = 0..=1, require_equals = true, default_missing_value = "3",
          value_parser = clap::value_parser!(i32).range(1..=19), help_heading = SPEED)]
    pub(crate) compress: Option<i32>,
    /// Never compress
    #[arg(long, overrides_with = "compress", help_heading = SPEED)]
    pub(crate) no_compress: bool,
    /// Maximum transfer rate for each peer, in bytes per second, such as `500k` or `10MB`. The
    /// suffixes k, M and G are powers of 1024. The suffixes kB, MB and GB are powers of 1000
    #[arg(long, value_name = "RATE", value_parser = parse::rate, help_heading = SPEED)]
    pub(crate) limit_rate: Option<NonZeroU64>,
    /// Print only failures. If the command creates a ticket for the other machine, the ticket is
    /// still printed
    #[arg(long, short, help_heading = OUTPUT)]
    pub(crate) quiet: bool,
    /// In a directory transfer, list each change: copies, deletions and metadata updates. Also
    /// print how much of the data was sent over TCP instead of UDP
    #[arg(long, short, action = ArgAction::Count, help_heading = OUTPUT)]
    pub(crate) verbose: u8,
    /// With --json: print a progress event for each peer twice a second. The event reports the
    /// number of bytes completed, the total size and the transfer rate
    #[arg(long, help_heading = OUTPUT)]
    pub(crate) progress_events: bool,
    /// The rsync options -P and -t are accepted, but have no effect. Octopii always shows
    /// progress on a terminal. By default, it also keeps partial files, and preserves modification
    /// times
    #[arg(long = "progress", short = 'P', aliases = ["partial", "times"], short_alias = 't',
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
    /// point to. With `get`, this works only over ssh
    #[arg(long, short = 'L', overrides_with = "copy_links", help_heading = METADATA)]
    copy_links: bool,
    /// Like --copy-links, but only for symbolic links that are absolute or point outside the
    /// directory
    #[arg(long, help_heading = METADATA)]
    copy_unsafe_links: bool,
}

impl CopyLinkArgs {
    /// Returns the links that a sender follows.
    pub(crate) fn links(self) -> CopyLinks {
        match self {
            Self { copy_links: true, .. } => CopyLinks::All,
            Self { copy_unsafe_links: true, .. } => CopyLinks::Unsafe,
            _ => CopyLinks::Off,
        }
    }
}

/// Options for the ticket that a command prints.
#[derive(Debug, Clone, Args)]
pub(crate) struct TicketArgs {
    /// Let several machines use the ticket. It works until you press Ctrl-C, or until it expires
    /// with --ttl
    #[arg(long, help_heading = TICKET)]
    pub(crate) keep: bool,
    /// Time after which the ticket expires [default: 1h, or never with --keep]
    #[arg(long, value_name = "TIME", value_parser = parse::duration, help_heading = TICKET)]
    pub(crate) ttl: Option<Duration>,
    /// UDP address to listen on [default: port 4710 on all addresses]
    #[arg(long, value_name = "ADDR", value_parser = parse::address, help_heading = TICKET)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address to put in the ticket, such as the public address of your NAT router. Use this option
    /// if the other machine must connect through a forwarded port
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
pub(crate) struct RecvArgs {
    /// Directory for received files
    #[arg(default_value = ".")]
    pub(crate) dir: PathBuf,
    /// The ticket that `octopii send` printed on the other machine, or `-` to read the ticket from
    /// standard input. If you give no ticket, `recv` prints a new ticket to pass to `octopii send`.
    /// In that case, `recv` also listens on 127.0.0.1:4700, where senders on this machine need no
    /// ticket
    pub(crate) ticket: Option<OsString>,
    #[command(flatten)]
    pub(crate) issued: TicketArgs,
    /// UDP address on which to listen for senders that use a certificate instead of a ticket. If
    /// you pass this option, `recv` prints no ticket [default: 127.0.0.1:4700]
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) bind: Option<SocketAddr>,
    /// Receive one file, and write its content to standard output. All messages go to standard
    /// error. The command fails if the file arrives incomplete
    #[arg(long, conflicts_with_all = ["count", "keep", "existing", "delete", "links", "privileged"])]
    pub(crate) stdout: bool,
    /// Exit after receiving N files or directories
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// What to do if a file or directory with the same name already exists: `keep-both`, `replace`,
    /// `skip` or `refuse`. With `keep-both`, the new copy gets a name such as `report (1).txt`.
    /// However, an identical file is not stored twice, and an earlier copy of the same source
    /// directory is updated in place, where an edited file stays as `report (edited 1).txt`. You
    /// can also give `own` (same as `keep-both`), `update` (`keep-both` for files, `replace` for
    /// directories) or `fresh` (like `keep-both`, but never updates an existing directory)
    #[arg(long, value_name = "POLICY", default_value = "keep-both")]
    pub(crate) existing: ExistingNames,
    /// Allow `send --delete`. A sender can delete files only in a directory that it originally
    /// sent, unless its certificate has the operator role. With `--existing replace`, every sender
    /// can delete files in any received directory
    #[arg(long)]
    pub(crate) delete: bool,
    /// Print only failures. If the command creates a ticket for the other machine, the ticket is
    /// still printed
    #[arg(long, short)]
    pub(crate) quiet: bool,
    /// Accept symbolic links that point inside a received directory (default)
    #[arg(long)]
    links: bool,
    /// Allow `send -a` to set owners, setuid and setgid bits, and all extended attributes. Also
    /// allow senders to create devices, and symbolic links with any target. A sender can then gain
    /// the privileges of the user who runs `recv`
    #[arg(long)]
    pub(crate) privileged: bool,
    #[command(flatten)]
    pub(crate) followed: LinkPolicyArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) dial: TransportArgs,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}

/// Value of `recv --existing`. The words `own`, `update` and `fresh` affect only directories.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExistingNames {
    pub(crate) files: Existing,
    pub(crate) directories: Existing,
    pub(crate) is_fresh: bool,
}

impl FromStr for ExistingNames {
    type Err = <Existing as FromStr>::Err;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        let (files, directories) = match word {
            "own" | "fresh" => (Existing::KeepBoth, Existing::KeepBoth),
            "update" => (Existing::KeepBoth, Existing::Replace),
            _ => word.parse().map(|existing| (existing, existing))?,
        };
        Ok(Self { files, directories, is_fresh: word == "fresh" })
    }
}
