//! Options of the HTTP port.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use octopii::HttpSettings;
use octopii::identity::PeerRole;

use super::parse;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub(crate) struct HttpArgs {
    /// TCP address for the JSON gateway, the metrics and the status page, such as 127.0.0.1:4780.
    /// Any address but loopback needs TLS
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) http: Option<SocketAddr>,
    /// Certificate chain for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_certificate: Option<PathBuf>,
    /// Private key for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_key: Option<PathBuf>,
    /// File with a bearer token for this process; created if it is missing [default without a
    /// cluster: a temporary one]
    #[arg(long, value_name = "FILE")]
    http_token_file: Option<PathBuf>,
}

impl HttpArgs {
    /// Returns `settings` with these options.
    pub(crate) fn apply(&self, mut settings: HttpSettings) -> HttpSettings {
        settings.bind = self.http.or(settings.bind);
        settings.certificate = self.http_certificate.clone().or(settings.certificate);
        settings.key = self.http_key.clone().or(settings.key);
        settings.token_file = self.http_token_file.clone().or(settings.token_file);
        settings
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum HttpTokenCommand {
    /// Print a new token, which works at every node. Keep it secret like a password
    Create {
        /// Name to show in `octopii http-token list`
        #[arg(long, default_value = "")]
        name: String,
        /// Role that RPC handlers see for the caller: client or operator. An operator can also
        /// change keys that are attached to another token's lease
        #[arg(long, default_value_t = PeerRole::Client)]
        role: PeerRole,
        /// Time until the token expires
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "30d")]
        ttl: Duration,
        /// Allow no writes, calls or uploads
        #[arg(long)]
        read_only: bool,
        /// Allow only keys with this prefix, and neither calls nor files; repeatable. A lock is the
        /// key locks/NAME
        #[arg(long = "prefix", value_name = "PREFIX")]
        prefixes: Vec<OsString>,
        /// Allow reading this release (* for all releases), and deny everything that no other
        /// option allows; repeatable
        #[arg(long = "release", value_name = "RELEASE", value_parser = super::cluster::release)]
        releases: Vec<String>,
    },
    /// List the tokens
    List,
    /// Revoke a token
    Revoke {
        /// Id of the token, as printed by `octopii http-token list`
        id: String,
    },
}
