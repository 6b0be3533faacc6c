//! Arguments of `octopii wal`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Show the segments and topics of a write-ahead log. This works even while a node is using the
    /// log
    Inspect {
        /// Directory of a write-ahead log, or data directory of a node
        dir: PathBuf,
    },
    /// Verify all checksums of a write-ahead log. This works even while a node is using the log
    Verify {
        /// Directory of a write-ahead log, or data directory of a node
        dir: PathBuf,
    },
    /// Print all readable records of a write-ahead log, even if it is damaged. With --json, the
    /// content of each log entry is printed in hexadecimal
    Dump(WalDump),
    /// Copy the readable content of a damaged write-ahead log to a new log. If some data could not
    /// be recovered, the command lists the losses, and exits with an error. Stop the node first
    Salvage {
        /// Directory of a write-ahead log, or data directory of a node. The command does not change
        /// this directory
        dir: PathBuf,
        /// Directory for the new log. The directory must be empty, or must not exist yet
        out: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct WalDump {
    /// Directory of a write-ahead log, or data directory of a node
    pub(crate) dir: PathBuf,
    /// Print only the records of this topic
    #[arg(long)]
    pub(crate) topic: Option<String>,
    /// Print only the log entries with this index or a higher index
    #[arg(long, value_name = "INDEX")]
    pub(crate) from: Option<u64>,
    /// Print only the log entries before this index
    #[arg(long, value_name = "INDEX")]
    pub(crate) to: Option<u64>,
}
