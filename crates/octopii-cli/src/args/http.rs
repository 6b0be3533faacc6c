//! Options of the HTTP port.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use octopii::HttpSettings;

use super::parse;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub(crate) struct HttpArgs {
    /// TCP address for the JSON gateway, the metrics and the status page, such as 127.0.0.1:4780. Any address but
    /// loopback needs TLS
    #[arg(long, value_name = "ADDR", value_parser = parse::address)]
    pub(crate) http: Option<SocketAddr>,
    /// Certificate chain for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_certificate: Option<PathBuf>,
    /// Private key for TLS (PEM)
    #[arg(long, value_name = "FILE")]
    http_key: Option<PathBuf>,
    /// File with a bearer token for this process; created if it is missing [default without a cluster: a temporary one]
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
