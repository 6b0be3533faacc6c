//! Arguments of `octopii wal`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Show segments and topics; works while a node uses the log
    Inspect {
        /// Directory of a log, or data directory of a node
        dir: PathBuf,
    },
    /// Verify all checksums; works while a node uses the log
    Verify {
        /// Directory of a log, or data directory of a node
        dir: PathBuf,
    },
    /// Print all readable records, even of a damaged log; with --json, entries are hexadecimal
    Dump(WalDump),
    /// Copy the readable content of a damaged log to a new log and list what was lost; fails if
    /// anything was. Stop the node first
    Salvage {
        /// Directory of a log, or data directory of a node; it is not changed
        dir: PathBuf,
        /// Directory for the new log, which must be empty or not exist
        out: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct WalDump {
    /// Directory of a log, or data directory of a node
    pub(crate) dir: PathBuf,
    /// Only records of this topic
    #[arg(long)]
    pub(crate) topic: Option<String>,
    /// Only entries from this index on
    #[arg(long, value_name = "INDEX")]
    pub(crate) from: Option<u64>,
    /// Only entries before this index
    #[arg(long, value_name = "INDEX")]
    pub(crate) to: Option<u64>,
}
