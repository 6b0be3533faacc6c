//! The user's choice of what carries the data.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The value of `--transport` or `OCTOPII_TRANSPORT`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// UDP if it works. Otherwise, the ssh connection to a host, or TCP to a node.
    #[default]
    Auto,
    /// Only UDP.
    Udp,
    /// Only TCP.
    Tcp,
    /// Only the ssh connection.
    Ssh,
}

impl FromStr for Transport {
    type Err = &'static str;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        match word {
            "auto" => Ok(Self::Auto),
            "udp" => Ok(Self::Udp),
            "tcp" => Ok(Self::Tcp),
            "ssh" => Ok(Self::Ssh),
            _ => Err("set it to auto, udp, tcp or ssh"),
        }
    }
}

impl From<Transport> for octopii_transport::Transport {
    fn from(transport: Transport) -> Self {
        match transport {
            Transport::Auto | Transport::Ssh => Self::Auto,
            Transport::Udp => Self::Udp,
            Transport::Tcp => Self::Tcp,
        }
    }
}

/// Parses the value of `--data-port` or of its variable. An empty one means 0, a free port.
pub fn parse_data_port(text: &str) -> Result<u16, &'static str> {
    if text.is_empty() {
        return Ok(0);
    }
    text.parse()
        .map_err(|_| "--data-port and OCTOPII_DATA_PORT must be a single port number, such as 4720")
}
