//! Arguments for hosts that ssh reaches.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use octopii::network;
use octopii::transfer::Digest;

use super::parse;

const SSH: &str = "Over ssh";

#[derive(Debug, Clone, Args)]
pub(crate) struct SshArgs {
    /// The command that logs in, such as 'ssh -p 2222'
    #[arg(short = 'e', long, value_name = "COMMAND", env = "OCTOPII_SSH", default_value = "ssh", help_heading = SSH)]
    pub(crate) rsh: OsString,
    /// Fail if the host has no suitable Octopii, instead of uploading this one
    #[arg(long, help_heading = SSH)]
    pub(crate) no_upload: bool,
    /// UDP port for the data on each host, for a rule in its firewall [default: a free one]
    #[arg(long, value_name = "PORT", env = "OCTOPII_DATA_PORT", value_parser = data_port, help_heading = SSH)]
    pub(crate) data_port: Option<u16>,
    /// What carries the data. auto takes UDP if it works, and otherwise the ssh connection, or TCP
    /// to a peer or a ticket with --tcp
    #[arg(
        long,
        value_enum,
        value_name = "KIND",
        env = "OCTOPII_TRANSPORT",
        default_value_t,
        help_heading = "Network"
    )]
    pub(crate) transport: Transport,
}

/// Parses the value of `--data-port` or of its variable. An empty one means 0, a free port.
pub(crate) fn data_port(text: &str) -> Result<u16, &'static str> {
    if text.is_empty() {
        return Ok(0);
    }
    text.parse().map_err(|_| "--data-port and OCTOPII_DATA_PORT take one port, such as 4720")
}

/// `--transport` explains the values, because their own doc comments would spread the whole help
/// over twice as many lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Transport {
    #[default]
    Auto,
    Udp,
    Tcp,
    Ssh,
}

impl Transport {
    /// Returns the parser for commands that use no ssh.
    pub(super) fn without_ssh() -> impl TypedValueParser<Value = Self> {
        PossibleValuesParser::new(["auto", "udp", "tcp"])
            .try_map(|word| Self::from_str(&word, false))
    }
}

impl From<Transport> for network::Transport {
    fn from(transport: Transport) -> Self {
        match transport {
            Transport::Auto | Transport::Ssh => Self::Auto,
            Transport::Udp => Self::Udp,
            Transport::Tcp => Self::Tcp,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Remote {
    /// Protocol of the command that has logged in
    pub(crate) protocol: u32,
    /// Only confirm the protocol
    #[arg(long)]
    pub(crate) probe: bool,
    /// With --probe: fail unless this program has this SHA-256
    #[arg(long, value_name = "HEX", value_parser = parse::digest, requires = "probe")]
    pub(crate) sha256: Option<Digest>,
    /// First remove this temporary copy of the program, and its empty directory
    #[arg(long, value_name = "FILE")]
    pub(crate) unlink: Option<PathBuf>,
}
