//! Arguments of `octopii kv` and `call`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use octopii::Address;

use super::{DialArgs, IdentityArgs, parse};
use crate::exit::{Failure, forbid};

const TRANSACTION_HELP: &str = "\
Conditions: value KEY VALUE, revision KEY REVISION, absent KEY
Operations: put KEY VALUE, del KEY, get KEY
If a condition does not hold, the exit code is 6.";

#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Print the value of a key
    Get {
        key: OsString,
        /// Write exactly the bytes of the value, without a line break
        #[arg(long)]
        raw: bool,
    },
    /// Set a key
    #[command(allow_negative_numbers = true)]
    Put {
        key: OsString,
        /// The value. If neither it nor --file is given, it is read from standard input
        value: Option<OsString>,
        /// Take the value from this file
        #[arg(long, value_name = "PATH", conflicts_with = "value")]
        file: Option<PathBuf>,
        /// Only if the key was last changed at this revision; 0 if it must not exist
        #[arg(long, value_name = "REVISION")]
        if_revision: Option<u64>,
        /// Remove the key after this time, such as 30s
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        ttl: Option<Duration>,
    },
    /// Remove a key
    Del {
        key: OsString,
        /// Remove all keys that begin with KEY: atomically up to 4 MiB of keys, and otherwise in
        /// steps
        #[arg(long)]
        prefix: bool,
        /// Do not ask for confirmation before an empty prefix removes all keys
        #[arg(long, requires = "prefix")]
        yes: bool,
    },
    /// Print keys and values, all at one revision
    List {
        #[command(flatten)]
        prefix: Prefix,
        /// Print no values
        #[arg(long)]
        keys: bool,
        /// Print only the first N keys
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
        /// First print the revision of the listing, and the revision to pass to `kv watch --from`,
        /// even if there are no keys
        #[arg(long)]
        with_revision: bool,
    },
    /// Print changes as they happen, or run a command after them, until Ctrl-C
    Watch {
        #[command(flatten)]
        prefix: Prefix,
        /// Watch only the key that equals PREFIX
        #[arg(long, conflicts_with = "option")]
        exact: bool,
        /// Begin at this revision instead of now
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// Stop after N revisions with changes, or N runs of the command
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// Run this command at the start and after changes, and again if it fails. Needs a PREFIX
        /// before the `--`
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Write keys and values as lines of JSON, all at one revision. Skips keys that are attached to
    /// a lease
    Export {
        #[command(flatten)]
        prefix: Prefix,
    },
    /// Import keys from a file, after validating the whole file. Skips keys that are attached to a
    /// lease
    Import {
        /// Output of `kv export` or `etcdctl get --prefix -w json`; without it or with -, standard
        /// input
        file: Option<PathBuf>,
    },
    /// Check and change several keys in one atomic transaction
    #[command(after_help = TRANSACTION_HELP)]
    Txn {
        /// [if CONDITION... then] OPERATION... [else OPERATION...]
        #[arg(required = true, value_name = "WORD", allow_negative_numbers = true)]
        words: Vec<OsString>,
    },
    /// Run a command while holding a lock; $OCTOPII_LOCK_TOKEN is its fencing token
    Lock {
        name: String,
        /// Time after which the lock is released if this process dies
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10s")]
        ttl: Duration,
        /// Give up after this time, with exit code 6; 0s tries once. By default, wait indefinitely,
        /// even through outages
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        wait: Option<Duration>,
        /// The command and its arguments. It is killed with its children if the lock is lost
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Run a command, and set a key that exists only while the command runs
    #[command(allow_negative_numbers = true)]
    Hold {
        key: OsString,
        value: OsString,
        /// Time after which the key is removed if this process dies
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "10s")]
        ttl: Duration,
        /// The command and its arguments. It is killed with its children if the key is lost
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Prefix {
    /// Only keys that begin with this text
    prefix: Option<OsString>,
    /// Another way to give the prefix, for consistency with `kv del`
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
            forbid(words.len() > 1, "name a prefix before the `--`, or '' for all keys")?;
            self.prefix = words.pop();
        }
        forbid(is_exact && self.prefix.is_none(), "--exact needs a key")?;
        self.text()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Call {
    /// Peer to call, such as 127.0.0.1:4701 or node1.example.com:4701
    #[arg(value_name = "PEER", value_parser = parse::peer)]
    pub(crate) peer: Address,
    /// Method to call, such as bank.balance; without it the methods are listed. With --list: prefix
    /// of the names to list
    pub(crate) method: Option<String>,
    /// Request in JSON: null for no argument, an array for several, or an object with their names.
    /// Methods with streamed requests read them from standard input instead, one per line
    pub(crate) request: Option<String>,
    /// List the methods of the peer with their request and response types
    #[arg(long)]
    pub(crate) list: bool,
    /// Send the request without checking it against the method's type
    #[arg(long)]
    pub(crate) unchecked: bool,
    /// Print the response metadata on standard error
    #[arg(long, short)]
    pub(crate) verbose: bool,
    /// Time limit; 0 for none
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "10s")]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) dial: DialArgs,
}
