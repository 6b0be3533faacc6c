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
    /// TCP address for the HTTP API, the metrics and the status page, such as 127.0.0.1:4780.
    /// Unless this is a loopback address, you must also set up TLS with --http-certificate and
    /// --http-key
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) http: Option<SocketAddr>,
    /// Certificate chain for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_certificate: Option<PathBuf>,
    /// Private key for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_key: Option<PathBuf>,
    /// File with a bearer token for HTTP requests. Only this process accepts the token. If the file
    /// is missing, it is created with a new token. Without this option, `recv` and `share` create a
    /// token that is valid until they exit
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
    /// Print a new token, which every node of the cluster accepts. Keep the token secret, like a
    /// password
    Create {
        /// Name to show in `octopii http-token list`
        #[arg(long, default_value = "")]
        name: String,
        /// Role of the token: `client` or `operator`. RPC handlers see this as the caller's role.
        /// An operator token can change keys that are attached to another token's lease; a client
        /// token cannot
        #[arg(long, default_value_t = PeerRole::Client)]
        role: PeerRole,
        /// Time until the token expires
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "30d")]
        ttl: Duration,
        /// Do not let the token write, make RPC calls or upload files
        #[arg(long)]
        read_only: bool,
        /// Restrict the token to keys that begin with PREFIX; repeatable. The token then cannot
        /// make RPC calls or transfer files. Locks are keys under `locks/`, so `--prefix
        /// locks/deploy` allows the lock `deploy`
        #[arg(long = "prefix", value_name = "PREFIX")]
        prefixes: Vec<OsString>,
        /// Restrict the token to reading this release (`*` for all releases); repeatable. To allow
        /// access to keys as well, add --prefix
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
