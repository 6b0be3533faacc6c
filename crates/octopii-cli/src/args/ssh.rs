//! Arguments for hosts that ssh reaches.

use std::ffi::OsString;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, Args};
use octopii_ssh::internal::{Transport, parse_data_port};

use super::LinkPolicyArgs;

const SSH: &str = "Over ssh";

#[derive(Debug, Clone, Args)]
pub(crate) struct SshArgs {
    /// The ssh command to use, with its options. For example, `-e 'ssh -p 2222 -i
    /// ~/.ssh/deploy_key'` selects a port and an ssh identity file (private key)
    #[arg(short = 'e', long, value_name = "COMMAND", env = "OCTOPII_SSH", default_value = "ssh", help_heading = SSH)]
    pub(crate) rsh: OsString,
    /// Fail unless the host has this version of Octopii. By default, the octopii binary is
    /// uploaded to a host that lacks it
    #[arg(long, help_heading = SSH)]
    pub(crate) no_upload: bool,
    /// UDP port on which each ssh host listens for the data connection. Set it if the host's
    /// firewall allows only certain ports [default: any free port]
    #[arg(long, value_name = "PORT", env = "OCTOPII_DATA_PORT", value_parser = parse_data_port, help_heading = SSH)]
    pub(crate) data_port: Option<u16>,
    /// How the data is sent. With `auto`, Octopii uses UDP if it works. If UDP does not work, a
    /// transfer with an ssh host falls back to the ssh connection. A transfer without ssh falls
    /// back to TCP, provided that the other side was started with --tcp
    #[arg(
        long,
        value_parser = transport_among(&["auto", "udp", "tcp", "ssh"]),
        value_name = "KIND",
        env = "OCTOPII_TRANSPORT",
        default_value = "auto",
        help_heading = "Network"
    )]
    pub(crate) transport: Transport,
    #[command(flatten)]
    pub(crate) followed: LinkPolicyArgs,
}

/// Returns the parser for the values of `--transport` that a command supports.
pub(super) fn transport_among(words: &'static [&str]) -> impl TypedValueParser<Value = Transport> {
    PossibleValuesParser::new(words).try_map(|word| word.parse())
}

/// Lets the `--transport` of a parent command accept the value that only its subcommands for hosts
/// can use. The parent reads the variable too.
pub(super) fn also_accept_ssh(transport: Arg) -> Arg {
    let words =
        ["auto", "udp", "tcp", "ssh"].map(|word| PossibleValue::new(word).hide(word == "ssh"));
    transport
        .value_parser(PossibleValuesParser::new(words).try_map(|word| word.parse::<Transport>()))
}
