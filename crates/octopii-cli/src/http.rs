//! The HTTP port of `node`, `recv` and `share`.

use octopii::transfer::display_path;
use octopii::{HttpSettings, OctopiiNode};
use octopii_http::HttpServer;
use serde_json::json;

use crate::exit::Failure;
use crate::output::{Output, WithName};

/// Start of the line with the URL.
pub(crate) const ANNOUNCEMENT: &str = "HTTP on ";

/// The port, if the user has asked for one.
pub(crate) struct HttpPort(Option<HttpServer>);

impl HttpPort {
    /// Opens the port. After an error, shuts the node down.
    pub(crate) async fn open(node: &OctopiiNode, settings: &HttpSettings) -> Result<Self, Failure> {
        if settings.bind.is_none() {
            return Ok(Self(None));
        }
        match HttpServer::start(node, settings).await {
            Ok(server) => Ok(Self(Some(server))),
            Err(e) => {
                node.shutdown().await;
                Err(Failure::failed(e))
            }
        }
    }

    /// Prints the URL. The output can be a log, so it names only the file of a token.
    pub(crate) fn announce(&self, output: Output) {
        let Some(server) = &self.0 else { return };
        let (url, event) = (server.url(), json!({ "event": "http", "url": server.url() }));
        match server.token_file() {
            Some(file) => output.result(
                format_args!("{ANNOUNCEMENT}{url} with the token in {}", display_path(file)),
                &event.with_name("token_file", file),
            ),
            None => output.result(format_args!("{ANNOUNCEMENT}{url}"), &event),
        }
    }

    pub(crate) async fn reload_certificate(&self) {
        if let Some(server) = &self.0
            && let Err(e) = server.reload_certificate().await
        {
            tracing::error!("cannot reload the certificate of HTTP, so the current one stays in use: {e}");
        }
    }

    pub(crate) async fn close(self) {
        if let Some(server) = self.0 {
            server.shutdown().await;
        }
    }
}
