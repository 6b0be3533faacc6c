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
    /// What carries the data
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Transport {
    /// UDP if it works. Otherwise the ssh connection, or TCP for a peer or a ticket
    #[default]
    Auto,
    /// Only UDP
    Udp,
    /// Only TCP. A peer or the command that prints a ticket needs --tcp
    Tcp,
    /// Only the ssh connection
    Ssh,
}

impl Transport {
    /// Returns the parser for commands that use no ssh.
    pub(super) fn without_ssh() -> impl TypedValueParser<Value = Self> {
        PossibleValuesParser::new(["auto", "udp", "tcp"]).try_map(|word| Self::from_str(&word, false))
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
