//! The argument that selects the path of the data.

use clap::{Args, ValueEnum};

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TransportArgs {
    /// What carries the data
    #[arg(long, value_enum, value_name = "KIND", default_value_t)]
    pub(crate) transport: Transport,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Transport {
    /// UDP, or the ssh connection if UDP is blocked or throttled
    #[default]
    Auto,
    /// Only UDP
    Udp,
    /// Only the ssh connection
    Ssh,
}
