//! Arguments of `octopii kv` and `call`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use octopii::Address;

use super::{IdentityArgs, TransportArgs, parse};
use crate::exit::{Failure, forbid};

const TRANSACTION_HELP: &str = "\
Conditions: value KEY VALUE, revision KEY REVISION, absent KEY
Operations: put KEY VALUE, del KEY, get KEY
If a condition is not met, the exit code is 6.";

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Print the value of a key
    Get {
        key: OsString,
        /// Print exactly the bytes of the value, without a trailing newline
        #[arg(long)]
        raw: bool,
    },
    /// Set a key
    #[command(allow_negative_numbers = true)]
    Put {
        key: OsString,
        /// The value to store. If you give neither VALUE nor --file, the value is read from
        /// standard input. Only VALUE can be empty
        value: Option<OsString>,
        /// Read the value from this file
        #[arg(long, value_name = "PATH", conflicts_with = "value")]
        file: Option<PathBuf>,
        /// Set the key only if it was last changed at this revision, and exit with code 6
        /// otherwise. With `--if-revision 0`, set the key only if it does not exist yet
        #[arg(long, value_name = "REVISION")]
        if_revision: Option<u64>,
        /// Remove the key after this time, such as `30s`
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        ttl: Option<Duration>,
    },
    /// Remove a key
    Del {
        key: OsString,
        /// Remove all keys that begin with KEY. The removal is atomic if the key names total less
        /// than about 4 MiB. A larger removal is split into several steps
        #[arg(long)]
        prefix: bool,
        /// Accept an empty prefix, which removes every key in the store
        #[arg(long, requires = "prefix")]
        yes: bool,
    },
    /// Print keys and their values, all read at the same revision of the store
    List {
        #[command(flatten)]
        prefix: Prefix,
        /// Print only the keys, without their values
        #[arg(long)]
        keys: bool,
        /// Print only the first N keys
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
        /// First print a line such as `revision 9, watch from 10`, even if no keys match. To see
        /// every change after this listing, pass the second number to `kv watch --from`
        #[arg(long)]
        with_revision: bool,
    },
    /// Watch keys until Ctrl-C, and print each change. If you give a COMMAND, run it instead of
    /// printing
    Watch {
        #[command(flatten)]
        prefix: Prefix,
        /// Watch only the key that equals PREFIX
        #[arg(long, conflicts_with = "option")]
        exact: bool,
        /// Start watching at this revision, instead of at the next change
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// Exit after N changes. Keys that change in the same revision count as one change. With a
        /// COMMAND, exit after it has run N times
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// Command to run once at the start, and again whenever the keys change. If the command
        /// fails, it is retried. You must give a PREFIX before the `--`; to watch all keys, give an
        /// empty PREFIX (`''`)
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Print keys and values as JSON Lines, all read at the same revision of the store. Keys that
    /// expire with a lease, such as locks and keys with a TTL, are skipped
    Export {
        #[command(flatten)]
        prefix: Prefix,
    },
    /// Import keys from a file, after validating the whole file. Keys that the file marks as having
    /// a lease (a TTL) are skipped
    Import {
        /// File with the output of `kv export` or `etcdctl get --prefix -w json`. If you omit FILE
        /// or give `-`, standard input is read
        file: Option<PathBuf>,
    },
    /// Check and change several keys in one atomic transaction
    #[command(after_help = TRANSACTION_HELP)]
    Txn {
        /// [if CONDITION... then] OPERATION... [else OPERATION...]
        #[arg(required = true, value_name = "WORD", allow_negative_numbers = true)]
        words: Vec<OsString>,
    },
    /// Run a command while holding a lock. The command gets a fencing token in $OCTOPII_LOCK_TOKEN:
    /// a number that is higher for each later holder of the lock
    Lock {
        name: String,
        /// Value of the key locks/NAME while you hold the lock, such as this machine's address.
        /// Others can read and watch that key to find the holder
        #[arg(long)]
        value: Option<OsString>,
        /// Time after which the lock is released if this process dies
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10s")]
        ttl: Duration,
        /// How long to wait for the lock before giving up with exit code 6. With `--wait 0s`,
        /// Octopii tries only once. By default, Octopii waits indefinitely, even while the cluster
        /// is down
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        wait: Option<Duration>,
        /// The command and its arguments. If the lock is lost, the command and its child processes
        /// are killed. So are the processes that it leaves behind, even daemons
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Set a key, run a command, and remove the key when the command exits
    #[command(allow_negative_numbers = true)]
    Hold {
        key: OsString,
        value: OsString,
        /// Time after which the key is removed if this process dies
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10s")]
        ttl: Duration,
        /// The command and its arguments. If the key is lost, for example because it expires, the
        /// command and its child processes are killed
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Prefix {
    /// Select only the keys that begin with this text
    prefix: Option<OsString>,
    /// Same as the PREFIX argument
    #[arg(long = "prefix", value_name = "PREFIX")]
    #[expect(clippy::option_option, reason = "the option can stand before or after the text")]
    option: Option<Option<OsString>>,
}

impl Prefix {
    /// Returns the prefix, which is empty for all keys.
    pub(crate) fn text(self) -> Result<OsString, Failure> {
        let option = self.option.flatten();
        forbid(self.prefix.is_some() && option.is_some(), "name only one prefix")?;
        Ok(self.prefix.or(option).unwrap_or_default())
    }

    /// Returns the prefix of a watch. If none precedes the `--`, takes the only word after it, as
    /// in `kv watch -- -a`.
    pub(crate) fn or_only_word(
        mut self,
        words: &mut Vec<OsString>,
        is_exact: bool,
    ) -> Result<OsString, Failure> {
        if self.prefix.is_none() && !matches!(self.option, Some(Some(_))) {
            forbid(words.len() > 1, "name a prefix before the `--`, or use '' to watch all keys")?;
            self.prefix = words.pop();
        }
        forbid(is_exact && self.prefix.is_none(), "--exact needs a key")?;
        self.text()
    }
}

#[derive(Debug, Args)]
pub(crate) struct CallArgs {
    /// Peer to call, such as 127.0.0.1:4701 or node1.example.com:4701
    #[arg(value_name = "PEER", value_parser = parse::peer)]
    pub(crate) peer: Address,
    /// RPC method to call, such as `bank.balance`. If you omit it, the methods of the peer are
    /// listed. With --list, METHOD is a prefix: only the methods that begin with it are listed
    pub(crate) method: Option<String>,
    /// The request, as JSON. If the method has no arguments, use `null`. For several arguments, use
    /// an array such as `[1, 2]`, or name them, as in `{"a": 1, "b": 2}`. If the method expects a
    /// stream of requests, they are read from standard input instead, one per line
    pub(crate) request: Option<String>,
    /// List the methods of the peer with their request and response types
    #[arg(long)]
    pub(crate) list: bool,
    /// Send the request without checking it against the method's request type
    #[arg(long)]
    pub(crate) unchecked: bool,
    /// Print the response metadata on standard error
    #[arg(long, short)]
    pub(crate) verbose: bool,
    /// Time limit, or `0` for no limit
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "10s")]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) dial: TransportArgs,
}
