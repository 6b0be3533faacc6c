//! Prints the events of a session with ssh hosts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use octopii_ssh::internal::{Event, Events, HostPath, Route};
use serde_json::json;

use super::log::{HAS_LOGIN, STDERR};
use super::warnings::WARNINGS;
use super::{Output, bytes};

impl Output {
    /// Returns the callback that prints the events of a session.
    pub(crate) fn ssh_events(self) -> Events {
        Arc::new(move |event| print(self, event))
    }
}

fn print(output: Output, event: Event<'_>) {
    match event {
        Event::LoggingIn => HAS_LOGIN.store(true, Ordering::Relaxed),
        Event::Prompt(line) if output.interactive() => STDERR.line(line),
        Event::Prompt(_) => {}
        Event::Uploading { login, binary } => output.result(
            format_args!("{login}  has no suitable Octopii: uploading this one ({})", bytes(binary.size)),
            &json!({ "event": "upload", "host": login, "bytes": binary.size, "sha256": binary.digest.to_string() }),
        ),
        Event::Routed { host, route } => print_route(output, host, route),
        Event::Ready { host, addr } => WARNINGS.lock().name_host(addr, host.login()),
        Event::Failed { host, error } => {
            let object =
                json!({ "peer": host.to_string(), "success": false, "error": error.to_string() });
            output.quiet(false).result(format_args!("{host}  failed: {error}"), &object);
            output.repeat_failure(format_args!("{host}  {error}"));
        }
        Event::Lost { host, error } => output.result(
            format_args!("{host}  {error}; logging in again"),
            &json!({ "event": "ssh_lost", "peer": host.to_string(), "error": error.to_string() }),
        ),
        Event::Output { login, line } => STDERR.line(format_args!("{login}:{line}")),
    }
}

fn print_route(output: Output, host: &HostPath, route: Route) {
    let (via, news) = match route {
        Route::Udp(addr) => ("udp", format!("connected over UDP, to {addr}")),
        Route::Tcp(addr) => ("tcp", format!("connected over TCP, to {addr}")),
        Route::Ssh => ("ssh", "connected through ssh, without UDP".into()),
        Route::SshAfterLoss => ("ssh", "UDP no longer gets through: continuing through ssh".into()),
        Route::SshAfterThrottle => ("ssh", "UDP is throttled: continuing through ssh".into()),
    };
    output.result(
        format_args!("{host}  {news}"),
        &json!({ "event": "path", "peer": host.to_string(), "via": via }),
    );
}
